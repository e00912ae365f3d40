"""A publisher adapts its batch size to the limits of the network and the stream."""

import pytest
from tests.fakes.observer import RecordingObserver
from tests.fakes.stream import NEVER_STORED
from tests.fakes.values import event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import publisher_of, stream_with

from mnc.errors import BatchRefusedError


@virtual_time
async def test_the_batch_size_halves_after_each_timeout_and_then_recovers():
    """A batch that is too large for a slow network link still gets through in smaller parts."""
    stream = await stream_with(NEVER_STORED, NEVER_STORED, NEVER_STORED)
    publisher = publisher_of(stream)
    await publisher.publish(events(1, 80))
    assert [len(batch.events) for batch in stream.batches] == [80, 40, 20, 10, 20, 40, 10]
    assert stream.events == events(1, 80)


@virtual_time
async def test_batches_stay_within_the_byte_limit_of_the_stream():
    """An event that exceeds the limit by itself is sent as a batch of one."""
    stream = await stream_with()
    stream.max_batch_bytes = 4 * events(1, 1)[0].size_bytes
    large = event(7, payload=bytes(stream.max_batch_bytes))
    sent = [*events(1, 6), large, *events(8, 9)]
    await publisher_of(stream).publish(sent)
    assert [len(batch.events) for batch in stream.batches] == [4, 2, 1, 2]
    assert stream.events == sent


@virtual_time
@pytest.mark.slow
async def test_batches_adapt_to_the_batch_size_limit_of_the_server():
    """If NATS allows only 100 events per batch, fewer than 5% of the batches are rejected."""
    stream, observer = await stream_with(), RecordingObserver()
    stream.allowed_batch_events = 100
    publisher = publisher_of(stream, observer=observer)
    for last in range(999, 20_000, 999):
        await publisher.publish(events(last - 998, last))
    assert len(stream.events) == 20 * 999
    refused = sum(len(batch.events) > 100 for batch in stream.batches)
    assert refused < len(stream.batches) / 20
    assert observer.retries == []


@virtual_time
async def test_a_single_event_batch_rejected_as_incomplete_is_retried():
    """JetStream's "batch is incomplete" error is transient, and isn't caused by the event."""
    late = BatchRefusedError("the batch is incomplete", code=10176)
    stream, observer = await stream_with(late, late, late), RecordingObserver()
    await publisher_of(stream, observer=observer).publish(events(1, 1))
    assert stream.events == events(1, 1)
    assert [type(error) for error in observer.retries] == [BatchRefusedError] * 3


@virtual_time
async def test_the_publisher_uses_the_batch_size_that_the_stream_driver_requests():
    """If the NATS layer allows 2,000 events per batch, 2,500 events are sent as 2,000 and 500.

    The NATS layer raises its limit when latency is high, so the publisher must not impose the usual
    limit of 1,000 messages itself.
    """
    stream = await stream_with()
    stream.max_batch_events = 2000
    await publisher_of(stream).publish(events(1, 2500))
    assert [len(batch.events) for batch in stream.batches] == [2000, 500]
