"""Documents and collections that move to another shard must not look deleted to consumers."""

import json
import random

import bson
import pytest
from tests.faults.test_kv_bucket import wait_equal
from tests.injection.proxy import threaded
from tests.support import lookups
from tests.support.jetstream import read_messages
from tests.support.lookups import BULK, SERVER
from tests.support.sharded_cluster import ShardedCluster
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

from mnc.model import ALL_DATABASES

pytestmark = pytest.mark.own_topology

_BUCKET = {
    "NATS_PAYLOAD": "document",
    "NATS_KV_BUCKET": "mongo_{collection}",
    "MONGO_SNAPSHOT": "when_needed",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = ShardedCluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.kill()


def shard_users(cluster, deployment):
    """Shard the collection by region: those from 5 on are on the other shard."""
    name = f"{deployment.database}.users"
    cluster.shard_collection(name, key="region", split=5)
    return name


def read_users(deployment, collection="users"):
    """Return the operation, the document's id and the payload of each message about users."""
    messages = read_messages(deployment.nats_url, deployment.stream)
    return [
        (*message.subject.split(".")[2:], json.loads(message.payload or "null"))
        for message in messages
        if message.subject.startswith(f"{deployment.stream}.{collection}.")
    ]


def published(deployment, collection="users"):
    """Return the operation and the payload of each change of users, without snapshots."""
    found = read_users(deployment, collection)
    snapshots = {"read", "snapshotBegin", "snapshotEnd"}
    return [(operation, payload) for operation, _, payload in found if operation not in snapshots]


def copy_users(deployment):
    """Return the documents that a consumer has, by their ids, if it follows docs/followers.md."""
    documents = {}
    for operation, document_id, document in read_users(deployment):
        if operation in {"drop", "rename"}:
            documents = {}
        elif operation not in {"snapshotBegin", "snapshotEnd"}:
            documents[document_id] = document
    return {key: document for key, document in documents.items() if document}


def wait_published(deployment, count):
    wait_until(lambda: len(published(deployment)) >= count, what="all messages")
    return published(deployment)


def operations(found):
    return [operation for operation, _ in found]


def test_a_document_that_moves_to_another_shard_stays_in_the_kv_bucket(cluster, deploy):
    """MongoDB reports a move as an insert on the new shard and a delete on the old one.

    If the delete came last, it would remove the document from the KV bucket that mirrors the
    collection. So mnc publishes it as a replace, also for moves made while mnc was down.
    """
    deployment = deploy(mongod=cluster, collections=("users",), **_BUCKET)
    name = shard_users(cluster, deployment)
    connector = deployment.start_ready()
    users = deployment.db.users
    users.insert_many([{"_id": number, "region": 1} for number in range(4)])
    cluster.move_document(name, 0, 7, is_delete_last=True)
    wait_published(deployment, 6)
    connector.kill()
    cluster.move_document(name, 1, 7, is_delete_last=True)
    cluster.move_document(name, 2, 7, is_delete_last=False)
    users.delete_one({"_id": 3})
    deployment.start()
    moves = ["insert", "replace", "insert", "replace", "replace", "insert"]
    assert operations(wait_published(deployment, 11)) == [*4 * ["insert"], *moves, "delete"]
    wait_equal(deployment)


def test_a_document_that_moves_when_it_first_gets_a_shard_key_stays_in_the_kv_bucket(
    cluster, deploy
):
    """MongoDB reports a move between shards as an insert and a delete of the same `_id`.

    mnc publishes that delete as a replace, or the KV bucket that mirrors the collection would lose
    the document. mnc normally recognizes a possible move by the shard key in the delete event. Here
    the document had no shard key before the move, so the event has only the `_id`, and mnc must
    still recognize the move. Real deletes are published unchanged.
    """
    deployment = deploy(mongod=cluster, collections=("users", "movies"), **_BUCKET)
    shard_users(cluster, deployment)
    users, movies = deployment.db.users, deployment.db.movies
    users.insert_many([{"_id": number} for number in range(4)])
    movies.insert_many([{"_id": number} for number in range(4)])
    connector = deployment.start_ready()
    wait_equal(deployment)
    connector.kill()
    users.insert_many([{"_id": number, "region": 7} for number in range(3)])
    with deployment.db.client.start_session() as session, session.start_transaction():
        for number in range(4):
            users.delete_one({"_id": number, "region": None}, session=session)
            movies.delete_one({"_id": number}, session=session)
    movies.insert_one({"_id": 0})
    deployment.start()
    expected = [*3 * ["insert"], *3 * ["replace"], "delete"]
    assert operations(wait_published(deployment, 7)) == expected
    wait_equal(deployment)
    wait_until(lambda: len(published(deployment, "movies")) == 5, what="all movies")
    assert operations(published(deployment, "movies")) == [*4 * ["delete"], "insert"]


@pytest.mark.parametrize("key", ["_id", "region", "address.zip"])
async def test_a_bulk_lookup_finds_updated_documents_on_all_shards(cluster, deploy, key):
    """In a bulk lookup, mnc itself queries the full documents for many update events at once.

    The events must equal those from MongoDB's per-event `updateLookup`. The data includes a
    document without the shard key, and an unsharded collection.
    """
    deployment = deploy(mongod=cluster)
    db, uri = deployment.db, cluster.database_uri(deployment.database)
    cluster.shard_collection(f"{db.name}.users", key=key, split=5)
    db.users.insert_many([{"_id": n, "region": n, "address": {"zip": 9 - n}} for n in range(10)])
    for name in ("users", "movies"):
        db[name].insert_one({"_id": 10})
    start = lookups.now(db)
    for name in ("movies", "users"):
        db[name].update_many({}, {"$set": {"seen": True}})
    db.users.delete_many({"_id": {"$in": [0, 9]}})
    reading = await lookups.compare(uri, db, ["users", "movies"], start, count=14)
    assert reading.lookups == [BULK]


async def test_a_bulk_lookup_finds_a_document_that_moved_to_another_shard_after_its_update(
    cluster, deploy
):
    """In a bulk lookup, mnc itself queries the full documents for many update events at once.

    The update event has the document's old shard key. MongoDB's own `updateLookup` would search
    under that key and find nothing.
    """
    deployment = deploy(mongod=cluster)
    db, uri = deployment.db, cluster.database_uri(deployment.database)
    name = shard_users(cluster, deployment)
    db.users.insert_one({"_id": 1, "region": 1})
    start = lookups.now(db)
    db.users.update_one({"_id": 1, "region": 1}, {"$set": {"seen": True}})
    cluster.move_document(name, 1, 7, is_delete_last=True)
    reading = await lookups.read(uri, ["users"], start, count=3)
    events = [bson.decode(raw) for raw in reading.events]
    assert [it["operationType"] for it in events] == ["update", "insert", "replace"]
    assert [it["fullDocument"]["region"] for it in events] == [7, 7, 7]
    assert reading.lookups == [BULK]


async def test_a_document_that_changed_shards_is_looked_up_in_its_own_database(cluster, deploy):
    """When a document moves between shards, mnc queries MongoDB for its current version.

    The default database in MONGO_URI holds another tenant's document with the same `_id`. Querying
    that database would publish the wrong tenant's data.
    """
    own, other = deploy(mongod=cluster), deploy(mongod=cluster)
    name = shard_users(cluster, own)
    for tenant in (own, other):
        tenant.db.users.insert_one({"_id": 1, "region": 1, "home": tenant.database})
    start = lookups.now(own.db)
    cluster.move_document(name, 1, 7, is_delete_last=True)
    uri = cluster.database_uri(other.database)
    reading = await lookups.read(uri, [name], start, count=2, database=ALL_DATABASES)
    events = [bson.decode(raw) for raw in reading.events]
    assert [it["operationType"] for it in events] == ["insert", "replace"]
    assert [it["fullDocument"]["home"] for it in events] == 2 * [own.database]


async def test_a_bulk_lookup_does_not_confuse_documents_with_the_same_id(cluster, deploy):
    """In a bulk lookup, mnc itself queries the full documents for many update events at once.

    When two shards hold the same `_id`, the result is ambiguous, so mnc falls back to MongoDB's
    per-event `updateLookup`.
    """
    deployment = deploy(mongod=cluster)
    db, uri = deployment.db, cluster.database_uri(deployment.database)
    shard_users(cluster, deployment)
    db.users.insert_many([{"_id": 1, "region": region} for region in (1, 7)])
    start = lookups.now(db)
    db.users.update_many({}, {"$set": {"seen": True}})
    reading = await lookups.compare(uri, db, ["users"], start, count=2)
    assert reading.lookups[:2] == [BULK, SERVER]


@pytest.mark.nightly
def test_moves_between_shards_are_captured_through_a_load_balancer(cluster, deploy):
    """A load balancer alternates mnc's connections between two mongos routers.

    To tell a move between shards from a delete, mnc queries the document between two reads of the
    change stream. The stream's cursor exists on only one router, so the next read would fail if
    that query made mnc switch connections.
    """
    deployment = deploy(mongod=cluster, collections=("users",), **_BUCKET)
    name = shard_users(cluster, deployment)
    ports = [cluster.add_router() for _ in range(2)]
    with threaded(*ports, greeting=b"PROXY TCP4 127.0.0.1 127.0.0.1 1 1\r\n") as balancer:
        connector = deployment.start_ready(
            MONGO_URI=f"mongodb://127.0.0.1:{balancer.port}/{deployment.database}?loadBalanced=true"
        )
        deployment.db.users.insert_many([{"_id": number, "region": 1} for number in range(4)])
        for number in range(4):
            cluster.move_document(name, number, 7, is_delete_last=True)
        expected = [*4 * ["insert"], *4 * ["insert", "replace"]]
        assert operations(wait_published(deployment, 12)) == expected
        wait_equal(deployment)
        assert not connector.log("lane.failed")


def test_the_pipeline_and_excluded_fields_apply_to_documents_that_changed_shards(cluster, deploy):
    """`mnc` fetches a moved document itself, which must not bypass the user's filters.

    MONGO_PIPELINE matches on the fetched document, and hidden fields stay hidden.
    """
    pipeline = [
        {"$match": {"$or": [{"fullDocument.is_public": True}, {"operationType": "delete"}]}},
        {"$unset": ["fullDocument.notes", "updateDescription"]},
    ]
    settings = {"MONGO_PIPELINE": json.dumps(pipeline), "MONGO_EXCLUDE_FIELDS": "ssn"}
    deployment = deploy(mongod=cluster, collections=("users",), **settings)
    name = shard_users(cluster, deployment)
    deployment.start_ready()
    users = deployment.db.users
    hidden = {"notes": "secret", "ssn": "secret"}
    users.insert_many([{"_id": n, "region": 1, "is_public": n == 1, **hidden} for n in (2, 1)])
    for number in (2, 1):
        # MongoDB looks for the document of this update in region 1.
        users.update_one({"_id": number, "region": 1}, {"$set": {"region": 2}})
        cluster.move_document(name, number, 7, is_delete_last=True)
    found = wait_published(deployment, 4)
    assert operations(found) == ["insert", "update", "insert", "replace"]
    assert {event["documentKey"]["_id"] for _, event in found} == {1}
    fields = [event["fullDocument"].keys() for _, event in found]
    assert fields == 4 * [{"_id", "region", "is_public"}]
    users.delete_many({})
    assert operations(wait_published(deployment, 6)[4:]) == ["delete", "delete"]


@pytest.mark.nightly
def test_moved_documents_are_published_even_if_the_pipeline_output_exceeds_16_mib(
    cluster, deploy, start_own_nats
):
    """`mnc` fetches documents that changed shards itself, and has MongoDB apply MONGO_PIPELINE.

    Here the pipeline quadruples each document. Five 4 MB results don't fit into one 16 MiB reply,
    but are all published in full. The event with a 20 MB result is marked as truncated.
    """
    copies = {f"fullDocument.copy{number}": "$fullDocument.text" for number in range(3)}
    deployment = deploy(
        mongod=cluster,
        nats_server=start_own_nats(extra_config="max_payload: 8MB"),
        collections=("users",),
        MONGO_PIPELINE=json.dumps([{"$set": copies}]),
        MONGO_WATCH_OPERATIONS="update",
    )
    shard_users(cluster, deployment)
    users, sizes = deployment.db.users, [*5 * [1_000_000], 5_000_000]
    users.insert_many([{"_id": n, "region": 1, "text": "x" * size} for n, size in enumerate(sizes)])
    assert deployment.start_ready().terminate() == 0
    for number in range(len(sizes)):
        users.update_one({"_id": number, "region": 1}, {"$set": {"seen": True}})
    users.delete_many({})  # so that MongoDB finds no document for the updates in region 1
    users.insert_many([{"_id": n, "region": 7, "text": "x" * size} for n, size in enumerate(sizes)])
    deployment.start()
    *whole, last = (event for _, event in wait_published(deployment, len(sizes)))
    assert [len(event["fullDocument"]["copy2"]) for event in whole] == sizes[:-1]
    assert last["truncated"] == ["fullDocument"]


def test_a_delete_event_from_a_dropped_database_does_not_stop_capture(cluster, deploy):
    """`mnc` publishes a delete although the document's database was dropped before mnc read it.

    MongoDB also emits a delete when a document moves to another shard, so mnc queries whether the
    document still exists. Before MongoDB 8.0, that query fails if the database is gone.
    """
    deployment = deploy(
        mongod=cluster, collections=("users",), MONGO_WATCH_OPERATIONS="insert,delete"
    )
    leaving = deployment.client[f"{deployment.database}_leaving"]
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = f"{deployment.database}*.users"
    leaving.users.insert_one({"_id": 1})
    assert deployment.start_ready().terminate() == 0
    with deployment.client.start_session() as session, session.start_transaction():
        leaving.users.delete_one({"_id": 1}, session=session)
    deployment.client.drop_database(leaving)
    deployment.db.users.insert_one({"_id": 2})
    deployment.start()

    def stored():
        return {tuple(it.subject.split(".")[-2:]) for it in deployment.oracle.everything()}

    wait_until(lambda: stored() == {("delete", "1"), ("insert", "2")}, what="both events")


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{"viewOn": "former"}, {"timeseries": {"timeField": "at"}}])
def test_pending_events_are_published_after_a_view_replaces_a_sharded_collection(
    cluster, deploy, options
):
    """While mnc is down, a collection is updated and renamed, and a view takes over its name.

    When mnc catches up, the queries for the updates' full documents reach the view, which must not
    stop capture. The test also covers a time series collection in place of the view.
    """
    deployment = deploy(mongod=cluster, collections=("users",))
    name, database = shard_users(cluster, deployment), deployment.db
    deployment.start_ready().kill()
    database.users.insert_many([{"_id": number, "region": 4 + number} for number in range(3)])
    database.users.update_many({}, {"$set": {"seen": True}})
    cluster.move_document(name, 0, 7, is_delete_last=False)
    database.users.rename("former")
    database.create_collection("users", **options)
    deployment.start()
    assert operations(wait_published(deployment, 8))[:6] == [*3 * ["insert"], *3 * ["update"]]


