"""What only happens behind a mongos, where `.ci/run` repeats the other tests, too."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from threading import Event
from unittest.mock import Mock

import pytest
import trio
from tests.contract.sources import opened
from tests.injection.processes import freeze, thaw
from tests.support import lookups
from tests.support.lookups import BULK, SERVER
from tests.support.servers import failing, skipped_on_mongos
from tests.support.sharded_cluster import ShardedCluster
from tests.support.waiting import wait_until

from mnc.config.change_streams import CaptureOptions
from mnc.errors import PositionLostError
from mnc.model import ClusterTime
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.read import shard_removals
from mnc.mongo.read.change_stream import MongoChangeSource, StartAt
from mnc.mongo.read.document_lookup import CannotLookUpError
from mnc.mongo.read.shard_removals import ShardRemovals
from mnc.mongo.read.update_lookup import UpdateLookup

pytestmark = pytest.mark.own_topology


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Serve one cluster for all tests. A quiet shard stays quiet until an event waits for it."""
    started = ShardedCluster(tmp_path_factory.mktemp("sharded"), noop_s=3)
    yield started
    started.kill()


@pytest.fixture
def own_cluster(tmp_path):
    """Serve a cluster that a test may remove a shard from."""
    started = ShardedCluster(tmp_path / "sharded")
    yield started
    started.kill()


def _wait_stored(deployment, *ids):
    """Wait until the stream has the inserts of exactly these documents, in this order."""

    def stored():
        return [message.subject.rpartition(".")[2] for message in deployment.oracle.everything()]

    wait_until(lambda: stored() == [*map(str, ids)], what=f"{ids} in the stream")


def test_a_collection_goes_on_after_a_restart(cluster, deploy):
    """Its last event is found, although the token of a mongos's reply is ahead of it."""
    deployment = deploy(mongod=cluster)
    other = f"{deployment.database}_crm"  # without checkpoints, whose events would follow
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = f"{other}.users"
    users = deployment.client[other]["users"]
    connector = deployment.start_ready()
    users.insert_one({"_id": 1})
    _wait_stored(deployment, 1)
    assert connector.terminate() == 0
    deployment.start_ready()
    users.insert_one({"_id": 2})
    _wait_stored(deployment, 1, 2)


def test_new_collections_are_found_at_once(cluster, deploy):
    """Their first events are no reason to search the oplog, which takes ten seconds for each."""
    deployment = deploy(mongod=cluster, collections=("orders_*",))
    deployment.start_ready()
    for number in range(4):
        deployment.db[f"orders_{number}"].insert_one({})
    wait_until(lambda: len(deployment.oracle.everything()) == 4, what="events of all four")


def test_a_quiet_shard_is_found(cluster, deploy):
    """All events wait for it, which looks like a slow connector."""
    deployment = deploy(mongod=cluster, collections=("users",))
    cluster.shard_collection(f"{deployment.database}.users", key="_id", split=5)
    users = deployment.db["users"]
    users.insert_many([{"_id": 1}, {"_id": 7}])
    wait_until(  # it may just have written something
        lambda: "periodicNoopIntervalSecs=1" in deployment.run("check").stdout,
        timeout_s=60,
        what="the quiet shard to be found",
    )
    ended = Event()

    def write():
        while not ended.wait(0.05):
            users.update_many({}, {"$inc": {"n": 1}})

    with ThreadPoolExecutor() as threads:
        threads.submit(write)
        try:
            wait_until(
                lambda: "the slowest shard delays" in deployment.run("check").stdout,
                timeout_s=60,
                what="shards that write often to be found",
            )
        finally:
            ended.set()


