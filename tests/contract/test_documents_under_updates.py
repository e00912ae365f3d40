"""A document that matches throughout a snapshot is read, whichever index MongoDB walks.

Users keep visiting, which moves them within the index on `status` and `lastSeen`.
"""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pytest
import trio
from pymongo import MongoClient
from tests.faults.test_replica_set import cluster as replica_set
from tests.support.servers import failing, mongods_of, set_parameter
from tests.support.sharded_cluster import ShardedCluster

from mnc.config import NO_PIPELINE, NO_QUERY
from mnc.errors import SourceRefusedError
from mnc.model import ClusterTime, Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.documents.chunks import MongoDocuments
from mnc.mongo.documents.scan import Scan

__all__ = ["replica_set"]

pytestmark = pytest.mark.slow

_ACTIVE = list(range(900, 1200))
_QUERY = '{"status": "active"}'
_INDEX = {"status": 1, "lastSeen": -1}
_SNAPSHOT_TOO_OLD = 239


def _fill(users):
    users.insert_many(
        {"_id": n, "status": "active" if n in _ACTIVE else "closed", "lastSeen": n, "region": n % 2}
        for n in range(1200)
    )
    users.create_index(list(_INDEX.items()))


@contextmanager
def _visits(users, members, *, seed=0, yield_ms=5):
    """Update active users, while these members pause their queries, as in a large collection."""
    rng, has_ended = random.Random(seed), threading.Event()

    def visit():
        while not has_ended.wait(0.001):
            seen = {"lastSeen": rng.randrange(10_000)}
            users.update_one({"_id": rng.choice(_ACTIVE)}, {"$set": seen})

    with ExitStack() as stack:
        for member in members:
            run = stack.enter_context(member).admin.command
            was = run("setParameter", internalQueryExecYieldIterations=20)["was"]
            stack.callback(run, "setParameter", internalQueryExecYieldIterations=was)
            pause = {"waitForMillis": yield_ms, "namespace": users.full_name}
            run("configureFailPoint", "setYieldAllLocksWait", mode="alwaysOn", data=pause)
            stack.callback(run, "configureFailPoint", "setYieldAllLocksWait", mode="off")
        visitor = stack.enter_context(ThreadPoolExecutor()).submit(visit)
        stack.callback(has_ended.set)
        yield
    visitor.result()


def _members(server):
    return [MongoClient(it.uri) for it in mongods_of(server)]


def _now(database):
    now = database.command("ping")["operationTime"]
    return ClusterTime(now.time, now.inc)


async def _snapshot(uri, users, *, since=None, **filters):
    """Return the ids that a snapshot or `mnc verify` reads."""
    connection = MongoConnection(uri, app_name="snapshot")
    scan = Scan(
        documents=MongoDocuments(connection),
        namespace=Namespace(users.database.name, users.name),
        **{"pipeline": NO_PIPELINE, "query": NO_QUERY} | filters,
    )
    since, ids, after, is_last = since or _now(users.database), [], "", False
    try:
        while not is_last:
            await scan.search(after, since=since)
            chunk, after, is_last = await scan.read(after, since=since, limit=1000)
            ids += [it.change["documentKey"]["_id"] for it in chunk.documents if it.change]
    finally:
        await connection.close()
    return ids


_CLUSTERED = {"clusteredIndex": {"key": {"_id": 1}, "unique": True}}
_CASES = {
    "MONGO_QUERY": ({}, {"query": _QUERY}),
    "where": ({}, {"where": _QUERY}),
    "capped": ({"capped": True, "size": 2**24}, {"query": _QUERY}),
    "clustered": (_CLUSTERED, {"query": _QUERY}),
}


@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize(("options", "filters"), _CASES.values(), ids=_CASES)
async def test_updates_of_indexed_fields_hide_no_document_from_a_search(
    mongod, mongo_client, database, options, filters, *, seed
):
    users = mongo_client[database].create_collection("users", **options)
    _fill(users)
    with _visits(users, _members(mongod), seed=seed):
        assert await _snapshot(mongod.database_uri(database), users, **filters) == _ACTIVE


