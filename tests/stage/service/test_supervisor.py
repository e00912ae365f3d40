"""The supervisor: what fails starts again, and shares change streams with those alike."""

from collections import Counter

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.lane_settings import settings_for
from tests.fakes.source import FakeSource
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import OWN_STREAM, Process, World

from mnc.concurrency.fan_out import _AT_ONCE
from mnc.config.change_streams import CaptureOptions
from mnc.errors import (
    CheckpointUnavailableError,
    DuplicateInBatchError,
    EventTooLargeError,
    NatsRefusedError,
    NatsUnavailableError,
    NotOwnerError,
    PositionLostError,
    SourceRefusedError,
    SourceUnavailableError,
)
from mnc.lifecycle import Capturing, Restarting, Starting, Stopped
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position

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
async def test_a_lane_is_ready_when_its_stream_has_answered():
    """A lane is starting until the change stream is open, then it captures."""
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
async def test_a_lane_that_restarts_is_starting_again():
    """Once its wait is over, a lane looks for its place again, and still says what ended it."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        world.source.reply_faults = Script(_AWAY)
        world.stream.disconnect()
        await trio.sleep(60)
        assert process.lanes["users"].state == Starting(after=_AWAY)


@pytest.mark.parametrize("failing", [0, 3, 20])
@virtual_time
@pytest.mark.slow
async def test_a_server_that_is_away_is_asked_by_few_of_a_cohort(failing):
    """When one lane finds a server away, those that wait aren't built; those before it run."""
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
        await trio.sleep(0.04)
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
async def test_a_reader_takes_its_lanes_along():
    """When the change stream breaks, its lanes restart together, and nothing is lost."""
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
async def test_restarts_back_off_and_go_on_for_ever():
    """In a long outage, a server is tried about every second and a half, and no faster."""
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
async def test_one_collections_lasting_error_leaves_the_others_running(error):
    """When a shared stream fails for good, each lane gets a try of its own: one is to blame.

    The remedy then has its name, so that people can copy a command from it.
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
async def test_an_event_that_cannot_be_read_stops_its_own_collection(others):
    """The quiet ones fail with it until it is found, and never again, although it is tried."""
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
async def test_readers_need_not_wait_for_the_oldest():
    """While that one takes long to find what makes it fail, the others share a change stream."""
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
    """Return what the readers that run read, by their options; each is the only one."""
    readers = [reader for reader in process.builder.readers if reader.routes]
    assert sum(not stream.is_closed for stream in world.source.streams) == len(readers)
    found = {
        reader.options: {route.namespace.collection for route in reader.routes}
        for reader in readers
    }
    assert len(found) == len(readers)
    return found


@virtual_time
async def test_lanes_move_when_the_settings_want_another_stream():
    """Those alike share a reader. It ends when they leave it, and all events are stored once."""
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
    [(NatsUnavailableError("no leader"), 90), (NatsRefusedError("too old"), 12)],
    ids=lambda it: getattr(it, "kind", ""),
)
@virtual_time
async def test_a_stream_that_cannot_be_made_delays_all(error, most):
    """As long as the stream can't be used nothing is read; it is tried now and then, for ever."""
    world = World()
    tries = 0

    def fail():
        nonlocal tries
        tries += 1
        return error

    world.stream.ensure_faults = fail
    async with Process(world, *_NAMES) as process:
        await trio.sleep(60)
        assert 3 <= tries <= most
        assert world.source.streams == []
        assert {type(lane.state) for lane in process.lanes.values()} == {Restarting}
        world.stream.ensure_faults = Script()
        await trio.sleep(31)
        assert process.is_ready


@pytest.mark.parametrize("error", [NatsUnavailableError("no leader"), KeyError()])
@pytest.mark.parametrize("when", ["at once", "later"])
@virtual_time
async def test_a_broken_stream_delays_its_own_collections(when, error):
    """What goes to other streams is captured, also where a stream ceases to answer in between."""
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
async def test_a_slow_restart_does_not_end_the_trouble():
    """An instance isn't ready before it stores the event that it failed to store."""
    world = World(source=FakeSource(latency=lambda: 1.5))
    async with Process(world, "users") as process:
        await trio.sleep(10)
        assert process.is_ready
        world.stream.publish_faults = lambda: DuplicateInBatchError("duplicate")
        world.write("users")
        await trio.sleep(10)
        for _ in range(600):
            assert not process.is_ready
            await trio.sleep(0.1)
        world.stream.publish_faults = Script()
        await trio.sleep(60)
        assert process.is_ready


@virtual_time
async def test_a_lost_position_that_may_be_given_up_is_behind_a_lane_soon():
    """With permission the lane goes on from now, once, and stores all that is written then.

    The others that share its change stream lose nothing.
    """
    world = World()
    async with Process(world, "users", "movies") as process:
        await trio.sleep(1)
    world.source.write("users")
    world.source.forget()
    marker = world.marker("movies")
    await world.stream.publish(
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
async def test_each_collection_has_its_own_choice():
    """A snapshot of an outbox would send its messages again."""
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
async def test_another_cluster_is_recognised_by_a_quiet_collection():
    """Its position moves on, but its last event stays known.

    A person who accepts the other cluster isn't asked again.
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
async def test_an_owner_that_was_replaced_stands_down():
    """It notices at its next batch, says so, and stores nothing; the stream stays exact."""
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


@pytest.mark.slow
@pytest.mark.parametrize(("backlog", "openings"), [(0, 3), (3, 2)])
@virtual_time
async def test_lanes_join_a_backlog_together_and_otherwise_in_groups(backlog, openings):
    """Each group would read the backlog again. Without one, no lane should wait for the last."""
    world, names = World(latency=lambda: 0.02), [f"c{number}" for number in range(1000)]
    async with Process(world, *names):
        await trio.sleep(30)
    world.write(*names, count=backlog)
    before = len(world.source.streams)
    async with Process(world, *names):
        await trio.sleep(30)
    assert len([it for it in world.source.streams[before:] if it.collections]) == openings
    assert len(world.stream.events) == backlog * len(names)
