"""One shared write, an *extension*, keeps the checkpoints of idle collections in the oplog."""

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import run_and_cancelling

from mnc.config.change_streams import CaptureOptions
from mnc.errors import CheckpointRefusedError
from mnc.lane import ROUND_S
from mnc.model import Namespace

_NAMES = [f"c{number}" for number in range(60)]


def _new_process(world, *names):
    """Return a process that knows nothing of what earlier ones have saved."""
    world.store = world.checkpoints.store()
    return Process(world, *names)


async def _pass_rounds(world, count):
    """Let the oplog move on during some rounds; return the time of an entry before the last one."""
    for _ in range(count):
        elsewhere = world.source.write("unwatched")
        await trio.sleep(ROUND_S + 1)
    return elsewhere.cluster_time


async def _never_acknowledged(_):
    await trio.sleep_forever()


async def _checkpoints(world, names=_NAMES):
    found = await world.store.load_all(Namespace(database="test", collection=it) for it in names)
    assert len(found) == len(names)
    return found.values()


async def _assert_continues_exactly(world, *, oplog_from):
    world.source.forget(before=oplog_from)
    world.write(*_NAMES)
    async with _new_process(world, *_NAMES) as process:
        await trio.sleep(5)
        assert process.is_ready
    assert world.is_exact(*_NAMES)


@pytest.mark.parametrize(("collections", "per_round"), [(3, 3), (20, 11), (200, 11)])
@virtual_time
async def test_idle_collections_need_at_most_eleven_checkpoint_writes_per_round(
    collections, per_round
):
    """Advancing the checkpoints of even 200 idle collections takes 11 writes every 30 seconds.

    Ten checkpoints are saved individually. One more write stores a position that all the other idle
    collections share.
    """
    world, names = World(), [f"c{number}" for number in range(collections)]
    async with Process(world, *names):
        await trio.sleep(15)
        await _pass_rounds(world, 1)  # a lane must save its checkpoint once before it can extend it
        before = world.source.now.increment  # each write is an entry in the oplog
        await _pass_rounds(world, 4)
        assert world.source.now.increment - before == 4 * (per_round + 1)


@virtual_time
async def test_idle_collections_resume_from_their_shared_position_after_a_crash():
    """To save writes, mnc stores one recent position for many idle collections together.

    After a crash they resume from that position without loss, although the resume tokens in some of
    their own checkpoints have left the oplog.
    """
    world = World()
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        world.write(*_NAMES[::2])
        recent = await _pass_rounds(world, 4)
    assert any(it.saved_token.cluster_time < recent for it in await _checkpoints(world))
    await _assert_continues_exactly(world, oplog_from=recent)


@virtual_time
async def test_advancing_idle_checkpoints_does_not_skip_an_unacknowledged_event():
    """A collection whose event awaits an acknowledgement from NATS must not be treated as idle.

    The checkpoints of idle collections advance periodically, which would skip that event. Here
    publishing hangs for half of the collections, and no event is missing after a crash.
    """
    world = World()
    process = Process(world, *_NAMES)
    async with run_and_cancelling(process.run):
        await trio.sleep(5)
        recent = await _pass_rounds(world, 3)
        process.before_publish = _never_acknowledged
        world.write(*_NAMES[::2])
        await _pass_rounds(world, 3)
    await _assert_continues_exactly(world, oplog_from=recent)


@pytest.mark.parametrize("lagging", ["c0", "c1"])
@virtual_time
async def test_an_idle_checkpoint_advances_only_as_far_as_its_own_change_stream(lagging):
    """With two change streams, an idle collection's checkpoint never follows the other one.

    The faster change stream may be past changes that the slower one has yet to deliver, and a crash
    would then lose those changes.
    """
    world = World()
    process = Process(world, *_NAMES)
    bare = CaptureOptions(full_document="off")
    process.builder.settings.own_options = dict.fromkeys(_NAMES[::2], bare)
    async with run_and_cancelling(process.run):
        recent = await _pass_rounds(world, 2)
        world.source.tick()  # so that the lagging collections have something to extend
        await trio.sleep(10)
        (behind,) = (it for it in world.open_streams if lagging in it)
        world.source.delay_s = lambda stream: 2 * ROUND_S * (lagging in stream.collections)
        world.write(*behind)
        await _pass_rounds(world, 1)
    world.source.delay_s = lambda _: 0
    await _assert_continues_exactly(world, oplog_from=recent)