@pytest.mark.parametrize("pipeline", [NO_PIPELINE, '[{"$match": {}}]'], ids=["plain", "piped"])
async def test_updates_of_indexed_fields_hide_no_document_from_a_chunk(
    mongod, mongo_client, database, pipeline
):
    """A chunk lists its ids, but one early match makes the query's index the better plan."""
    users = mongo_client[database].create_collection("users", **_CLUSTERED)
    _fill(users)
    users.update_one({"_id": 0}, {"$set": {"status": "active"}})
    with _visits(users, _members(mongod)):
        ids = await _snapshot(mongod.database_uri(database), users, query=_QUERY, pipeline=pipeline)
    assert ids == [0, *_ACTIVE]


async def test_a_search_that_outlasts_the_servers_history_misses_no_document(start_own_mongod):
    server = start_own_mongod()
    with MongoClient(server.uri) as client:
        _fill(users := client.test.users)
        set_parameter(server, minSnapshotHistoryWindowInSeconds=0)
        with _visits(users, _members(server)), patch("mnc.mongo.documents.chunks._SEARCH_S", 600):
            assert await _snapshot(server.database_uri("test"), users, query=_QUERY) == _ACTIVE


@pytest.mark.own_topology
async def test_a_search_of_several_shards_misses_no_document(tmp_path, request):
    cluster = ShardedCluster(tmp_path)
    request.addfinalizer(cluster.kill)
    cluster.shard_collection("test.users", key="region", split=1)
    with MongoClient(cluster.uri) as client:
        _fill(users := client.test.users)
        with _visits(users, _members(cluster), yield_ms=30):
            assert await _snapshot(cluster.database_uri("test"), users, query=_QUERY) == _ACTIVE


@pytest.mark.own_topology
async def test_a_search_through_a_mongos_does_not_wait_for_a_member_that_lags(tmp_path, request):
    """A mongos reads a point in time only at the cluster's present time.

    Here the shards never get there: a fail point stops the point up to which they can be read, as
    on a secondary that doesn't replicate. Before that, the search still uses the query's index.
    """
    cluster = ShardedCluster(tmp_path)
    request.addfinalizer(cluster.kill)
    uri = cluster.database_uri("test") + "&readPreference=secondaryPreferred"
    with MongoClient(cluster.uri, w=1) as client:
        _fill(users := client.test.users)
        users.create_index([("status", "text")])
        since = _now(client.test)
        with patch("mnc.mongo.documents.chunks._LAG_S", 600):
            assert await _snapshot(uri, users, since=since, where=_QUERY) == _ACTIVE
        used = {it["name"]: it["accesses"]["ops"] for it in users.aggregate([{"$indexStats": {}}])}
        assert used["status_1_lastSeen_-1"]
        with patch(
            "mnc.mongo.documents.chunks._LAG_S", 0.001
        ):  # a lag, but `$text` needs its index
            assert await _snapshot(uri, users, where='{"$text": {"$search": "active"}}') == _ACTIVE
        for member in _members(cluster):
            with member:
                member.admin.command("configureFailPoint", "disableSnapshotting", mode="alwaysOn")
        with _visits(users, _members(cluster)), trio.fail_after(120):
            users.insert_one({"_id": -1})
            assert await _snapshot(uri, users, since=since, query=_QUERY) == _ACTIVE


@pytest.mark.own_topology
async def test_a_search_on_a_secondary_misses_no_document(replica_set):
    uri = replica_set.outside_uri("test", reading="readPreference=secondary")
    with MongoClient(replica_set.uri) as client:
        _fill(users := client.test.users)
        with _visits(users, map(replica_set.connected, replica_set.secondaries()), yield_ms=30):
            assert await _snapshot(uri, users, query=_QUERY) == _ACTIVE


@pytest.mark.parametrize(
    "where", ['{"$text": {"$search": "ada"}}', '{"at": {"$near": [0, 0]}}'], ids=["text", "near"]
)
async def test_a_query_that_needs_its_index_stops_instead_of_missing_documents(
    mongod, mongo_client, database, where
):
    users, uri = mongo_client[database].users, mongod.database_uri(database)
    users.insert_one({"_id": 1, "name": "ada", "at": [1, 1]})
    users.create_index([("name", "text")])
    users.create_index([("at", "2d")])
    assert await _snapshot(uri, users, where=where) == [1]
    with (
        failing(mongo_client, "find", code=_SNAPSHOT_TOO_OLD, app="snapshot", mode={"times": 1}),
        pytest.raises(SourceRefusedError, match="can miss documents"),
    ):
        await _snapshot(uri, users, where=where)