@pytest.mark.short_timers("stalls")
def test_a_frozen_shard_makes_the_instance_not_ready(cluster, deploy):
    """Writes go on at the other shard, and MongoDB holds back their events without an error."""
    deployment = deploy(mongod=cluster, collections=("users",))
    deployment.client.admin.command("enableSharding", deployment.database, primaryShard="shard1")
    connector = deployment.start_ready()
    frozen = cluster.shards[-1].server
    with deployment.writer(seed=1, pause_s=0.05) as writer:
        writer.wait_for_events(20)
        freeze(frozen)
        try:
            connector.wait_not_ready("look for one that is frozen", timeout_s=90)
            (status,) = connector.collections()
            assert "change stream has stalled" in status["reason"]
            assert connector.log("capture.stalled")
        finally:
            thaw(frozen)
        connector.wait_ready(timeout_s=60)
        writer.wait_for_events(20)
    deployment.finish(writer.events)


def test_a_quiet_collection_outlives_a_shard_that_its_reader_has_passed(own_cluster, deploy):
    """Its last event was on that shard, and its periodic checkpoint may precede the removal."""
    deployment = deploy(mongod=own_cluster)
    own_cluster.shard_collection(f"{deployment.database}.movies", key="_id", split=5)
    connector = deployment.start_ready()
    deployment.db.movies.insert_one({"_id": 7})
    _wait_stored(deployment, 7)
    connector.run_for(6)  # the changelog's times count as exact within five seconds
    removed = own_cluster.remove_shard()
    for passed in ([1], [1, 2]):  # the second event comes in a later reply than the first
        deployment.db.users.insert_one({"_id": passed[-1]})
        _wait_stored(deployment, 7, *passed)
    removed.kill()
    connector.wait_for_log("lane.failed", timeout_s=60)
    connector.wait_ready(timeout_s=60)
    assert connector.terminate() == 0
    deployment.start_ready()
    deployment.db.movies.insert_one({"_id": 8})
    _wait_stored(deployment, 7, 1, 2, 8)


async def test_a_backlog_of_updates_is_read_to_its_end_from_a_removed_shard(own_cluster, deploy):
    """Reopening the cursor for a bulk lookup would lose the shard's remaining events."""
    deployment = deploy(mongod=own_cluster)
    db = deployment.db
    own_cluster.shard_collection(f"{db.name}.users", key="_id", split=0)
    db.users.insert_many([{"_id": number} for number in range(600)])
    connection = MongoConnection(own_cluster.database_uri(db.name), app_name="test")
    source, found = MongoChangeSource(connection, options=CaptureOptions()), []
    start = StartAt((await source.current_token()).cluster_time)
    with lookups.nearby(), trio.fail_after(180):
        async with opened(source, ["users"], start) as stream:
            while (
                await stream.next_reply(batch_size=100)
            ).token.cluster_time < stream.opening_time:
                pass  # until the stream is idle, so that MongoDB looks up the documents
            await stream.next_reply(batch_size=100)
            db.users.update_many({}, {"$set": {"seen": True}})
            own_cluster.remove_shard()
            while len(found) < 600:
                found += (await stream.next_reply(batch_size=100)).events
    await connection.close()
    assert [change["documentKey"]["_id"] for change in found] == [*range(600)]


