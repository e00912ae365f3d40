"""A reconnection that fails after its login leaves nothing behind for the next connection."""

import asyncio
from contextlib import closing, suppress

import pytest
from mnc_postgres.nats_connection import _Client as SinkClient
from nats.aio.client import Client

from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.newer_pythons import trio_asyncio

_INFO = b'INFO {"server_id":"x","version":"2.10.0","proto":1,"max_payload":1048576}\r\n'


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


@pytest.mark.parametrize("client_type", [PatchedClient, SinkClient], ids=["mnc", "sink"])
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

    trio_asyncio.run(trio_asyncio.aio_as_trio(main))
