"""The supervisor restarts failed lanes, and groups lanes onto shared change streams."""

from collections import Counter

import pytest
import trio
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.lane_settings import settings_for
from tests.fakes.nats_session import NO_LEADER, Rejected
from tests.fakes.source import FakeSource
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import OWN_STREAM, Process, World

from mnc.config.change_streams import CaptureOptions
from mnc.errors import (
    CheckpointUnavailableError,
    EventTooLargeError,
    NatsUnavailableError,
    NotOwnerError,
    PositionLostError,
    SourceRefusedError,
    SourceUnavailableError,
)
from mnc.lifecycle import Capturing, Restarting, Starting, Stopped
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.support.concurrency.fan_out import _AT_ONCE

_NAMES = ("users", "movies", "orders")
_AWAY = SourceUnavailableError("away")


class _Picky(FakeSource):
    def __init__(self, collection, error):
        super().__init__()
        self.collection = collection
        self.error = error
        self.refused = []

    async def open(self, namespaces, *, start):
        stream = await super().open(namespaces, start=start)
        if ns(self.collection) in namespaces and self.error is not None:
            self.refused.append(namespaces)
            raise self.error
        return stream


@virtual_time
async def test_a_lane_is_capturing_only_once_its_change_stream_is_open():
    """The lane's state goes from `Starting` to `Capturing`, and to `Stopped` at shutdown."""
    world = World()
    process = Process(world, "users")
    states = [process.lanes["users"].state]
    async with process:
        for seconds in (0.005, 1.0):
            await trio.sleep(seconds)
            states.append(process.lanes["users"].state)
    states.append(process.lanes["users"].state)
    assert states == [Starting(), Starting(), Capturing(), Stopped(error=None)]


@virtual_time
async def test_a_shutdown_right_after_the_start_waits_for_no_timer():
    """The test kits restart the connector for each test."""
    async with Process(World(), "users"):
        await trio.sleep(0.1)
        stopped_at = trio.current_time()
    assert trio.current_time() - stopped_at < 0.1


