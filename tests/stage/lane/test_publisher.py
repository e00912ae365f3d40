"""A publisher: every event into the stream, exactly once and in order, whatever the stream does."""

import random

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.observer import RecordingObserver
from tests.fakes.stream import LOST_ACK, NEVER_STORED, FakeStream, broken_after, stored_after
from tests.fakes.values import checkpoint, event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import publisher_of, stream_with
from tests.support.soak import seeds

from mnc.errors import (
    DuplicateInBatchError,
    FenceLostError,
    NatsError,
    NatsUnavailableError,
    OutcomeUnknownError,
    PayloadTooLargeError,
    StreamMissingError,
)
from mnc.model import StreamSeq
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position

_ZERO = checkpoint(0, stream_seq=0)


async def _rival_publishes(stream, batch, fence):
    """Publish as another instance does."""
    return await stream.publish(
        Batch(
            events=batch,
            collection="users",
            marker=Marker(position=Position(token=batch[-1].token)),
            expected_seq=StreamSeq(fence),
        )
    )


@virtual_time
async def test_batches_follow_each_other_behind_their_fences():
    """Each acknowledgement is the next batch's fence, and moves what is reached."""
    stream, observer = await stream_with(), RecordingObserver()
    publisher = publisher_of(stream, observer=observer, epoch=4)
    await publisher.publish(events(1, 2))
    assert publisher.reached == checkpoint(2, stream_seq=4, epoch=4)
    await publisher.publish(events(3, 3))
    assert publisher.reached == checkpoint(3, stream_seq=6, epoch=4)
    assert publisher.reached == stream.marker("users").progress
    assert stream.events == events(1, 3)
    assert [batch.expected_seq for batch in stream.batches] == [1, 4]
    assert observer.retries == []


@virtual_time
async def test_an_event_that_comes_alone_waits_for_no_turn():
    """While fewer batches than may be are in flight, one is sent before any other task goes on."""
    stream = await stream_with()
    publisher = publisher_of(stream)
    await publisher.publish(events(1, 1))
    sent = []

    async def look():
        sent.append(len(stream.batches))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look)
        await publisher.publish(events(2, 2))
    assert sent == [2]


@virtual_time
async def test_a_lost_acknowledgement_is_found_in_the_marker():
    """A batch that is stored without an answer is not sent again."""
    stream, observer = await stream_with(LOST_ACK), RecordingObserver()
    publisher = publisher_of(stream, observer=observer)
    await publisher.publish(events(1, 3))
    assert stream.events == events(1, 3)
    assert len(stream.batches) == 1
    assert publisher.reached == stream.marker("users").progress
    assert observer.recoveries == events(1, 3)
    assert [type(error) for error in observer.retries] == [OutcomeUnknownError]


@virtual_time
async def test_a_batch_that_never_arrives_is_sent_again():
    """An unchanged position means that nothing is stored: the same goes behind another fence."""
    stream, observer = await stream_with(NEVER_STORED, NEVER_STORED), RecordingObserver()
    publisher = publisher_of(stream, observer=observer)
    await publisher.publish(events(1, 3))
    assert stream.events == events(1, 3)
    assert [batch.expected_seq for batch in stream.batches][:3] == [1, 2, 3]
    assert observer.recoveries == []


@pytest.mark.parametrize(
    ("fault", "before"),
    [
        (LOST_ACK, 2),
        (broken_after(1), 1),
        (stored_after(0.7), 0),
        (broken_after(1, seconds=0.7), 0),
    ],
)
@virtual_time
async def test_a_predecessors_late_batch_counts_or_is_too_late(fault, before):
    """What an earlier publisher has sent is stored before its successor begins, or never.

    The earlier one was cancelled, so nobody waits for its answer.
    """
    stream = await stream_with(fault, duplicate_window_s=0)
    with trio.move_on_after(0.5):
        await publisher_of(stream).publish(events(1, 2))
    observer = RecordingObserver()
    publisher = publisher_of(stream, reached=checkpoint(0, stream_seq=1), observer=observer)
    await publisher.publish(events(1, 5))
    await trio.sleep(60)
    assert stream.events == events(1, 5)
    assert observer.recoveries == events(1, before)
    sent = [it.token for it in observer.stored]
    assert sent == [it.token for it in events(before + 1, 5)]


@virtual_time
async def test_a_duplicate_is_told_from_a_loss_by_the_marker():
    """A rejected repeat of what is stored already is found in the marker."""
    stream, observer = await stream_with(), RecordingObserver()
    publisher = publisher_of(stream, observer=observer)
    await publisher.publish(events(1, 1))
    # By an earlier attempt, as it were.
    await _rival_publishes(stream, events(2, 3), publisher.reached.stream_seq)
    await publisher.publish(events(2, 5))
    assert stream.events == events(1, 5)
    assert observer.recoveries == events(2, 3)
    assert type(observer.retries[0]) is DuplicateInBatchError


@virtual_time
async def test_a_rival_between_the_attempts_stops_the_publisher():
    """A writer that comes in after a lost batch is noticed by the next attempt's fence."""
    stream = await stream_with(NEVER_STORED)
    publisher = publisher_of(stream)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_rival_publishes_after, stream, 1.01)
        with pytest.raises(FenceLostError):
            await publisher.publish(events(1, 3))
    assert stream.events == events(1, 5)


