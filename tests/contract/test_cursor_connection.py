"""A cursor keeps its connection between replies, and loses nothing of what pymongo would do."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from unittest.mock import patch

import pytest
from pymongo import MongoClient
from pymongo.errors import AutoReconnect, OperationFailure
from tests.support.servers import failing
from tests.support.waiting import wait_until

from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.read.cursor import ChangeCursor


class _Reading:
    """An open cursor, whose client sends no heartbeat unless it is asked to."""

    def __init__(self, connection, cursor, other):
        self.client, self.cursor, self.other = connection.client, cursor, other
        self.app = connection.database.name
        self._ids = count()
        cursor.open([{"$changeStream": {}}])
        self.write_and_read()
        (server,) = self.client._topology._servers.values()
        self.pool = server.pool

    def write_and_read(self):
        document = {"_id": next(self._ids)}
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


@pytest.fixture
def reading(mongod, database):
    uri = mongod.database_uri(database)
    uri += f"{'&' if '?' in uri else '?'}heartbeatFrequencyMS=600000"
    connection = MongoConnection(uri, app_name=database)
    cursor = ChangeCursor(connection, database=None)
    with connection.client, MongoClient(mongod.uri) as other, closing(cursor):
        yield _Reading(connection, cursor, other)


def test_the_pool_is_asked_once_per_heartbeat(reading):
    reading.heartbeat()
    with patch.object(reading.pool, "checkout", wraps=reading.pool.checkout) as checkout:
        for _ in range(5):
            reading.write_and_read()
    assert checkout.call_count == 1


def test_a_closed_cursor_has_returned_its_connection(reading):
    assert reading.pool.active_sockets == 1
    reading.cursor.close()
    assert reading.pool.active_sockets == 0


def test_a_command_in_flight_returns_the_connection_when_it_ends(reading):
    kept = reading.cursor._kept
    with ThreadPoolExecutor(1) as thread:
        reply = thread.submit(reading.cursor.get_more, 1, await_ms=2000)
        wait_until(lambda: not kept._idle or reply.done(), what="the command")
        kept.close()
        reading.other[reading.app].users.insert_one({})
        reply.result()
    assert reading.pool.active_sockets == 0


def test_the_client_knows_the_cluster_time_of_each_event(reading):
    """A lagging member would otherwise reject a lookup of the event's document."""
    event = reading.write_and_read()
    assert reading.client._topology.max_cluster_time()["clusterTime"] >= event["clusterTime"]


def test_a_connection_that_was_closed_during_backpressure_is_replaced(reading):
    (lease,) = reading.cursor._kept._idle
    lease.connection.conn.get_conn.shutdown(socket.SHUT_RDWR)
    reading.heartbeat()
    reading.write_and_read()


@pytest.mark.parametrize(
    ("code", "labels"),
    [(391, []), (462, ["RetryableError", "SystemOverloadedError"])],
    ids=["an expired login", "overload"],
)
def test_a_command_that_did_not_run_is_repeated(reading, code, labels):
    with reading.failing_once(code, errorLabels=labels):
        reading.write_and_read()


def test_an_error_keeps_its_code(reading):
    with reading.failing_once(286), pytest.raises(OperationFailure) as raised:
        reading.cursor.get_more(1)
    assert raised.value.code == 286
    assert reading.pool.active_sockets == 0


def test_pymongo_learns_of_a_broken_connection(reading):
    generation = reading.pool.gen.get_overall()
    with reading.failing_once(1, closeConnection=True), pytest.raises(AutoReconnect):
        reading.cursor.get_more(1)
    assert reading.pool.gen.get_overall() > generation
    assert reading.pool.active_sockets == 0
