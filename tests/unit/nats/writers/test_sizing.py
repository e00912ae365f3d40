"""Batches grow with the distance to NATS, and stay small on a link that is slow."""

import pytest

from mnc.nats.writers.sizing import BatchSizer

_MIB = 2**20


def _after_backlog(*, round_trip_s, bytes_per_s, event_bytes=1000, budget_bytes=32 * _MIB):
    """Return a sizer that has sent full chains over such a link."""
    sizer = BatchSizer(max_inflight_bytes=budget_bytes)
    sizer.note_stored(events=0, size_bytes=0, elapsed_s=round_trip_s, is_chain=True)
    for _ in range(6):
        events = min(sizer.max_chain_events, sizer.max_chain_bytes // event_bytes)
        size_bytes = events * event_bytes
        elapsed_s = round_trip_s + size_bytes / bytes_per_s
        sizer.note_stored(events=events, size_bytes=size_bytes, elapsed_s=elapsed_s, is_chain=True)
    return sizer


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.002])
def test_a_nearby_server_gets_batches_of_the_usual_size(round_trip_s):
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=60e6)
    assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, 4 * _MIB)
    assert sizer.max_atomic_bytes == 4 * _MIB


@pytest.mark.parametrize("event_bytes", [500, 1000, 100_000])
@pytest.mark.parametrize("round_trip_s", [0.02, 0.05, 0.1])
def test_a_long_link_is_busy_most_of_the_time(round_trip_s, event_bytes):
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=20e6, event_bytes=event_bytes)
    transfer_s = min(sizer.max_chain_bytes, sizer.max_chain_events * event_bytes) / 20e6
    assert transfer_s / (transfer_s + round_trip_s) > 0.75


@pytest.mark.parametrize(("budget_mib", "batch_mib"), [(32, 8), (64, 16), (128, 32), (4096, 32)])
def test_a_larger_budget_allows_larger_batches_up_to_what_the_server_queues(budget_mib, batch_mib):
    sizer = _after_backlog(
        round_trip_s=0.1, bytes_per_s=1e9, event_bytes=10_000, budget_bytes=budget_mib * _MIB
    )
    assert sizer.max_chain_bytes == sizer.max_atomic_bytes == batch_mib * _MIB
    assert sizer.max_chain_events <= 20_000


@pytest.mark.parametrize("bytes_per_s", [125_000, 2_000_000])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.05, 3])
def test_a_slow_link_gets_short_chains(round_trip_s, bytes_per_s):
    """Heartbeats wait behind a chain. A round trip of 3 s was measured behind other data."""
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=bytes_per_s)
    assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, _MIB)


def test_the_limits_shrink_when_the_link_slows_down_or_an_answer_is_missing():
    slowed, unanswered = (_after_backlog(round_trip_s=0.05, bytes_per_s=60e6) for _ in range(2))
    assert slowed.max_chain_bytes == 8 * _MIB
    slowed.note_stored(events=8000, size_bytes=8_000_000, elapsed_s=8, is_chain=True)
    unanswered.note_unanswered()
    for sizer in (slowed, unanswered):
        assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, _MIB)


def test_a_batch_too_small_to_measure_changes_no_limit():
    sizer = _after_backlog(round_trip_s=0.05, bytes_per_s=60e6)
    sizer.note_stored(events=20, size_bytes=20_000, elapsed_s=0.05, is_chain=True)
    assert sizer.max_chain_bytes == 8 * _MIB
