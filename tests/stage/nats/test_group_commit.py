"""Waiting lanes share one atomic batch, and one lane's failure doesn't stop the others."""

import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.values import checkpoint, events
from tests.fakes.virtual_time import virtual_time
from tests.support.soak import seeds

from mnc.errors import (
    BatchRefusedError,
    DuplicateInBatchError,
    FenceLostError,
    NatsError,
    NatsRefusedError,
    NatsUnavailableError,
    OutcomeUnknownError,
    PartialWriteError,
    StreamFullError,
)
from mnc.model import StreamSeq
from mnc.nats.writers import Batch
from mnc.nats.writers.batch_limit import BatchLimit
from mnc.nats.writers.group_commit import GroupCommit
from mnc.position.model import Marker

_ROUND_TRIP_S = 0.05
_EMPTY = Batch(
    collection="",
    marker=Marker(position=checkpoint(1, stream_seq=0).position),
    expected_seq=StreamSeq(0),
)


def _writer():
    return SimpleNamespace(alone_until=None)


class _Stream:
    """Answers after a round trip. A collection's marker gets the collection's number."""

    def __init__(self, *, slots=1):
        self.sent = []
        """The collections of each batch that was sent."""
        self.errors = {}
        """By collection, the error of every batch that includes it."""
        self.max_messages = 1000
        self.cannot_share = set()
        self.in_flight = self.most_in_flight = 0
        self._writers = defaultdict(_writer)
        self._limit = BatchLimit()
        self.commits = GroupCommit(
            slots=slots,
            limit=self._limit,
            publish_alone=self._publish_alone,
            publish_shared=self._publish_shared,
            can_share=lambda _, batch, __: int(batch.collection) not in self.cannot_share,
        )

    @property
    def shared(self):
        return [numbers for numbers in self.sent if len(numbers) > 1]

    async def _publish_alone(self, writer, batch):
        (seq,) = await self._publish_shared([(writer, batch)])
        return seq

    async def _publish_shared(self, parts):
        batches = [batch for _, batch in parts]
        numbers = [int(batch.collection) for batch in batches]
        self.sent.append(numbers)
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        try:
            await trio.sleep(_ROUND_TRIP_S)
        finally:
            self.in_flight -= 1
        messages = sum(batch.messages for batch in batches)
        if len(batches) > 1 and messages > self.max_messages:
            error = BatchRefusedError("too many messages", code=10199)
            self._limit.note_failure(error, messages=messages)
            raise error
        for number in self.errors.keys() & numbers:
            raise self.errors[number]
        return numbers

    async def publish(self, number, *, size=1, max_group_bytes=2**20):
        batch = replace(_EMPTY, collection=str(number), events=events(1, size))
        return await self.commits.publish(
            self._writers[number], batch, max_group_bytes=max_group_bytes
        )

    async def round(self, numbers, *, scopes=None, **options):
        """Let these collections wait behind collection 0; return each one's number or error."""
        outcomes = {}

        async def publish(number):
            with (scopes or {}).get(number, trio.CancelScope()):
                try:
                    outcomes[number] = await self.publish(number, **options)
                except NatsError as error:
                    outcomes[number] = type(error)

        self.sent.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.publish, 0)
            await trio.sleep(_ROUND_TRIP_S / 2)
            for number in numbers:
                nursery.start_soon(publish, number)
        return outcomes


def _stored(numbers):
    return {number: number for number in numbers}


@virtual_time
async def test_waiting_lanes_share_one_batch_and_each_gets_its_own_fence():
    """The batches of 100 lanes that wait for their turn to publish are sent as one atomic batch.

    Each lane gets back the sequence number of its own marker, which is its next fence.
    """
    stream = _Stream()
    assert await stream.round(range(1, 101)) == _stored(range(1, 101))
    assert list(map(len, stream.sent)) == [1, 100]
    assert trio.current_time() == pytest.approx(2 * _ROUND_TRIP_S)


@virtual_time
async def test_a_shared_batch_has_each_collection_only_once():
    """When waiting batches are merged into one atomic batch, two of one collection are kept apart.

    Within one atomic batch, both could pass the same fence check and store duplicates.
    """
    stream = _Stream()
    await stream.round([1, 1, 2, 2])
    assert list(map(sorted, stream.shared)) == [[1, 2], [1, 2]]


