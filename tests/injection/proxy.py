"""A TCP proxy on 127.0.0.1 that simulates faults of the network.

In each direction, a connection has a task that reads chunks and notes when they are due, a bounded
queue, and a task that forwards them. A full queue stops the reading, so that TCP slows the sender
down. All connections share the conditions of a direction, which are checked for every slice, so
faults are in effect when `inject` returns.

Two things differ from a real network. The proxy accepts a connection even if the server is down,
and then resets it. And it acknowledges bytes that it hasn't forwarded yet.

Tests without an event loop use `threaded`.
"""

import math
import random
import socket
import struct
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import cycle
from typing import Literal, NamedTuple

import trio
from anyio.from_thread import start_blocking_portal
from tests.injection.faults import (
    BOTH_WAYS,
    Cut,
    Delay,
    Direction,
    Heal,
    Hold,
    Refuse,
    Strand,
    Swallow,
    Throttle,
    Trap,
)
from trio_util import AsyncValue

HOST = "127.0.0.1"

_BUFFER_BYTES = 128 * 1024
"""The kernel would let buffers grow to megabytes, which would hide a slow link."""

THIN_BUFFER_BYTES = 16 * 1024
"""With this buffer, a throttled proxy acknowledges bytes steadily, as a real slow link does."""

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def bind(port, buffer_bytes=_BUFFER_BYTES):
    """Return a socket on 127.0.0.1 that can share its port with others from this function."""
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    fix_buffers(bound, buffer_bytes)
    bound.bind((HOST, port))
    return bound


def fix_buffers(any_socket, buffer_bytes=_BUFFER_BYTES):
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        any_socket.setsockopt(socket.SOL_SOCKET, option, buffer_bytes)


def close(stream, *, reset):
    """Close at once. Unlike `aclose`, this has no checkpoint. May be called repeatedly."""
    if reset and stream.socket.fileno() != -1:
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    stream.socket.close()


def nats_url(port):
    """Return the URL of a single NATS server, which announces no other address than the proxy's."""
    return f"nats://{HOST}:{port}"


def mongo_uri(port, database=""):
    """Return the URI of a mongod. Without directConnection, drivers would bypass the proxy."""
    return f"mongodb://{HOST}:{port}/{database}?directConnection=true"


# --- one direction of a link, and one connection -------------------------------------------------


Flow = Literal["pass", "hold", "swallow"]
"""Whether bytes are forwarded, wait, or are lost."""

_SLICE_S = 0.02
"""A throttled link sends slices of this length, and only notices changes between them."""


@dataclass(slots=True, kw_only=True)
class LinkConditions:
    """The conditions of all connections in one direction, and its statistics."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    bytes_per_s: float = math.inf
    flow: AsyncValue[Flow] = field(default_factory=lambda: AsyncValue("pass"))
    cut: Cut | None = None
    cut_at: int = 0
    """The value of `passed` at which `cut` happens."""
    trap: Trap | None = None
    traps_sprung: int = 0
    passed: int = 0
    _taken_until: float = 0.0
    """When a throttled link can send the next slice."""

    def apply(self, fault):
        match fault:
            case Delay():
                self.delay_s, self.jitter_s = fault.delay_s, fault.jitter_s
            case Throttle():
                self.bytes_per_s = fault.bytes_per_s
            case Hold():
                self.flow.value = "hold"
            case Swallow():
                self.flow.value = "swallow"

    def heal(self):
        self.delay_s = self.jitter_s = 0.0
        self.bytes_per_s = math.inf
        self._taken_until = 0.0
        self.cut = self.trap = None
        self.flow.value = "pass"

    def before_trap(self, end, piece):
        """Return the bytes before the trap's pattern. A connection's last bytes were `end`."""
        if self.trap is None:
            return piece
        begun = end[1 - len(self.trap.pattern) :]
        index = (begun + piece).find(self.trap.pattern)
        return piece if index < 0 else piece[: max(index - len(begun), 0)]

    def spring(self):
        self.trap = None
        self.traps_sprung += 1
        self.flow.value = "hold"

    async def pace(self, data):
        """Wait as long as a throttled link takes for a part of `data`, and return this part."""
        if self.bytes_per_s == math.inf:
            return data
        piece = data[: max(1, round(self.bytes_per_s * _SLICE_S))]
        begins_at = max(self._taken_until, trio.current_time())
        self._taken_until = begins_at + len(piece) / self.bytes_per_s
        await trio.sleep_until(self._taken_until)
        return piece


LAST_BYTES = 64
"""The longest pattern of a trap."""


@dataclass(eq=False, slots=True, kw_only=True)
class Connection:
    """A client's connection to the proxy, and the proxy's to the server."""

    client: trio.SocketStream
    server: trio.SocketStream
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The scope of the tasks that forward its bytes."""
    stranded: AsyncValue[bool] = field(default_factory=lambda: AsyncValue(False))
    gaps: set[Direction] = field(default_factory=set)
    """The directions in which it has lost bytes."""
    last: dict[Direction, bytes] = field(default_factory=lambda: dict.fromkeys(BOTH_WAYS, b""))
    """The last bytes that have passed, at most LAST_BYTES."""

    def ends(self, direction):
        if direction == "to_server":
            return self.client, self.server
        return self.server, self.client

    def note(self, piece, direction):
        end = self.last[direction] + bytes(piece[-LAST_BYTES:])
        self.last[direction] = end[-LAST_BYTES:]

    def is_held(self, conditions):
        return self.stranded.value is True or conditions.flow.value == "hold"

    async def wait_passable(self, conditions):
        while self.is_held(conditions):
            await self.stranded.wait_value(False)
            await conditions.flow.wait_value(lambda flow: flow != "hold")

    def close(self, *, reset):
        """Close both sockets at once. May be called repeatedly."""
        for stream in (self.client, self.server):
            close(stream, reset=reset)
        self.scope.cancel()


