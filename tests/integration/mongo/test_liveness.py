"""A dead connection to MongoDB is replaced, a slow one is kept, and no cursor leaks."""

from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import bson
import pymongo
import pytest
import trio
from pymongo import MongoClient, _csot
from pymongo.errors import NetworkTimeout, PyMongoError
from tests.injection.faults import Heal, Refuse, Throttle
from tests.injection.gateway import Gateway, MongoKinds
from tests.injection.proxy import mongo_uri, threaded
from tests.support import lookups
from tests.support.mongo_cluster import mongo_cluster
from tests.support.servers import failing
from tests.support.waiting import wait_until

from mnc.config import NO_PIPELINE
from mnc.config.change_streams import CaptureOptions
from mnc.model import ClusterTime, Namespace
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.documents.chunks import MongoDocuments
from mnc.mongo.pymongo_internals import liveness

_ALL = [{"$changeStream": {}}]
_NO_HEARTBEATS = "&heartbeatFrequencyMS=600000"


@pytest.fixture(autouse=True)
def _short_silence(monkeypatch):
    monkeypatch.setattr(liveness, "_SILENCE_S", 0.6)
    liveness._TIMEOUTS.clear()


@pytest.fixture
def connect(database):
    with ExitStack() as stack:

        def to(port, options=_NO_HEARTBEATS):
            uri = mongo_uri(port, database) + options
            connection = MongoConnection(uri, app_name=database)
            stack.enter_context(connection.client)
            stack.callback(connection.cursor_hosts.stop)
            return connection

        yield to


@pytest.fixture
def gateway(mongod, mongo_client, database):
    mongo_client[database].create_collection("users")
    with Gateway(mongod.port, MongoKinds()) as gateway:
        yield gateway


def _cursors(client, database):
    own = {"type": "idleCursor", "ns": {"$regex": f"^{database}"}}
    pipeline = [{"$currentOp": {"idleCursors": True, "localOps": True}}, {"$match": own}]
    return list(client.admin.aggregate(pipeline))


@contextmanager
def _open_cursor(connection):
    with closing(ChangeCursor(connection, database=None)) as cursor:
        cursor.open(_ALL)
        yield cursor


def test_a_slow_command_does_not_time_out_while_mongodb_is_still_running_it(connect, gateway):
    with _open_cursor(connect(gateway.port)) as cursor:
        assert not cursor.get_more(1, await_ms=4000).events


def test_the_timeout_grows_with_each_retry_if_current_op_is_unavailable(connect, gateway):
    """Without `$currentOp`, mnc can't distinguish a slow command from a dead connection.

    When no reply comes, mnc normally asks `$currentOp` whether MongoDB is still running the
    command. If that is rejected, mnc gives up at a deadline that doubles with each attempt. So a
    slow command eventually succeeds, and a dead connection still times out.
    """
    connection = connect(gateway.port)

    def attempts_until_reply(client):
        for attempt in range(1, 6):
            with _open_cursor(connection) as cursor:
                app = connection.database.name
                with failing(client, "aggregate", code=8000, app=app), suppress(NetworkTimeout):
                    cursor.get_more(1, await_ms=4500)
                    return attempt
        return None

    with MongoClient(mongo_uri(gateway.port)) as client:
        assert attempts_until_reply(client)
        with _open_cursor(connect(gateway.port)) as cursor:
            gateway.forget_next(lambda kind: kind.startswith("getMore"))
            refusing = failing(client, "aggregate", code=8000, app=connection.database.name)
            with refusing, pytest.raises(NetworkTimeout):
                cursor.get_more(1)


@contextmanager
def _overloaded(client, app, *, delay_ms):
    data = {"failCommands": ["find", "aggregate"], "appName": app}
    data |= {"blockConnection": True, "blockTimeMS": delay_ms}
    client.admin.command("configureFailPoint", "failCommand", mode="alwaysOn", data=data)
    try:
        yield
    finally:
        client.admin.command("configureFailPoint", "failCommand", mode="off")


def test_a_reply_is_read_while_the_question_about_its_command_is_unanswered(
    connect, gateway, monkeypatch
):
    """An overloaded MongoDB is as slow to answer `$currentOp` as any other command."""
    with _open_cursor(connect(gateway.port)) as cursor:
        monkeypatch.setattr(liveness, "_SILENCE_S", 0.1)
        gateway.forget_next(lambda kind: "$currentOp" in kind)
        assert not cursor.get_more(1, await_ms=2000).events


