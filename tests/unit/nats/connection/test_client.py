"""The NATS client of mnc delivers messages to subscribers, and sends data in order."""

import asyncio
import random
import socket
from itertools import pairwise
from operator import attrgetter
from urllib.parse import urlparse

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from nats.aio.client import Client
from nats.aio.transport import TcpTransport
from tests.support.asyncio_loop import run_asyncio

from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.newer_pythons import trio_asyncio
from mnc.nats.connection.subscriptions import Subscriptions
from mnc.nats.connection.transports import DirectTransport, pass_on

_HEADERS = b"NATS/1.0\r\nKind: x\r\n\r\n"
_OTHERS = [b"+OK\r\n", b"PONG\r\n", b"MSG s 77 1\r\nx\r\n"]
"""Control lines, and a message for an unknown subscription."""


class _Client(PatchedClient):
    """A client without a connection, which records the bytes left to nats-py's parser."""

    def __init__(self):
        super().__init__()
        self._status = Client.CONNECTED
        self.parsed = self._begun = b""

    async def _send_subscribe(self, *_):
        """Do nothing."""

    async def receive(self, data):
        rest, self._begun = pass_on(self, self._begun + data)
        self.parsed += rest
        await self._ps.parse(rest)


async def _received(pieces):
    came = []
    subscriptions, client = Subscriptions(), _Client()
    subscriptions.wanted[">"] = came.append
    await subscriptions.apply(client)
    for piece in pieces:
        await client.receive(piece)
    fields = attrgetter("subject", "reply", "data", "headers", "size_bytes")
    return list(map(fields, came)), client.parsed


_MESSAGES = st.tuples(
    st.sampled_from([b"", b"\r\n", b"MSG s 1 3\r\nabc\r\n", b"x"]),
    st.sampled_from([b"", b"back"]),
    st.booleans(),
)


def _written(number, payload, reply, has_headers):
    headers = _HEADERS if has_headers else b""
    sizes = [str(len(headers))] if has_headers else []
    words = ["HMSG" if has_headers else "MSG", f"s.{number}", "1", *filter(None, [reply.decode()])]
    line = " ".join([*words, *sizes, str(len(headers) + len(payload))])
    return b"%b\r\n%b%b\r\n" % (line.encode(), headers, payload)


@example(parts=[(b"MSG s 1 3\r\nabc\r\n", b"", False)], cuts=[len(b"MSG s.0 1 16\r\n")])
@given(parts=st.lists(_MESSAGES | st.sampled_from(_OTHERS)), cuts=st.lists(st.integers(0, 400)))
def test_every_message_arrives_once_and_in_order(parts, cuts):
    """`mnc`'s parser for the NATS protocol delivers the same messages however its input is split.

    The test cuts the bytes at random points, and mixes messages with control lines such as PONG.
    """
    data, wanted = b"", []
    for number, part in enumerate(parts):
        if isinstance(part, bytes):
            data += part
            continue
        payload, reply, has_headers = part
        data += _written(number, payload, reply, has_headers)
        headers = {"Kind": "x"} if has_headers else None
        size_bytes = len(f"s.{number}") + len(reply + has_headers * _HEADERS + payload)
        wanted.append((f"s.{number}", reply.decode(), payload, headers, size_bytes))
    places = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})

    came, _ = run_asyncio(_received([data[begin:end] for begin, end in pairwise(places)]))

    assert came == wanted


def test_subscription_messages_bypass_the_parser_of_nats_py():
    """nats-py's parser is slow, so mnc parses messages itself, even if split across reads."""
    messages = _written(1, b"a", b"", has_headers=False) + _written(2, b"b", b"", has_headers=True)
    for cut in range(len(messages)):
        came, parsed = run_asyncio(_received([messages + messages[:cut], messages[cut:] + b"PI"]))
        assert len(came) == 4
        assert parsed == b"PI"


def test_the_status_line_of_a_message_is_delivered_as_headers():
    """A status such as `404 No Messages` becomes the headers `Status` and `Description`."""
    status = b"NATS/1.0 404 No Messages\r\n\r\n"
    line = b"HMSG s 1 %d %d\r\n" % (len(status), len(status))
    came, _ = run_asyncio(_received([line + status + b"\r\n"]))
    headers = {"Status": "404", "Description": "No Messages"}
    assert came == [("s", "", b"", headers, len(b"s" + status))]


def test_an_exception_in_a_subscription_callback_does_not_stop_reading():
    """The exception goes to the event loop's handler, and the next message is still delivered."""
    errors, came = [], []

    def receive(message):
        came.append(int(message.data))

    async def read():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context["exception"]))
        subscriptions, client = Subscriptions(), _Client()
        subscriptions.wanted[">"] = receive
        await subscriptions.apply(client)
        await client.receive(b"MSG s 1 1\r\n1\r\nMSG s 1 1\r\nx\r\nMSG s 1 1\r\n2\r\n")

    run_asyncio(read())
    assert came == [1, 2]
    assert [type(error) for error in errors] == [ValueError]


async def _read_after_asyncio():
    """Receive two messages, the first of which is already in asyncio's buffer."""
    is_paused = asyncio.Event()

    async def serve(_, writer):
        await is_paused.wait()
        writer.write(b"MSG s 1 1\r\nb\r\nPING\r\n")
        writer.close()
        await writer.wait_closed()

    came = []
    subscriptions, client = Subscriptions(), _Client()
    subscriptions.wanted[">"] = came.append
    await subscriptions.apply(client)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        connected = TcpTransport()
        host, port = server.sockets[0].getsockname()
        await connected.connect(urlparse(f"nats://{host}:{port}"), 1024, 5)
        connected._io_writer.transport.pause_reading()
        connected._io_reader.feed_data(b"MSG s 1 1\r\na\r\n")
        transport = DirectTransport(connected, client)
        is_paused.set()
        async with asyncio.timeout(5):
            while not await transport.read(1024):
                assert not transport.at_eof()
        transport.close()
    return [each.data for each in came]


def test_the_transport_drains_asyncios_buffer_and_then_reads_the_socket_directly():
    """After nats-py has connected, mnc reads the NATS socket itself instead of through asyncio.

    A message that asyncio has already buffered must be delivered first. Later messages must come
    from the socket, because asyncio has stopped reading and waiting for it would hang.
    """
    assert trio_asyncio.run(trio_asyncio.aio_as_trio(_read_after_asyncio)) == [b"a", b"b"]


async def _send_to_slow_reader(batches):
    """Return what arrives at a socket that is read only a little after each batch."""
    ours, theirs = socket.socketpair()
    connected = TcpTransport()
    connected._io_reader, connected._io_writer = await asyncio.open_connection(sock=ours)
    transport, came = DirectTransport(connected, _Client()), b""
    with theirs:
        for pieces in batches:
            transport.write(b"".join(transport.send_some(pieces)))
            came += theirs.recv(50_000)  # frees space while asyncio still has unsent data
        transport.close()
        while data := await asyncio.to_thread(theirs.recv, 50_000):
            came += data
    return came


@pytest.mark.parametrize(("count", "size_bytes"), [(3, 9), (3, 300_000), (2000, 9), (2000, 999)])
def test_sent_data_arrives_complete_and_in_order_despite_partial_socket_writes(count, size_bytes):
    rng = random.Random(1)
    batches = [[rng.randbytes(size_bytes) for _ in range(count)] for _ in range(3)]
    assert run_asyncio(_send_to_slow_reader(batches)) == b"".join(map(b"".join, batches))
