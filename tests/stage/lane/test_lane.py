"""A lane publishes the events of its route and saves its position as a checkpoint."""

import random
from contextlib import nullcontext
from itertools import pairwise

import pytest
import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.faults import Script
from tests.fakes.nats_session import LOST_ACK, STREAM_FULL, Rejected
from tests.fakes.observer import RecordingObserver
from tests.fakes.values import NAMESPACE, checkpoint, events, idle, marked, token
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import INTERVAL_S, make_world
from trio_util import run_and_cancelling

from mnc.capture.route import SharedFrontier
from mnc.errors import (
    CheckpointError,
    CheckpointUnavailableError,
    FenceLostError,
    SourceUnavailableError,
    StreamFullError,
)
from mnc.lane.checkpoint_writer import CheckpointKeeper, WriteBudget
from mnc.lane.idle_lanes import IdleLanes

_IDLE_PROGRESS_S = 30.0
_CATCH_UP_S = 10.0
"""How soon a lane notices that it has caught up."""

_AWAY = CheckpointUnavailableError("no primary")
_OVERLOADED = CheckpointUnavailableError("overloaded", backoff_s=4.0)


def _advance(route, to):
    """Move a route's frontier, as a reply without events does."""
    route.follow(shared := SharedFrontier(route.frontier))
    shared.advance(to)


async def _run_with_rounds(lane):
    idle_lanes = IdleLanes(store=lane.keeper.store, running=lane.running, overlap_s=0)
    async with run_and_cancelling(idle_lanes.run):
        await lane.run()


@pytest.mark.parametrize("error", [None, SourceUnavailableError("away")])
@virtual_time
async def test_a_lane_publishes_its_buffered_events_when_its_reader_stops(error):
    """When the change stream ends or fails, the events that were already read aren't discarded.

    The lane publishes and checkpoints them, and then returns or raises the change stream's error.
    """
    world = await make_world()
    lane = world.lane()
    await lane.route.deliver(events(1, 2000))
    lane.route.end(error)
    began_at = trio.current_time()
    with pytest.raises(SourceUnavailableError) if error else nullcontext():
        await lane.run()
    assert trio.current_time() - began_at < INTERVAL_S
    assert world.stream.events == events(1, 2000)
    assert world.checkpoints.saved()[NAMESPACE] == world.stream.marker("users").progress
    assert world.budget.used_bytes == 0


@virtual_time
async def test_events_count_against_the_byte_budget_until_they_are_acknowledged():
    """During a NATS outage, the pending batch still counts against the memory limit for events."""
    world = await make_world()
    lane = world.lane()
    world.nats.disconnect()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lane.run)
        await lane.route.deliver(events(1, 3))
        await trio.sleep(60)
        assert world.budget.used_bytes == sum(it.size_bytes for it in events(1, 3))
        assert world.checkpoints.saved() == {NAMESPACE: checkpoint(0, stream_seq=0)}
        world.nats.connect()
        await trio.sleep(1)
        assert world.budget.used_bytes == 0
        lane.route.end()


@virtual_time
async def test_events_that_arrive_during_a_publish_form_the_next_batch():
    """Nine events arrive one by one while the first is in flight, and are then sent together."""
    world = await make_world()
    world.nats.publish_faults = Script(LOST_ACK)  # which takes a second
    lane = world.lane()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lane.run)
        for number in range(1, 11):
            await lane.route.deliver(events(number, number))
            await trio.sleep(0.05)
        await trio.sleep(5)
        lane.route.end()
    assert [batch.size for batch in world.nats.batches] == [1, 9]


@virtual_time
async def test_a_failing_lane_checkpoints_the_events_it_has_already_published():
    """When the stream is full, the lane saves its last stored position and raises the error."""
    world = await make_world()
    lane = world.lane()
    await lane.route.deliver(events(1, 1000))
    world.nats.publish_faults = Script(None, STREAM_FULL)
    with pytest.raises(StreamFullError):
        await lane.run()
    assert len(world.stream.events) == 999
    assert world.checkpoints.saved()[NAMESPACE] == world.stream.marker("users").progress


