"""A publisher stores every event exactly once and in order, despite faults of the stream."""

import random
from dataclasses import replace
from unittest.mock import patch

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.nats_session import LOST_ACK, NEVER_STORED, NO_LEADER, broken_after, stored_after
from tests.fakes.observer import RecordingObserver
from tests.fakes.stream_contents import StreamContents
from tests.fakes.values import checkpoint, event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import nats_with, publisher_of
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
from mnc.nats.writers import Batch, CollectionWriter
from mnc.position.model import Marker, Position

_ZERO = checkpoint(0, stream_seq=0)


async def _rival_publishes(nats, batch, fence):
    """Publish as another instance does."""
    return await nats.publish(
        Batch(
            events=batch,
            collection="users",
            marker=Marker(position=Position(token=batch[-1].token)),
            expected_seq=StreamSeq(fence),
        )
    )


@virtual_time
async def test_each_batch_expects_the_sequence_number_of_the_previous_marker():
    """Each acknowledgement advances the publisher's position and provides the next fence."""
    nats, driver = await nats_with()
    observer = RecordingObserver()
    publisher = publisher_of(driver, observer=observer, epoch=4)
    await publisher.publish(events(1, 2))
    assert publisher.reached == replace(checkpoint(2, stream_seq=4, epoch=4), last_event_seq=3)
    await publisher.publish(events(3, 3))
    assert publisher.reached == replace(checkpoint(3, stream_seq=6, epoch=4), last_event_seq=5)
    assert publisher.reached == nats.stream.progress("users")
    assert nats.stream.events == events(1, 3)
    assert [batch.fence for batch in nats.batches] == [1, 4]
    assert observer.retries == []


@virtual_time
async def test_a_single_event_is_sent_without_yielding_to_the_event_loop():
    """Letting other tasks run before the send would add latency."""
    nats, driver = await nats_with()
    publisher = publisher_of(driver)
    await publisher.publish(events(1, 1))
    sent = []

    async def look():
        sent.append(len(nats.batches))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look)
        await publisher.publish(events(2, 2))
    assert sent == [2]


@virtual_time
async def test_a_batch_whose_acknowledgement_is_lost_is_not_sent_again():
    """The publisher reads the marker and finds that the batch was stored."""
    nats, driver = await nats_with(LOST_ACK)
    observer = RecordingObserver()
    publisher = publisher_of(driver, observer=observer)
    await publisher.publish(events(1, 3))
    assert nats.stream.events == events(1, 3)
    assert len(nats.batches) == 1
    assert publisher.reached == nats.stream.progress("users")
    assert observer.recoveries == events(1, 3)
    assert [type(error) for error in observer.retries] == [OutcomeUnknownError]


@virtual_time
async def test_a_lost_batch_is_noticed_if_its_acknowledgement_is_processed_after_the_interruption():
    """NATS acknowledges a batch and loses it in a crash, before the publisher sees the answer.

    A quiet collection has no further batch whose fence would reveal the loss.
    """
    nats, driver = await nats_with()
    publisher, publish = publisher_of(driver), CollectionWriter.publish
    await publisher.publish(events(1, 1))

    async def publish_and_crash(writer, batch):
        stream_seq = await publish(writer, batch)
        nats.disconnect()
        nats.stream.lose_after(batch.expected_seq)
        nats.connect()
        await trio.sleep(0.1)
        return stream_seq

    with patch.object(CollectionWriter, "publish", publish_and_crash):
        await publisher.publish(events(2, 2))
    assert nats.stream.events == events(1, 1)
    with pytest.raises(FenceLostError):
        await publisher.check()


