"""Many collections share a budget of checkpoint writes, and nothing that needs one waits for it."""

import random
from contextlib import asynccontextmanager

import pytest
import trio
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World

from mnc.lane.checkpoint_writer import WriteBudget

_SOON_S = 2.5
"""More than twice the interval."""


def _lags(world, name="users"):
    """Return whether a collection's checkpoint is behind its marker."""
    return world.checkpoint(name).position.token < world.position(name).position.token


@pytest.fixture
def no_turns(monkeypatch):
    """Let other collections use up the budget for an hour."""
    monkeypatch.setattr(WriteBudget, "reserve", lambda _, now: now + 3600)


@asynccontextmanager
async def _with_deferred_checkpoint(world):
    """Yield a process whose last event was stored _SOON_S ago."""
    async with Process(world, "users") as process:
        for _ in range(3):
            world.write("users")
            await trio.sleep(_SOON_S)
        assert _lags(world)
        yield process


@pytest.mark.parametrize(
    ("has_markers", "bucket", "writes"),
    [(True, None, range(30, 65)), (False, None, range(200, 241)), (True, "b", range(200, 241))],
)
@virtual_time
async def test_the_budget_applies_only_where_markers_suffice(has_markers, bucket, writes):
    """Elsewhere, a crash would turn the lag of a checkpoint into duplicates or a wrong bucket."""
    world, settings, names = World(), FakeLaneSettings(), [f"c{it}" for it in range(20)]
    world.stream.has_lasting_markers = has_markers
    settings.form = lambda _: bucket  # type: ignore[method-assign] # the digest of a bucket
    async with Process(world, *names, settings=settings):
        await trio.sleep(3)
        before = len(world.checkpoints.history())
        for _ in range(10):
            world.write(*names)
            await trio.sleep(2)
        assert len(world.checkpoints.history()) - before in writes
    assert not any(_lags(world, name) for name in names), "a shutdown saves every checkpoint"


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_deferred_checkpoint_is_saved_when_nats_stops_answering():
    """A shutdown would cancel the lane before it could save its last checkpoint."""
    world = World()
    async with _with_deferred_checkpoint(world):
        world.stream.disconnect()
        world.write("users")
        await trio.sleep(_SOON_S)
        assert not _lags(world)
        world.stream.connect()


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_purge_under_a_running_lane_publishes_nothing_again():
    """A lane that misses its marker saves its checkpoint before it restarts there."""
    world = World(duplicate_window_s=0.1)
    async with _with_deferred_checkpoint(world):
        world.stream.purge()
        world.write("users")
        await trio.sleep(10)
    assert world.stored("users") == world.source.tokens("users")[-1:]


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_crash_with_a_deferred_checkpoint_loses_and_repeats_nothing():
    world = World(duplicate_window_s=0.1)
    with trio.CancelScope() as crash:
        async with _with_deferred_checkpoint(world):
            crash.cancel()
    assert _lags(world)
    world.write("users")
    await Process(world, "users").run_for(2)
    assert world.is_exact("users")


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_pause_saves_a_deferred_checkpoint():
    world = World()
    async with _with_deferred_checkpoint(world) as process:
        await process.ask("users", pause="pause")
        await trio.sleep(_SOON_S)
        assert not _lags(world)


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_the_progress_of_a_snapshot_is_not_deferred():
    """`mnc snapshot` shows the progress from the checkpoint, and waits for its end there."""
    world = World()
    world.source.insert("users", 100)
    async with _with_deferred_checkpoint(world) as process:
        await process.snapshot("users", documents_per_s=10)
        await trio.sleep(7)
        assert world.checkpoint("users").position.backfill.documents > 40
        await trio.sleep(7)
        assert world.checkpoint("users").position.backfill is None


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_the_checkpoint_of_a_dropped_collection_is_not_deferred():
    """The release of the collection waits for it."""
    world = World()
    async with _with_deferred_checkpoint(world):
        world.source.drop("users")
        await trio.sleep(10)
        assert not _lags(world)


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_collection_that_falls_quiet_stays_within_the_oplog_window():
    """However long the queue for the budget is, a restart goes back half a minute at most."""
    world = World()
    async with _with_deferred_checkpoint(world):
        await trio.sleep(29 - _SOON_S)
        assert _lags(world)
        await trio.sleep(2)
        assert not _lags(world)
        elsewhere = world.source.write("movies")
        await trio.sleep(31)
        assert world.checkpoint("users").position.token.cluster_time >= elsewhere.cluster_time


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_the_first_progress_of_a_lane_is_not_deferred():
    """Only then does the checkpoint record that there is a marker to be lost."""
    world = World()
    async with Process(world, "users"):
        await trio.sleep(0.1)
        world.write("users")
        await trio.sleep(_SOON_S)
        assert world.checkpoint("users").stream_seq == world.marker("users").stream_seq


@pytest.mark.parametrize(
    ("collections", "interval_s", "per_s"),
    [(100, 0.5, 2), (100, 60, 2), (100, 0.1, 10), (600, 0.5, 10)],
)
def test_the_budget_bounds_both_the_writes_and_their_wait(collections, interval_s, per_s):
    """Each of the collections asks for its next turn as soon as it has had one."""
    budget, rng = WriteBudget(interval_s=interval_s), random.Random(1)
    asks_at, writes = [rng.random() for _ in range(collections)], 0
    while (now := min(asks_at)) < 600:
        turn_at = budget.reserve(now)
        assert turn_at <= now + 60
        asks_at[asks_at.index(now)] = max(turn_at, now) + 0.01
        writes += turn_at < 600
    assert writes / 600 == pytest.approx(per_s, rel=0.15)


def test_an_interval_of_zero_turns_the_budget_off():
    budget = WriteBudget(interval_s=0)
    assert {budget.reserve(5.0) for _ in range(1000)} == {5.0}
