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
from mnc.mongo.oplog.growth import OplogSize
from mnc.mongo.oplog.window import find_oplog_start, is_ending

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
def test_the_oplog_alarm_fires_when_a_third_of_the_window_or_one_hour_is_left(
    lag_h, window_h, expected
):
    """The alarm that a position will soon leave the oplog fires at whichever threshold comes first.

    With a 48-hour window, that is at a lag of 32 hours (a third is left). With a 2-hour window, it
    is at a lag of one hour (one hour is left). A window under an hour would always be in alarm, so
    the lag must also exceed a quarter of the window. An unlimited window raises no alarm.
    """
    assert is_ending(lag_s=lag_h * _HOUR, window_s=window_h * _HOUR) == expected


@pytest.mark.parametrize("window_s", [3, 100, 86400, 10**8])
@virtual_time
async def test_the_oplog_window_is_measured_with_at_most_twelve_probes(window_s):
    """`mnc` finds the oplog's start by probing whether MongoDB can still resume from a given time.

    The result is accurate to 5%, and confirming an unchanged window takes only two probes.
    """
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
async def test_a_paused_collection_is_reported_before_and_after_its_position_leaves_the_oplog(
    metrics,
):
    """The status and the metrics show the time left, even if the pause predates a restart."""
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
async def test_an_idle_collection_raises_the_oplog_alarm_only_when_an_unpublished_change_gets_old():
    """The warning that a position will soon leave the oplog isn't triggered by mere inactivity.

    Two idle days don't count as lag, but the time that a change waits for NATS does.
    """
    world = _world(window_h=0.1)
    async with running(world) as instance:
        world.write("users")
        world.source.tick(seconds=48 * _HOUR)
        await trio.sleep(60)
        world.nats.disconnect()
        world.write("users")
        await trio.sleep(120)
        assert codes(instance) == ["publish_failing"]
        world.source.tick(seconds=200 * _HOUR)
        await trio.sleep(60)
        assert codes(instance) == ["publish_failing", "oplog_ending"]
        world.nats.connect()
        await trio.sleep(20)
        assert codes(instance) == []


@virtual_time
async def test_the_oplog_alarm_also_covers_the_position_of_discovery():
    """`oplog_ending` is also reported if the change stream that finds new collections falls behind.

    That change stream ("discovery") serves globs and has its own position. Here it stalls for
    longer than the oplog window, while no collection matches the glob.
    """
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
async def test_the_oplog_alarm_fires_for_a_paused_collection_before_the_oplog_first_rolls_over():
    """The alarm that a position will soon leave the oplog also works before the oplog is full.

    Such an oplog has discarded nothing yet, so mnc estimates the time left from its growth. The
    alarm is off at 40% full, on at 90% ten hours later, and off again once the oplog is enlarged.
    """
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