@virtual_time
async def test_a_lane_stops_cleanly_even_if_its_final_checkpoint_write_fails():
    """All events are in the stream, so the failed write is reported but not raised."""
    world = await make_world(write_faults=(_AWAY,) * 100)
    lane = world.lane()
    await lane.route.deliver(events(1, 3))
    lane.route.end()
    await lane.run()
    assert world.stream.events == events(1, 3)
    assert world.observer.checkpoint_failures


@virtual_time
async def test_a_failing_lane_does_not_wait_long_for_its_final_checkpoint_write():
    """The lane raises its error within five seconds, even if the write to MongoDB hangs."""
    world = await make_world()
    world.checkpoints.latency = lambda: 3600.0
    lane = world.lane()
    await lane.route.deliver(events(1, 3))
    lane.route.end(SourceUnavailableError("away"))
    with trio.fail_after(5), pytest.raises(SourceUnavailableError):
        await lane.run()
    assert world.stream.events == events(1, 3)


@virtual_time
async def test_the_checkpoint_of_an_idle_collection_keeps_advancing():
    """The checkpoint is first updated within 10 seconds, and then every 30 seconds."""
    world = await make_world()
    lane = world.lane(marked(checkpoint(3, stream_seq=7)))
    async with run_and_cancelling(_run_with_rounds, lane):
        await trio.sleep(2)
        _advance(lane.route, token(5))
        await trio.sleep(_CATCH_UP_S)
        assert world.checkpoints.saved()[NAMESPACE] == idle(3, 5, stream_seq=7)
        _advance(lane.route, token(7))
        _advance(lane.route, token(9))
        await trio.sleep(_IDLE_PROGRESS_S - _CATCH_UP_S - 3)
        assert world.checkpoints.saved()[NAMESPACE] == idle(3, 5, stream_seq=7)
        await trio.sleep(2)
        assert world.checkpoints.saved()[NAMESPACE] == idle(3, 9, stream_seq=7)
        await trio.sleep(10 * _IDLE_PROGRESS_S)
        assert len(world.checkpoints.history()) == 3


@virtual_time
async def test_the_checkpoint_does_not_advance_past_an_unpublished_event():
    """In a NATS outage, the change stream moves on, but the checkpoint stays before the event."""
    world = await make_world()
    lane = world.lane()
    world.nats.disconnect()
    async with run_and_cancelling(_run_with_rounds, lane):
        await lane.route.deliver(events(1, 1))
        _advance(lane.route, token(9))
        await trio.sleep(10 * _IDLE_PROGRESS_S)
        assert world.checkpoints.saved() == {NAMESPACE: checkpoint(0, stream_seq=0)}
        world.nats.connect()
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        marker = world.stream.marker("users")
        assert world.checkpoints.saved() == {NAMESPACE: idle(1, 9, stream_seq=marker.stream_seq)}


@virtual_time
@pytest.mark.parametrize("has_forgotten", [True, False])
async def test_an_idle_lane_checks_its_marker_once_after_a_nats_reconnect(has_forgotten):
    """If the stream has lost the marker, the lane fails with FenceLostError."""
    world = await make_world()
    seq = await world.publish(1, 1, fence=0)
    lane = world.lane(marked(checkpoint(1, stream_seq=seq)))
    errors = []

    async def run():
        try:
            await _run_with_rounds(lane)
        except* FenceLostError as error:
            errors.append(error)

    async with run_and_cancelling(run):
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        world.nats.disconnect()
        if has_forgotten:
            world.stream.lose_after(0)
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        world.nats.connect()
        await trio.sleep(_IDLE_PROGRESS_S + 1)
        assert bool(errors) == has_forgotten
        world.nats.read_faults = Script(*[Rejected(10999, "asked again")] * 9)
        await trio.sleep(3 * _IDLE_PROGRESS_S)
        assert lane.route.is_open != has_forgotten


