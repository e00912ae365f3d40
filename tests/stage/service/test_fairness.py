"""Neither a slow lane nor many starting lanes delay the other collections for long."""

import random

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.nats_session import STREAM_FULL
from tests.fakes.values import why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from tests.support.soak import seeds

from mnc.errors import SourceUnavailableError
from mnc.lifecycle import Capturing

BUDGET_BYTES = 1024 * 1024

BACKLOG = 300
"""A number of events of _PADDING_BYTES that exceeds the memory budget."""

_PADDING_BYTES = 10_000


def _delay(process, collection, seconds):
    """Delay each batch of one collection."""

    async def wait(batch):
        if batch.collection == collection:
            await trio.sleep(seconds)

    process.before_publish = wait


def write_backlog(world, collection, *, events=BACKLOG):
    """Write more events than fit into the memory budget."""
    for _ in range(events):
        world.source.write(collection, padding_bytes=_PADDING_BYTES)


_NAMES = ("users", "movies", "orders")


@virtual_time
async def test_a_stuck_lane_does_not_hold_up_the_others():
    """While one collection can't publish, events of the others arrive within two seconds.

    The stuck lane later catches up without a restart, and rejoins the shared change stream.
    """
    world = World()
    async with Process(world, *_NAMES, budget_bytes=BUDGET_BYTES) as process:
        await trio.sleep(1)
        _delay(process, "users", 20.0)
        write_backlog(world, "users")
        world.write("movies", "orders")
        await trio.sleep(2)
        assert world.is_exact("movies", "orders")
        for _ in range(50):
            world.write("movies", "orders")
            await trio.sleep(0.1)
            assert world.is_exact("movies", "orders")
        assert len(world.stored("users")) < BACKLOG
        process.before_publish = None
        await trio.sleep(60)
        assert world.is_exact("users")
        assert world.open_streams == [set(_NAMES)]
        assert {lane.state for lane in process.lanes.values()} == {Capturing()}
        assert not any(map(process.metrics.restarts.value_of, process.metrics.owned))


@pytest.mark.slow
@virtual_time
async def test_a_nats_outage_does_not_open_a_change_stream_for_each_collection():
    """A slow lane normally gets its own change stream, which is useless if all lanes are stuck."""
    names = [f"c{number}" for number in range(10)]
    world = World()
    async with Process(world, *names, budget_bytes=BUDGET_BYTES):
        await trio.sleep(1)
        world.nats.disconnect()
        for name in names:
            write_backlog(world, name)
        await trio.sleep(120)
        assert len(world.source.streams) <= 4
        world.nats.connect()
        await trio.sleep(60)
        assert world.is_exact(*names)
        assert world.open_streams == [set(names)]


@virtual_time
async def test_a_slow_lane_keeps_running_when_mongodb_rejects_an_extra_change_stream():
    """A slow lane normally gets its own change stream, so that it doesn't delay other lanes.

    If MongoDB rejects that change stream, no lane fails and nothing is lost. mnc tries to open it
    at most twice a minute.
    """
    world = World()
    async with Process(world, *_NAMES, budget_bytes=BUDGET_BYTES) as process:
        await trio.sleep(1)
        world.source.stream_limit = 1
        _delay(process, "users", 1.0)
        write_backlog(world, "users", events=3000)
        with capture_logs() as logs:
            for _ in range(60):
                world.write("movies", "orders")
                await trio.sleep(1)
                assert {type(lane.state) for lane in process.lanes.values()} == {Capturing}
        assert [it["event"] for it in logs].count("mongo.stream_refused") == 1
        assert 1 <= world.source.refused <= 2
        process.before_publish = None
        await trio.sleep(60)
        assert world.is_exact(*_NAMES)
        assert world.open_streams == [set(_NAMES)]


@virtual_time
async def test_a_restarted_lane_catches_up_on_the_shared_change_stream_if_no_other_can_be_opened():
    """A lane that fell behind during a failure catches up without a change stream of its own.

    The shared change stream has moved on, so the restarted lane would normally open a second one.
    MongoDB rejects that, so mnc reopens the shared change stream at the lane's older position. No
    collection loses or repeats an event.
    """
    world = World()
    async with Process(world, *_NAMES):
        await trio.sleep(1)
        world.source.stream_limit = 1
        world.nats.publish_faults = Script(STREAM_FULL)
        world.write("users")
        for _ in range(40):
            await trio.sleep(1)
            world.write(*_NAMES)
        await trio.sleep(1)
        assert world.is_exact(*_NAMES)
        assert world.source.refused == 1
        assert world.open_streams == [set(_NAMES)]


@virtual_time
async def test_a_snapshot_completes_when_mongodb_allows_only_one_change_stream():
    """All documents are published, and the collection shares the change stream of the others."""
    world = World()
    async with Process(world, *_NAMES) as process:
        await trio.sleep(1)
        world.source.insert("users", 100)
        await trio.sleep(1)
        world.source.stream_limit = 1
        await process.snapshot("users")
        await trio.sleep(5)
        world.write(*_NAMES)
        await trio.sleep(1)
        assert (
            sum(event.subject.startswith("cs.users.read.") for event in world.stream.events) == 100
        )
        assert process.is_ready
        assert world.open_streams == [set(_NAMES)]


