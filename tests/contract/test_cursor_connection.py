"""A cursor holds its connection between replies, and still handles errors as pymongo would."""

import random
import socket
import struct
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from unittest.mock import Mock, patch

import pytest
from pymongo import MongoClient
from pymongo.errors import (
    AutoReconnect,
    InvalidOperation,
    OperationFailure,
    PyMongoError,
)
from tests.support.servers import failing
from tests.support.waiting import wait_until

from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.connection.client import MongoConnection


class _Reading:
    """An open cursor whose client sends heartbeats only when the test triggers one."""

    def __init__(self, connection, cursor, other):
        self.client, self.cursor, self.other = connection.client, cursor, other
        self.app = connection.database.name
        self._ids = count()
        cursor.open([{"$changeStream": {}}])
        self.write_and_read()
        (server,) = self.client._topology._servers.values()
        self.pool = server.pool

    def write_and_read(self, **fields):
        document = {"_id": next(self._ids), **fields}
        self.other[self.app].users.insert_one(document)
        (event,) = wait_until(lambda: list(self.cursor.get_more(9).events), what="the event")
        assert event["fullDocument"] == document
        return event

    def heartbeat(self):
        before = self.client.topology_description
        self.client._topology.request_check_all(0)
        wait_until(lambda: self.client.topology_description is not before, what="a heartbeat")

    def failing_once(self, code, **more):
        return failing(self.other, "getMore", code=code, app=self.app, mode={"times": 1}, **more)


@contextmanager
def _open(mongod, database, options=""):
    uri = mongod.database_uri(database)
    uri += f"{'&' if '?' in uri else '?'}heartbeatFrequencyMS=600000{options}"
    connection = MongoConnection(uri, app_name=database)
    cursor = ChangeCursor(connection, database=None)
    with connection.client, MongoClient(mongod.uri) as other, closing(cursor):
        yield _Reading(connection, cursor, other)


@pytest.fixture
def reading(mongod, database):
    with _open(mongod, database) as reading:
        yield reading


def test_a_cursor_checks_out_a_connection_once_per_heartbeat_rather_than_per_read(reading):
    """To save CPU, a change stream cursor keeps its pooled connection between reads.

    The cursor takes a new connection only after a heartbeat, pymongo's periodic check of the
    servers.
    """
    reading.heartbeat()
    with patch.object(reading.pool, "checkout", wraps=reading.pool.checkout) as checkout:
        for _ in range(5):
            reading.write_and_read()
    assert checkout.call_count == 1


def test_a_cursor_can_read_with_only_the_public_command_of_pymongo(reading):
    """A change stream cursor still works if it can use only pymongo's public API.

    For speed, a cursor normally holds a connection through pymongo's internals, which a new pymongo
    version may break.
    """
    reading.cursor._kept.close()
    reading.cursor._kept = None
    for _ in range(3):
        reading.cursor.prefetch(9)
        assert reading.write_and_read()["operationType"] == "insert"
    assert reading.pool.active_sockets == 0


def test_closing_a_cursor_returns_its_connection_to_the_pool(reading):
    assert reading.pool.active_sockets == 1
    reading.cursor.close()
    assert reading.pool.active_sockets == 0


def test_closing_during_a_getmore_returns_the_connection_to_the_pool_afterwards(reading):
    kept = reading.cursor._kept
    with ThreadPoolExecutor(1) as thread:
        reply = thread.submit(reading.cursor.get_more, 1, await_ms=2000)
        wait_until(lambda: not kept._idle or reply.done(), what="the command")
        kept.close()
        reading.other[reading.app].users.insert_one({})
        reply.result()
    assert reading.pool.active_sockets == 0


def test_reading_an_event_advances_the_cluster_time_of_the_client(reading):
    """The pymongo client's cluster time is at least that of the last event that was read.

    mnc may next query the event's document as of that time. If the client sent an older cluster
    time, a lagging secondary would reject the query.
    """
    event = reading.write_and_read()
    assert reading.client._topology.max_cluster_time()["clusterTime"] >= event["clusterTime"]


def test_a_connection_that_was_closed_during_backpressure_is_replaced(reading):
    """A cursor's MongoDB connection is idle while reading is held up, and may be closed meanwhile.

    Reading then continues on a new connection.
    """
    (lease,) = reading.cursor._kept._idle
    lease.connection.conn.get_conn.shutdown(socket.SHUT_RDWR)
    reading.heartbeat()
    reading.write_and_read()


@pytest.mark.parametrize(
    ("code", "labels"),
    [(391, []), (462, ["RetryableError", "SystemOverloadedError"])],
    ids=["an expired login", "overload"],
)
def test_a_getmore_is_retried_after_an_expired_login_or_an_overload_error(reading, code, labels):
    with reading.failing_once(code, errorLabels=labels):
        reading.write_and_read()


def test_a_failed_getmore_raises_the_servers_error_code_and_frees_the_connection(reading):
    with reading.failing_once(286), pytest.raises(OperationFailure) as raised:
        reading.cursor.get_more(1)
    assert raised.value.code == 286
    assert reading.pool.active_sockets == 0


def test_a_broken_cursor_connection_makes_pymongo_reset_its_pool(reading):
    generation = reading.pool.gen.get_overall()
    with reading.failing_once(1, closeConnection=True), pytest.raises(AutoReconnect):
        reading.cursor.get_more(1)
    assert reading.pool.gen.get_overall() > generation
    assert reading.pool.active_sockets == 0


# --- prefetching ---------------------------------------------------------------------------------