@skipped_on_mongos("the test would only repeat itself, because it starts its own cluster")
async def test_a_bulk_lookup_that_fails_while_a_shard_is_removed_skips_no_event(
    own_cluster, deploy
):
    """A failed lookup needs a new cursor, which before MongoDB 8.0 silently omits a removed shard.

    So reading continues while the shard is draining, and stops with the reason once it is removed.
    """
    db = deploy(mongod=own_cluster).db
    own_cluster.shard_collection(f"{db.name}.users", key="_id", split=0)
    db.users.insert_many([{"_id": number} for number in range(-1, 600)])
    start = lookups.now(db)
    db.users.update_many({"_id": {"$gte": 0}}, {"$set": {"seen": True}})
    db.users.update_one({"_id": -1}, {"$set": {"seen": True}})  # on the shard that stays
    connection = MongoConnection(own_cluster.database_uri(db.name), app_name="test")
    source, documents = MongoChangeSource(connection, options=CaptureOptions()), []

    async def read_reply(stream):
        """Read the next events, and return who has looked up their documents."""
        while not (reply := await stream.next_reply(batch_size=100)).events:
            pass
        documents.extend(event["fullDocument"] for event in reply.events)
        return BULK if reply.lookup_s else SERVER

    with lookups.always_bulk(), trio.fail_after(240):
        async with opened(source, ["users"], StartAt(ClusterTime(start.time, start.inc))) as stream:
            assert await read_reply(stream) == BULK
            db.client.admin.command("removeShard", own_cluster.shards[-1].name)  # starts draining
            with failing(db.client, "find", code=8000, app="test"):
                assert await read_reply(stream) == SERVER
            assert await read_reply(stream) == BULK
            own_cluster.remove_shard()
            assert await read_reply(stream) == BULK
            with (
                failing(db.client, "find", code=8000, app="test"),
                pytest.raises(PositionLostError, match="a shard was removed"),
            ):
                await read_reply(stream)
    await connection.close()
    assert documents == [{"_id": number, "seen": True} for number in range(len(documents))]


async def test_a_failed_bulk_lookup_behind_a_removal_is_a_lost_position(
    cluster, deploy, monkeypatch
):
    """A new cursor would omit the shard's events. The shard is made up, and exists only briefly."""
    db = deploy(mongod=cluster).db
    db.users.insert_many([{"_id": number} for number in range(600)])
    connection = MongoConnection(cluster.database_uri(db.name), app_name="test")
    source = MongoChangeSource(connection, options=CaptureOptions())
    start = lookups.now(db)
    db.users.update_many({}, {"$set": {"seen": True}})
    made_up, list_shards = set(), ShardRemovals._list

    def list_more_shards(removals):
        shards, now = list_shards(removals)
        return shards | made_up, now

    monkeypatch.setattr(ShardRemovals, "_list", list_more_shards)
    monkeypatch.setattr(shard_removals, "_POLL_S", 0)
    with lookups.nearby(), lookups.always_bulk(), trio.fail_after(60):
        async with opened(source, ["users"], StartAt(ClusterTime(start.time, start.inc))) as stream:
            while not (await stream.next_reply(batch_size=100)).events:
                pass
            made_up.add("third")
            await stream.next_reply(batch_size=100)
            made_up.clear()
            monkeypatch.setattr(UpdateLookup, "_fetch", Mock(side_effect=CannotLookUpError))
            with pytest.raises(PositionLostError, match="removed"):
                await stream.next_reply(batch_size=100)
    await connection.close()


def test_a_removal_that_mongodb_does_not_report_is_noticed(cluster, deploy):
    """Before 8.0, only the changelog tells. This MongoDB is newer, so the entry is made up."""
    deployment = deploy(mongod=cluster, collections=("users",))
    deployment.start_ready().kill()
    removal = {"what": "removeShard", "time": datetime.now(UTC) + timedelta(minutes=1)}
    changelog = deployment.client.config.changelog
    changelog.insert_one(removal)
    deployment.start().wait_not_ready("a shard was removed", timeout_s=20)
    changelog.delete_one(removal)


def test_a_removed_shard_is_a_lost_position(cluster, deploy):
    """The last change is gone, and a person decides. The cluster has one shard then."""
    deployment = deploy(mongod=cluster, collections=("users",))
    cluster.shard_collection(f"{deployment.database}.users", key="_id", split=5)
    connector = deployment.start_ready()
    users = deployment.db["users"]
    users.insert_one({"_id": 7})
    _wait_stored(deployment, 7)
    connector.kill()
    users.insert_one({"_id": 8})
    cluster.remove_shard().kill()
    connector = deployment.start()
    connector.wait_not_ready("was removed", timeout_s=20)
    assert connector.terminate() == 0
    deployment.start_ready(MONGO_ON_HISTORY_LOST="snapshot")
    _wait_stored(deployment, 7, 7, 8)
