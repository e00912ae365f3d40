"""mnc adapts to the limits of a NATS server, or raises an error that names the limit."""

from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, numbers_of
from tests.contract.conftest import OLD
from tests.contract.streams import JetStreamHarness
from tests.support.publishers import publisher_of
from tests.support.servers import login, reload

from mnc.errors import OutcomeUnknownError, PartialWriteError, PayloadTooLargeError


def _account(max_payload):
    """Return a server configuration whose account has its own `max_payload`."""
    limits = f"limits: {{max_payload: {max_payload}}}"
    users = "users: [{user: mnc, password: mnc}]"
    return f"accounts: {{A: {{jetstream: enabled, {limits}, {users}}}}}"


_BATCHES_OF_50 = "jetstream: {limits: {batch: {max_msgs: 50}}}"


def _large(harness, size=200_000):
    batch = batch_of(harness, 1)
    (event,) = batch.events
    return replace(batch, events=[event.replace(payload=b"." * size)])


async def test_batches_shrink_to_fit_the_servers_batch_size_limit(
    start_own_nats, connect, stream_name
):
    """All 500 events are stored although the server allows only 50 messages per batch."""
    server = start_own_nats(extra_config=_BATCHES_OF_50)
    port = await connect(server.url, stream_name)
    harness = JetStreamHarness(port, url=server.url, name=stream_name)
    await harness.ask("STREAM.CREATE", {"name": stream_name, "storage": "memory"})
    await port.ensure()
    publisher = publisher_of(port)
    await publisher.publish(batch_of(harness, *range(1, 501)).events)
    assert await numbers_of(harness) == list(range(1, 501))


@pytest.mark.parametrize("version", [*OLD, None])
async def test_an_event_over_the_accounts_max_payload_is_rejected_before_it_is_sent(
    start_own_nats, connect, stream_name, version
):
    """Sending the event would make the server close the connection that all collections share."""
    server = start_own_nats(extra_config=_account("100KB"), version=version)
    url = login(server.url, "mnc")
    harness = JetStreamHarness(await connect(url, stream_name), url=url, name=stream_name)
    await harness.port.ensure()
    with pytest.raises(PayloadTooLargeError, match="max_payload"):
        await harness.port.publish(_large(harness))
    await harness.port.publish(batch_of(harness, 1))
    assert await numbers_of(harness) == [1]


async def test_a_max_payload_that_is_lowered_at_runtime_causes_only_one_disconnect(
    start_own_nats, connect, stream_name
):
    """The server announces the new limit on reconnecting, and mnc then enforces it locally."""
    server = start_own_nats(extra_config=_account("1MB"))
    url = login(server.url, "mnc")
    harness = JetStreamHarness(await connect(url, stream_name), url=url, name=stream_name)
    await harness.port.ensure()
    await trio.to_thread.run_sync(reload, server, _account("100KB"))
    with pytest.raises((OutcomeUnknownError, PartialWriteError)):
        await harness.port.publish(_large(harness))
    await harness.port.wait_connected()
    with pytest.raises(PayloadTooLargeError, match="max_payload"):
        await harness.port.publish(_large(harness))


async def test_an_event_over_the_file_storage_limit_is_rejected_before_it_is_sent(
    start_own_nats, connect, stream_name
):
    """JetStream stores at most 32 MiB per message on disk, even if `max_payload` is higher."""
    server = start_own_nats(extra_config="max_payload: 64MB")
    harness = JetStreamHarness(
        await connect(server.url, stream_name), url=server.url, name=stream_name
    )
    await harness.port.ensure()
    with pytest.raises(PayloadTooLargeError, match="32 MiB"):
        await harness.port.publish(_large(harness, 33 * 1024 * 1024))
