"""`/status` shows whether a request waits, runs, is completed or was cancelled."""

import json

import pytest
import trio
from tests.fakes.values import NAMESPACE
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running

from mnc.errors import CheckpointUnavailableError, PositionLostError
from mnc.model import ClusterTime
from mnc.mongo.checkpoints.paced_search import announce


async def _shown(instance):
    """Return the action, the state and the count of each request, a second from now."""
    await trio.sleep(1)
    [status] = instance.service.probes.statuses()
    return [(it["action"], it["state"], it.get("count")) for it in status.get("requests", ())]


def _world(documents=100):
    world = World()
    world.source.insert("users", documents)
    return world, world.checkpoints.requests()


async def _request_rewind(world, *, changes):
    """Write some changes, and request a rewind of them."""
    world.source.tick(seconds=1)
    since = ClusterTime(world.source.now.seconds + 1, 0)
    world.source.tick(seconds=2)
    world.write("users", count=changes)
    await trio.sleep(10)
    world.checkpoints.ask("users", rewind=since)
    await announce(world.checkpoints, "")


@pytest.mark.parametrize("documents", [0, 7])
@virtual_time
async def test_a_short_snapshot_is_completed_with_its_count_also_after_a_restart(documents):
    world, requests = _world(documents)
    async with running(world) as instance:
        assert await _shown(instance) == []
        await requests.snapshot(NAMESPACE)
        assert await _shown(instance) == [("snapshot", "completed", documents)]
        await trio.sleep(2)
    async with running(world) as instance:
        assert await _shown(instance) == [("snapshot", "completed", documents)]


@virtual_time
async def test_the_first_checkpoint_without_the_snapshot_has_its_count():
    """`mnc snapshot --wait` prints that count. NATS is slower here than a checkpoint's interval."""
    world, requests = _world(7)
    world.nats.latency = lambda: 0.5
    async with running(world, checkpoint_interval_s=0.1):
        await trio.sleep(20)
        await requests.snapshot(NAMESPACE)
        while (state := await requests.state(NAMESPACE)).is_copying:  # noqa: ASYNC110
            await trio.sleep(0.01)
        assert state.published == 7


@virtual_time
async def test_a_cancelled_snapshot_keeps_the_count_at_which_it_ended():
    """A cancelled snapshot must not look like a complete one: consumers lack documents."""
    world, requests = _world()
    async with running(world) as instance:
        await requests.snapshot(NAMESPACE, documents_per_s=10)
        assert await _shown(instance) == [("snapshot", "running", 10)]
        await requests.cancel(NAMESPACE)
        shown = await _shown(instance)
        reads = sum(it.operation == "read" for it in world.stream.events)
        assert shown == [("snapshot", "cancelled", reads)]
        assert reads < 100
    async with running(world) as instance:
        assert await _shown(instance) == shown


@virtual_time
async def test_cancelling_after_the_end_leaves_a_snapshot_completed():
    world, requests = _world()
    async with running(world) as instance:
        await requests.snapshot(NAMESPACE)
        await trio.sleep(3)
        await requests.cancel(NAMESPACE)
        assert await _shown(instance) == [("snapshot", "completed", 100)]


@virtual_time
async def test_requests_wait_while_a_collection_is_paused():
    """A snapshot that has begun keeps its count, also if the instance restarts during the pause."""
    world, requests = _world()
    async with running(world) as instance:
        where = json.dumps({"_id": {"$in": [*range(100)]}})
        await requests.snapshot(NAMESPACE, where=where, documents_per_s=10)
        await trio.sleep(1)
        await requests.pause(NAMESPACE)
        await requests.snapshot(NAMESPACE)
        shown = await _shown(instance)
        reads = sum(it.operation == "read" for it in world.stream.events)
        assert shown == [("snapshot", "waiting", reads), ("snapshot", "waiting", None)]
    async with running(world) as instance:
        assert await _shown(instance) == shown
        await requests.cancel(NAMESPACE)
        assert await _shown(instance) == [("snapshot", "cancelled", reads)]
        assert (await requests.state(NAMESPACE)).is_paused
        await requests.resume(NAMESPACE)
        assert await _shown(instance) == [("snapshot", "cancelled", reads)]
        assert sum(it.operation == "read" for it in world.stream.events) == reads


@pytest.mark.parametrize("has_begun", [False, True])
@virtual_time
async def test_a_cancel_during_a_pause_makes_room_for_the_next_request_at_once(has_begun):
    """Like a rewind, a snapshot with a query is rejected while another one is in progress."""
    world, requests = _world()
    async with running(world) as instance:
        if not has_begun:
            await requests.pause(NAMESPACE)
        await requests.snapshot(NAMESPACE, documents_per_s=10)
        await trio.sleep(1)
        await requests.pause(NAMESPACE)
        await trio.sleep(1)
        await requests.cancel(NAMESPACE)
        assert await requests.snapshot(NAMESPACE, where=json.dumps({"_id": {"$in": [1, 2]}}))
        reads = sum(it.operation == "read" for it in world.stream.events)
        cancelled = ("snapshot", "cancelled", reads)
        assert await _shown(instance) == [cancelled, ("snapshot", "waiting", None)]
        await requests.resume(NAMESPACE)
        assert await _shown(instance) == [("snapshot", "completed", 2)]


@virtual_time
async def test_a_snapshot_that_ends_just_before_a_crash_is_completed_without_a_count():
    """The marker has the end, but only the checkpoint would have had the count."""
    world, requests = _world(20)
    async with running(world):
        await requests.snapshot(NAMESPACE, documents_per_s=10)
        await trio.sleep(1)
        world.checkpoints.write_faults, healthy = (
            lambda: CheckpointUnavailableError("no majority"),
            world.checkpoints.write_faults,
        )
        await trio.sleep(5)
    async with running(world) as instance:  # recording the outcome fails too
        assert instance.lanes["users"].is_active
        assert await _shown(instance) == [("snapshot", "completed", None)]
    world.checkpoints.write_faults = healthy
    async with running(world) as instance:
        assert await _shown(instance) == [("snapshot", "completed", None)]


@pytest.mark.parametrize("changes", [0, 5])
@virtual_time
async def test_a_rewind_is_completed_with_its_count(changes):
    world, _ = _world(0)
    async with running(world) as instance:
        await _request_rewind(world, changes=changes)
        assert await _shown(instance) == [("rewind", "completed", changes)]


@virtual_time
async def test_a_cancelled_rewind_is_not_shown_as_completed():
    world, requests = _world(0)
    async with running(world) as instance:
        await _request_rewind(world, changes=5)
        world.source.delay_s = lambda _: 5
        assert await _shown(instance) == [("rewind", "running", 0)]
        world.source.delay_s = lambda _: 0
        await requests.cancel(NAMESPACE)
        await trio.sleep(10)
        assert await _shown(instance) == [("rewind", "cancelled", 0)]


@virtual_time
async def test_a_rewind_whose_changes_are_lost_has_failed_and_says_why():
    world, _ = _world(0)
    async with running(world) as instance:
        await _request_rewind(world, changes=5)
        world.source.unreadable[world.source.tokens("users")[0]] = PositionLostError("too old")
        await trio.sleep(10)
        assert await _shown(instance) == [("rewind", "failed", 0)]
        [status] = instance.service.probes.statuses()
        assert "too old" in status["requests"][0]["error"]