def test_a_snapshot_logs_that_two_shards_have_documents_with_the_same_id(cluster, deploy):
    """MongoDB allows the duplicate `_id`, but consumers would see the two documents as one."""
    deployment = deploy(mongod=cluster, collections=("users",), MONGO_SNAPSHOT="initial")
    shard_users(cluster, deployment)
    deployment.db.users.insert_many([{"_id": 1, "region": region} for region in (1, 7)])
    (line,) = deployment.start().wait_for_log("capture.inexact")
    assert "have the same _id" in line["reason"]


@pytest.mark.nightly
def test_a_consumer_ends_up_with_all_documents_after_move_primary(cluster, deploy):
    """`movePrimary` moves a database to another shard, which MongoDB may report as a drop.

    A consumer discards its documents on a drop, so mnc has to publish them again. The database
    moves while mnc is down. After a real drop, the consumer ends up with no documents.
    """
    settings = {"NATS_PAYLOAD": "document", "MONGO_SNAPSHOT": "when_needed"}
    watched = "insert,update,replace,delete,drop"
    deployment = deploy(
        mongod=cluster, collections=("users",), MONGO_WATCH_OPERATIONS=watched, **settings
    )
    connector = deployment.start_ready()
    users = deployment.db.users
    users.insert_many([{"_id": 1}, {"_id": 2}])
    wait_published(deployment, 2)
    connector.kill()
    cluster.move_primary(deployment.database)
    deployment.start()
    users.insert_one({"_id": 3})
    documents = {str(number): {"_id": number} for number in (1, 2, 3)}
    wait_until(lambda: copy_users(deployment) == documents, what="an equal copy")
    assert operations(published(deployment)).count("drop") <= 1
    users.drop()  # this one is real
    wait_until(lambda: not copy_users(deployment), what="an empty copy")


