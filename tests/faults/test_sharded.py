"""Faults specific to sharded clusters. `.ci/run` also repeats other tests behind a mongos."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from threading import Event
from unittest.mock import Mock

import pytest
import trio
from tests.contract.sources import opened
from tests.injection.processes import freeze, thaw
from tests.support import lookups
from tests.support.jetstream import read_messages
from tests.support.lookups import BULK, SERVER
from tests.support.servers import failing, skipped_on_mongos
from tests.support.sharded_cluster import ShardedCluster
from tests.support.waiting import wait_until

from mnc.config.change_streams import CaptureOptions
from mnc.errors import PositionLostError
from mnc.model import ClusterTime
from mnc.mongo.changes import shard_removals
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.change_stream import StartAt
from mnc.mongo.changes.shard_removals import ShardRemovals
from mnc.mongo.changes.update_lookup import UpdateLookup
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.documents.document_lookup import CannotLookUpError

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
        subjects = (message.subject for message in deployment.oracle.everything())
        return [it.rpartition(".")[2] for it in subjects if ".snapshot" not in it]

    wait_until(lambda: stored() == [*map(str, ids)], what=f"{ids} in the stream")


def test_capture_through_a_mongos_resumes_after_a_connector_restart(cluster, deploy):
    """A restart behind a mongos must not be mistaken for a restore of MongoDB from a backup.

    To detect a restore, mnc checks at startup that MongoDB still has the last published event. A
    mongos returns that event in a reply whose resume token is later than the event's own. If the
    difference failed the check, the collection would stop although nothing was lost.
    """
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


def test_new_collections_in_a_sharded_cluster_are_captured_promptly(cluster, deploy):
    """The first events of four new collections that match the watched glob arrive within 20 s.

    Every shard reports DDL events such as `createIndexes`, so mnc searches the oplog to remove the
    duplicates. mnc must skip that search for the DDL events that it reads only to discover new
    collections, or each new collection would take 10 s to start.
    """
    deployment = deploy(mongod=cluster, collections=("orders_*",))
    deployment.start_ready()
    for number in range(4):
        deployment.db[f"orders_{number}"].insert_one({})
    wait_until(lambda: len(deployment.oracle.everything()) == 4, what="events of all four")


def test_a_hidden_shard_key_stops_its_collection_and_reaches_no_message(cluster, deploy):
    """Resume tokens contain the shard key, and collections share the tokens of a change stream."""
    deployment, address = deploy(mongod=cluster, MONGO_EXCLUDE_FIELDS="email"), "ann@example.com"
    connector = deployment.start_ready()
    cluster.shard_collection(f"{deployment.database}.users", key="email", split="m")
    deployment.db.users.insert_many({"email": address} for _ in range(50))
    connector.wait_not_ready("would reveal that part of the shard key")
    deployment.db.movies.insert_one({"_id": "last"})
    _wait_stored(deployment, "last")
    assert deployment.run("snapshot", "movies", "--wait").returncode == 0
    assert connector.terminate() == 0
    stream = repr(read_messages(deployment.nats_url, deployment.stream))
    assert not any(form in stream for form in (address, address.encode().hex().upper()))
    checked = deployment.run("check")
    assert (checked.returncode, "users: the settings hide email" in checked.stdout) == (1, True)


@pytest.mark.nightly
def test_check_reports_an_idle_shard_that_delays_events(cluster, deploy):
    """A mongos holds events back until every shard has advanced, which makes mnc look slow.

    `mnc check` recommends `periodicNoopIntervalSecs=1` for the idle shard.
    """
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
    """Writes continue on the other shard, but MongoDB holds back their events without an error."""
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


@pytest.mark.nightly
def test_an_idle_collection_resumes_after_the_shard_with_its_last_event_is_removed(
    own_cluster, deploy
):
    """Removing a shard also removes its oplog, and with it the collection's last published event.

    mnc was running during the removal and read every change. So it must resume instead of reporting
    lost history, even if the collection's checkpoint predates the removal.
    """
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


@pytest.mark.nightly
async def test_an_open_change_stream_delivers_all_pending_updates_of_a_removed_shard(
    own_cluster, deploy
):
    """A shard is removed while 600 of its updates are unread, and only the open cursor has them.

    With such a backlog, mnc would normally reopen the change stream without `updateLookup` and
    fetch the documents itself, which is faster. Here it must not, because a new cursor would omit
    the removed shard's events.
    """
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


@pytest.mark.nightly
@skipped_on_mongos("the test would only repeat itself, because it starts its own cluster")
async def test_a_bulk_lookup_that_fails_while_a_shard_is_removed_skips_no_event(
    own_cluster, deploy
):
    """After a failed bulk lookup, mnc reopens the change stream only if no shard has been removed.

    A bulk lookup is mnc's own query for the full documents of many update events. The test makes it
    fail twice. While the shard is still draining, mnc reopens the change stream and continues
    without a gap. Once the shard is gone, mnc raises PositionLostError, because before MongoDB 8.0
    a new change stream would silently omit that shard's events.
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


@pytest.mark.nightly
async def test_a_failed_document_lookup_after_a_shard_removal_raises_position_lost(
    cluster, deploy, monkeypatch
):
    """If fetching the full documents for update events fails, mnc normally reopens the cursor.

    A new change stream would omit the removed shard's unread events, so mnc raises
    PositionLostError instead. The test simulates the removal by patching the list of shards.
    """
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


@pytest.mark.nightly
def test_a_shard_removal_is_detected_from_the_config_changelog(cluster, deploy):
    """Before MongoDB 8.0, change streams don't report a removal, so mnc reads the changelog.

    The test runs on a newer MongoDB and inserts a fake `removeShard` entry.
    """
    deployment = deploy(mongod=cluster, collections=("users",))
    deployment.start_ready().kill()
    removal = {"what": "removeShard", "time": datetime.now(UTC) + timedelta(minutes=1)}
    changelog = deployment.client.config.changelog
    changelog.insert_one(removal)
    deployment.start().wait_not_ready("a shard was removed", timeout_s=20)
    changelog.delete_one(removal)


def test_removing_a_shard_with_unread_changes_stops_the_collection(cluster, deploy):
    """The shard is removed while mnc is down. MONGO_ON_HISTORY_LOST=snapshot recovers the data.

    This test leaves the module's shared cluster with only one shard.
    """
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
