"""An operator's limits don't stop a lane, or the error names them."""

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
    """Return the configuration of a server with 1 MiB, and of an account with another limit."""
    limits = f"limits: {{max_payload: {max_payload}}}"
    users = "users: [{user: mnc, password: mnc}]"
    return f"accounts: {{A: {{jetstream: enabled, {limits}, {users}}}}}"


_BATCHES_OF_50 = "jetstream: {limits: {batch: {max_msgs: 50}}}"


def _large(harness, size=200_000):
    batch = batch_of(harness, 1)
    (event,) = batch.events
    return replace(batch, events=[event._replace(payload=b"." * size)])


async def test_batches_fit_into_what_an_operator_allows(start_own_nats, connect, stream_name):
    """A server that allows 50 messages in a batch gets smaller ones."""
    server = start_own_nats(extra_config=_BATCHES_OF_50)
    port = await connect(server.url, stream_name)
    harness = JetStreamHarness(port, url=server.url, name=stream_name)
    await harness.ask("STREAM.CREATE", {"name": stream_name, "storage": "memory"})
    await port.ensure()
    publisher = publisher_of(port)
    await publisher.publish(batch_of(harness, *range(1, 501)).events)
    assert await numbers_of(harness) == list(range(1, 501))


@pytest.mark.parametrize("version", [*OLD, None])
async def test_an_accounts_payload_limit_is_known_before_anything_is_sent(
    start_own_nats, connect, stream_name, version
):
    """Otherwise the server would close the connection of all collections."""
    server = start_own_nats(extra_config=_account("100KB"), version=version)
    url = login(server.url, "mnc")
    harness = JetStreamHarness(await connect(url, stream_name), url=url, name=stream_name)
    await harness.port.ensure()
    with pytest.raises(PayloadTooLargeError, match="max_payload"):
        await harness.port.publish(_large(harness))
    await harness.port.publish(batch_of(harness, 1))
    assert await numbers_of(harness) == [1]


async def test_a_limit_that_was_lowered_ends_the_connection_once(
    start_own_nats, connect, stream_name
):
    """Servers tell new limits only to new connections."""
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


async def test_an_event_that_no_disk_takes_is_refused_before_it_is_sent(
    start_own_nats, connect, stream_name
):
    """JetStream's limit for files is lower than what `max_payload` allows."""
    server = start_own_nats(extra_config="max_payload: 64MB")
    harness = JetStreamHarness(
        await connect(server.url, stream_name), url=server.url, name=stream_name
    )
    await harness.port.ensure()
    with pytest.raises(PayloadTooLargeError, match="32 MiB"):
        await harness.port.publish(_large(harness, 33 * 1024 * 1024))
