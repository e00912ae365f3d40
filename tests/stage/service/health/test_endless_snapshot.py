"""A snapshot that `$out` keeps restarting leaves the copies partial, which is a problem."""

import time

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running

_THROTTLED = {"mongo_snapshot_documents_per_s": 1}


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(time, "time", lambda: float(world.source.now.seconds))
    return world


def _out(world):
    world.source.insert("tmp.agg_out.1", 20)
    world.source.rename("tmp.agg_out.1", "report")


@virtual_time
async def test_the_second_restart_in_a_row_is_reported_until_a_snapshot_ends(world):
    async with running(world, "report", **_THROTTLED) as instance:
        for expected in ([], [], ["snapshot_blocked"], ["snapshot_blocked"]):
            _out(world)
            await trio.sleep(6)
            assert codes(instance) == expected
        await trio.sleep(30)
        assert codes(instance) == []


@virtual_time
async def test_replacements_from_a_downtime_are_no_problem(world):
    async with running(world, "report", **_THROTTLED):
        pass
    for _ in range(5):
        _out(world)
        world.source.tick(seconds=3600)
    async with running(world, "report", **_THROTTLED) as instance:
        await trio.sleep(5)
        assert codes(instance) == []