def test_a_single_batch_is_sent_without_yielding_to_the_event_loop():
    """A batch is sent at once if nothing is in flight, without waiting for others to merge with."""

    async def publish_alone(*_):
        return 7

    commits = GroupCommit(
        slots=1,
        limit=BatchLimit(),
        publish_alone=publish_alone,
        publish_shared=None,
        can_share=None,
    )
    with pytest.raises(StopIteration, match="7"):
        commits.publish(_writer(), _EMPTY, max_group_bytes=1).send(None)


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({"size": 299}, [1, 3, 3, 1]),
        ({"max_group_bytes": 2 * len(events(1, 1)[0].payload)}, [1, 2, 2, 2, 1]),
        ({"max_group_bytes": 0}, [1] * 8),
        ({"size": 5000}, [1] * 8),
    ],
)
@virtual_time
async def test_shared_batches_respect_the_size_limits_and_the_in_flight_limit(options, sizes):
    """The batches of several lanes are merged only up to the limits on messages and bytes.

    The rest go into further batches, which are sent one by one if only one may be in flight.
    """
    stream = _Stream()
    assert await stream.round(range(1, 8), **options) == _stored(range(1, 8))
    assert list(map(len, stream.sent)) == sizes
    assert stream.most_in_flight == 1


@virtual_time
async def test_batches_that_cannot_be_merged_are_sent_concurrently():
    """Lanes that waited for their turn together publish in one round trip, merged or not.

    Their batches are normally merged into one atomic batch. Those that can't be merged are sent at
    the same time, and the whole group counts as one against the limit on batches in flight.
    """
    stream = _Stream()
    stream.cannot_share = {2, 4}
    assert await stream.round(range(1, 7)) == _stored(range(1, 7))
    assert list(map(sorted, stream.shared)) == [[1, 3, 5, 6]]
    assert await stream.round(range(1, 7), size=0) == _stored(range(1, 7))
    assert stream.shared == []
    assert trio.current_time() == pytest.approx(4 * _ROUND_TRIP_S)


@pytest.mark.parametrize(
    "error", [FenceLostError, DuplicateInBatchError, NatsRefusedError, StreamFullError]
)
@virtual_time
async def test_a_rejected_collection_is_excluded_from_later_shared_batches(error):
    """A collection that JetStream rejects is no longer merged into one batch with other lanes.

    JetStream rejects a merged batch as a whole. The other collections have to retry the first time,
    but aren't affected afterwards.
    """
    stream, lanes = _Stream(), range(1, 21)
    stream.errors[7] = error("rejected")
    expected = _stored(lanes) | {7: error}
    if error is StreamFullError:  # a prefix may be stored, so each has to read its position
        assert await stream.round(lanes) == dict.fromkeys(lanes, PartialWriteError)
    assert await stream.round(lanes) == expected
    assert trio.current_time() <= 4.01 * _ROUND_TRIP_S
    for _ in range(3):
        await trio.sleep(600)
        assert await stream.round(lanes) == expected
        assert list(map(sorted, stream.shared)) == [[it for it in lanes if it != 7]]


@virtual_time
async def test_an_intermittently_rejected_collection_is_sent_separately_until_it_recovers():
    """A collection of which every third batch is rejected isn't merged with other lanes' batches.

    One rejection would fail the merged batch for all lanes. Merging resumes once the rejections
    have stopped for a while.
    """
    stream, lanes = _Stream(), range(1, 6)
    stream.errors[3] = FenceLostError("another writer")
    await stream.round(lanes)
    for number in range(20):
        stream.errors = {3: FenceLostError("another writer")} if number % 3 == 1 else {}
        await stream.round(lanes)
        assert list(map(sorted, stream.shared)) == [[1, 2, 4, 5]]
        await trio.sleep(5)
    stream.errors = {}
    await trio.sleep(30)
    await stream.round(lanes)
    await stream.round(lanes)
    assert list(map(sorted, stream.shared)) == [list(lanes)]


