"""Collections share a budget (rate limit) for checkpoint writes, which urgent writes bypass."""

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
async def test_checkpoint_writes_are_throttled_only_if_markers_suffice_for_recovery(
    has_markers, bucket, writes
):
    """Checkpoint writes are rate-limited only if a lane can rely on its marker after a crash.

    The limit is off if retention may remove markers, or if the collection is mirrored to a
    key-value bucket. A lagging checkpoint would then cause duplicates or wrong values in the
    bucket.
    """
    world, settings, names = World(), FakeLaneSettings(), [f"c{it}" for it in range(20)]
    if not has_markers:
        await world.nats.driver().ensure()
        world.stream.configure(discard="old", max_msgs=10**6)
    settings.bucket_digest = lambda _: bucket  # type: ignore[method-assign]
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
    """A checkpoint write that the rate limit has postponed is made promptly in a NATS outage.

    A lane normally saves its checkpoint when it stops. But a lane that is stuck waiting for NATS is
    cancelled at shutdown without doing so. If the marker then expired during the outage, the next
    start would republish the events since the lagging checkpoint.
    """
    world = World()
    async with _with_deferred_checkpoint(world):
        world.nats.disconnect()
        world.write("users")
        await trio.sleep(_SOON_S)
        assert not _lags(world)
        world.nats.connect()


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_purging_the_stream_while_a_checkpoint_is_deferred_republishes_nothing():
    """A purge removes the marker while the rate-limited checkpoint still lags behind it.

    When the lane finds its marker gone, it brings the checkpoint up to date before it restarts from
    there.
    """
    world = World(duplicate_window_s=0.1)
    async with _with_deferred_checkpoint(world):
        world.stream.purge()
        world.write("users")
        await trio.sleep(10)
    assert world.stored("users") == world.source.tokens("users")[-1:]


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_a_crash_with_a_deferred_checkpoint_causes_no_loss_or_duplicates():
    """Rate limiting lets the checkpoint lag, but after a crash the lane resumes from its marker."""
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
async def test_pausing_a_collection_saves_its_deferred_checkpoint():
    """A checkpoint write that the rate limit has postponed is made promptly on `mnc pause`."""
    world = World()
    async with _with_deferred_checkpoint(world) as process:
        await process.ask("users", pause="pause")
        await trio.sleep(_SOON_S)
        assert not _lags(world)


@pytest.mark.usefixtures("no_turns")
@pytest.mark.parametrize("ending", ["shutdown", "handover", "pause"])
@virtual_time
async def test_a_lane_that_ends_without_a_failure_waits_for_a_slow_checkpoint(ending):
    """An operator may delete the stream next, and then only the checkpoint prevents duplicates."""
    world = World()
    async with _with_deferred_checkpoint(world) as process:
        if ending == "handover":
            process.assign()
        elif ending == "pause":
            await process.ask("users", pause="pause")
        world.checkpoints.latency = lambda: 4.5
    assert not _lags(world)


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_snapshot_progress_is_checkpointed_without_throttling():
    """`mnc snapshot` reads the checkpoint to show the progress and to detect completion."""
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
    """The checkpoint write after a collection's drop bypasses the rate limit for checkpoints.

    mnc can't remove the lane of a dropped collection until that final checkpoint is saved.
    """
    world = World()
    async with _with_deferred_checkpoint(world):
        world.source.drop("users")
        await trio.sleep(10)
        assert not _lags(world)


@pytest.mark.usefixtures("no_turns")
@virtual_time
async def test_the_checkpoint_of_an_idle_collection_lags_by_at_most_30_seconds():
    """The periodic update of an idle checkpoint bypasses the rate limit for checkpoint writes.

    Otherwise the saved position could fall out of the oplog window.
    """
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
async def test_the_checkpoint_after_the_first_event_of_a_lane_is_not_deferred():
    """The checkpoint write after a lane's first event bypasses the rate limit for checkpoints.

    That write records that a marker exists. Without it, mnc couldn't detect the marker's loss.
    """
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
def test_the_write_budget_limits_the_checkpoint_rate_and_the_delay(collections, interval_s, per_s):
    """All collections share one rate limit for checkpoint writes, the "write budget".

    Even if hundreds of collections change continuously, no checkpoint waits for more than a minute.
    """
    budget, rng = WriteBudget(interval_s=interval_s), random.Random(1)
    asks_at, writes = [rng.random() for _ in range(collections)], 0
    while (now := min(asks_at)) < 600:
        turn_at = budget.reserve(now)
        assert turn_at <= now + 60
        asks_at[asks_at.index(now)] = max(turn_at, now) + 0.01
        writes += turn_at < 600
    assert writes / 600 == pytest.approx(per_s, rel=0.15)


def test_a_checkpoint_interval_of_zero_disables_the_write_budget():
    """With CHECKPOINT_INTERVAL_S=0, the shared rate limit never delays a checkpoint write."""
    budget = WriteBudget(interval_s=0)
    assert {budget.reserve(5.0) for _ in range(1000)} == {5.0}