async def _rival_publishes_after(stream, delay_s):
    await trio.sleep(delay_s)
    marker = stream.marker("users")
    await _rival_publishes(stream, events(1, 5), marker.stream_seq)


@pytest.mark.parametrize(
    ("empty", "error"),
    [(FakeStream.purge, FenceLostError), (FakeStream.delete, StreamMissingError)],
    ids=["purged", "deleted"],
)
@virtual_time
async def test_a_stream_that_somebody_emptied_stops_the_publisher(empty, error):
    """The lane has to look for its position again, or to make the stream."""
    stream = await stream_with()
    publisher = publisher_of(stream)
    await publisher.publish(events(1, 3))
    empty(stream)
    with pytest.raises(error):
        await publisher.publish(events(4, 5))


@pytest.mark.parametrize("before", range(10))
@virtual_time
async def test_an_event_over_the_limit_is_for_the_supervisor(before):
    """An event that the broker doesn't take ends the publisher, when those before it are stored."""
    stream = await stream_with()
    large = event(before + 1, payload=b"." * 2_000_000)
    with pytest.raises(PayloadTooLargeError):
        await publisher_of(stream).publish([*events(1, before), large, *events(20, 22)])
    assert stream.events == events(1, before)


@virtual_time
async def test_a_disconnect_is_waited_for():
    """However long the connection is away, events stay in hand and are stored when it is back.

    The outage is heard of.
    """
    stream, observer = await stream_with(), RecordingObserver()
    publisher = publisher_of(stream, observer=observer)
    stream.disconnect()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publisher.publish, events(1, 3))
        await trio.sleep(3600)
        assert [type(error) for error in observer.retries] == [NatsUnavailableError]
        stream.connect()
    assert stream.events == events(1, 3)


@virtual_time
async def test_the_marker_is_read_however_long_it_takes():
    """While JetStream has no leader the marker can't be read, and nothing is given up."""
    stream, observer = await stream_with(LOST_ACK), RecordingObserver()
    stream.read_faults = Script(*[NatsUnavailableError("no leader")] * 50)
    await publisher_of(stream, observer=observer).publish(events(1, 3))
    assert stream.events == events(1, 3)
    assert len(observer.retries) == 51


@virtual_time
async def test_attempts_with_a_live_connection_are_bounded():
    """A stream that neither stores nor refuses ends the publisher with its last error."""
    stream = await stream_with(*[NEVER_STORED] * 100)
    publisher = publisher_of(stream)
    with pytest.raises(OutcomeUnknownError):
        await publisher.publish(events(1, 3))
    assert len(stream.batches) == 8
    assert stream.events == []


@virtual_time
async def test_attempts_are_counted_from_the_last_success():
    """A link over which some of it gets through now and then is no reason to give up."""
    stream = await stream_with(*[*[NEVER_STORED] * 7, None] * 2)
    await publisher_of(stream).publish(events(1, 80))
    assert stream.events == events(1, 80)


@pytest.mark.parametrize("at_s", [0.0006, 1.02])
@virtual_time
async def test_a_cancelled_publish_is_found_out_by_a_new_publisher(at_s):
    """Cancelled at any step, a publisher leaves a stream that its successor completes exactly."""
    stream = await stream_with(NEVER_STORED, duplicate_window_s=0)
    with trio.move_on_after(at_s):
        await publisher_of(stream).publish(events(1, 3))
    marker = await stream.read_position("users")
    reached = marker.progress if marker else _ZERO
    rest = [it for it in events(1, 5) if it.token > reached.position.token]
    await publisher_of(stream, reached=reached).publish(rest)
    assert stream.events == events(1, 5)


@pytest.mark.parametrize("seed", seeds(20, soak=1000))
@virtual_time
async def test_any_row_of_faults_leaves_an_exact_stream(seed):
    """Random faults on every call: the events are stored once, in order, or a new one goes on."""
    rng = random.Random(seed)
    stream = await stream_with(duplicate_window_s=rng.choice([0.0, 2.0, 120.0]))
    kinds = [
        None,
        None,
        LOST_ACK,
        NEVER_STORED,
        stored_after(rng.uniform(0.5, 5)),
        broken_after(1),
        broken_after(rng.randint(0, 5), seconds=rng.uniform(0, 5)),
        NatsUnavailableError("busy"),
    ]
    stream.publish_faults = lambda: rng.choice(kinds)
    stream.mark_faults = lambda: rng.choice([*[None] * 4, LOST_ACK, NEVER_STORED, stored_after(2)])
    stream.read_faults = lambda: rng.choice([None, NatsUnavailableError("no leader")])
    committed = events(1, 60)
    while len(stream.events) < len(committed):
        try:
            marker = await stream.read_position("users")
        except NatsUnavailableError:
            continue
        publisher = publisher_of(stream, reached=marker.progress if marker else _ZERO)
        with trio.move_on_after(rng.uniform(0, 30)):
            try:
                while rest := [
                    it for it in committed if it.token > publisher.reached.position.token
                ]:
                    await publisher.publish(rest[: rng.randint(1, 9)])
            except NatsError:
                continue
    assert stream.events == committed