@pytest.mark.parametrize("error", [OutcomeUnknownError, NatsUnavailableError])
@virtual_time
async def test_after_an_outage_each_lane_sends_one_separate_batch_before_sharing_again(error):
    """If a batch merged from several lanes gets no answer, each of those lanes gets the error.

    mnc can't tell whether one of the lanes caused the failure. So each lane publishes alone until
    it has stored a batch, which keeps a faulty lane from failing the others again.
    """
    stream, lanes = _Stream(), range(1, 6)
    stream.errors[3] = error("no answer")
    assert await stream.round(lanes) == dict.fromkeys(lanes, error)
    assert list(map(len, stream.sent)) == [1, 5]
    stream.errors = {}
    assert await stream.round(lanes) == _stored(lanes)
    assert stream.shared == []
    await stream.round(lanes)
    assert list(map(len, stream.sent)) == [1, 5]


@virtual_time
async def test_shared_batches_adapt_to_the_batch_size_limit_of_the_server():
    """If NATS rejects a batch merged from many lanes as too large, fewer lanes are merged.

    Every lane's events are still stored, and a minute later mnc tries the full size again.
    """
    stream, lanes = _Stream(), range(1, 101)
    stream.max_messages = 60
    rejected = 0
    for _ in range(30):
        assert await stream.round(lanes) == _stored(lanes)
        rejected += sum(len(numbers) > 30 for numbers in stream.shared)
    assert rejected == 3  # one of 100 lanes, and two of 50
    assert list(map(len, stream.shared)) == [25] * 4
    stream.max_messages = 1000
    await trio.sleep(60)
    await stream.round(lanes)
    assert list(map(len, stream.shared)) == [100]


@virtual_time
async def test_a_lane_cancelled_while_waiting_is_left_out_of_the_shared_batch():
    """When waiting lanes' batches are merged into one, a cancelled lane's batch isn't included."""
    stream = _Stream()
    scopes = {1: trio.move_on_at(0.75 * _ROUND_TRIP_S)}
    assert await stream.round([1, 2, 3], scopes=scopes) == _stored([2, 3])
    assert list(map(sorted, stream.shared)) == [[2, 3]]


@pytest.mark.parametrize("is_sender", [False, True])
@virtual_time
async def test_a_lane_can_be_cancelled_while_its_shared_batch_is_in_flight(is_sender):
    """Cancelling a lane takes effect at once, even if its batch was merged with other lanes'.

    One of the lanes sends the merged batch for all. If that lane is cancelled, the others get
    OutcomeUnknownError. Otherwise they succeed.
    """
    stream, lanes = _Stream(), range(1, 6)
    scopes = {number: trio.CancelScope() for number in lanes}

    async def cancel():
        await trio.sleep(1.5 * _ROUND_TRIP_S)
        scope = scopes[stream.shared[0][0 if is_sender else 1]]
        scope.cancel()
        await trio.sleep(0.001)
        assert scope.cancelled_caught

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel)
        outcomes = await stream.round(lanes, scopes=scopes)
    assert len(outcomes) == 4
    assert outcomes == {it: OutcomeUnknownError if is_sender else it for it in outcomes}
    assert await stream.round(lanes) == _stored(lanes)


@pytest.mark.parametrize("seed", seeds(5, soak=200))
@virtual_time
async def test_the_in_flight_limit_is_intact_after_random_cancellations_and_failures(seed):
    """After 30 lanes publish, fail and are cancelled, exactly three batches can still be in flight.

    Three is the configured limit, so no slot was leaked or freed twice.
    """
    rng, stream, numbers = random.Random(seed), _Stream(slots=3), count(1)
    kinds = (FenceLostError, OutcomeUnknownError, StreamFullError)

    async def lane():
        for _ in range(10):
            number = next(numbers)
            if rng.random() < 0.05:
                stream.errors[number] = rng.choice(kinds)("failed")
            timeout_s = rng.choice((0, 0.01, _ROUND_TRIP_S, 2 * _ROUND_TRIP_S, 60))
            with trio.move_on_after(timeout_s) as scope, suppress(NatsError):
                assert await stream.publish(number, size=rng.choice((0, 1, 1, 200))) == number
            assert timeout_s < 60 or not scope.cancelled_caught

    async with trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(lane)
    assert stream.shared
    stream.most_in_flight, stream.errors = 0, {}
    await stream.round(range(1, 10), max_group_bytes=0)
    assert stream.most_in_flight == 3
