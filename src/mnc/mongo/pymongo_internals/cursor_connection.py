"""A connection that one cursor keeps between its `getMore` commands. Blocking.

For every command, pymongo selects a server, takes a connection from the pool, prepares retries and
returns the connection. Without a backlog, each event needs its own `getMore`, and these steps would
be a sixth of the event's CPU. A cursor can't change its server, so it keeps its connection until
pymongo's view of the servers changes, which happens with each heartbeat.

pymongo has no public way to keep a connection, which is one reason why its minor version is pinned.
It still connects and logs in, and it learns of every error and of the cluster time.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple, TypeVar, TypeVarTuple

from bson.errors import BSONError
from pymongo.client_session import ClientSession
from pymongo.errors import InvalidOperation, PyMongoError
from pymongo.helpers_shared import _check_command_response
from pymongo.monitoring import ConnectionClosedReason
from pymongo.synchronous.pool import Connection
from pymongo.topology_description import TopologyDescription

from mnc.mongo.decode.decoding import Reply, decode, decode_reply
from mnc.mongo.pymongo_internals.get_more import GetMore
from mnc.mongo.pymongo_internals.selection import Preference

_Args = TypeVarTuple("_Args")
_T = TypeVar("_T")

_REAUTHENTICATION_REQUIRED: Final = 391
_NOT_ADMITTED: Final = ("SystemOverloadedError", "RetryableError")


class _Lease(NamedTuple):
    connection: Connection
    topology: TopologyDescription
    """pymongo's view of the servers before it chose the connection."""
    checkout: ExitStack
    """Returns the connection to the pool, and reports an error to pymongo."""


class CursorConnection:
    """Sends the `getMore` commands of one open cursor, one at a time."""

    def __init__(
        self,
        session: ClientSession,
        database: str,
        member: Preference,
        cursor: Mapping[str, object],
    ) -> None:
        """`cursor` has the fields `getMore` and `collection`."""
        self._command = GetMore({**cursor, "lsid": session.session_id, "$db": database})
        self._session = session
        self._client = session.client
        self._member = member
        self._idle: list[_Lease] = []
        """The lease between two calls. It belongs to the thread that pops it."""
        self._is_closed = False

    @property
    def has_prefetched(self) -> bool:
        """Whether `prefetch` has sent a command whose reply `get_more` hasn't read yet."""
        return self._command.is_pending

    def get_more(self, batch_size: int, await_ms: int) -> Reply:
        """Return the reply to the prefetched command, or else to a new one with these limits.

        Raises PyMongoError; see `is_repeatable`.
        """
        return self._use(self._take_lease(), self._exchange, batch_size, await_ms)

    def prefetch(self, batch_size: int, await_ms: int) -> None:
        """Send the next command, unless that has happened. Raises PyMongoError."""
        if not self._command.is_pending:
            self._use(self._take_lease(), self._command.send, batch_size, await_ms)

    def wait(self) -> None:
        """Wait up to half a second until the reply to a prefetched command begins to arrive."""
        if self._command.is_pending and (lease := self._pop_idle()):
            self._use(lease, self._command.wait)

    def close(self) -> None:
        """Return the connection to the pool, at once or when another thread's call ends."""
        self._is_closed = True
        if lease := self._pop_idle():
            self._give_back(lease)

    def _use(self, lease: _Lease, step: Callable[[Connection, *_Args], _T], *args: *_Args) -> _T:
        try:
            result = step(lease.connection, *args)
        except BaseException:
            with lease.checkout:
                raise
        self._idle.append(lease)
        if self._is_closed:
            self.close()
        return result

    def _pop_idle(self) -> _Lease | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _take_lease(self) -> _Lease:
        topology = self._client.topology_description
        if lease := self._pop_idle():
            if self._command.is_pending or lease.topology is topology:
                return lease
            self._give_back(lease)
        if self._command.is_pending:
            raise InvalidOperation("the cursor was closed before its reply was read")
        checkout = ExitStack()
        connection, _ = checkout.enter_context(
            self._client._conn_for_reads(self._member, self._session, "getMore")  # noqa: SLF001
        )
        return _Lease(connection, topology, checkout)

    def _exchange(self, connection: Connection, batch_size: int, await_ms: int) -> Reply:
        if not self._command.is_pending:
            self._command.send(connection, batch_size, await_ms)
        raw = self._command.receive(connection)
        try:
            reply = decode_reply(raw)
        except BSONError:  # the report of an error has no cursor
            self._check(decode(raw), connection)
            raise
        self._check(reply.fields, connection)
        return reply

    def _check(self, reply: dict[str, Any], connection: Connection) -> None:
        # Another member only accepts a read after an event's time along with this cluster time.
        self._client._process_response(reply, None)  # noqa: SLF001
        if not reply.get("ok"):
            _check_command_response(reply, connection.max_wire_version)

    def _give_back(self, lease: _Lease) -> None:
        with lease.checkout:
            # The next user must not get this cursor's reply. And under backpressure, the connection
            # may have been idle until a proxy closed it, which the pool wouldn't expect.
            if self._command.is_pending or lease.connection.conn_closed():
                lease.connection.close_conn(ConnectionClosedReason.ERROR)


def is_repeatable(error: PyMongoError) -> bool:
    """Return whether the server didn't run a command, because of overload or an expired login.

    pymongo's own `command` recovers from both. Repeating any other `getMore` could skip events.
    """
    has_expired = getattr(error, "code", None) == _REAUTHENTICATION_REQUIRED
    return has_expired or all(map(error.has_error_label, _NOT_ADMITTED))
