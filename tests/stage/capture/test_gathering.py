"""In a backlog over many collections, the reader holds events back to form larger batches."""

import random
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.capture.reading import Reading
from tests.support.soak import seeds
from trio_util import run_and_cancelling

from mnc.capture.demultiplex import FIRST_BATCH_SIZE, MAX_BATCH_SIZE
from mnc.errors import SourceUnavailableError


class _Lanes:
    """Routes whose lanes store each batch at once, and a backlog that visits them in turn."""

    def __init__(self, collections, *, events=0, budget_bytes=10**9, reply_s=0.01):
        self.reading = Reading(budget_bytes=budget_bytes)
        self.source = self.reading.source
        self.source._latency = lambda: reply_s
        self.routes = [self.reading.route(f"c{number}") for number in range(collections)]
        self.reader = self.reading.reader(*self.routes)
        self.stored = defaultdict(list)
        self.batches = []
        """The time and the length of each batch."""
        self.written = defaultdict(list)
        self.write(events)

    def write(self, events, *, padding_bytes=0):
        for number in range(events):
            name = self.routes[number % len(self.routes)].namespace.collection
            self.written[name].append(self.source.write(name, padding_bytes=padding_bytes))

    @property
    def captured(self):
        return sum(it.captures for it in self.reading.observers.values())

    @property
    def waiting(self):
        """How many events the reader has captured that no lane has taken."""
        return self.captured - sum(length for _, length in self.batches)

    async def _store(self, route):
        while events := await route.take(max_events=999, max_bytes=10**7):
            self.batches.append((trio.current_time(), len(events)))
            self.stored[route.namespace.collection] += [it.token for it in events]
            route.free(events)

    async def _read(self):
        with suppress(SourceUnavailableError):
            await self.reader.run()

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as nursery:
            for route in self.routes:
                nursery.start_soon(self._store, route)
            nursery.start_soon(self._read)
            yield
            nursery.cancel_scope.cancel()

    async def until_captured(self, events):
        """Return a moment after the reply that brought the count to `events` or more."""
        while self.captured < events:  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.002)
        await trio.sleep(0.001)


@pytest.mark.parametrize(("budget_bytes", "least_events"), [(10**9, 15), (2_000_000, 8)])
@virtual_time
async def test_a_backlog_over_many_collections_is_stored_in_few_batches(budget_bytes, least_events):
    """Events from several change stream replies are combined, as each NATS batch has a fixed cost.

    Here one reply has at most 3 events per collection, so publishing after every reply would
    produce tiny batches.
    """
    lanes = _Lanes(300 if budget_bytes > 10**8 else 200, events=4500, budget_bytes=budget_bytes)
    async with lanes.running():
        await lanes.until_captured(4500)
    assert lanes.stored == lanes.written
    assert 4500 / len(lanes.batches) >= least_events
    assert not any(it.waited_s for it in lanes.reading.observers.values())


@pytest.mark.parametrize(("collections", "grows"), [(300, True), (16, False)])
@virtual_time
async def test_only_a_backlog_over_many_collections_is_read_in_larger_replies(collections, grows):
    lanes = _Lanes(collections, events=3000)
    replies = []
    async with lanes.running():
        while (captured := lanes.captured) < 3000:
            await lanes.until_captured(captured + 1)
            replies.append(lanes.captured - captured)
    assert (max(replies) > MAX_BATCH_SIZE) == grows


@virtual_time
async def test_a_backlog_over_few_collections_is_passed_on_without_delay():
    """With a backlog in only 16 collections, events go to their lanes as soon as they are read.

    Only a backlog that is spread over more collections is held back to form larger batches.
    """
    lanes = _Lanes(16, events=2000)
    async with lanes.running():
        while lanes.captured < 2000:
            await lanes.until_captured(lanes.captured + 1)
            assert lanes.waiting == 0


@virtual_time
async def test_a_burst_that_fits_into_one_mongodb_reply_is_passed_on_without_delay():
    """Events are held back for batching only in a backlog. Otherwise, latency matters more."""
    lanes = _Lanes(30)
    async with lanes.running():
        await trio.sleep(1)
        lanes.write(FIRST_BATCH_SIZE - 1)
        await lanes.until_captured(1)
        assert lanes.stored == lanes.written


@virtual_time
async def test_a_burst_that_exactly_fills_a_mongodb_reply_is_delayed_only_briefly():
    """A full reply looks like the start of a backlog, so its events are held back for batching.

    The reader must not hold them until the next reply, which takes half a second.
    """
    lanes = _Lanes(30)
    async with lanes.running():
        await trio.sleep(1)
        lanes.write(FIRST_BATCH_SIZE)
        await trio.sleep(0.11)
        assert lanes.stored == lanes.written


@pytest.mark.parametrize(("events", "padding_bytes"), [(70, 0), (3, 100_000)])
@virtual_time
async def test_a_collection_with_enough_events_for_a_batch_is_not_held_back(events, padding_bytes):
    """A busy collection is published as soon as it has enough events to make a batch worthwhile.

    In a backlog over many collections, mnc holds events back to form larger batches. The events of
    the quieter collections keep accumulating meanwhile.
    """
    lanes = _Lanes(100, events=FIRST_BATCH_SIZE)
    for _ in range(events):
        lanes.source.write("c0", padding_bytes=padding_bytes)
    lanes.write(1000)
    async with lanes.running():
        await lanes.until_captured(FIRST_BATCH_SIZE + events)
        assert list(lanes.stored) == ["c0"]


