"""The size of a snapshot's chunks adapts to the round-trip time, within the memory limit."""

import pytest

from mnc.capture.demultiplex import MAX_BATCH_SIZE
from mnc.lane.chunk_size import ChunkSize

_MAX_BYTES = 4 * 1024 * 1024


def _limits(size, *, mongo_s=0.001, nats_s=0.001, each_s=8e-5, each_bytes=800, **options):
    """Return the limits of 64 chunks from servers with these round trips."""
    limits = []
    for _ in range(64):
        limit = size.limit(**{"max_bytes": _MAX_BYTES, **options})
        work_s = limit * each_s
        size.note_read(limit, size_bytes=limit * each_bytes, took_s=mongo_s + work_s / 2)
        size.note_stored(limit, took_s=nats_s + work_s / 2)
        limits.append(limit)
    return limits


@pytest.mark.parametrize("is_brief", [False, True])
@pytest.mark.parametrize("distance", [{"mongo_s": 0.04}, {"nats_s": 0.04}])
def test_snapshot_chunks_grow_to_amortize_network_latency(distance, is_brief):
    """A snapshot reads a collection in chunks, and each chunk costs round trips to the servers.

    With 40 ms to MongoDB or NATS, chunks become so large that round trips add less than 35% to the
    processing time.
    """
    limits = _limits(ChunkSize(), is_brief=is_brief, **distance)
    assert len(limits) * 0.04 < 0.35 * sum(limits) * 8e-5


@pytest.mark.parametrize(("mongo_s", "longest_s"), [(0.001, 0.06), (0.3, 0.45)])
def test_snapshot_chunks_are_limited_in_duration_so_that_live_changes_are_not_delayed(
    mongo_s, longest_s
):
    """A collection's live changes wait while a snapshot reads and publishes one chunk of documents.

    While changes are arriving, a chunk is sized to take under 60 ms, or under 450 ms if MongoDB is
    distant.
    """
    limits = _limits(ChunkSize(), mongo_s=mongo_s, each_s=0.001, is_brief=True)
    assert max(limits) * 0.001 < longest_s


@pytest.mark.parametrize("each_bytes", [20, 800, 100_000, 1_000_000])
def test_snapshot_chunks_stay_within_the_memory_limit_at_high_latency(each_bytes):
    """With a distant MongoDB, a snapshot reads more documents at once, as far as memory allows."""
    limits = _limits(ChunkSize(), mongo_s=1, each_bytes=each_bytes)
    assert max(limits[1:]) * (each_bytes + 1000) <= _MAX_BYTES


def test_snapshot_chunks_reach_a_full_batch_even_without_network_latency():
    """Even with zero latency, a snapshot reads enough documents at once to fill a NATS batch.

    Each such chunk of documents has a fixed CPU cost, so smaller chunks would be wasteful.
    """
    assert max(_limits(ChunkSize(), mongo_s=0, nats_s=0)) == MAX_BATCH_SIZE


def test_a_larger_memory_budget_allows_larger_snapshot_chunks():
    small, large = (_limits(ChunkSize(), mongo_s=0.2, max_bytes=it) for it in (2**21, 2**23))
    assert max(large) > 3 * max(small)


def test_the_snapshot_chunk_size_adapts_when_latency_rises_and_falls():
    """Latency can change after a failover to a distant replica set member."""
    size = ChunkSize()
    near = _limits(size, is_brief=True)[-1]
    assert _limits(size, mongo_s=0.04, is_brief=True)[-1] > 3 * near
    assert _limits(size, is_brief=True)[-1] == pytest.approx(near, rel=0.1)


def test_snapshot_chunks_grow_again_after_a_run_of_huge_documents():
    """A snapshot reads 16 MB documents one at a time, and then small ones by the hundreds again."""
    size = ChunkSize()
    assert _limits(size, each_bytes=16_000_000, each_s=0.2)[-1] == 1
    assert _limits(size)[-1] > 400
