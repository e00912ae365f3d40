"""A connection that one cursor keeps between its `getMore` commands. Blocking.

For every command, pymongo selects a server, takes a connection from the pool, prepares retries and
returns the connection. Without a backlog, each event needs its own `getMore`, and these steps would
be a sixth of the event's CPU. A cursor can't change its server, so it keeps its connection until
pymongo's view of the servers changes, which happens with each heartbeat.

pymongo has no public way to keep a connection, which is one reason why its minor version is pinned.
It still connects, logs in and compresses, and it learns of every error and of the cluster time.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import bson
from pymongo.client_session import ClientSession
from pymongo.errors import PyMongoError
from pymongo.helpers_shared import _check_command_response
from pymongo.message import _op_msg
from pymongo.monitoring import ConnectionClosedReason
from pymongo.synchronous.pool import Connection
from pymongo.topology_description import TopologyDescription

from mnc.mongo.connection.read_member import ReadMember
from mnc.mongo.decode.decoding import decode_envelope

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

    def __init__(self, session: ClientSession, database: str, member: ReadMember) -> None:
        self._session = session
        self._session_id: Mapping[str, Any] = session.session_id
        self._client = session.client
        self._database = database
        self._member = member
        self._idle: list[_Lease] = []
        """The lease between two commands. It belongs to the thread that pops it."""
        self._is_closed = False

    def command(self, command: Mapping[str, object]) -> bytes:
        """Return the BSON of the reply. Raises PyMongoError; see `is_repeatable`."""
        lease = self._take_lease()
        try:
            reply = self._exchange(lease.connection, {**command, "lsid": self._session_id})
        except BaseException:
            with lease.checkout:
                raise
        self._idle.append(lease)
        if self._is_closed:
            self.close()
        return reply

    def close(self) -> None:
        """Return the connection to the pool, at once or when another thread's command ends."""
        self._is_closed = True
        if lease := self._pop_idle():
            _give_back(lease)

    def _pop_idle(self) -> _Lease | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _take_lease(self) -> _Lease:
        topology = self._client.topology_description
        if lease := self._pop_idle():
            if lease.topology is topology:
                return lease
            _give_back(lease)
        checkout = ExitStack()
        connection, _ = checkout.enter_context(
            self._client._conn_for_reads(self._member, self._session, "getMore")  # noqa: SLF001
        )
        return _Lease(connection, topology, checkout)

    def _exchange(self, connection: Connection, command: dict[str, Any]) -> bytes:
        connection.apply_timeout(command)
        options, compression = bson.DEFAULT_CODEC_OPTIONS, connection.compression_context
        request_id, message, _, _ = _op_msg(0, command, self._database, None, options, compression)
        connection.send_message(message, 0)
        reply = bytes(connection.receive_message(request_id).payload_document)
        envelope = decode_envelope(reply)
        # Another member only accepts a read after an event's time along with this cluster time.
        self._client._process_response(envelope, None)  # noqa: SLF001
        _check_command_response(envelope, connection.max_wire_version)
        return reply


def _give_back(lease: _Lease) -> None:
    with lease.checkout:
        # Under backpressure, the connection may have been idle until a proxy closed it. The pool
        # would take it for one that has just worked.
        if lease.connection.conn_closed():
            lease.connection.close_conn(ConnectionClosedReason.ERROR)


def is_repeatable(error: PyMongoError) -> bool:
    """Return whether the server didn't run a command, because of overload or an expired login.

    pymongo's own `command` recovers from both. Repeating any other `getMore` could skip events.
    """
    has_expired = getattr(error, "code", None) == _REAUTHENTICATION_REQUIRED
    return has_expired or all(map(error.has_error_label, _NOT_ADMITTED))