def test_a_prefetched_reply_is_not_lost_when_a_server_heartbeat_occurs(reading):
    """A cursor keeps its connection while the reply to a `getMore` sent in advance is unread.

    The cursor normally switches connections after pymongo's periodic server check, which would drop
    that reply.
    """
    reading.cursor.prefetch(9)
    reading.heartbeat()
    reading.write_and_read()
    assert not reading.cursor.has_prefetched


def test_waiting_repeatedly_for_a_prefetched_reply_leaves_the_reply_intact(reading):
    """Waiting for the reply to a `getMore` that was sent in advance consumes none of its bytes."""
    document = {"_id": "large", "text": "x" * 1_000_000}
    reading.other[reading.app].users.insert_one(document)
    reading.cursor.prefetch(9)
    for _ in range(3):
        reading.cursor.wait()
    (event,) = wait_until(lambda: list(reading.cursor.get_more(9).events), what="the event")
    assert event["fullDocument"] == document


def test_a_connection_with_an_unread_prefetched_reply_is_closed_rather_than_reused(reading):
    reading.cursor.prefetch(9)
    kept = reading.cursor._kept
    (lease,) = kept._idle
    kept.close()
    assert lease.connection.closed
    assert reading.pool.active_sockets == 0
    with pytest.raises(InvalidOperation):
        kept.get_more(9, 1)  # another command would skip the events of the lost reply


def test_reopening_a_cursor_discards_its_prefetched_reply_and_keeps_the_connection(reading):
    """A cursor starts a new change stream while a `getMore` that it sent in advance is unread.

    The next read must return an event of the new change stream, without closing the connection.
    """
    reading.other[reading.app].users.insert_one({"_id": "before"})
    reading.cursor.prefetch(9)
    (lease,) = reading.cursor._kept._idle
    reading.cursor.open([{"$changeStream": {}}, {"$match": {"documentKey._id": {"$ne": "before"}}}])
    assert not lease.connection.closed
    reading.write_and_read()


def test_a_prefetched_getmore_is_retried_after_an_expired_login(reading):
    """A `getMore` that was sent in advance fails with `ReauthenticationRequired` (code 391).

    The caller sees no error, and still receives the next event.
    """
    with reading.failing_once(391):
        reading.cursor.prefetch(9)
        reading.write_and_read()


def test_a_prefetched_reply_is_not_used_to_measure_the_round_trip_time(reading):
    """The reply to a `getMore` that was sent in advance seems to arrive instantly.

    mnc sizes its reads by the round-trip time to MongoDB, so it would request too few events at a
    time from a distant server.
    """
    reading.cursor._quickest_s = 1000.0
    reading.cursor.prefetch(9)
    reading.cursor.get_more(9)
    assert reading.cursor._quickest_s == 1000.0


# --- reading a reply -----------------------------------------------------------------------------


@pytest.mark.parametrize("compressor", ["", "snappy", "zlib", "zstd"])
def test_replies_of_any_size_are_read_with_each_compressor(mongod, database, compressor):
    options = f"&compressors={compressor}" if compressor else ""
    with _open(mongod, database, options) as reading:
        (lease,) = reading.cursor._kept._idle
        assert (lease.connection.compression_context is not None) == bool(compressor)
        for size_bytes in 0, 65_000, 66_000, 5_000_000:
            reading.write_and_read(data=random.Random(1).randbytes(size_bytes))


def _answering(reading, pieces_of):
    """Deliver the cursor's next reply in the pieces that `pieces_of` makes of it."""
    (lease,) = reading.cursor._kept._idle
    reading.cursor.prefetch(9)
    real = lease.connection.conn.get_conn
    real.settimeout(30)
    (length,) = struct.unpack("<i", real.recv(4, socket.MSG_PEEK))
    pieces = deque(pieces_of(real.recv(length)))

    def recv_into(buffer):
        piece = pieces.popleft() if pieces else b""
        if rest := piece[len(buffer) :]:
            pieces.appendleft(rest)
        buffer[: len(piece)] = piece[: len(buffer)]
        return len(piece) - len(rest)

    fake = Mock(wraps=real, recv=lambda _: pieces.popleft(), recv_into=recv_into)
    return patch.object(lease.connection.conn, "conn", fake)


@pytest.mark.parametrize("first_bytes", [1, 15, 16, 17, 100])
def test_a_reply_that_is_split_across_socket_reads_is_reassembled(reading, first_bytes):
    with _answering(reading, lambda it: (it[:first_bytes], it[first_bytes:-1], it[-1:])):
        assert reading.cursor.get_more(9).token["_data"]
    reading.write_and_read()


@pytest.mark.parametrize(
    "damage",
    [
        lambda it: it[:8] + b"\xff\xff\xff\x7f" + it[12:],
        lambda it: b"\xff\xff\xff\x7f" + it[4:],
        lambda it: it[:12] + b"\x01\x00\x00\x00" + it[16:],
        lambda it: it + b"more",
        lambda it: it[:-1],
        lambda _: b"",
    ],
    ids=["another request", "huge", "another operation", "too long", "cut off", "missing"],
)
def test_a_malformed_reply_raises_an_error_and_closes_the_connection(reading, damage):
    (lease,) = reading.cursor._kept._idle
    with _answering(reading, lambda it: [damage(it)]), pytest.raises(PyMongoError):
        reading.cursor.get_more(9)
    assert lease.connection.closed


def test_pymongo_can_cancel_a_waiting_getmore(reading):
    """PyMongo cancels pending operations when its monitor loses contact with the server."""
    (lease,) = reading.cursor._kept._idle
    lease.connection.cancel_context.cancel()
    with pytest.raises(AutoReconnect, match="cancelled"):
        wait_until(lambda: not reading.cursor.get_more(9, await_ms=20_000), what="the error")