@virtual_time
async def test_a_batch_that_never_arrives_is_sent_again():
    """After a timeout, the publisher finds that its batch wasn't stored, and sends it again.

    Before each retry, the publisher rewrites the marker, which changes the fence. So an earlier
    attempt that arrives late is rejected instead of causing duplicates.
    """
    nats, driver = await nats_with(NEVER_STORED, NEVER_STORED)
    observer = RecordingObserver()
    publisher = publisher_of(driver, observer=observer)
    await publisher.publish(events(1, 3))
    assert nats.stream.events == events(1, 3)
    assert [batch.fence for batch in nats.batches][:3] == [1, 2, 3]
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
async def test_a_delayed_batch_of_a_cancelled_publisher_causes_no_duplicates(fault, before):
    """A batch may still reach the stream after the lane that sent it was cancelled.

    The restarted lane skips the events that were already stored. It also rewrites the marker, so
    that anything that arrives later fails its fence.
    """
    nats, driver = await nats_with(fault, is_cluster=False, duplicate_window_s=0)
    with trio.move_on_after(0.5):
        await publisher_of(driver).publish(events(1, 2))
    observer = RecordingObserver()
    publisher = publisher_of(driver, reached=checkpoint(0, stream_seq=1), observer=observer)
    await publisher.publish(events(1, 5))
    await trio.sleep(60)
    assert nats.stream.events == events(1, 5)
    assert observer.recoveries == events(1, before)
    sent = [it.token for it in observer.stored]
    assert sent == [it.token for it in events(before + 1, 5)]


@virtual_time
async def test_after_a_duplicate_error_only_the_missing_events_are_sent_again():
    """JetStream rejects a whole batch if one message is a duplicate, and doesn't say which one.

    Here an earlier attempt has stored events 2 and 3, and the batch has events 2 to 5. The
    publisher learns that from the marker, and resends only 4 and 5.
    """
    nats, driver = await nats_with()
    observer = RecordingObserver()
    publisher = publisher_of(driver, observer=observer)
    await publisher.publish(events(1, 1))
    # Simulates an earlier attempt that was stored.
    await _rival_publishes(nats, events(2, 3), publisher.reached.stream_seq)
    await publisher.publish(events(2, 5))
    assert nats.stream.events == events(1, 5)
    assert observer.recoveries == events(2, 3)
    assert type(observer.retries[0]) is DuplicateInBatchError


@virtual_time
async def test_a_publisher_stops_if_another_instance_publishes_between_its_retries():
    """The other instance has moved the marker, so the retry raises FenceLostError."""
    nats, driver = await nats_with(NEVER_STORED)
    publisher = publisher_of(driver)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_rival_publishes_after, nats, 1.01)
        with pytest.raises(FenceLostError):
            await publisher.publish(events(1, 3))
    assert nats.stream.events == events(1, 5)


async def _rival_publishes_after(nats, delay_s):
    await trio.sleep(delay_s)
    marker = nats.stream.marker("users")
    await _rival_publishes(nats, events(1, 5), marker.stream_seq)


@pytest.mark.parametrize(
    ("empty", "error"),
    [(StreamContents.purge, FenceLostError), (StreamContents.delete, StreamMissingError)],
    ids=["purged", "deleted"],
)
@virtual_time
async def test_a_publisher_stops_if_the_stream_is_purged_or_deleted(empty, error):
    """The error is raised because the lane has to reload its position or recreate the stream."""
    nats, driver = await nats_with()
    publisher = publisher_of(driver)
    await publisher.publish(events(1, 3))
    empty(nats.stream)
    with pytest.raises(error):
        await publisher.publish(events(4, 5))


@pytest.mark.parametrize("before", range(10))
@virtual_time
async def test_an_oversized_event_stops_the_publisher_after_the_earlier_events_are_stored(before):
    """With NATS_OVERSIZE=stop, PayloadTooLargeError is raised and no later event is published."""
    nats, driver = await nats_with()
    large = event(before + 1, payload=b"." * 2_000_000)
    with pytest.raises(PayloadTooLargeError):
        await publisher_of(driver).publish([*events(1, before), large, *events(20, 22)])
    assert nats.stream.events == events(1, before)


