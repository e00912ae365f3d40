"""A transport for nats-py that speaks WebSocket with wsproto.

nats-py's own transport ignores NATS_TLS_HOSTNAME, and stops reconnecting after a proxy's HTTP
error. It also needs aiohttp, which nats-py would then import into mnc in a shared environment.
"""

import asyncio
import ssl
from collections.abc import Iterable
from urllib.parse import ParseResult

from nats.aio.transport import TcpTransport
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import BytesMessage, Event, Ping, RejectConnection, Request
from wsproto.utilities import RemoteProtocolError


class WebSocketTransport(TcpTransport):
    """Frames NATS's protocol. Every failure is an OSError, after which nats-py reconnects."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._frames = WSConnection(ConnectionType.CLIENT)
        self._received = b""

    async def open(
        self, uri: ParseResult, address: str, tls: ssl.SSLContext | None, hostname: str | None
    ) -> None:
        """Connect to `address`, and wait until the server has accepted the WebSocket."""
        self._io_reader, self._io_writer = (
            self._reader,
            self._writer,
        ) = await asyncio.open_connection(
            address,
            uri.port or (443 if uri.scheme == "wss" else 80),
            ssl=tls,
            server_hostname=(hostname or uri.hostname) if tls else None,
        )
        target = (uri.path or "/") + (f"?{uri.query}" if uri.query else "")
        self._send(Request(host=uri.netloc, target=target))
        while self._frames.state is ConnectionState.CONNECTING:
            await self._receive()

    def write(self, payload: bytes) -> None:
        """Send data, unless the server has closed the WebSocket."""
        if payload and self._frames.state is ConnectionState.OPEN:
            self._send(BytesMessage(data=payload))

    def writelines(self, payload: Iterable[bytes]) -> None:
        """Send data in one frame."""
        self.write(b"".join(payload))

    async def readline(self) -> bytes:
        """Return the next line."""
        while b"\n" not in self._received:
            await self._receive()
        line, end, self._received = self._received.partition(b"\n")
        return line + end

    async def read(self, buffer_size: int) -> bytes:
        """Return what has arrived."""
        del buffer_size  # nats-py parses any amount
        while not self._received:
            await self._receive()
        data, self._received = self._received, b""
        return data

    def _send(self, event: Event) -> None:
        self._writer.write(self._frames.send(event))

    async def _receive(self) -> None:
        is_open = self._frames.state in {ConnectionState.CONNECTING, ConnectionState.OPEN}
        if not (is_open and (data := await self._reader.read(256 * 1024))):
            raise ConnectionError("the server has closed the WebSocket")
        try:
            self._frames.receive_data(data)
        except RemoteProtocolError:
            raise ConnectionError("there is no WebSocket at the NATS URL") from None
        for event in self._frames.events():
            match event:
                case BytesMessage(data=received):
                    self._received += received
                case Ping():
                    self._send(event.response())
                case RejectConnection(status_code=status):
                    raise ConnectionError(f"there is no WebSocket at the NATS URL (HTTP {status})")
