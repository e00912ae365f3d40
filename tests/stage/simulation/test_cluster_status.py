"""Each instance's status is true for the whole cluster, during and after outages and restarts."""

from unittest.mock import AsyncMock

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.simulation.player import play_on, running_cluster
from tests.stage.simulation.steps import Kill, MongoOutage, Stop
from tests.stage.simulation.world import BUSY, QUIET, Setup

from mnc.cluster.status_exchange import StatusExchange

_NAMES = sorted(f"test.{name}" for name in BUSY + QUIET)

_CACHED_S = 1.1
"""An instance reuses the other instances' replies for a second."""


async def _problems(instance):
    """Return the texts of the problems in an instance's status, without those of collections."""
    status = await instance.service.probes.status()
    return [it["problem"] for it in status["troubles"] if it["severity"] != "info"]


async def _until_all_are_ready(world):
    while not all(instance.is_ready for instance in world.instances):  # noqa: ASYNC110
        await trio.sleep(0.1)
    await trio.sleep(_CACHED_S)


def _stall_discovery(world):
    """Cause a problem that only the leader has, and return a follower."""
    world.source.delay_s = lambda stream: 0 if stream.collections else world.left_s("stall")
    world.nursery.start_soon(world.suffer, "stall", 90)
    return next(instance for instance in world.instances if not instance.is_leader)


@pytest.mark.slow
@virtual_time
async def test_no_instance_shows_an_outage_once_all_have_recovered():
    """The stored reports still have the outage, and may even get it only after it has ended."""
    async with running_cluster(Setup()) as world:
        await play_on(world, [MongoOutage(45)])
        await _until_all_are_ready(world)
        assert any([*it.service.probes.peers.problems_elsewhere()] for it in world.instances)
        for _ in range(20):
            for instance in world.instances:
                assert await _problems(instance) == []
            await trio.sleep(1)


@pytest.mark.slow
@virtual_time
async def test_a_problem_of_another_instance_is_shown_no_later_than_its_report_and_until_it_ends():
    async with running_cluster(Setup()) as world:
        follower = _stall_discovery(world)
        while not [*follower.service.probes.peers.problems_elsewhere()]:  # noqa: ASYNC110
            await trio.sleep(0.5)
        (problem,) = await _problems(follower)
        assert problem.startswith("on mnc-")
        await _until_all_are_ready(world)
        assert await _problems(follower) == []


@pytest.mark.slow
@virtual_time
async def test_the_stored_report_stands_in_for_problems_that_an_instance_does_not_send(monkeypatch):
    """Version 0.9.0 replies only with its collections, and a busy instance may not reply at all."""
    send = StatusExchange._send

    async def send_only_collections(exchange, subject, payload):
        if not subject.endswith(".problems"):
            await send(exchange, subject, payload)

    monkeypatch.setattr(StatusExchange, "_send", send_only_collections)
    async with running_cluster(Setup()) as world:
        follower = _stall_discovery(world)
        await trio.sleep(85)
        (problem,) = await _problems(follower)
        assert problem.startswith("on mnc-")
        monkeypatch.setattr(StatusExchange, "_send", AsyncMock())
        await trio.sleep(_CACHED_S)
        assert any(it.startswith("on mnc-") for it in await _problems(follower))


@pytest.mark.slow
@pytest.mark.parametrize("restart", [Stop("bare_0", 1), Kill("bare_0", 0.2)], ids=str)
@virtual_time
async def test_each_collection_is_listed_once_throughout_a_restart(restart):
    async with running_cluster(Setup()) as world:
        (restarted,) = world.owners_of("bare_0")
        for instance in world.instances:  # so that lanes take a while to drain
            world.nursery.start_soon(world.suffer, ("slow", instance, "nats"), 10)
        world.write(*BUSY, *QUIET)
        world.nursery.start_soon(play_on, world, [restart])

        async def watch(number):
            while True:
                await trio.sleep(0.02)
                instance = world.instances[number]
                if not instance.is_running:
                    continue
                status = await instance.service.probes.status()
                listed = status["collections"] + status["other_collections"]
                expected = [] if status["cluster"]["waits_to_join"] else _NAMES
                assert sorted(it["collection"] for it in listed) == expected

        with trio.move_on_after(8):
            async with trio.open_nursery() as nursery:
                for number in range(len(world.instances)):
                    nursery.start_soon(watch, number)
        successor = world.instances[restarted.number]
        assert successor is not restarted
        assert not successor.service.ownership.status()["waits_to_join"]
