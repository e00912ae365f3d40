"""How many events a publisher sends together: as many as the link and the stream take."""

import pytest
from tests.fakes.observer import RecordingObserver
from tests.fakes.stream import NEVER_STORED
from tests.fakes.values import event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import publisher_of, stream_with

from mnc.errors import BatchRefusedError


@virtual_time
async def test_a_batch_too_large_for_a_slow_link_is_sent_in_smaller_ones():
    """Batches without an answer shrink until one gets through, and grow again after that."""
    stream = await stream_with(NEVER_STORED, NEVER_STORED, NEVER_STORED)
    publisher = publisher_of(stream)
    await publisher.publish(events(1, 80))
    assert [len(batch.events) for batch in stream.batches] == [80, 40, 20, 10, 20, 40, 10]
    assert stream.events == events(1, 80)


@virtual_time
async def test_a_batch_is_no_larger_than_the_stream_takes_well():
    """A larger event is sent alone."""
    stream = await stream_with()
    stream.max_batch_bytes = 4 * events(1, 1)[0].size_bytes
    large = event(7, payload=bytes(stream.max_batch_bytes))
    sent = [*events(1, 6), large, *events(8, 9)]
    await publisher_of(stream).publish(sent)
    assert [len(batch.events) for batch in stream.batches] == [4, 2, 1, 2]
    assert stream.events == sent


@virtual_time
@pytest.mark.slow
async def test_batches_fit_into_what_an_operator_allows():
    """Batches that are refused for their length shrink at once, and hardly any is sent in vain."""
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
async def test_an_event_whose_batch_is_refused_alone_is_tried_again():
    """A batch of one that went stale is no event's fault: it is sent until it arrives in time."""
    late = BatchRefusedError("the batch is incomplete", code=10176)
    stream, observer = await stream_with(late, late, late), RecordingObserver()
    await publisher_of(stream, observer=observer).publish(events(1, 1))
    assert stream.events == events(1, 1)
    assert [type(error) for error in observer.retries] == [BatchRefusedError] * 3


@virtual_time
async def test_a_batch_has_as_many_events_as_the_stream_wants():
    """For a distant server, that is more than fit into an atomic batch."""
    stream = await stream_with()
    stream.max_batch_events = 2000
    await publisher_of(stream).publish(events(1, 2500))
    assert [len(batch.events) for batch in stream.batches] == [2000, 500]
