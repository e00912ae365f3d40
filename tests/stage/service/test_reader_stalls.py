"""An instance is unready while a change stream reader stalls, whatever the cause."""

from contextlib import asynccontextmanager

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.source import FakeChangeStream, FakeSource
from tests.fakes.tokens import high_water_mark
from tests.fakes.values import why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import run_and_cancelling

from mnc.capture.progress import BACKPRESSURE_STALL_S, STALL_S
from mnc.errors import Reason, SourceUnavailableError
from mnc.mongo.changes.change_stream import Reply
from mnc.service.reader_stalls import ReaderStallWatch

_NOTICED_S = STALL_S + 15
"""An idle reader's last reply may come eight seconds after the stall has begun."""


class _Mongo:
    """The part of a MongoDB connection that `ReaderStallWatch` uses."""

    def __init__(self, source):
        self.source = source
        self.is_majority_missing = False
        self.has_primary = True

    async def cluster_time(self):
        if not self.has_primary:
            await trio.sleep(5)
            raise SourceUnavailableError("no primary")
        return self.source.now

    def explain_stall(self):
        return Reason("the change stream has stalled", "look at the shards")


class _Holding:
    """Lets change streams hold back all events, as a mongos does while a shard is frozen."""

    def __init__(self, monkeypatch):
        self.is_on = False
        self.replies = True
        """Whether they still send empty replies meanwhile."""
        next_reply = FakeChangeStream.next_reply

        async def held(stream, *, batch_size):
            while self.is_on:
                await trio.sleep(0.5)
                if self.replies:
                    return Reply(events=(), token=stream._reached, size_bytes=0, invalidated=False)
            return await next_reply(stream, batch_size=batch_size)

        monkeypatch.setattr(FakeChangeStream, "next_reply", held)


@pytest.fixture
def holding(monkeypatch):
    return _Holding(monkeypatch)


@asynccontextmanager
async def _watched(world, *collections, **parts):
    mongo = _Mongo(world.source)
    process = Process(world, *collections, **parts)
    async with (
        process,
        run_and_cancelling(ReaderStallWatch(mongo, process.supervisor.readings).run),
    ):
        await trio.sleep(5)
        assert process.is_ready
        yield process, mongo


async def _stays_ready(process, seconds, each_second=lambda: None):
    for second in range(int(seconds)):
        each_second()
        await trio.sleep(1)
        assert process.is_ready, f"after {second} s"


@pytest.mark.parametrize("replies", [True, False], ids=["empty replies", "no replies"])
@virtual_time
async def test_a_change_stream_that_stalls_while_mongodb_takes_writes_is_reported(holding, replies):
    """Every collection on the change stream is unready, with a remedy, until events flow again."""
    world = World()
    async with _watched(world, "users", "movies") as (process, _):
        holding.is_on, holding.replies = True, replies
        await _stays_ready(process, STALL_S - 3, lambda: world.write("users"))
        await trio.sleep(_NOTICED_S - STALL_S)
        for lane in process.lanes.values():
            assert "the change stream has stalled; look at the shards" in why_unready(lane)
            assert lane.listener.status()["troubles"][0]["remedy"] == "look at the shards"
        holding.is_on = False
        await trio.sleep(3)
        assert process.is_ready
        assert world.is_exact("users")


@virtual_time
async def test_a_change_stream_that_hangs_while_reopening_makes_the_instance_unready(monkeypatch):
    """One of two collections is unassigned, and reopening their shared change stream then hangs.

    The remaining lane gets no error and keeps the state `capturing`, although it publishes nothing.
    The instance must notice that the change stream's position has stopped advancing.
    """
    world = World()
    async with _watched(world, "users", "movies") as (process, _):
        reopened = trio.Event()
        original = FakeSource.open

        async def hang(*args, **options):
            await reopened.wait()
            return await original(*args, **options)

        monkeypatch.setattr(FakeSource, "open", hang)
        process.assign("users")
        world.write("users")
        await trio.sleep(1)
        world.write("users")
        await trio.sleep(_NOTICED_S)
        assert not process.is_ready
        reopened.set()


@virtual_time
async def test_a_stall_is_reported_sooner_if_the_replica_set_has_lost_its_majority(holding):
    """A silent change stream makes the instance unready early if MongoDB reports a lost majority.

    Change streams return only majority-committed writes, so the stall is certain, and there is no
    need to wait for the usual timeout.
    """
    world = World()
    async with _watched(world, "users") as (process, mongo):
        world.write("users")
        holding.is_on = mongo.is_majority_missing = True
        await trio.sleep(1)
        world.write("users")
        await trio.sleep(15)
        assert not process.is_ready
        holding.is_on = False


@virtual_time
async def test_an_idle_change_stream_counts_as_stalled_while_the_primary_is_unreachable(
    monkeypatch,
):
    """An instance becomes unready if its change stream is silent and MongoDB has no primary.

    The change stream may be reading from a secondary that is cut off from the primary, so silence
    doesn't prove that nothing was written.
    """
    world = World()
    async with _watched(world, "users") as (process, mongo):
        monkeypatch.setattr(world.source, "tick", lambda **_: None)
        mongo.has_primary = False
        await trio.sleep(_NOTICED_S)
        assert not process.is_ready


