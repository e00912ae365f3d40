"""Retention never moves a collection back, whereas a restore does."""

import trio
from tests.fakes.faults import Script
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import run_and_cancelling

from mnc.errors import CheckpointUnavailableError


async def _publish(world, count):
    for _ in range(count):
        world.write("users")
        await trio.sleep(0.1)


@virtual_time
async def test_an_evicted_marker_repeats_nothing_although_checkpoints_fail():
    """The process still knows what was acknowledged, and saves that before it continues."""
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
async def test_a_marker_that_is_evicted_at_once_is_not_taken_for_a_restore():
    """The stream's first message is from the same second as the collection's last event."""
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
async def test_events_that_expire_before_they_get_a_marker_are_not_repeated():
    """A full stream has stored a prefix of a batch, and has no room for a marker."""
    world = World(duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        await _publish(world, 1)
        world.stream.fill_up_after(2)
        world.write("users", count=4)
        await trio.sleep(10)
        earlier = world.stored("users")
        world.stream.expire()
        world.stream.mark_faults = Script()
        await trio.sleep(60)
        assert len(earlier) == 3
        assert [*earlier, *world.stored("users")] == world.expected("users")


@virtual_time
async def test_a_new_process_saves_the_events_that_it_has_no_room_to_mark():
    """Its predecessor was killed before it had learnt that the events were stored."""
    world = World(duplicate_window_s=0)
    async with run_and_cancelling(Process(world, "users").run):
        await trio.sleep(5)
        await _publish(world, 1)
        world.stream.fill_up_after(2)
        world.write("users", count=4)
        await trio.sleep(0.5)
    async with Process(world, "users"):
        await trio.sleep(10)
        earlier = world.stored("users")
        world.stream.expire()
        world.stream.mark_faults = Script()
        await trio.sleep(60)
        assert len(earlier) == 3
        assert [*earlier, *world.stored("users")] == world.expected("users")
