"""Distinguish a slow connection to MongoDB from a dead one, and replace the dead one. Blocking.

A gateway or a proxy may forget a connection without closing it. A fixed timeout can't detect that,
because MongoDB is just as silent while it searches hours of oplog. So whenever a thread has waited
for `_SILENCE_S` without receiving a byte, it asks the same server on a new connection:

| The server | The thread |
| --- | --- |
| is running the command | keeps waiting |
| isn't | waits once more, for a reply that is on its way, and then gives up |
| can't say, as when a proxy rejects `$currentOp` | gives up at a deadline that doubles each time |

This applies to every pooled connection, in addition to a call's own deadline. It needs pymongo's
private `Pool`: the public listeners can neither see a reply arrive, nor end a single connection.
"""

import socket
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

import pymongo
import structlog
from pymongo.errors import NetworkTimeout
from pymongo.read_preferences import ReadPreference
from pymongo.synchronous.pool import Connection, Pool

_SILENCE_S: Final = 10.0
"""Longer than an idle change stream waits for an event, so that it causes no questions."""

_LOGIN_S: Final = 15.0
"""The time for a handshake and a login, in addition to connectTimeoutMS."""

_MIN_BYTES_PER_S: Final = 16_000
"""The slowest link that is assumed for a request, whose progress a proxy would hide."""

_NEXT_ATTEMPT_S: Final = 120.0
"""A silence that begins this soon after a missed deadline may be that of the repeated command."""


class WatchedPool(Pool):
    """The connections to one server. Calls on a dead connection raise NetworkTimeout."""

    _missed_s = 0.0
    """The last deadline that was missed while the server couldn't say what it was doing."""
    _missed_at_s = -inf

    def connect(self, handler: Any = None) -> Connection:
        """Return a new connection that has logged in."""
        if self.is_sdam:  # a monitor's heartbeats have a deadline
            return super().connect(handler)
        with pymongo.timeout(_LOGIN_S + (self.opts.connect_timeout or 0)):
            connection = super().connect(handler)
        connection.set_conn_timeout(self.opts.socket_timeout)
        ask = partial(self._is_running, connection.server_connection_id, connection.service_id)
        connection.conn.conn = _WatchedSocket(connection.conn.conn, self, ask)
        return connection

    def has_missed_deadline(self, since_s: float) -> bool:
        """Return whether to end an unexplained silence; if so, the next one gets twice the time."""
        is_repeated = since_s < self._missed_at_s + _NEXT_ATTEMPT_S
        limit_s = 2 * (self._missed_s if is_repeated else _SILENCE_S)
        if since_s < self._missed_at_s:  # a gateway forgets many connections at once
            return time.monotonic() - since_s >= self._missed_s
        if time.monotonic() - since_s < limit_s:
            return False
        self._missed_s, self._missed_at_s = limit_s, time.monotonic()
        return True

    def _is_running(self, connection_id: int | None, service_id: object) -> bool | None:
        """Return whether the server is running a connection's command; None if it can't say."""
        try:
            with pymongo.timeout(_LOGIN_S):
                other = super().connect()  # an idle connection may be dead too
                try:
                    ids = [connection_id, other.server_connection_id]
                    running = _running_among(ids, other)
                finally:
                    other.close_conn(None)
                    with self.lock:
                        self.active_contexts.discard(other.cancel_context)
        except Exception:  # noqa: BLE001 - a passwordless login may fail with any error
            return None
        # A load balancer may have chosen another mongos, and a proxy may invent connection ids.
        is_reliable = other.service_id == service_id and other.server_connection_id in running
        return connection_id in running if is_reliable else None


WATCHED_POOLS: Final = {"_pool_class": WatchedPool}
"""The option that makes a client use `WatchedPool`."""


def _running_among(ids: list[int | None], connection: Connection) -> set[int]:
    """Return the connections that run a command. Users need no privilege to see their own."""
    pipeline = [
        {"$currentOp": {"localOps": True}},
        {"$match": {"active": True, "connectionId": {"$in": ids}}},
        {"$project": {"connectionId": 1}},
    ]
    command = {"aggregate": 1, "pipeline": pipeline, "cursor": {}}
    reply = connection.command("admin", command, read_preference=ReadPreference.NEAREST)
    return {it["connectionId"] for it in reply["cursor"]["firstBatch"]}


class _WatchedSocket:
    """A socket that times its silences. While pymongo waits, it reads twice a second."""

    def __init__(
        self, wrapped: socket.socket, pool: WatchedPool, is_running: Callable[[], bool | None]
    ) -> None:
        self._socket, self._pool, self._is_running = wrapped, pool, is_running
        self.recv = wrapped.recv  # called for each event, and `__getattr__` is slow
        self._request_bytes = 0
        self._since_s: float | None = None
        """The last sign of life in the current silence; None if there is no silence."""
        self._due_at_s = inf
        self._was_idle = False
        """Whether the server has said in this silence that it isn't running the command."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def sendall(self, request: bytes) -> None:
        self._request_bytes, self._since_s = len(request), None
        if self._socket.gettimeout() is not None:
            self._socket.sendall(request)
            return
        self._socket.settimeout(2 * _SILENCE_S + len(request) / _MIN_BYTES_PER_S)
        self._socket.sendall(request)  # pymongo closes the socket after an error
        self._socket.settimeout(None)

    def recv_into(self, buffer: memoryview) -> int:
        try:
            count = self._socket.recv_into(buffer)
        except TimeoutError:
            if not self._is_dead():
                raise
            host, port = self._pool.address
            structlog.get_logger().warning("mongo.connection_replaced", server=f"{host}:{port}")
            self._pool.reset_without_pause()  # closes the idle connections, and interrupts no call
            raise NetworkTimeout("the connection to MongoDB has stopped responding") from None
        self._request_bytes, self._since_s = 0, None
        return count

    def _is_dead(self) -> bool:
        now_s = time.monotonic()
        if self._since_s is None:
            self._since_s = now_s + self._request_bytes / _MIN_BYTES_PER_S
            self._due_at_s, self._was_idle = self._since_s + _SILENCE_S, False
        if now_s < self._due_at_s:
            return False
        if self._was_idle:
            return True
        is_running = self._is_running()
        self._due_at_s, self._was_idle = time.monotonic() + _SILENCE_S, is_running is False
        if is_running:
            self._since_s = time.monotonic()
        return is_running is None and self._pool.has_missed_deadline(self._since_s)