@virtual_time
async def test_an_idle_replica_set_is_not_reported_as_stalled(monkeypatch):
    """The instance stays ready even if nothing is written to the oplog for ten minutes."""
    world = World()
    async with _watched(world, "users") as (process, _):
        monkeypatch.setattr(world.source, "tick", lambda **_: None)
        await _stays_ready(process, 600)


@virtual_time
async def test_a_change_stream_that_advances_every_twenty_seconds_is_not_reported_as_stalled(
    monkeypatch,
):
    """An instance stays ready if its change stream's position advances only every twenty seconds.

    mnc suspects a stall if the cluster time advances and the position doesn't. But on a sharded
    cluster the position waits for every shard, and an idle shard advances only with its periodic
    no-op writes, which can be twenty seconds apart.
    """
    world = World()
    began_at = trio.current_time()

    async def reply(stream, *, batch_size):
        del batch_size
        await trio.sleep(0.5)
        if int(trio.current_time() - began_at) % 20 == 0:
            stream._reached = high_water_mark(world.source.now)
        return Reply(events=(), token=stream._reached, size_bytes=0, invalidated=False)

    monkeypatch.setattr(FakeChangeStream, "next_reply", reply)
    async with _watched(world, "users") as (process, _):
        await _stays_ready(process, 600, lambda: world.source.tick(seconds=1))


@virtual_time
async def test_an_instance_stays_ready_while_it_catches_up_on_a_backlog():
    """The position is hours behind the cluster time, but it keeps advancing."""
    world = World()
    async with _watched(world, "users") as (process, _):
        world.source._latency = lambda: 10
        world.source.insert("users", 20_000)
        world.source.tick(seconds=10_000)
        await _stays_ready(process, 100)
        assert 0 < len(world.stored("users")) < 20_000


@virtual_time
async def test_backpressure_counts_as_a_stall_only_if_nats_acknowledges_nothing():
    """An instance stays ready while slow publishing keeps it from reading MongoDB for minutes.

    The instance becomes unready only when NATS stops acknowledging batches altogether.
    """
    world = World()
    async with _watched(world, "users", budget_bytes=20_000) as (process, _):
        is_stuck = False

        async def slowly(_):
            await trio.sleep(100)
            while is_stuck:  # noqa: ASYNC110 - on virtual time
                await trio.sleep(1)

        process.before_publish = slowly
        world.source.insert("users", 300)
        await _stays_ready(process, 2 * BACKPRESSURE_STALL_S, world.source.tick)
        is_stuck = True
        await trio.sleep(BACKPRESSURE_STALL_S + 10)
        assert "NATS doesn't acknowledge" in why_unready(process.lanes["users"])
        is_stuck = False


@virtual_time
async def test_pausing_a_stalled_collection_makes_the_instance_ready_again(holding):
    """A paused collection reads no change stream, so it can't stall."""
    world = World()
    async with _watched(world, "users") as (process, _):
        holding.is_on = True
        await trio.sleep(9)
        world.write("users")
        await trio.sleep(_NOTICED_S)
        assert not process.is_ready
        await process.ask("users", pause="pause")
        await trio.sleep(3)
        await _stays_ready(process, 100, lambda: world.write("users"))


@virtual_time
async def test_a_slow_snapshot_is_not_reported_as_a_stall():
    """The collection's change stream keeps advancing during the snapshot."""
    world = World()
    world.source.insert("users", 200)
    async with _watched(world, "users") as (process, _):
        await process.snapshot("users", documents_per_s=1)
        await trio.sleep(3)
        await _stays_ready(process, 150, lambda: world.write("users"))
        assert process.lanes["users"].listener.status()["state"] == "copying"


@virtual_time
async def test_a_rewind_is_reported_as_stalled_only_when_it_stops_advancing(holding):
    """A rewind reads old changes on its own change stream, so lag alone is not a stall."""
    world = World()
    async with _watched(world, "users") as (process, _):
        world.source.tick(seconds=1)  # a rewind begins at a whole second
        begin = world.source.now
        world.source.insert("users", 20_000)
        await trio.sleep(30)
        await process.rewind("users", begin)
        while process.lanes["users"].listener.status()["state"] != "rewinding":  # noqa: ASYNC110
            await trio.sleep(0.001)
        world.source._latency = lambda: 10
        await _stays_ready(process, 60, world.source.tick)
        holding.is_on = True
        await trio.sleep(_NOTICED_S + 10)
        assert process.lanes["users"].listener.status()["state"] == "rewinding"
        assert not process.is_ready
        holding.is_on = False


@virtual_time
async def test_an_idle_collection_resumes_where_its_change_stream_failed():
    """After an error, the change stream is reopened at the position that the lane has in memory.

    The saved checkpoint is older and may be unusable, for example after a shard was removed.
    """
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(35)
        world.source.tick(seconds=5)
        world.source.forget(before=world.source.now)
        await trio.sleep(10)
        world.source.reply_faults = Script(SourceUnavailableError("the shard is gone"))
        await trio.sleep(12)
        assert len(world.source.streams) == 2
        assert process.is_ready
