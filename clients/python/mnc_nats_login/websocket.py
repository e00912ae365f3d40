"""A transport for nats-py that speaks WebSocket with wsproto.

nats-py's own transport ignores NATS_TLS_HOSTNAME, and stops reconnecting after a proxy's HTTP
error. It also needs aiohttp, whose messages can only be sent by a task.
"""

import asyncio
import ssl
from collections.abc import Iterable
from string import punctuation
from typing import Final
from urllib.parse import ParseResult, quote

from nats.aio.transport import TcpTransport
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, RejectConnection, Request
from wsproto.utilities import RemoteProtocolError

from .urls import WEBSOCKET_PORTS

_READ_BYTES: Final = 256 * 1024


class NoWebSocketError(ConnectionError):
    """The server at the address doesn't speak WebSocket. The message includes any HTTP status."""

    def __init__(self, status: int | None = None) -> None:
        answer = "" if status is None else f" (HTTP status {status})"
        super().__init__(f"there is no WebSocket at this address{answer}: check NATS_SERVER_URL")


class WebSocketTransport(TcpTransport):
    """Frames NATS's protocol. Every failure is an OSError, after which nats-py reconnects."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call] # it has no types
        self._frames = WSConnection(ConnectionType.CLIENT)
        self._received = bytearray()
        self._has_ended = False

    async def open(
        self,
        uri: ParseResult,
        address: str | None,
        tls: ssl.SSLContext | None,
        tls_hostname: str | None,
    ) -> None:
        """Connect to `address`, or else to the URI's host, and wait for the server's acceptance."""
        reader, writer = await asyncio.open_connection(
            address or uri.hostname,
            uri.port or WEBSOCKET_PORTS[uri.scheme],
            ssl=tls,
            server_hostname=(tls_hostname or uri.hostname) if tls else None,
        )
        self._bare_io_reader = self._io_reader = self._reader = reader
        self._bare_io_writer = self._io_writer = self._writer = writer
        target = quote((uri.path or "/") + (f"?{uri.query}" if uri.query else ""), safe=punctuation)
        writer.write(self._frames.send(Request(host=uri.netloc, target=target)))
        while self._frames.state is ConnectionState.CONNECTING:
            await self._receive()

    def write(self, payload: bytes) -> None:
        """Send data, which asyncio buffers, unless the server has closed the WebSocket."""
        if payload:
            self._send_if_open(BytesMessage(data=payload))

    def writelines(self, payload: Iterable[bytes]) -> None:
        """Send data in one frame."""
        self.write(b"".join(payload))

    async def readline(self) -> bytes:
        """Return the next line, or empty bytes at EOF."""
        while (end := self._received.find(b"\n") + 1) == 0 and not self._has_ended:
            await self._receive()
        line = bytes(self._received[:end])
        del self._received[:end]
        return line

    async def read(self, buffer_size: int) -> bytes:
        """Return what has arrived. Empty data isn't EOF; see `at_eof`."""
        del buffer_size  # nats-py parses any amount
        if not self._received:
            await self._receive()
        data = bytes(self._received)
        self._received.clear()
        return data

    def at_eof(self) -> bool:
        """Return whether the server has ended the connection."""
        return self._has_ended

    def _send_if_open(self, event: Event) -> None:
        if self._frames.state is ConnectionState.OPEN:
            self._writer.write(self._frames.send(event))

    async def _receive(self) -> None:
        data = await self._reader.read(_READ_BYTES)
        if not data and self._frames.state is ConnectionState.CONNECTING:
            raise NoWebSocketError
        self._has_ended = not data
        if data:
            self._decode(data)

    def _decode(self, data: bytes) -> None:
        """Collect the payloads of the frames in `data`, and answer pings."""
        try:
            self._frames.receive_data(data)
            events = list(self._frames.events())
        except RemoteProtocolError as error:
            raise NoWebSocketError from error
        for event in events:
            match event:
                case RejectConnection(status_code=status):
                    raise NoWebSocketError(status)
                case BytesMessage(data=received):
                    self._received += received
                case Ping():
                    self._send_if_open(event.response())
                case CloseConnection():
                    self._has_ended = True