def test_a_ddl_event_is_published_once_although_every_shard_reports_it(cluster, deploy):
    """Removing the shards' duplicates must not remove an operation that really happened twice.

    An index that is created, dropped and created again yields two `createIndexes` events.
    """
    watched = "create,createIndexes,dropIndexes,modify,drop"
    deployment = deploy(mongod=cluster, collections=("users",), MONGO_WATCH_OPERATIONS=watched)
    shard_users(cluster, deployment)
    deployment.start_ready()
    users = deployment.db.users
    users.create_index("name")
    users.drop_index("name_1")
    users.create_index("name")
    deployment.db.command("collMod", "users", validationLevel="moderate")
    expected = ["createIndexes", "dropIndexes", "createIndexes", "modify"]
    assert operations(wait_published(deployment, 4)) == expected
    users.drop()
    deployment.db.create_collection("users")
    found = operations(wait_published(deployment, 6))
    assert found == [*expected, "drop", "create"]


def test_renaming_a_sharded_collection_triggers_only_one_snapshot(cluster, deploy):
    """A collection renamed to a watched name needs a snapshot, since its documents have no events.

    Each shard reports the rename, and mnc is killed after publishing the first report. After the
    restart, the other shard's report must not start a second snapshot.
    """
    watched = "insert,update,replace,delete,rename,snapshotBegin,snapshotEnd"
    settings = {"MONGO_SNAPSHOT": "when_needed", "MONGO_WATCH_OPERATIONS": watched}
    deployment = deploy(mongod=cluster, collections=("users",), **settings)
    cluster.shard_collection(f"{deployment.database}.staging", key="region", split=5)
    connector = deployment.start_ready()
    deployment.db.staging.insert_many([{"_id": 1, "region": 1}, {"_id": 2, "region": 7}])
    deployment.db.staging.rename("users")
    wait_published(deployment, 1)
    connector.kill()
    deployment.start()
    deployment.db.users.insert_one({"_id": 3, "region": 1})
    assert operations(wait_published(deployment, 2)) == ["rename", "insert"]

    def after_rename():
        found = [operation for operation, _, _ in read_users(deployment)]
        return found[found.index("rename") :]

    wait_until(lambda: "snapshotEnd" in after_rename(), what="the snapshot")
    assert after_rename().count("snapshotBegin") == 1


