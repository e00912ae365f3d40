"""A position that is about to leave the oplog is reported, and a quiet collection isn't."""

import math
import re

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.source import FakeSource
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running
from tests.support.exposed import exposed

from mnc.model import ClusterTime
from mnc.mongo.read.oplog_growth import OplogSize
from mnc.mongo.read.oplog_window import find_oplog_start, is_ending

_HOUR = 3600


def _world(window_h):
    world = World()
    world.source.oldest = ClusterTime(int(world.source.now.seconds - window_h * _HOUR), 0)
    return world


def _exported(instance):
    pattern = r'(?m)^mnc_oplog_time_left_seconds{collection="(\w*)",database="(\w*)"} (.*)'
    return {it[:2]: float(it[2]) for it in re.findall(pattern, exposed(instance.metrics))}


@pytest.mark.parametrize(
    ("lag_h", "window_h", "expected"),
    [
        (30, 48, False),
        (33, 48, True),
        (0.9, 2, False),
        (1.1, 2, True),
        (0.1, 0.5, False),
        (99, math.inf, False),
    ],
)
def test_the_alarm_leaves_a_third_of_the_window_or_an_hour(lag_h, window_h, expected):
    assert is_ending(lag_s=lag_h * _HOUR, window_s=window_h * _HOUR) == expected


@pytest.mark.parametrize("window_s", [3, 100, 86400, 10**8])
@virtual_time
async def test_few_probes_find_the_window_and_fewer_confirm_it(window_s):
    source, probes = FakeSource(), []
    now_s, check = source.now.seconds, source.check_history
    source.oldest = ClusterTime(now_s - window_s, 0)
    source.check_history = lambda since: probes.append(since) or check(since)
    start = await find_oplog_start(source, now_s=now_s, position_s=now_s)
    assert 0.95 * window_s <= start.window_s(now_s) <= window_s
    assert len(probes) <= 12
    probes.clear()
    assert await find_oplog_start(source, now_s=now_s, position_s=now_s, last=start) == start
    assert len(probes) == 2


@pytest.mark.parametrize("metrics", ["all", "problems"])
@virtual_time
async def test_a_pause_from_before_a_restart_is_followed_to_its_loss(metrics):
    world = _world(window_h=12)
    async with running(world) as instance:
        await world.checkpoints.requests().pause(ns("users"))
        await trio.sleep(600)
        assert codes(instance) == []
    world.source.tick(seconds=30 * _HOUR)
    with capture_logs() as logs:
        async with running(world, http_metrics=metrics) as instance:
            await trio.sleep(60)
            assert codes(instance) == ["oplog_ending"]
            status = await instance.service.probes.status()
            assert status["ready"]
            left = pytest.approx(12 * _HOUR, rel=0.06)
            assert status["collections"][0]["oplog_time_left_s"] == left
            assert _exported(instance)["users", "test"] == left
            world.source.forget()
            await trio.sleep(60)
            assert codes(instance) == ["oplog_overrun"]
            assert _exported(instance)["users", "test"] == 0
    assert "pause.too_long" in {it["event"] for it in logs}


@virtual_time
async def test_only_a_waiting_change_ages_the_position_of_a_quiet_collection():
    world = _world(window_h=0.1)
    async with running(world) as instance:
        world.write("users")
        world.source.tick(seconds=48 * _HOUR)
        await trio.sleep(60)
        world.stream.disconnect()
        world.write("users")
        await trio.sleep(120)
        assert codes(instance) == ["publish_failing"]
        world.source.tick(seconds=200 * _HOUR)
        await trio.sleep(60)
        assert codes(instance) == ["publish_failing", "oplog_ending"]
        world.stream.connect()
        await trio.sleep(20)
        assert codes(instance) == []


@virtual_time
async def test_discovery_has_a_time_left_too():
    world = _world(window_h=12)
    async with running(world, "new_*") as instance:
        await trio.sleep(20)
        assert _exported(instance) == {("", "test"): pytest.approx(12 * _HOUR, rel=0.06)}
        world.source.delay_s = lambda _: 1000
        await trio.sleep(20)
        world.source.tick(seconds=30 * _HOUR)
        await trio.sleep(60)
        assert codes(instance) == ["discovery_failing", "oplog_ending"]


@virtual_time
async def test_a_pause_is_reported_before_the_first_truncation():
    world = World()
    world.source.oldest = ClusterTime(0, 0)
    world.source.oplog_size = OplogSize(100, 1000)
    async with running(world) as instance:
        await trio.sleep(60)
        await world.checkpoints.requests().pause(ns("users"))
        await trio.sleep(60)
        for used_bytes, max_bytes, expected in [
            (400, 1000, []),
            (900, 1000, ["oplog_ending"]),
            (900, 5000, []),
        ]:
            world.source.tick(seconds=10 * _HOUR)
            world.source.oplog_size = OplogSize(used_bytes, max_bytes)
            await trio.sleep(60)
            assert codes(instance) == expected