@virtual_time
async def test_a_restarting_lane_still_reports_the_error_that_stopped_it():
    """After its backoff, the lane is in the state `Starting`, with the previous error attached."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        world.source.reply_faults = Script(_AWAY)
        world.nats.disconnect()
        await trio.sleep(60)
        assert process.lanes["users"].state == Starting(after=_AWAY)


@pytest.mark.parametrize("failing", [0, 3, 20])
@virtual_time
@pytest.mark.slow
async def test_an_outage_during_startup_makes_the_waiting_lanes_back_off_without_querying_mongodb(
    failing,
):
    """If MongoDB fails while 100 lanes are starting, only a few of them run into the error.

    The lanes that are still queued back off without trying. Lanes that have started keep running.
    """
    names = [f"c{number}" for number in range(100)]
    world = World()
    loads, load = 0, world.store.load_with_requests

    async def fail_from(namespace):
        nonlocal loads
        loads += 1
        if loads <= failing:
            return await load(namespace)
        await trio.sleep(0.001)
        raise CheckpointUnavailableError("away")

    world.store.load_with_requests = fail_from
    async with Process(world, *names) as process:
        await trio.sleep(0.06)  # just before the first retry
        assert failing < loads <= failing + 2 * _AT_ONCE
        states = Counter(type(lane.state) for lane in process.lanes.values())
        assert states == Counter({Capturing: failing, Restarting: 100 - failing})
        world.store.load_with_requests = load
        await trio.sleep(5)
        assert process.is_ready
        world.write(*names)
        await trio.sleep(1)
        assert world.is_exact(*names)


@virtual_time
async def test_lanes_restart_together_when_their_shared_change_stream_fails():
    """Each lane restarts once, one new change stream is opened, and nothing is lost."""
    world = World()
    async with Process(world, *_NAMES) as process:
        await trio.sleep(1)
        world.source.reply_faults = Script(_AWAY)
        world.write(*_NAMES)
        await trio.sleep(0.5)
        world.write(*_NAMES)
        await trio.sleep(5)
        assert process.is_ready
        assert world.is_exact(*_NAMES)
        assert {_restarts(lane) for lane in process.lanes.values()} == {1}
    openings = [set(stream.collections) for stream in world.source.streams]
    assert openings == [set(_NAMES)] * 2


@pytest.mark.slow
@virtual_time
async def test_a_lane_keeps_retrying_with_backoff_during_a_long_outage():
    """The lane tries MongoDB every one to two seconds, and recovers when the outage ends."""
    world = World()
    world.source.open_faults = lambda: _AWAY
    async with Process(world, "users") as process:
        await trio.sleep(120)
        (lane,) = process.lanes.values()
        assert isinstance(lane.state, Restarting)
        assert lane.state.error is _AWAY
        assert 60 <= _restarts(lane) <= 120
        world.source.open_faults = Script()
        world.write("users")
        await trio.sleep(3)
        assert process.is_ready


def _restarts(lane):
    return lane.listener._metrics.restarts.value_of(lane.listener.labels)


@pytest.mark.parametrize(
    "error",
    [
        SourceRefusedError("no privilege", remedy="grant it on <database>.<collection>"),
        PositionLostError("rolled over", remedy="look at <database>.<collection>"),
    ],
)
@virtual_time
async def test_a_permanent_error_of_one_collection_leaves_the_others_running(error):
    """When a shared change stream fails permanently, lanes retry separately to find the cause.

    The remedy then names the affected collection, so that operators can copy a command from it.
    """
    source = _Picky("users", error)
    world = World(source=source)
    async with Process(world, *_NAMES) as process:
        await trio.sleep(5)
        world.write(*_NAMES)
        await trio.sleep(1)
        assert world.is_exact("movies", "orders")
        assert process.lanes["movies"].state == process.lanes["orders"].state == Capturing()
        state = process.lanes["users"].state
        assert isinstance(state, Restarting | Stopped)
        assert state.error is error
        assert error.remedy.endswith(" test.users")
        assert source.refused[1:] == [(ns("users"),)]


@pytest.mark.parametrize("others", [1, 2])
@virtual_time
async def test_an_unreadable_event_stops_only_its_own_collection(others):
    """An event that is too large to read fails the change stream that several collections share.

    At first all their lanes restart, because mnc doesn't know whose event it is. Within five
    seconds, only the lane with that event keeps failing, and the others publish without further
    restarts.
    """
    world = World()
    quiet = [f"c{number}" for number in range(others)]
    async with Process(world, "users", *quiet) as process:
        await trio.sleep(10)
        world.write(*quiet, "users")
        world.source.unreadable[world.source.write("users")] = EventTooLargeError("too large")
        world.write("users")
        await trio.sleep(5)
        failures = {name: _restarts(lane) for name, lane in process.lanes.items()}
        for _ in range(300):
            await trio.sleep(0.5)
            world.write(*quiet)
            assert not process.is_ready
            assert {process.lanes[name].state for name in quiet} == {Capturing()}
        assert [_restarts(process.lanes[name]) for name in quiet] == [failures[it] for it in quiet]
        assert max(failures.values()) <= 4
        assert 5 <= _restarts(process.lanes["users"]) - failures["users"] <= 12
        assert len([stream for stream in world.source.streams if not stream.is_closed]) <= 2
        assert len(world.source.streams) < 60
        await trio.sleep(1)
        assert world.is_exact(*quiet)


@virtual_time
async def test_healthy_collections_merge_their_change_streams_without_waiting_for_a_failing_one():
    """After a shared change stream fails, each collection retries on a change stream of its own.

    The two healthy collections then share one again, while the third still hangs on an oversized
    event.
    """
    world = World()
    async with Process(world, *_NAMES) as process:
        await trio.sleep(10)
        world.source.unreadable[world.source.write("users")] = EventTooLargeError("too large")
        await trio.sleep(0.5)
        world.source.looks_closer_s = 1000
        await trio.sleep(60)
        assert isinstance(process.lanes["users"].state, Starting)
        assert world.open_streams == [{"users"}, {"movies", "orders"}]


_ALIKE = ("users", "movies")
_OTHERS = ("orders", "carts")
_ALL = (*_ALIKE, *_OTHERS)
_BARE = CaptureOptions(full_document="off")


def _open_readers(world, process):
    """Return the collections of each running reader, by its options, which must be unique."""
    readers = [reader for reader in process.builder.readers if reader.routes]
    assert sum(not stream.is_closed for stream in world.source.streams) == len(readers)
    found = {
        reader.options: {route.namespace.collection for route in reader.routes}
        for reader in readers
    }
    assert len(found) == len(readers)
    return found


@virtual_time
async def test_lanes_switch_change_streams_when_their_capture_options_change():
    """Lanes with equal options share a change stream, and the switch loses or repeats no event."""
    world = World()
    process = Process(world, *_ALL)
    process.builder.settings.own_options = dict.fromkeys(_OTHERS, _BARE)
    async with process:
        await trio.sleep(2)
        assert _open_readers(world, process) == {CaptureOptions(): set(_ALIKE), _BARE: set(_OTHERS)}
        world.write(*_ALL)
        process.builder.settings.own_options = {}
        process.supervisor.renew_options()
        world.write(*_ALL)
        await trio.sleep(60)
        assert _open_readers(world, process) == {CaptureOptions(): set(_ALL)}
        world.write(*_ALL)
        await trio.sleep(1)
    assert world.is_exact(*_ALL)


@pytest.mark.parametrize(
    ("error", "most"),
    [(NO_LEADER, 90), (Rejected(10039, "JetStream not enabled for account"), 12)],
    ids=["unavailable", "rejected"],
)
@virtual_time
async def test_no_lane_reads_from_mongodb_until_the_nats_stream_can_be_created(error, most):
    """Creating the stream is retried with backoff, and all lanes start once it succeeds."""
    world = World()
    tries = 0

    def fail():
        nonlocal tries
        tries += 1
        return error

    world.nats.api_faults = fail
    async with Process(world, *_NAMES) as process:
        await trio.sleep(60)
        assert 3 <= tries <= most
        assert world.source.streams == []
        assert {type(lane.state) for lane in process.lanes.values()} == {Restarting}
        world.nats.api_faults = Script()
        await trio.sleep(31)
        assert process.is_ready


@pytest.mark.parametrize("error", [NatsUnavailableError("no leader"), KeyError()])
@pytest.mark.parametrize("when", ["at once", "later"])
@pytest.mark.usefixtures("injected_bugs")
@virtual_time
async def test_a_failing_nats_stream_delays_only_its_own_collections(when, error):
    """Other streams get their events, whether the stream fails during its setup or afterwards."""
    world = World()
    process = Process(world, *_NAMES)
    builder = process.builder
    builder.settings.own_streams = {"users": OWN_STREAM, "movies": OWN_STREAM}
    found = builder.broken if when == "at once" else builder.silent
    found[OWN_STREAM] = error
    async with process:
        await trio.sleep(1)
        states = {name: type(lane.state) for name, lane in process.lanes.items()}
        assert states == {"users": Restarting, "movies": Restarting, "orders": Capturing}
        world.write("orders")
        found.clear()
        await trio.sleep(31)
        assert process.is_ready
    assert world.is_exact("orders")


@virtual_time
async def test_an_instance_stays_unready_during_slow_restarts_of_a_failing_lane():
    """A lane that keeps failing on one event never makes its instance look ready in between.

    MongoDB is slow here, so each restart runs for seconds without an error before it reaches that
    event again. If that counted as a recovery, readiness would flap. The instance becomes ready
    once NATS accepts the event.
    """
    world = World(source=FakeSource(latency=lambda: 1.5))
    async with Process(world, "users") as process:
        await trio.sleep(10)
        assert process.is_ready
        world.nats.publish_faults = lambda: Rejected(10201, "batch contains duplicate message id")
        world.write("users")
        await trio.sleep(10)
        for _ in range(600):
            assert not process.is_ready
            await trio.sleep(0.1)
        world.nats.publish_faults = Script()
        await trio.sleep(60)
        assert process.is_ready
        assert world.is_exact("users")


@virtual_time
async def test_a_lane_whose_position_has_left_the_oplog_skips_ahead_if_that_is_allowed():
    """With MONGO_ON_HISTORY_LOST=now, the lane skips the gap once and publishes later changes.

    Another collection on the same change stream loses nothing.
    """
    world = World()
    async with Process(world, "users", "movies") as process:
        await trio.sleep(1)
    world.source.write("users")
    world.source.forget()
    marker = world.marker("movies")
    await world.nats.publish(
        Batch(
            events=(),
            collection="movies",
            marker=Marker(position=Position(token=await world.source.current_token())),
            expected_seq=marker.stream_seq,
        )
    )
    world.source.write("movies")
    async with Process(world, "users", "movies", lost_history="now") as process:
        await trio.sleep(5)
        assert process.is_ready
        written = world.source.write("users")
        await trio.sleep(1)
        assert world.stored("users") == [written]
        assert world.stored("movies") == world.source.tokens("movies")
    assert [_renewals(process.lanes[name]) for name in ("users", "movies")] == [1, 0]


@virtual_time
async def test_the_policy_for_lost_oplog_history_applies_per_collection():
    """Two collections lose their positions in the oplog, and each follows its own settings.

    `users` recovers with a snapshot. `outbox` is configured to stop, and publishes nothing more.
    """
    world = World()
    async with Process(world, "users", "outbox") as process:
        await trio.sleep(1)
        sent = [world.source.write(name) for name in ("users", "outbox")][1]
        await trio.sleep(1)
    for name in ("users", "outbox"):
        world.source.write(name)
    world.source.forget()
    process = Process(world, "users", "outbox")
    policies = {"users": "when_needed", "outbox": "stop"}
    process.builder.settings.of = lambda it: settings_for(lost_history=policies[it.collection])
    async with process:
        await trio.sleep(60)
        assert isinstance(process.lanes["users"].state, Capturing)
        assert isinstance(process.lanes["outbox"].state, Stopped)
    assert world.latest("users") == world.committed("users")
    assert world.stored("outbox") == [sent]


@virtual_time
async def test_a_switch_to_another_mongodb_cluster_is_detected_even_for_an_idle_collection():
    """An idle collection stops with a lost position if MONGO_URI now points to another cluster.

    An idle collection's position is only a time, at which any cluster could resume, so mnc would
    silently mix the changes of two clusters. The checkpoint therefore also names the collection's
    last event, which the other oplog lacks. After one start with MONGO_ON_HISTORY_LOST=now, later
    starts accept the new cluster.
    """
    world = World()

    async def run(*, lost_history="stop", write=False):
        async with Process(world, "users", lost_history=lost_history) as process:
            await trio.sleep(10)
            if write:
                world.source.write("users")
            world.source.tick()
            await trio.sleep(100)
            return process.lanes["users"].state

    await run(write=True)
    for _ in range(2):
        assert isinstance(await run(), Capturing)
    assert world.checkpoint("users").position.token.event_time is None
    world.source = world.checkpoints.source = FakeSource()
    world.source.tick(seconds=1000)
    assert isinstance((await run()).error, PositionLostError)
    assert isinstance(await run(lost_history="now"), Capturing)
    assert isinstance(await run(write=True), Capturing)
    assert len(world.stored("users")) == 2


def _renewals(lane):
    return lane.listener._metrics.positions_renewed.value_of(lane.listener.labels)


@virtual_time
@pytest.mark.slow
async def test_a_replaced_owner_stops_publishing():
    """The old owner's lane fails with `NotOwnerError`, and every change is stored exactly once."""
    world = World()
    old, new = Process(world, "users", epoch=1), Process(world, "users", epoch=2, seed=1)
    epochs = []

    async def watch():
        while True:
            marker = world.marker("users")
            epochs.append(0 if marker is None else marker.position.epoch)
            await trio.sleep(0.0004)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        nursery.start_soon(old.run)
        await trio.sleep(1)
        for number in range(100):
            world.write("users", count=3)
            await trio.sleep(0.01)
            if number == 50:
                nursery.start_soon(new.run)
        await trio.sleep(1)
        assert world.is_exact("users")
        assert new.lanes["users"].state == Capturing()
        state = old.lanes["users"].state
        assert isinstance(state, Restarting)
        assert isinstance(state.error, NotOwnerError)
        old.stop()
        new.stop()
        nursery.cancel_scope.deadline = trio.current_time() + 5
    assert epochs == sorted(epochs)
    assert set(epochs) == {0, 1, 2}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("backlog", "openings"), [(0, 3), (3, 2)])
@virtual_time
async def test_starting_lanes_reopen_the_shared_change_stream_less_often_if_there_is_a_backlog(
    backlog, openings
):
    """Starting 1,000 lanes opens their change stream three times, but only twice with a backlog.

    Lanes join in groups so that the first can start sooner, and each group reopens the change
    stream. Every reopening rereads the backlog, so a backlog calls for fewer groups.
    """
    world, names = World(latency=lambda: 0.02), [f"c{number}" for number in range(1000)]
    world.nats.latency = one_millisecond  # only MongoDB is slow
    async with Process(world, *names):
        await trio.sleep(30)
    world.write(*names, count=backlog)
    before = len(world.source.streams)
    async with Process(world, *names):
        await trio.sleep(30)
    assert len([it for it in world.source.streams[before:] if it.collections]) == openings
    assert len(world.stream.events) == backlog * len(names)
