"""An instance runs a lane for each assigned collection, and relinquishes it when unassigned."""

import random
from collections import Counter

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from tests.support.soak import seeds
from trio_util import run_and_cancelling

from mnc.errors import PositionLostError
from mnc.lifecycle import Capturing, Draining, Stopped

_NAMES = ("users", "movies", "orders")


@virtual_time
async def test_newly_assigned_collections_start_immediately_on_one_extra_change_stream():
    """New collections start at once, without interrupting a collection that is already running.

    They get one change stream for all of them, so the running collection's change stream needn't be
    reopened first. The two are merged within two seconds, because MongoDB scans its oplog once for
    each open change stream.
    """
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(2)
        process.assign(*_NAMES)
        await trio.sleep(0.02)
        assert len(process.builder.readers) == 2
        world.write(*_NAMES)
        await trio.sleep(0.02)
        assert world.is_exact(*_NAMES)
        await trio.sleep(2)
        assert world.open_streams == [set(_NAMES)]
    assert len(process.builder.readers) == 2


@virtual_time
async def test_an_unassigned_collection_is_drained_before_it_is_handed_over():
    """The captured events are published and checkpointed first. Other collections keep running."""
    world = World()
    async with Process(world, *_NAMES, epoch=1) as process:
        await trio.sleep(1)
        world.nats.disconnect()
        world.write(*_NAMES, count=3)
        await trio.sleep(1)
        process.assign("movies", "orders", epoch=1)
        assert process.lanes["users"].state == Draining()
        await trio.sleep(1)
        assert process.relinquished == []
        world.nats.connect()
        await trio.sleep(2)
        assert process.relinquished == [("users", 1)]
        assert world.is_exact(*_NAMES)
        assert world.checkpoint("users").stream_seq == world.marker("users").stream_seq
        world.write(*_NAMES)
        await trio.sleep(1)
        assert world.is_exact("movies", "orders")
        assert len(world.stored("users")) == 3
    assert sorted(process.relinquished) == [("movies", 1), ("orders", 1), ("users", 1)]


@virtual_time
async def test_an_idle_collection_is_handed_over_immediately():
    """The handover doesn't wait for the change stream's pending read to time out."""
    world = World()
    process = Process(world, *_NAMES, epoch=1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.run)
        await trio.sleep(1.7)
        process.assign("users", "movies", epoch=1)
        await trio.sleep(0.01)
        assert process.relinquished == [("orders", 1)]
        process.stop()
        await trio.sleep(0.01)
        assert sorted(process.relinquished) == [("movies", 1), ("orders", 1), ("users", 1)]


@virtual_time
async def test_draining_an_unassigned_collection_times_out_while_nats_is_down():
    """The next owner publishes the remaining events, so none is lost."""
    world = World()
    async with Process(world, "users", epoch=1) as process:
        await trio.sleep(1)
        world.nats.disconnect()
        world.write("users", count=3)
        await trio.sleep(1)
        process.assign()
        await trio.sleep(4.9)
        assert process.relinquished == []
        await trio.sleep(0.2 + 2)
        assert process.relinquished == [("users", 1)]
        assert process.builder.budget.used_bytes == 0
        world.nats.connect()
        process.assign("users", epoch=2)
        await trio.sleep(2)
        assert world.is_exact("users")


@pytest.mark.parametrize("at_ms", range(1, 30, 2))
@virtual_time
async def test_a_collection_that_is_unassigned_during_startup_is_handed_over_exactly_once(at_ms):
    """Whatever the timing, the handover is prompt and leaks no buffers or change streams."""
    world = World()
    async with Process(world, *_NAMES, epoch=1) as process:
        await trio.sleep(at_ms * 0.0005)
        process.assign("movies", epoch=1)
        await trio.sleep(0.5)
        assert sorted(process.relinquished) == [("orders", 1), ("users", 1)]
        world.write(*_NAMES)
        await trio.sleep(1)
        assert world.is_exact("movies")
        assert world.stored("users") == world.stored("orders") == []
    assert len(process.relinquished) == 3
    assert process.builder.budget.used_bytes == 0
    assert all(stream.is_closed for stream in world.source.streams)


@virtual_time
async def test_a_collection_that_stopped_with_an_error_can_be_handed_over():
    """A collection whose position is lost needs an operator, but can still be reassigned."""
    world = World()
    async with Process(world, "users", epoch=1) as process:
        await trio.sleep(1)
        world.source.reply_faults = Script(PositionLostError("rolled over"))
        await trio.sleep(60)
        assert isinstance(process.lanes["users"].state, Stopped)
        process.assign()
        assert process.relinquished == [("users", 1)]
    assert process.relinquished == [("users", 1)]