@virtual_time
async def test_publishing_continues_after_an_idle_period_advanced_the_checkpoint():
    """The new events are stored, and the checkpoint then matches the marker again."""
    world = await make_world()
    lane = world.lane()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_with_rounds, lane)
        await lane.route.deliver(events(1, 2))
        await trio.sleep(1)
        _advance(lane.route, token(9))
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        await lane.route.deliver(events(11, 12))
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        lane.route.end()
    assert world.stream.events == [*events(1, 2), *events(11, 12)]
    assert world.checkpoints.saved()[NAMESPACE] == world.stream.marker("users").progress


# --- checkpoints ---------------------------------------------------------------------------------


class _Store:
    """A store that notes when each write begins."""

    def __init__(self, *faults, latency_s):
        self._checkpoints = FakeCheckpointCollection(latency=lambda: latency_s)
        self._store = self._checkpoints.store()
        self._checkpoints.write_faults = Script(*faults)
        self.began_at = []

    async def save(self, namespace, checkpoint, **others):
        self.began_at.append(trio.current_time())
        await self._store.save(namespace, checkpoint, **others)

    @property
    def gaps_s(self):
        return [after - before for before, after in pairwise(self.began_at)]

    @property
    def tokens(self):
        return [it.position.token.cluster_time.increment for _, it in self._checkpoints.history()]


def _keeper(*faults, latency_s=0.001, observer=None):
    store = _Store(*faults, latency_s=latency_s)
    keeper = CheckpointKeeper(
        store=store,
        namespace=NAMESPACE,
        interval_s=INTERVAL_S,
        budget=WriteBudget(interval_s=INTERVAL_S),
        lifecycle=(observer or RecordingObserver()).lifecycle,
        rng=random.Random(1),
    )
    return keeper, store


@virtual_time
async def test_the_first_checkpoint_after_an_idle_period_is_written_immediately():
    """The checkpoint interval is a minimum gap between writes, not a fixed schedule."""
    keeper, store = _keeper()
    async with run_and_cancelling(keeper.run):
        for number in range(1, 10):
            await trio.sleep(10 + number / 10)
            keeper.advance(checkpoint(number, stream_seq=number))
            await trio.sleep(0.01)
            assert store.tokens[-1] == number


@virtual_time
async def test_a_position_reached_during_a_checkpoint_write_is_saved_by_the_next_write():
    """Completing the write in flight must not mark the newer position as saved."""
    keeper, store = _keeper(latency_s=5.0)
    async with run_and_cancelling(keeper.run):
        keeper.advance(checkpoint(1, stream_seq=1))
        await trio.sleep(1)
        keeper.advance(checkpoint(2, stream_seq=2))
        await trio.sleep(60)
    assert store.tokens == [1, 2]
    assert store.gaps_s[0] >= 5


@virtual_time
async def test_at_most_one_checkpoint_is_written_per_interval():
    """A hundred positions in ten intervals result in ten writes, in ascending order."""
    keeper, store = _keeper()
    async with run_and_cancelling(keeper.run):
        for number in range(1, 101):
            keeper.advance(checkpoint(number, stream_seq=number))
            await trio.sleep(0.1)
    assert len(store.tokens) == 10
    assert store.tokens == sorted(store.tokens)
    assert min(store.gaps_s) >= INTERVAL_S


@virtual_time
async def test_an_unchanged_checkpoint_is_not_written_again():
    """Reporting the same position ten times and then flushing causes only one write."""
    keeper, store = _keeper()
    async with run_and_cancelling(keeper.run):
        for _ in range(10):
            keeper.advance(checkpoint(1, stream_seq=5))
            await trio.sleep(2)
    await keeper.flush()
    assert len(store.began_at) == 1


@virtual_time
async def test_a_failed_checkpoint_write_is_retried_with_the_newest_position():
    """Each failure is reported, and positions that were superseded meanwhile are never written."""
    observer = RecordingObserver()
    keeper, store = _keeper(*[_AWAY] * 5, observer=observer)
    async with run_and_cancelling(keeper.run):
        for number in range(1, 4):
            keeper.advance(checkpoint(number, stream_seq=number))
            await trio.sleep(0.01)
        await trio.sleep(100)
    assert store.tokens == [3]
    assert observer.checkpoint_failures == [_AWAY] * 5
    assert observer.checkpoints == 1