# --- the proxy -----------------------------------------------------------------------------------


_CHUNK_BYTES = 16 * 1024
_QUEUE_CHUNKS = 16
"""256 KiB in each direction of a connection, like the window of a long link."""

_End = Literal["eof", "reset"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyStatistics:
    connections_accepted: int
    connections_open: int
    cuts: int
    """The number of cuts that happened, not of the connections that they ended."""
    traps_sprung: int
    bytes_to_server: int
    bytes_to_client: int


class _Chunk(NamedTuple):
    """Bytes, or the end of a connection, and when they are due."""

    due_at: float
    content: bytes | _End


class Proxy:
    """Forwards connections from its own port to a server's port, or to those of several in turn.

    It keeps the port even while it refuses connections. Call its methods in the thread of `run`.
    """

    def __init__(self, *server_ports, greeting=b"", seed=0, buffer_bytes=_BUFFER_BYTES):
        """`greeting` is what servers get first on each connection, as from a load balancer."""
        self._buffer_bytes = buffer_bytes
        self._server_ports = cycle(server_ports)
        self._greeting = greeting
        self._rng = random.Random(seed)
        self._conditions = {direction: LinkConditions() for direction in BOTH_WAYS}
        self._connections = set()
        self._accepted = 0
        self._cuts = 0
        # This socket never listens. It keeps the port while there is no listener.
        self._holder = bind(0)
        self.port = self._holder.getsockname()[1]
        self._listener = AsyncValue(None)

    def statistics(self):
        return ProxyStatistics(
            connections_accepted=self._accepted,
            connections_open=len(self._connections),
            cuts=self._cuts,
            traps_sprung=sum(conditions.traps_sprung for conditions in self._conditions.values()),
            bytes_to_server=self._conditions["to_server"].passed,
            bytes_to_client=self._conditions["to_client"].passed,
        )

    def inject(self, fault, /):
        """Apply a fault, which is in effect on return. Raises TypeError for a process fault."""
        match fault:
            case Delay() | Throttle() | Hold() | Swallow():
                for direction in fault.directions:
                    self._conditions[direction].apply(fault)
            case Cut(after_bytes=None):
                self._cut(fault)
            case Cut(after_bytes=int(count)):
                conditions = self._conditions[fault.direction]
                conditions.cut, conditions.cut_at = fault, conditions.passed + count
            case Trap():
                assert 1 < len(fault.pattern) <= LAST_BYTES
                self._conditions[fault.direction].trap = fault
            case Strand():
                for connection in self._connections:
                    if fault.port in (None, connection.server.socket.getsockname()[1]):
                        connection.stranded.value = True
            case Refuse():
                self._close_listener()
                if fault.cut:
                    self._cut(Cut())
            case Heal():
                self._heal(fault.directions)
            case _:
                raise TypeError(f"{fault} can't happen to a link")

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        """Serve until cancelled, and then reset all connections. Started with the port."""
        try:
            self._open_listener()
            task_status.started(self.port)
            async with trio.open_nursery() as nursery:
                while True:
                    nursery.start_soon(self._serve, await self._accept())
        finally:
            self._close_listener()
            self._holder.close()

    # --- connections ------------------------------------------------------------------------------

    async def _accept(self):
        while True:
            listener = await self._listener.wait_value(lambda listener: listener is not None)
            with suppress(trio.ClosedResourceError):  # by `Refuse`
                return await listener.accept()

    async def _serve(self, client):
        self._accepted += 1
        try:
            server = await self._connect()
            if server is None:
                return
            connection = Connection(client=client, server=server)
            self._connections.add(connection)
            try:
                with connection.scope:
                    if self._greeting:
                        await server.send_all(self._greeting)
                    async with trio.open_nursery() as nursery:
                        for direction in BOTH_WAYS:
                            nursery.start_soon(self._carry, connection, direction)
                    # Both sides have closed the connection in an orderly manner.
                    self._end(connection, reset=False)
            finally:
                self._end(connection, reset=True)
        finally:
            close(client, reset=True)

    async def _connect(self):
        """Connect to the server, or return None if it is down."""
        upstream = trio.socket.socket()
        fix_buffers(upstream)
        try:
            await upstream.connect((HOST, next(self._server_ports)))
        except OSError:
            upstream.close()
            return None
        return trio.SocketStream(upstream)

    def _end(self, connection, *, reset):
        """Close a connection at once. May be called repeatedly."""
        self._connections.discard(connection)
        connection.close(reset=reset)

    async def _carry(self, connection, direction):
        """Forward the bytes and the end of a connection in one direction."""
        sender, receiver = trio.open_memory_channel[_Chunk](_QUEUE_CHUNKS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                self._read, connection.ends(direction)[0], self._conditions[direction], sender
            )
            async for chunk in receiver:
                await trio.sleep_until(chunk.due_at)
                if isinstance(chunk.content, bytes):
                    await self._deliver(chunk.content, connection, direction)
                else:
                    await self._deliver_end(chunk.content, connection, direction)

    async def _read(self, source, conditions, sender):
        with sender:
            while True:
                try:
                    content = await source.receive_some(_CHUNK_BYTES) or "eof"
                except trio.ClosedResourceError:  # by a cut
                    return
                except trio.BrokenResourceError:
                    content = "reset"
                late_s = conditions.delay_s + self._rng.uniform(
                    -conditions.jitter_s, conditions.jitter_s
                )
                await sender.send(_Chunk(trio.current_time() + late_s, content))
                if not isinstance(content, bytes):
                    return

    async def _deliver(self, content, connection, direction):
        conditions, sink = self._conditions[direction], connection.ends(direction)[1]
        rest = memoryview(content)
        while rest:
            await connection.wait_passable(conditions)
            piece = await conditions.pace(rest)
            # No checkpoint until the bytes are sent, so that no fault can come in between.
            if connection.is_held(conditions):
                continue
            match conditions.flow.value:
                case "swallow":
                    connection.gaps.add(direction)
                case "pass":
                    if conditions.cut is not None:
                        piece = piece[: conditions.cut_at - conditions.passed]
                        if not piece:
                            self._cut(conditions.cut)
                            return
                    piece = conditions.before_trap(connection.last[direction], piece)
                    if not piece:
                        conditions.spring()
                        continue
                    connection.note(piece, direction)
                    conditions.passed += len(piece)
                    # If the receiver is gone, its close arrives in the other direction.
                    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                        await sink.send_all(piece)
            rest = rest[len(piece) :]

    async def _deliver_end(self, end, connection, direction):
        conditions, sink = self._conditions[direction], connection.ends(direction)[1]
        await connection.wait_passable(conditions)
        if conditions.flow.value == "swallow":
            connection.gaps.add(direction)
            await trio.sleep_forever()  # until `Heal` cuts it
        if end == "reset":
            self._end(connection, reset=True)
            return
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await sink.send_eof()

    # --- faults -----------------------------------------------------------------------------------

    def _cut(self, cut):
        self._cuts += 1
        self._conditions[cut.direction].cut = None
        for connection in list(self._connections):
            self._end(connection, reset=cut.reset)

    def _heal(self, directions):
        for direction in directions:
            self._conditions[direction].heal()
        for connection in list(self._connections):
            connection.stranded.value = False
            if not connection.gaps.isdisjoint(directions):
                self._end(connection, reset=True)
        if self._listener.value is None:
            self._open_listener()

    def _open_listener(self):
        listener = bind(self.port, self._buffer_bytes)
        listener.listen()
        self._listener.value = trio.SocketListener(trio.socket.from_stdlib_socket(listener))

    def _close_listener(self):
        listener, self._listener.value = self._listener.value, None
        if listener is not None:
            listener.socket.close()


# --- in a thread ---------------------------------------------------------------------------------


class ThreadedProxy:
    """A proxy in a thread of its own, which any thread can use; see `threaded`."""

    def __init__(self, proxy, portal):
        self._proxy = proxy
        self._portal = portal
        self.port = proxy.port

    def inject(self, fault, /):
        self._portal.call(self._proxy.inject, fault)

    def statistics(self):
        return self._portal.call(self._proxy.statistics)


@contextmanager
def threaded(*server_ports, **options):
    """Run a `Proxy` in a thread. It resets its connections at the end."""
    proxy = Proxy(*server_ports, **options)
    with start_blocking_portal("trio") as portal:
        task, _ = portal.start_task(proxy.run)
        try:
            yield ThreadedProxy(proxy, portal)
        finally:
            if not task.cancel():
                task.result()  # raises the error that ended it earlier
