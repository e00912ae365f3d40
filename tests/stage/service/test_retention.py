"""Events that the stream's retention limits have removed are never published again."""

import trio
from tests.fakes.faults import Script
from tests.fakes.nats_session import STREAM_FULL, broken_after
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import run_and_cancelling

from mnc.errors import CheckpointUnavailableError


async def _publish(world, count):
    for _ in range(count):
        world.write("users")
        await trio.sleep(0.1)


def _fill_up_after(world, events):
    """Store only so many events of the next batch, and no marker until `mark_faults` ends."""
    world.nats.publish_faults = Script(broken_after(events))
    world.nats.mark_faults = lambda: STREAM_FULL


@virtual_time
async def test_an_evicted_marker_causes_no_duplicates_even_while_checkpoint_writes_fail():
    """Each event is stored once, even if neither the marker nor the checkpoint has the position.

    Checkpoint writes fail for a while, and retention removes the marker during that time. The
    process must continue from the last acknowledged position, which it has in memory.
    """
    world = World(duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        world.checkpoints.write_faults = Script(*[CheckpointUnavailableError("away")] * 1000)
        await _publish(world, 3)
        earlier = world.stored("users")
        world.stream.evict()
        await _publish(world, 1)
        await trio.sleep(20)
        world.checkpoints.write_faults = Script()
        await trio.sleep(60)
        assert [*earlier, *world.stored("users")] == world.expected("users")


@virtual_time
async def test_immediate_eviction_of_a_marker_is_not_mistaken_for_a_restored_backup():
    """Events that retention removes within a second of their publication aren't published again.

    A missing marker can also mean that the stream was restored from a backup, in which case mnc
    would republish the missing events.
    """
    world = World(duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        await _publish(world, 2)
        earlier = world.stored("users")
        world.stream.evict()
        await _publish(world, 1)
        await trio.sleep(60)
        assert [*earlier, *world.stored("users")] == world.expected("users")


@virtual_time
async def test_events_of_a_partly_stored_batch_are_not_republished_after_they_expire():
    """A full stream has stored the first events of a batch, but had no room for its marker.

    Those events later expire, so the stream has no trace of them. The lane must still continue
    after them.
    """
    world = World(is_cluster=False, duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        await _publish(world, 1)
        _fill_up_after(world, 2)
        world.write("users", count=4)
        await trio.sleep(10)
        earlier = world.stored("users")
        world.stream.expire()
        world.nats.mark_faults = Script()
        await trio.sleep(60)
        assert len(earlier) == 3
        assert [*earlier, *world.stored("users")] == world.expected("users")


@virtual_time
async def test_a_crash_after_a_partly_stored_batch_causes_no_duplicates_when_its_events_expire():
    """`mnc` crashes after a full stream has stored the first events of a batch, but not its marker.

    The next process finds those events and records them in the checkpoint, so it doesn't publish
    them again after they expire.
    """
    world = World(is_cluster=False, duplicate_window_s=0)
    async with run_and_cancelling(Process(world, "users").run):
        await trio.sleep(5)
        await _publish(world, 1)
        _fill_up_after(world, 2)
        world.write("users", count=4)
        await trio.sleep(0.5)
    async with Process(world, "users"):
        await trio.sleep(10)
        earlier = world.stored("users")
        world.stream.expire()
        world.nats.mark_faults = Script()
        await trio.sleep(60)
        assert len(earlier) == 3
        assert [*earlier, *world.stored("users")] == world.expected("users")
