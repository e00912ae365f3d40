"""A rewind republishes each earlier change exactly once, even across crashes."""

import random
from collections import Counter

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.lane_settings import settings_for
from tests.fakes.nats_session import LOST_ACK, stored_after
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from tests.support.soak import seeds

from mnc.encode.progress_header import REWIND_HEADER
from mnc.errors import ImageMissingError, SourceUnavailableError
from mnc.lifecycle import Capturing
from mnc.model import ClusterTime


def _ids(events):
    """Return the documents' ids, those of a rewind as negative numbers."""
    return [
        int(event.subject.split(".")[-1]) * (-1 if REWIND_HEADER in event.headers else 1)
        for event in events
    ]


def _next_second(world):
    """Let a new second begin, and return it: `mnc rewind` only takes whole seconds."""
    world.source.tick(seconds=1)
    return world.source.now


def _write(world, numbers):
    for number in numbers:
        world.source.write("users", document_id=number)


@pytest.mark.parametrize("seed", seeds(2, soak=100))
@virtual_time
async def test_a_rewind_republishes_each_change_exactly_once_despite_crashes(seed):
    """The replayed changes are stored in order, with no new changes in between."""
    rng = random.Random(seed)
    world = World(duplicate_window_s=rng.choice([0.1, 120]))
    async with Process(world, "users") as process:
        await trio.sleep(1)
        _write(world, range(1, 300))
        world.source.tick(seconds=60)
        since = world.source.now
        _write(world, range(300, 2000))
        await trio.sleep(5)
    world.nats.publish_faults = lambda: rng.choice([*[None] * 4, LOST_ACK, stored_after(1)])
    process = Process(world, "users")
    await process.rewind("users", since)
    last = 2000
    for _ in range(8):
        with trio.move_on_after(rng.uniform(0.01, 1)):
            await process.run()
        _write(world, [last])
        last += 1
        if world.marker("users").position.backfill is None and not _was_rewound(world):
            # The request stays in MongoDB until the rewind's start is stored.
            process = Process(world, "users")
            await process.rewind("users", since)
        else:
            process = Process(world, "users")
    world.nats.publish_faults = Script()
    async with process:
        await trio.sleep(60)
        assert process.lanes["users"].state == Capturing()
    ids = _ids(world.stream.events)
    begin = ids.index(-300)
    end = begin + 1700
    rewound = [-number for number in ids[begin:end]]
    assert rewound == list(range(300, 300 + len(rewound)))
    assert ids[:begin] + ids[end:] == list(range(1, last))


def _was_rewound(world):
    return any(number < 0 for number in _ids(world.stream.events))


@pytest.mark.parametrize("moment", range(1, 5))
@virtual_time
async def test_a_rewind_interrupted_by_a_shutdown_completes_after_the_restart(moment):
    """The instance stops during one of the rewind's reads from MongoDB, including the last read."""
    world = World()
    process, asked = Process(world, "users"), 0

    def stop():
        nonlocal asked
        asked += 1
        if asked == moment:
            process.stop()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.run)
        await trio.sleep(1)
        since = _next_second(world)
        _write(world, range(1, 41))
        await trio.sleep(5)
        world.source.reply_faults = stop
        await process.rewind("users", since)
    world.source.reply_faults = Script()
    await Process(world, "users").run_for(60)
    assert _ids(world.stream.events) == [*range(1, 41), *range(-1, -41, -1)]


async def _begin_rewind(world, process, since):
    """Request a rewind, and wait until its first batch is stored."""
    before = len(world.stream.events)
    await process.rewind("users", since)
    while len(world.stream.events) == before:  # noqa: ASYNC110 - in virtual time
        await trio.sleep(0.005)


async def _cancel(world, process):
    del world
    await process.cancel("users")


async def _forget(world, process):
    del process
    world.source.reply_faults = Script(SourceUnavailableError("the cursor fell behind"))
    world.source.forget(before=world.source.times()[-1])