@pytest.mark.parametrize("reply_s", [0.7, 5])
@virtual_time
async def test_events_are_held_back_for_batching_for_at_most_two_seconds(reply_s):
    """A slow MongoDB, or a long backlog, must not keep a rarely changed collection waiting."""
    lanes = _Lanes(300, events=4000, reply_s=reply_s)
    async with lanes.running():
        await lanes.until_captured(1)
        await trio.sleep(1.9)
        assert not lanes.stored
        await trio.sleep(0.1)
        assert len(lanes.stored) == FIRST_BATCH_SIZE


@pytest.mark.parametrize("cause", ["stop", "failure", "reopening", "shortage", "ended routes"])
@virtual_time
async def test_events_held_back_for_batching_are_passed_on_when_reading_is_interrupted(cause):
    """Events that wait to form a larger batch go to their lanes at once if no more can be added.

    That happens when the change stream stops, fails or is reopened, when the memory limit for
    events is reached, and when a lane stops accepting new events.
    """
    lanes = _Lanes(100, events=1000, reply_s=0.5)
    budget = lanes.reading.budget
    async with lanes.running(), trio.open_nursery() as nursery:
        await lanes.until_captured(1)
        assert lanes.waiting == FIRST_BATCH_SIZE
        match cause:
            case "stop":
                lanes.reader.stop()
            case "failure":
                lanes.source.reply_faults = lambda: SourceUnavailableError("away")
                await trio.sleep(1)  # one more reply is on its way
            case "reopening":
                lanes.reader.add([lanes.reading.route("new")])
            case "shortage":
                nursery.start_soon(budget.open_account().reserve, budget.limit_bytes)
            case "ended routes":
                for route in lanes.routes:
                    route.end()
        await trio.sleep(0.001)
        assert lanes.waiting == 0


@virtual_time
async def test_a_cancelled_reader_passes_on_the_events_it_held_back_for_batching():
    """Cancelling the task that reads the change stream doesn't strand the events it has read.

    In a backlog, that task holds events back to form larger batches. On cancellation, it makes them
    available to their lanes.
    """
    lanes = _Lanes(100, events=1000)
    async with run_and_cancelling(lanes.reader.run):
        await lanes.until_captured(1)
        assert not lanes.routes[0].has_news
    assert lanes.routes[0].has_news
    assert not lanes.reading.budget.on_shortage


@virtual_time
async def test_events_held_back_for_batching_still_count_as_pending():
    """A collection isn't considered idle while its events wait to form a larger batch.

    Otherwise, its checkpoint or a snapshot could get ahead of events that aren't published yet.
    """
    lanes = _Lanes(100, events=1000)
    async with lanes.running():
        await lanes.until_captured(1)
        assert not lanes.routes[0].is_idle
        assert lanes.routes[0].passed < lanes.written["c0"][0] <= lanes.routes[0].frontier


@virtual_time
async def test_events_are_held_back_for_batching_in_at_most_2000_lanes():
    """In a backlog over 3,000 collections, only 2,000 at a time wait to form larger batches.

    The waiting lanes may all be woken at once, and many more would stall the event loop.
    """
    lanes = _Lanes(3000, events=4000)
    async with lanes.running():
        await lanes.until_captured(2500)
        assert lanes.waiting == 2000


@pytest.mark.parametrize("seed", seeds(4, soak=60))
@virtual_time
async def test_every_event_arrives_once_and_in_order_with_any_byte_budget(seed):
    """Holding events back to form larger batches never loses, repeats or reorders an event.

    The test writes random bursts, with a memory limit for events between 1 byte and 1 GB.
    """
    rng = random.Random(seed)
    lanes = _Lanes(40, budget_bytes=rng.choice([1, 30_000, 300_000, 10**9]))
    lanes.source._latency = lambda: rng.choice([0, 0.01, 0.3])
    async with lanes.running():
        for number in range(8):
            lanes.write(rng.randrange(300), padding_bytes=rng.choice([0, 0, 5000]))
            await trio.sleep(rng.choice([0, 0.2, 2]))
            if rng.random() < 0.3:
                lanes.reader.add([lanes.reading.route(f"new{number}")])
        await trio.sleep(60)
    assert lanes.stored == lanes.written, f"seed {seed}"
    assert lanes.reading.budget.used_bytes == 0


@virtual_time
async def test_events_held_back_for_batching_leave_a_quarter_of_the_byte_budget_free():
    """Events that wait to form larger batches use at most 75% of the memory limit for events.

    The limit is shared with the collections of other change streams, which also need memory.
    """
    lanes = _Lanes(200, events=4500, budget_bytes=3_000_000)
    used_bytes = []
    async with lanes.running():
        while lanes.captured < 4500:
            await lanes.until_captured(lanes.captured + 1)
            used_bytes.append(lanes.reading.budget.used_bytes)
    assert 1_500_000 < max(used_bytes) <= 2_250_000


@virtual_time
async def test_events_are_not_held_back_once_their_lane_has_been_notified_of_them():
    """A lane that was told that an event is ready can still take it after a backlog begins.

    In a backlog, mnc holds events back to form larger batches. Here that applies to lane 1, but not
    to lane 0, which was already notified. Otherwise lane 0 would block while taking its event, and
    so would any snapshot that the lane is running.
    """
    lanes = _Lanes(20)
    async with run_and_cancelling(lanes.reader.run):
        lanes.write(1)
        await lanes.routes[0].wait()
        await trio.sleep(1)
        lanes.write(1000)
        await lanes.until_captured(2)
        assert lanes.routes[0].has_news
        assert not lanes.routes[1].has_news
