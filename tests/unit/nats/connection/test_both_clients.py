"""The connector and the Postgres sink each patch nats-py's client. Both must pass these tests."""

import asyncio
import gc
import random
from contextlib import closing, suppress
from functools import partial

import nats.errors
import pytest
from mnc_postgres.nats_connection import _Client as SinkClient
from nats.aio.client import Client
from tests.support.asyncio_loop import run_asyncio

from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.newer_pythons import trio_asyncio

_INFO = b'INFO {"server_id":"x","version":"2.10.0","proto":1,"max_payload":1048576}\r\n'
_CLIENTS = 20
_RNG = random.Random(5)

pytestmark = pytest.mark.parametrize(
    "client_type", [PatchedClient, SinkClient], ids=["mnc", "sink"]
)


def _run(main, client_type):
    """Run a test on the event loop that the client has in production."""
    if client_type is SinkClient:
        run_asyncio(main())
    else:
        trio_asyncio.run(trio_asyncio.aio_as_trio(main))


class _Server:
    """Closes its first connection, stalls the second after `fragment`, and serves later ones."""

    def __init__(self, fragment):
        self._fragment = fragment
        self._connections = 0

    async def serve(self, reader, writer):
        self._connections += 1
        number = self._connections
        with closing(writer), suppress(ConnectionError):
            writer.write(_INFO)
            await reader.readuntil(b"PING\r\n")
            writer.write(b"PONG\r\n")
            await reader.readuntil(b"SUB ")
            if number == 1:
                return
            if number == 2:
                writer.write(self._fragment)
            else:
                await reader.readuntil(b"PING\r\n")
                writer.write(b"PONG\r\nMSG events 1 5\r\nwhole\r\n")
            await reader.read()


def _time_out_after_fragment(client):
    """Make the flush that ends a reconnection fail once the parser has half a message."""

    async def flush():
        del client.flush  # only the first flush fails
        while not client._ps.buf:  # noqa: ASYNC110 - the parser has no event
            await asyncio.sleep(0.001)
        await Client.flush(client, 0.001)

    client.flush = flush


async def _ignore(_):
    pass


@pytest.mark.parametrize(
    "fragment",
    [
        _INFO[:22],
        # Large messages, because mnc's transport keeps small ones from nats-py's parser.
        b"MSG events 1 100000\r\nhalf",
        b"MSG events 1 100000\r\n" + b"x" * 99_996,  # the next PONG would complete it
        b"HMSG events 1 30 100000\r\nNATS/1.0\r\n",
    ],
    ids=["info", "start of a payload", "most of a payload", "headers"],
)
def test_half_a_message_is_not_completed_with_bytes_of_the_next_connection(client_type, fragment):
    """If a reconnection to NATS fails in the middle of a message, the partial data is discarded.

    The subscriber gets the next connection's message intact, and no task or socket leaks.
    """

    async def main():
        server = await asyncio.start_server(_Server(fragment).serve, "127.0.0.1", 0)
        url = "nats://{}:{}".format(*server.sockets[0].getsockname())
        client = client_type()
        _time_out_after_fragment(client)
        async with asyncio.timeout(10), server:
            await client.connect([url], reconnect_time_wait=0.001, error_cb=_ignore)
            try:
                subscription = await client.subscribe("events")
                message = await subscription.next_msg(timeout=5)
            finally:
                await client.close()
            assert message.data == b"whole"
            # A leaked task, or the server's handler of a leaked socket, runs into the timeout.
            others = asyncio.all_tasks() - {asyncio.current_task()}
            await asyncio.gather(*others, return_exceptions=True)

    _run(main, client_type)


@pytest.mark.parametrize("has_connected", [False, True], ids=["first", "again"])
@pytest.mark.parametrize("cut", [b"", b"I", b"INFO", b"INFO ", _INFO[:20], _INFO[:-2], b"+OK\r\n"])
def test_the_client_keeps_connecting_after_a_truncated_greeting(client_type, has_connected, cut):
    """A server or a proxy that is shutting down closes the connection within the INFO line."""
    steps = [*["log in"] * has_connected, "cut"]

    async def main():
        is_back = asyncio.Event()

        async def serve(reader, writer):
            step = steps.pop(0) if steps else "stay"
            with closing(writer), suppress(ConnectionError):
                writer.write(cut if step == "cut" else _INFO)
                if step != "cut":
                    await reader.readuntil(b"PING\r\n")
                    writer.write(b"PONG\r\n")
                if step == "stay":
                    is_back.set()
                    await reader.read()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        url = "nats://{}:{}".format(*server.sockets[0].getsockname())
        client = client_type()
        async with asyncio.timeout(10), server:
            try:
                await client.connect([url], reconnect_time_wait=0.001, error_cb=_ignore)
                await is_back.wait()
            finally:
                await client.close()

    _run(main, client_type)


class _Connection(asyncio.Protocol):
    """A fake server connection that answers up to three pings and then aborts."""

    def connection_made(self, transport):
        self._transport = transport
        self._pings = _RNG.randint(0, 3)
        transport.write(_INFO)

    def data_received(self, data):
        if b"PING" not in data:
            return
        self._pings -= 1
        if self._pings >= 0:
            self._transport.write(b"PONG\r\n")
        if self._pings <= 0:
            delay_s = _RNG.choice([0, 0.001, 0.002])
            asyncio.get_running_loop().call_later(delay_s, self._transport.abort)


async def _flush(client):
    with suppress(nats.errors.Error, TimeoutError):
        await client.flush(3)


async def _live(url, client_type):
    client = client_type()
    await client.connect(
        [url],
        max_reconnect_attempts=-1,
        reconnect_time_wait=0.001,
        error_cb=_ignore,
        reconnected_cb=partial(_flush, client),
    )
    await asyncio.sleep(_RNG.uniform(0, 1))
    await client.close()


@pytest.mark.slow
def test_randomly_dropped_connections_leak_no_asyncio_tasks(client_type):
    """Reconnecting must also raise no unhandled error, which would terminate the session."""
    errors = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        server = await loop.create_server(_Connection, "127.0.0.1", 0)
        url = "nats://{}:{}".format(*server.sockets[0].getsockname())
        async with server, asyncio.timeout(30):
            await asyncio.gather(*(_live(url, client_type) for _ in range(_CLIENTS)))
        assert len(asyncio.all_tasks()) == 1
        gc.collect()

    _run(main, client_type)
    assert errors == []


def test_closing_the_client_after_a_rejected_login_closes_its_socket(client_type):
    """No socket leaks if a connection attempt is cancelled just as NATS rejects the login.

    nats-py first marks its client as closed, and then closes the socket. A cancellation between the
    two steps leaves the socket open, so `close()` must close the socket even if the client
    already counts as closed.
    """
    has_gone = asyncio.Event()

    async def refuse(reader, writer):
        writer.write(_INFO)
        await reader.readline()
        writer.write(b"-ERR 'Authorization Violation'\r\n")
        await reader.read()
        has_gone.set()
        writer.close()

    async def main():
        server = await asyncio.start_server(refuse, "127.0.0.1", 0)
        url = "nats://{}:{}".format(*server.sockets[0].getsockname())

        async def cancel(_):
            connecting.cancel()

        async with server, asyncio.timeout(5):
            client = client_type()
            connecting = asyncio.create_task(client.connect([url], error_cb=cancel))
            await asyncio.wait({connecting})
            await client.close()
            await has_gone.wait()

    _run(main, client_type)