async def _miss_images(world, process):
    del process
    world.source.reply_faults = Script(ImageMissingError("the images have expired", code=47))


async def _meet_a_bug(world, process):
    del process
    world.source.reply_faults = Script(KeyError())


@pytest.mark.parametrize("interrupt", [_cancel, _forget, _miss_images, _meet_a_bug])
@pytest.mark.usefixtures("injected_bugs")
@virtual_time
async def test_an_aborted_rewind_leaves_no_document_at_an_old_version(interrupt):
    """If `mnc rewind` stops halfway through replaying old changes, a snapshot follows.

    Otherwise the last message of some documents would be a replayed, outdated version.
    """
    world = World(latency=lambda: 0.01)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        since = _next_second(world)
        _write(world, range(2000))
        _write(world, range(1000))
        await trio.sleep(10)
        await _begin_rewind(world, process, since)
        assert world.latest("users") != world.committed("users")
        await interrupt(world, process)
        await trio.sleep(60)
        _write(world, [1])
        await trio.sleep(1)
        assert process.lanes["users"].state == Capturing()
    assert world.latest("users") == world.committed("users")


@pytest.mark.parametrize("interrupt", [_cancel, _forget])
@virtual_time
async def test_an_aborted_rewind_takes_no_snapshot_if_only_inserts_are_watched(interrupt):
    """An aborted `mnc rewind` is normally followed by a snapshot, but not for an outbox.

    The snapshot corrects documents that the partial replay left at an old version. With only
    inserts there are none, and a snapshot would resend messages from before the replayed period.
    """
    world = World(latency=lambda: 0.01)
    process = Process(world, "users")
    of_outbox = settings_for(mongo_watch_operations=["insert"])
    process.builder.settings.of = lambda _: of_outbox
    async with process:
        await trio.sleep(1)
        _write(world, [0])
        await trio.sleep(10)
        since = _next_second(world)
        _write(world, range(1, 10_000))
        await trio.sleep(10)
        await _begin_rewind(world, process, since)
        await interrupt(world, process)
        await trio.sleep(60)
        assert process.lanes["users"].state == Capturing()
    times = Counter(event.subject for event in world.stream.events)
    assert [times[f"cs.users.insert.{number}"] for number in (1, 9999)] == [2, 1]
    assert [times[f"cs.users.{operation}.0"] for operation in ("insert", "read")] == [1, 0]


@virtual_time
async def test_a_rewind_to_a_time_before_the_oplog_window_is_abandoned():
    """Nothing is replayed, and the collection continues from its position without data loss."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        _write(world, range(1, 10))
        await trio.sleep(1)
        world.source.oldest = world.source.tokens("users")[-1].cluster_time
        await process.rewind("users", ClusterTime(1_600_000_000, 0))
        await trio.sleep(1)
        _write(world, range(10, 20))
        await trio.sleep(5)
        assert process.is_ready
    assert _ids(world.stream.events) == list(range(1, 20))


@virtual_time
async def test_a_cancelled_snapshot_stops_early_and_live_changes_continue():
    """A snapshot that is cancelled midway reads no more documents, and a live change is published.

    A cancel request applies only to earlier snapshots: one that is requested afterwards still runs.
    """
    world = World()
    _write(world, range(1, 5000))
    process = Process(world, "users")
    process.builder.documents.delays_s["users"] = 1
    async with process:
        await trio.sleep(1)
        await process.cancel("users")
        await process.snapshot("users")
        await trio.sleep(3)
        _write(world, [5000])
        await process.cancel("users")
        await trio.sleep(3)
        await process.snapshot("users", where='{"_id": 7}')
        await trio.sleep(5)
    *read, change, last = _ids(world.stream.events)
    assert read == list(range(1, len(read) + 1))
    assert 0 < len(read) < 4000
    assert (change, last) == (5000, 7)
