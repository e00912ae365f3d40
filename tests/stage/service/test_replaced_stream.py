"""A stream that lacks all of a collection is either a new one, or has lost its latest messages.

In a new stream, the collection continues at its checkpoint, and the loss is reported. Otherwise the
collection is published again from its beginning. Other collections' messages exist in both cases.
"""

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.virtual_time import unix_time, virtual_time
from tests.stage.process import Process, World
from tests.stage.single_instance import watching

from mnc.errors import CheckpointUnavailableError


def _write_now(world, *, skew_s=0):
    """Write an event, with a clock of MongoDB that is `skew_s` ahead of that of NATS."""
    world.source.tick(seconds=int(unix_time()) + skew_s - world.source.now.seconds)
    world.write("users")


def _replace(world, *, created_in_s=0, messages=1):
    """Replace the stream by one with messages of another collection, which are stored now."""
    jetstream = world.nats.server.jetstream
    former = jetstream.streams.pop("cs")
    stream = jetstream.create(former.config)
    for _ in range(messages):
        world.stream.publish_foreign("cs.other", {}, b"")
    stream.created_at_s += created_in_s


async def _losses(world):
    found = await world.store.losses.in_streams(["cs"], watching("users").selections)
    return [it.kind.code for it in found]


@pytest.mark.parametrize("messages", [1, 100], ids=["shorter", "longer"])
@pytest.mark.parametrize("skew_s", [0, 30])
@virtual_time
async def test_a_stream_that_is_replaced_just_after_a_change_gets_no_old_events(skew_s, messages):
    world = World(duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        _write_now(world, skew_s=skew_s)
        await trio.sleep(0.1)
        _replace(world, messages=messages)
        later = world.source.write("users")
        await trio.sleep(60)
    assert world.stored("users") == [later]
    assert await _losses(world) == ["stream_lost"]


@virtual_time
async def test_a_checkpoint_that_is_saved_after_the_replacement_still_names_the_former_stream():
    world = World(duplicate_window_s=0)
    async with Process(world, "users"):
        await trio.sleep(5)
        world.checkpoints.write_faults = Script(*[CheckpointUnavailableError("away")] * 1000)
        _write_now(world)
        await trio.sleep(0.1)
        _replace(world)
        later = world.source.write("users")
        await trio.sleep(20)
        world.checkpoints.write_faults = Script()
        await trio.sleep(60)
    assert world.stored("users") == [later]
    assert await _losses(world) == ["stream_lost"]


async def _with_one_event():
    """Return a world whose stream begins with another collection's message."""
    world = World(duplicate_window_s=0)
    await Process(world, "other").run_for(5)
    others_seq = world.stream.last_seq
    async with Process(world, "users"):
        await trio.sleep(5)
        _write_now(world, skew_s=1)
        await trio.sleep(0.1)
    return world, others_seq


@virtual_time
async def test_a_young_stream_that_has_lost_all_of_a_collection_gets_its_events_again():
    world, others_seq = await _with_one_event()
    events = world.stored("users")
    world.stream.lose_after(others_seq)
    await Process(world, "users").run_for(60)
    assert world.stored("users") == events != []
    assert await _losses(world) == []


@virtual_time
async def test_a_backup_from_before_a_collection_gets_its_events_again():
    world, _ = await _with_one_event()
    events = world.stored("users")
    _replace(world, created_in_s=1)
    await trio.sleep(1)
    await Process(world, "users").run_for(60)
    assert world.stored("users") == events != []
    assert await _losses(world) == []


@virtual_time
async def test_a_promoted_mirror_that_has_fallen_behind_a_collection_gets_its_events_again():
    """Retention has removed the messages from before the mirror's creation."""
    world, _ = await _with_one_event()
    events = world.stored("users")
    _replace(world, created_in_s=-3600)
    await Process(world, "users").run_for(60)
    assert world.stored("users") == events != []
    assert await _losses(world) == []