@virtual_time
async def test_lanes_keep_retrying_while_mongodb_is_at_its_limit_of_change_streams():
    """Readiness reports the limit, and lanes recover soon after a change stream is available."""
    world = World()
    async with Process(world, *_NAMES) as process:
        await trio.sleep(1)
        world.source.stream_limit = 0
        world.source.reply_faults = Script(SourceUnavailableError("away"))
        await trio.sleep(600)
        assert 20 <= world.source.refused / len(_NAMES) <= 40
        reasons = [why_unready(lane) or "" for lane in process.lanes.values()]
        assert all("too many change streams" in reason for reason in reasons)
        world.source.stream_limit = 1
        world.write(*_NAMES)
        await trio.sleep(32)
        assert process.is_ready
        assert world.is_exact(*_NAMES)


@virtual_time
async def test_fifty_new_collections_start_when_mongodb_allows_only_five_change_streams():
    """Fifty collections without a position all start within 30 s, and then publish their changes.

    To get a new collection's first resume token, mnc briefly opens an extra change stream.
    MongoDB's limit on open change streams must not keep any of the fifty from starting.
    """
    names = [f"c{number}" for number in range(50)]
    world = World()
    world.source.stream_limit = 5
    async with Process(world, *names) as process:
        await trio.sleep(30)
        assert process.is_ready
        world.write(*names)
        await trio.sleep(5)
        assert world.is_exact(*names)


@pytest.mark.slow
@pytest.mark.parametrize(("is_new", "latency_s"), [(True, 0.05), (False, 0.15)])
@virtual_time
async def test_the_first_of_many_collections_capture_while_the_others_are_still_starting(
    is_new, latency_s
):
    """Of 250 starting collections, the first ones are reading changes within a second.

    The rest join the shared change stream in groups, and lose no event.
    """
    names = [f"c{number}" for number in range(250)]
    world = World(latency=lambda: latency_s)
    world.nats.latency = one_millisecond  # only MongoDB is slow
    if not is_new:
        async with trio.open_nursery() as nursery:
            earlier = Process(world, *names)
            nursery.start_soon(earlier.run)
            await trio.sleep(20)
            earlier.stop()
        world.write(*names)
    process, opened = Process(world, *names), len(world.source.streams)

    def capturing():
        return sum(lane.state == Capturing() for lane in process.lanes.values())

    async with process:
        await trio.sleep(1)
        assert 0 < capturing() < len(names)
        for _ in range(5):
            world.write(*names)
            await trio.sleep(1)
        assert capturing() == len(names)
        assert len(world.source.streams) - opened <= 6
    assert world.is_exact(*names)


class _Turns(trio.abc.Instrument):
    """Counts the collections that change their state in each iteration of the event loop."""

    def __init__(self, process):
        self._process = process
        self._before = self._states()
        self.changes = []

    def before_io_wait(self, _timeout):
        states = self._states()
        self.changes.append(sum(states[name] != self._before[name] for name in states))
        self._before = states

    def _states(self):
        return {name: lane.state for name, lane in self._process.lanes.items()}


@virtual_time
@pytest.mark.slow
async def test_many_lanes_that_start_or_fail_together_do_not_block_the_event_loop():
    """At most 64 of 200 lanes change their state in one iteration of the event loop."""
    names = [f"c{number}" for number in range(200)]
    world = World()
    process = Process(world, *names)
    turns = _Turns(process)
    trio.lowlevel.add_instrument(turns)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.run)
        await trio.sleep(5)
        world.source.reply_faults = Script(SourceUnavailableError("away"))
        world.write("c0")
        await trio.sleep(20)
        assert process.is_ready
        process.stop()
        trio.lowlevel.remove_instrument(turns)
    assert sum(turns.changes) >= 4 * len(names)
    assert max(turns.changes) <= 64


@pytest.mark.parametrize("seed", seeds(1, soak=20))
@virtual_time
@pytest.mark.slow
async def test_faults_during_the_startup_of_many_collections_cause_no_loss_or_duplicates(seed):
    """Two instances crash, swap collections and lose change streams while lanes are starting."""
    rng = random.Random(seed)
    names = [f"c{number}" for number in range(60)]
    world = World(latency=lambda: rng.uniform(0.05, 0.2))
    owned = [dict.fromkeys(names, 1), {}]
    away = SourceUnavailableError("away")
    world.source.reply_faults = lambda: away if rng.random() < 0.05 else None

    async def run_again_and_again(number, until):
        while trio.current_time() < until:
            processes[number] = Process(world, seed=rng.randrange(1000))
            processes[number].assign_epochs(owned[number])
            with trio.move_on_after(rng.uniform(0.1, 6)):
                await processes[number].run()

    processes = [Process(world), Process(world)]
    async with trio.open_nursery() as nursery:
        for number in range(2):
            nursery.start_soon(run_again_and_again, number, trio.current_time() + 12)
        for epoch in range(2, 24):
            giver = rng.randrange(2)
            for name in rng.sample(sorted(owned[giver]), len(owned[giver]) // 3):
                del owned[giver][name]
                owned[1 - giver][name] = epoch
            for process, mine in zip(processes, owned, strict=True):
                process.assign_epochs(mine)
            world.write(*rng.sample(names, 10))
            await trio.sleep(rng.uniform(0, 1))
    world.source.reply_faults = Script()
    async with Process(world, *names, epoch=100):
        await trio.sleep(60)
    assert world.is_exact(*names)
    assert sum(map(len, map(world.stored, names))) > 100