@virtual_time
async def test_a_publisher_waits_out_a_long_nats_outage():
    """An hour's outage is reported once, and the pending events are stored after the reconnect."""
    nats, driver = await nats_with()
    observer = RecordingObserver()
    publisher = publisher_of(driver, observer=observer)
    nats.disconnect()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publisher.publish, events(1, 3))
        await trio.sleep(3600)
        assert [type(error) for error in observer.retries] == [NatsUnavailableError]
        nats.connect()
    assert nats.stream.events == events(1, 3)


@virtual_time
async def test_reading_the_marker_is_retried_until_jetstream_has_a_leader():
    """After a lost acknowledgement, the publisher outlasts 50 failed reads of the marker."""
    nats, driver = await nats_with(LOST_ACK)
    observer = RecordingObserver()
    nats.read_faults = Script(*[NO_LEADER] * 50)
    await publisher_of(driver, observer=observer).publish(events(1, 3))
    assert nats.stream.events == events(1, 3)
    assert len(observer.retries) == 51


@virtual_time
async def test_a_publisher_gives_up_after_eight_timeouts_on_a_live_connection():
    """If NATS is connected but never answers a batch, the publisher raises the last error."""
    nats, driver = await nats_with(*[NEVER_STORED] * 100)
    publisher = publisher_of(driver)
    with pytest.raises(OutcomeUnknownError):
        await publisher.publish(events(1, 3))
    assert len(nats.batches) == 8
    assert nats.stream.events == []


@virtual_time
async def test_a_stored_batch_resets_the_retry_count():
    """The publisher doesn't give up on a lossy link where only every eighth batch gets through."""
    nats, driver = await nats_with(*[*[NEVER_STORED] * 7, None] * 2)
    await publisher_of(driver).publish(events(1, 80))
    assert nats.stream.events == events(1, 80)


@pytest.mark.parametrize("at_s", [0.0006, 1.02])
@virtual_time
async def test_a_new_publisher_completes_a_cancelled_publish_without_duplicates(at_s):
    """The new publisher resumes from the marker, so each event is stored exactly once."""
    nats, driver = await nats_with(NEVER_STORED, duplicate_window_s=0)
    with trio.move_on_after(at_s):
        await publisher_of(driver).publish(events(1, 3))
    marker = await driver.read_position("users")
    reached = marker.progress if marker else _ZERO
    rest = [it for it in events(1, 5) if it.token > reached.position.token]
    await publisher_of(driver, reached=reached).publish(rest)
    assert nats.stream.events == events(1, 5)


@pytest.mark.parametrize("seed", seeds(20, soak=1000))
@virtual_time
async def test_events_are_stored_once_and_in_order_under_random_nats_faults(seed):
    """Whenever a publisher fails or is cancelled, a new one resumes from the marker."""
    rng = random.Random(seed)
    nats, driver = await nats_with(
        is_cluster=False, duplicate_window_s=rng.choice([0.0, 2.0, 120.0])
    )
    kinds = [
        None,
        None,
        LOST_ACK,
        NEVER_STORED,
        stored_after(rng.uniform(0.5, 5)),
        broken_after(1),
        broken_after(rng.randint(0, 5), seconds=rng.uniform(0, 5)),
        NO_LEADER,
    ]
    nats.publish_faults = lambda: rng.choice(kinds)
    nats.mark_faults = lambda: rng.choice([*[None] * 4, LOST_ACK, NEVER_STORED, stored_after(2)])
    # Reading a position takes several requests, so about half of the reads fail.
    nats.read_faults = lambda: rng.choice([*[None] * 5, NO_LEADER])
    committed = events(1, 60)
    while len(nats.stream.events) < len(committed):
        try:
            marker = await driver.read_position("users")
        except NatsUnavailableError:
            continue
        publisher = publisher_of(driver, reached=marker.progress if marker else _ZERO)
        with trio.move_on_after(rng.uniform(0, 30)):
            try:
                while rest := [
                    it for it in committed if it.token > publisher.reached.position.token
                ]:
                    await publisher.publish(rest[: rng.randint(1, 9)])
            except NatsError:
                continue
    assert nats.stream.events == committed