@virtual_time
async def test_advancing_idle_checkpoints_does_not_skip_events_that_the_stream_loses(monkeypatch):
    """An event is republished if NATS loses it, even though its collection has since become idle.

    Every 30 seconds, mnc advances idle collections by recording "no changes since the last
    checkpoint". Here each collection has published an event whose checkpoint write is still
    postponed by the rate limit, so mnc must not record that. The test then crashes mnc and removes
    those events from the stream. The next process must publish them again.
    """
    monkeypatch.setattr("mnc.lane.checkpoint_writer.WriteBudget.reserve", lambda _, now: now + 99)
    world = World(duplicate_window_s=0)
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        recent = await _pass_rounds(world, 2)
        backup = world.stream.last_seq
        world.write(*_NAMES)
        await trio.sleep_until(3 * ROUND_S + 1)
    world.stream.lose_after(backup)
    await _assert_continues_exactly(world, oplog_from=recent)


@virtual_time
async def test_dropped_checkpoints_of_idle_collections_are_recreated_by_the_periodic_update():
    """After the checkpoint collection is dropped, idle collections get new checkpoints in 30 s."""
    world = World()
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        await _pass_rounds(world, 2)
        world.checkpoints.drop()
        recent = await _pass_rounds(world, 1)
    assert all(it.position.token.cluster_time >= recent for it in await _checkpoints(world))


@virtual_time
async def test_idle_checkpoints_are_saved_individually_if_their_shared_update_fails():
    """One write normally advances many idle collections, with one write each as the fallback."""
    world = World()
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        world.checkpoints.read_faults = Script(CheckpointRefusedError("no"))
        recent = await _pass_rounds(world, 1)
    assert all(it.saved_token.cluster_time >= recent for it in await _checkpoints(world))


@virtual_time
async def test_idle_checkpoints_take_turns_being_saved_individually():
    """Every 30 seconds, ten more idle collections get their own checkpoint documents updated.

    The others advance through one shared position, which older versions of mnc can't read. Taking
    turns limits how far back such a version resumes after a downgrade.
    """
    world = World()
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        recent = await _pass_rounds(world, 1)
        await _pass_rounds(world, len(_NAMES) // 10 - 1)
    assert all(it.saved_token.cluster_time >= recent for it in await _checkpoints(world))


@virtual_time
async def test_a_shutdown_saves_every_idle_checkpoint_even_if_mongodb_is_slow(monkeypatch):
    """At shutdown, each of 200 idle collections gets its own checkpoint document updated.

    While mnc runs, they advance through one shared position. Older versions of mnc can't read that
    position, so a downgrade needs the individual checkpoints.
    """
    monkeypatch.setattr("mnc.support.concurrency.batched_calls._MAX_BATCH", 1)
    world, names = World(), [f"c{number}" for number in range(200)]
    async with Process(world, *names):
        await trio.sleep(5)
        recent = await _pass_rounds(world, 2)
        world.checkpoints.latency = lambda: 0.0105  # more than two seconds for all of them
    assert all(it.saved_token.cluster_time >= recent for it in await _checkpoints(world, names))


@virtual_time
async def test_idle_collections_resume_long_after_the_checkpoint_collection_was_dropped():
    """Idle collections survive a restart long after the checkpoint collection was dropped.

    mnc recreates the checkpoints and keeps advancing them, while the positions in the markers leave
    the oplog. The next start must trust the new checkpoints, although some markers still refer to
    the dropped checkpoint collection. Resuming from a marker would fail with an oplog gap.
    """
    world = World()
    async with run_and_cancelling(Process(world, *_NAMES).run):
        await trio.sleep(5)
        world.write(*_NAMES[::2])
        await _pass_rounds(world, 1)
        world.checkpoints.drop()
        world.write(*_NAMES[::3])
        recent = await _pass_rounds(world, 3)
    await _assert_continues_exactly(world, oplog_from=recent)


@virtual_time
async def test_idle_lanes_republish_lost_events_soon_after_a_nats_interruption():
    """After a NATS interruption, idle lanes check whether the stream still has their markers.

    Otherwise a lane would notice lost messages only at its next event, which may be months away.
    """
    world = World(duplicate_window_s=0)
    async with Process(world, *_NAMES) as process:
        await trio.sleep(5)
        backup = world.stream.last_seq
        world.write(*_NAMES)
        await _pass_rounds(world, 2)
        world.stream.lose_after(backup)
        process.driver.suspect_data_loss()
        await trio.sleep(15)
        assert world.is_exact(*_NAMES)