async def test_a_short_call_eventually_succeeds_on_an_overloaded_server(
    connect, mongod, mongo_client, database, monkeypatch
):
    """Otherwise no collection could start, and no checkpoint could be saved."""
    monkeypatch.setattr("mnc.mongo.connection.client._SHORT_CALL_S", 0.2)
    connection = connect(mongod.port)
    connection.database.users.insert_one({})
    found = None
    with _overloaded(mongo_client, database, delay_ms=300):
        for _ in range(12):
            with suppress(PyMongoError):
                found = found or await connection.run(connection.database.users.find_one)
    assert found


async def test_commands_that_transfer_documents_have_no_deadline(
    connect, mongod, database, monkeypatch
):
    """On a slow link, each attempt at a large document would miss the deadline."""
    connection, deadlines, send = connect(mongod.port), {}, liveness._WatchedSocket.sendall
    commands = {
        "query": b"$documents",
        "lookup": bson.encode({"$in": [1]}),
        "chunk": b"singleBatch",
    }

    def note_deadline(self, request):
        deadlines.update(
            {name: _csot.remaining() for name, it in commands.items() if it in request}
        )
        send(self, request)

    db = connection.database
    db.users.insert_one({"_id": 1})
    start = lookups.now(db)
    db.users.update_one({}, {"$set": {"a": 1}})
    monkeypatch.setattr(liveness._WatchedSocket, "sendall", note_deadline)
    uri = mongo_uri(mongod.port, database)
    await lookups.read(uri, ["users"], start, count=1, is_forced=True, query='{"a": 1}')
    users = Namespace(database=database, collection="users")
    await MongoDocuments(connection).read(
        users, after="", since=ClusterTime(1, 1), limit=1, pipeline=NO_PIPELINE
    )
    assert deadlines == dict.fromkeys(commands)


def test_large_documents_do_not_time_out_on_a_slow_link(connect, mongod):
    document = {"_id": 1, "text": "x" * 300_000}
    with threaded(mongod.port) as link:
        users = connect(link.port).database.users
        link.inject(Throttle(bytes_per_s=100_000))
        users.insert_one(document)
        assert users.find_one() == document


def test_an_unanswered_handshake_times_out_and_its_socket_is_closed(connect, gateway, monkeypatch):
    connection = connect(gateway.port)
    connection.database.command("ping")
    connection.renew_connections()
    monkeypatch.setattr(liveness, "_LOGIN_S", 0)
    gateway.forget_next(lambda kind: kind == "handshake")
    with suppress(NetworkTimeout):  # pymongo may retry by itself
        connection.database.command("ping")
    wait_until(lambda: not gateway.forgotten["handshake"].is_open, what="the socket to be closed")


def test_one_timeout_replaces_all_idle_connections(connect, gateway):
    """All pooled connections to MongoDB die silently, and only the first command may time out.

    If the pool kept the other dead connections, each of them would make one more command fail.
    """
    connection = connect(gateway.port)
    with _open_cursor(connection) as first, _open_cursor(connection) as second:
        first.get_more(1, await_ms=1)
        second.get_more(1, await_ms=1)
    for flow in gateway.open_flows:
        flow.is_forgotten = True
    with pytest.raises(NetworkTimeout), pymongo.timeout(0.9), connection.explaining():
        connection.database.command("ping")
    connection.database.command("ping")


async def test_cancelling_a_call_whose_reply_is_lost_leaks_no_cursor(
    connect, gateway, mongo_client, database, monkeypatch
):
    """MongoDB has opened a cursor, but mnc never receives the reply with the cursor's id."""
    monkeypatch.setattr(liveness, "_SILENCE_S", 3600)
    source = MongoChangeSource(connect(gateway.port, options=""), options=CaptureOptions())
    now = (await source.current_token()).cluster_time
    for call in source.current_token, partial(source.check_history, now):
        gateway.forget_next(lambda kind: kind.startswith("aggregate"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            opened = partial(wait_until, lambda: _cursors(mongo_client, database), what="a cursor")
            await trio.to_thread.run_sync(opened)
            nursery.cancel_scope.cancel()
        gateway.forgotten.popitem()[1].close()
        wait_until(lambda: not _cursors(mongo_client, database), what="the cursor to be closed")


@pytest.mark.own_topology
def test_a_cursor_is_closed_once_its_replica_set_member_is_reachable_again(tmp_path):
    """Closing a cursor fails during a network outage, so mnc must retry or the cursor leaks."""
    with (
        mongo_cluster(tmp_path / "set") as cluster,
        cluster.connected(name := cluster.primary()) as member,
    ):
        connection = MongoConnection(cluster.outside_uri("shop"), app_name="mnc")
        with connection.client as client:
            with _open_cursor(connection):
                cluster.links[name].inject(Refuse(cut=True))
                wait_until(lambda: client.primary is None, what="the member to be unknown")
            assert _cursors(member, "shop")
            cluster.links[name].inject(Heal())
            wait_until(lambda: not _cursors(member, "shop"), what="the cursor to be closed")