@pytest.mark.parametrize(("error", "first_s"), [(_AWAY, 0), (_OVERLOADED, 2)])
@virtual_time
async def test_failing_checkpoint_writes_back_off_up_to_ten_seconds(error, first_s):
    """The first delay is longer if MongoDB reports that it is overloaded."""
    keeper, store = _keeper(*[error] * 1000)
    keeper.advance(checkpoint(1, stream_seq=1))
    with trio.move_on_after(600):
        await keeper.run()
    assert first_s <= store.gaps_s[0] <= 2 * first_s + 0.3
    assert 5 <= store.gaps_s[-1] <= 10.01
    assert len(store.gaps_s) < 130


@virtual_time
async def test_a_successful_checkpoint_write_resets_the_backoff():
    """After ten failures and one success, the next failed write is retried within a second."""
    keeper, store = _keeper(*[_AWAY] * 10, None, _AWAY)
    async with run_and_cancelling(keeper.run):
        keeper.advance(checkpoint(1, stream_seq=1))
        await trio.sleep(100)
        keeper.advance(checkpoint(2, stream_seq=2))
        await trio.sleep(1)
    assert store.tokens == [1, 2]


@virtual_time
async def test_flush_writes_the_pending_checkpoint():
    """`flush` saves the position that was still unsaved when the background task was cancelled."""
    keeper, store = _keeper()
    async with run_and_cancelling(keeper.run):
        keeper.advance(checkpoint(1, stream_seq=1))
        await trio.sleep(0.1)
        keeper.advance(checkpoint(2, stream_seq=2))
        await trio.sleep(0.1)
    assert store.tokens == [1]
    await keeper.flush()
    assert store.tokens == [1, 2]


@virtual_time
async def test_a_failed_checkpoint_flush_raises_and_can_be_retried():
    """The position stays pending after the error, so the second `flush` writes it."""
    keeper, store = _keeper(_AWAY)
    await keeper.flush()  # there is no position to write yet
    keeper.advance(checkpoint(1, stream_seq=1))
    with pytest.raises(CheckpointError):
        await keeper.flush()
    assert store.tokens == []
    await keeper.flush()
    assert store.tokens == [1]


@virtual_time
async def test_the_checkpoint_does_not_skip_an_event_that_arrives_during_a_marker_check(
    monkeypatch,
):
    """An idle lane checks its marker in NATS before it advances its checkpoint.

    If the checkpoint passed an event that arrived meanwhile, a crash would lose that event.
    """
    world = await make_world()
    lane = world.lane()
    check = type(lane.publisher).check

    async def check_while_an_event_arrives(publisher):
        await check(publisher)
        world.nats.disconnect()
        await lane.route.deliver(events(1, 1))
        _advance(lane.route, token(9))

    monkeypatch.setattr(type(lane.publisher), "check", check_while_an_event_arrives)
    async with run_and_cancelling(_run_with_rounds, lane):
        await trio.sleep(2 * _IDLE_PROGRESS_S)
        assert lane.route.frontier == token(9)
        assert world.stream.events == []
        assert world.checkpoints.saved() == {NAMESPACE: checkpoint(0, stream_seq=0)}


@virtual_time
async def test_a_lane_writes_its_marker_while_its_first_events_are_held_back_for_batching():
    """A new lane writes its marker when its first events arrive, without waiting for a batch.

    In a backlog, events are held back to form larger batches. Holding back the first marker too
    would be slow: that write requires that the collection has no newer message, which nats-server
    checks by searching all messages stored since the lane started, and other collections keep
    adding to those. A lane without events writes no marker.
    """
    world = await make_world()
    lane = world.lane()
    async with run_and_cancelling(lane.run):
        assert lane.route.hold()
        await trio.sleep(0.1)
        assert world.stream.marker("users") is None, "a quiet collection writes nothing"
        await lane.route.deliver(events(1, 2))
        await trio.sleep(0.1)
        assert (world.stream.marker("users") is None, world.stream.events) == (False, [])
        lane.route.resume()
        await trio.sleep(0.1)
    assert world.stream.events == events(1, 2)
