"""A publisher adapts its batch size to the limits of the network and the stream."""

import pytest
from tests.fakes.nats_session import NEVER_STORED, Rejected
from tests.fakes.observer import RecordingObserver
from tests.fakes.values import event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import nats_with, publisher_of

from mnc.errors import BatchRefusedError
from mnc.nats.stream import JetStream


@virtual_time
async def test_the_batch_size_halves_after_each_timeout_and_then_recovers():
    """A batch that is too large for a slow network link still gets through in smaller parts."""
    nats, driver = await nats_with(NEVER_STORED, NEVER_STORED, NEVER_STORED)
    publisher = publisher_of(driver)
    await publisher.publish(events(1, 80))
    assert [batch.size for batch in nats.batches] == [80, 40, 20, 10, 20, 40, 10]
    assert nats.stream.events == events(1, 80)


@virtual_time
async def test_batches_stay_within_the_byte_limit_of_the_stream(monkeypatch):
    """An event that exceeds the limit by itself is sent as a batch of one."""
    nats, driver = await nats_with()
    monkeypatch.setattr(JetStream, "max_batch_bytes", 4 * event(1).size_bytes)
    large = event(7).replace(payload=event(7).payload.ljust(driver.max_batch_bytes))
    sent = [*events(1, 6), large, *events(8, 9)]
    await publisher_of(driver).publish(sent)
    assert [batch.size for batch in nats.batches] == [4, 2, 1, 2]
    assert nats.stream.events == sent


@virtual_time
@pytest.mark.slow
async def test_batches_adapt_to_the_batch_size_limit_of_the_server():
    """If NATS allows only 100 events per batch, fewer than 5% of the batches are rejected."""
    nats, driver = await nats_with()
    observer = RecordingObserver()
    too_long = Rejected(10199, "atomic publish batch is too large")
    nats.publish_faults = lambda: too_long if nats.batches[-1].size > 100 else None
    publisher = publisher_of(driver, observer=observer)
    for last in range(999, 20_000, 999):
        await publisher.publish(events(last - 998, last))
    assert len(nats.stream.events) == 20 * 999
    refused = sum(batch.size > 100 for batch in nats.batches)
    assert refused < len(nats.batches) / 20
    assert observer.retries == []


@virtual_time
async def test_a_single_event_batch_rejected_as_incomplete_is_retried():
    """JetStream's "batch is incomplete" error is transient, and isn't caused by the event."""
    late = Rejected(10176, "atomic publish batch is incomplete")
    nats, driver = await nats_with(late, late, late)
    observer = RecordingObserver()
    await publisher_of(driver, observer=observer).publish(events(1, 1))
    assert nats.stream.events == events(1, 1)
    assert [type(error) for error in observer.retries] == [BatchRefusedError] * 3


@virtual_time
async def test_the_publisher_uses_the_batch_size_that_the_stream_driver_requests(monkeypatch):
    """If the NATS layer allows 2,000 events per batch, 2,500 events are sent as 2,000 and 500.

    The NATS layer raises its limit when latency is high, so the publisher must not impose the usual
    limit of 1,000 messages itself.
    """
    nats, driver = await nats_with(is_cluster=False)
    monkeypatch.setattr(JetStream, "max_batch_events", 2000)
    monkeypatch.setattr(JetStream, "max_batch_bytes", 10**9)
    await publisher_of(driver).publish(events(1, 2500))
    assert [batch.size for batch in nats.batches] == [2000, 500]