@pytest.mark.nightly
@pytest.mark.parametrize(("seed", "rounds"), [(1, 3), pytest.param(2, 20, marks=SOAK)])
def test_the_stream_and_the_kv_bucket_match_the_collection_after_moves_and_crashes(
    cluster, deploy, tmp_path, seed, rounds
):
    """Documents are written and moved between shards, while the connector or a shard is killed."""
    deployment = deploy(mongod=cluster, collections=("users",), **_BUCKET)
    name = shard_users(cluster, deployment)
    users, rng = deployment.db.users, random.Random(seed)
    connector = deployment.start_ready()
    users.insert_one({"_id": "first", "region": 1})
    connector.wait_for_log("snapshot.completed")  # it would hide what was lost before it
    for number in range(rounds):
        ids = range(number * 20, number * 20 + 20)
        users.insert_many([{"_id": each, "region": rng.randrange(10)} for each in ids])
        moved = rng.sample(list(users.find()), 10)
        killed_at = rng.randrange(len(moved))
        for count, document in enumerate(moved):
            region = rng.randrange(5) + (5 if document["region"] < 5 else 0)
            order = rng.choice((None, False, True))
            cluster.move_document(name, document["_id"], region, is_delete_last=order)
            if count == killed_at and rng.random() < 0.5:
                connector.kill()
                connector = deployment.start()
            elif count == killed_at:
                shard = rng.choice(cluster.shards)
                shard.kill()
                shard.restart()
        users.update_many({"region": rng.randrange(10)}, {"$set": {"round": number}})
        users.delete_many({"_id": {"$in": rng.sample(ids, 5)}})
    wait_equal(deployment)
    verified = deployment.run("verify", "users", "--state-dir", str(tmp_path / "verify"))
    assert verified.returncode == 0, verified.stdout + verified.stderr