@virtual_time
async def test_a_collection_that_is_assigned_back_waits_until_its_old_lane_has_drained():
    """An instance never runs two lanes for one collection.

    The collection is taken away and assigned back twice while its old lane still waits for NATS.
    Only the latest assignment starts a lane, after the old lane has published its events.
    """
    world = World()
    async with Process(world, "users", epoch=1) as process:
        await trio.sleep(1)
        world.nats.disconnect()
        world.write("users", count=3)
        await trio.sleep(1)
        process.assign()
        process.assign("users", epoch=2)
        await trio.sleep(1)
        process.assign("users", epoch=3)
        assert process.relinquished == [("users", 2)]
        await trio.sleep(1)
        assert len(process.builder.readers) == 1
        states = [process.lanes["users"].state]
        world.nats.connect()
        await trio.sleep(2)
        states.append(process.lanes["users"].state)
        assert states == [Draining(), Capturing()]
        assert process.relinquished == [("users", 2), ("users", 1)]
        assert world.is_exact("users")


@pytest.mark.parametrize("seed", seeds(4, soak=80))
@virtual_time
async def test_random_reassignments_publish_every_change_exactly_once(seed):
    """Collections move between two instances, with overlapping owners and NATS outages.

    An instance confirms the end of each assignment exactly once, and all buffers are freed.
    """
    rng = random.Random(seed)
    world = World(latency=lambda: rng.uniform(0.0005, 0.003))
    processes = [Process(world, seed=seed), Process(world, seed=seed + 1)]
    assigned = [Counter(), Counter()]
    owned = [{}, {}]
    async with trio.open_nursery() as nursery:
        for process in processes:
            nursery.start_soon(process.run)
        for epoch in range(1, 60):
            name, to = rng.choice(_NAMES), rng.randrange(2)
            owned[to][name] = epoch
            assigned[to][name, epoch] += 1
            if rng.random() < 0.7:  # otherwise the other one doesn't know it yet
                owned[1 - to].pop(name, None)
            for process, mine in zip(processes, owned, strict=True):
                process.assign_epochs(mine)
            if rng.random() < 0.1:
                world.nats.disconnect()
            elif rng.random() < 0.3:
                world.nats.connect()
            world.write(*_NAMES)
            await trio.sleep(rng.choice([0.0, 0.001, 0.003, 0.02, 0.2, 2.0]))
        world.nats.connect()
        for process in processes:
            process.assign_epochs({})
        await trio.sleep(60)
        processes[0].assign(*_NAMES, epoch=100)
        await trio.sleep(60)
        assert world.is_exact(*_NAMES)
        processes[0].stop()
        processes[1].stop()
    assigned[0].update((name, 100) for name in _NAMES)
    for process, expected in zip(processes, assigned, strict=True):
        assert Counter(process.relinquished) == expected
        assert process.builder.budget.used_bytes == 0


@virtual_time
async def test_a_graceful_shutdown_drains_the_captured_events():
    """Every captured event is published and checkpointed first, even across a NATS outage."""
    world = World()
    process = Process(world, *_NAMES)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.run)
        await trio.sleep(1)
        world.nats.disconnect()
        world.write(*_NAMES, count=20)
        await trio.sleep(5)
        process.stop()
        await trio.sleep(100)
        assert world.stored("users") == []
        world.nats.connect()
    assert world.is_exact(*_NAMES)
    for name in _NAMES:
        assert world.checkpoint(name).stream_seq == world.marker(name).stream_seq
        assert process.lanes[name].state == Stopped(error=None)
    assert process.builder.budget.used_bytes == 0


@pytest.mark.parametrize("at_s", [0.0, 0.001, 0.005, 0.01, 0.5, 1.003, 1.3, 2.0])
@virtual_time
async def test_a_cancelled_process_closes_its_change_streams_and_frees_its_buffers(at_s):
    """Whenever the cancellation occurs, the next process publishes every change exactly once."""
    world = World()
    first = Process(world, *_NAMES)
    async with run_and_cancelling(first.run):
        await trio.sleep(1)
        world.write(*_NAMES, count=2)
        await trio.sleep(0.002)
    process = Process(world, *_NAMES)
    with trio.move_on_after(at_s):
        await process.run()
    assert all(stream.is_closed for stream in world.source.streams)
    assert process.builder.budget.used_bytes == 0
    world.write(*_NAMES)
    async with Process(world, *_NAMES):
        await trio.sleep(5)
    assert world.is_exact(*_NAMES)
