"""Globs on real servers: collections that are created later are watched from their first write."""

from collections import defaultdict

import pytest
from tests.support.deployment import TOKENS
from tests.support.jetstream import read_messages
from tests.support.servers import is_sharded, put_together
from tests.support.soak import variants
from tests.support.waiting import wait_until

_GLOBS = "*,!audit_*,!oracle_*"


def _names(first, last):
    return [f"orders_{number}" for number in range(first, last + 1)]


def _write(deployment, names):
    """Create collections with three documents each; return how many events that makes."""
    for name in names:
        collection = deployment.db[name]
        collection.insert_many([{"_id": 1}, {"_id": 2}])
        collection.update_one({"_id": 1}, {"$set": {"seen": True}})
    return 3 * len(names)


@pytest.mark.sample
@pytest.mark.short_timers("no retirements")  # dropped collections keep their lanes and checkpoints
def test_no_write_to_a_new_collection_is_lost(deploy):
    """Matching collections are created before mnc starts, while it runs, and while it is down."""
    deployment = deploy(collections=_names(1, 12), MONGO_WATCH_COLLECTIONS=_GLOBS)
    deployment.db.create_collection("orders_1")
    deployment.db.create_collection("seen", viewOn="orders_1", pipeline=[])
    connector = deployment.start_ready()
    events = _write(deployment, [*_names(1, 3), "audit_1"]) - 3
    deployment.db["orders_3"].drop()
    wait_until(
        lambda: len(connector.log("discovery.found")) == 3,
        timeout_s=10,
        what="the collections to be found",
    )
    connector.kill()
    events += _write(deployment, _names(4, 6))
    deployment.db["orders_4"].drop()
    deployment.db["orders_5"].rename("audit_5")
    connector = deployment.start()
    events += _write(deployment, _names(7, 9))
    connector.wait_ready()
    events += _write(deployment, _names(10, 12))
    deployment.finish(events)
    assert connector.troubles() == []
    watched = set(deployment.db[TOKENS].distinct("_id.collection"))
    assert watched == {"", *_names(1, 12)}  # "" is discovery's own checkpoint


def test_create_events_of_newly_discovered_collections_are_published(deploy):
    """The collections may be empty, dropped at once, renamed, or created while mnc is down."""
    operations = "create,createIndexes,insert,rename,drop"
    settings = {"MONGO_WATCH_COLLECTIONS": _GLOBS, "MONGO_WATCH_OPERATIONS": operations}
    deployment = deploy(collections=(), **settings)
    database = deployment.db

    def create(first):
        for name in _names(first, first + 9):
            database.create_collection(name).create_index("at")
        database.drop_collection(f"orders_{first}")
        database.create_collection(f"seen_{first}", viewOn="orders_1", pipeline=[])
        database.drop_collection(f"seen_{first}")
        database[f"orders_{first + 1}"].insert_one({})
        database.create_collection(f"audit_{first}").rename(f"new_{first}")

    def published():
        found = defaultdict(list)
        for message in read_messages(deployment.nats_url, deployment.stream):
            stream, *tokens = message.subject.split(".")
            if stream == deployment.stream:
                found[tokens[0]].append(tokens[1])
        return found

    def is_complete(*firsts):
        expected = {}
        for first in firsts:
            expected |= {name: ["create", "createIndexes"] for name in _names(first, first + 9)}
            expected[f"orders_{first}"].append("drop")
            expected[f"orders_{first + 1}"].append("insert")
            expected[f"new_{first}"] = ["rename"]
        return published() == expected

    connector = deployment.start_ready()
    create(1)
    wait_until(lambda: is_complete(1), timeout_s=60, what="the events of the first collections")
    connector.kill()
    create(11)
    deployment.start()
    wait_until(lambda: is_complete(1, 11), timeout_s=60, what="the events of all collections")


@pytest.mark.parametrize("snapshot", ["initial", *variants("when_needed")])
def test_a_collection_that_arrives_with_documents_gets_a_snapshot_after_its_rename(
    deploy, snapshot
):
    """MongoDB emits no events for the documents that `$out` or a rename puts in place."""
    settings = {"MONGO_SNAPSHOT": snapshot, "MONGO_WATCH_OPERATIONS": "insert,rename"}
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="report_*", **settings)
    database, names = deployment.db, []

    def make_reports(suffix):
        database.staging.insert_many({"_id": number} for number in range(3))
        database.staging.aggregate([{"$out": f"report_out_{suffix}"}])
        database.staging.rename(f"report_renamed_{suffix}")
        names.extend([f"report_out_{suffix}", f"report_renamed_{suffix}"])

    def is_complete():
        subjects = [it.subject for it in read_messages(deployment.nats_url, deployment.stream)]
        return all(
            [it.split(".")[2] for it in subjects if it.startswith(f"{deployment.stream}.{name}.")]
            == ["rename", "read", "read", "read"]
            for name in names
        )

    connector = deployment.start_ready()
    make_reports("running")
    wait_until(is_complete, timeout_s=60, what="the first reports")
    connector.kill()
    make_reports("down")
    deployment.start()
    wait_until(is_complete, timeout_s=60, what="all reports")


@pytest.mark.short_timers("requests")
def test_a_dropped_name_gets_a_snapshot_but_a_replaced_collection_does_not(deploy):
    """With MONGO_SNAPSHOT=initial, MongoDB's event has to tell the two apart."""
    settings = {"MONGO_SNAPSHOT": "initial", "MONGO_WATCH_OPERATIONS": "insert,drop"}
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="report_*", **settings)
    database = deployment.db
    database.staging.insert_one({"_id": 1})
    deployment.start_ready()

    def wait_for(name, *operations):
        def are_published():
            messages = read_messages(deployment.nats_url, deployment.stream)
            prefix = f"{deployment.stream}.{name}."
            subjects = [message.subject for message in messages]
            return [s.split(".")[2] for s in subjects if s.startswith(prefix)] == [*operations]

        wait_until(are_published, timeout_s=60, what=f"{operations} of {name}")

    for name in ("report_replaced", "report_dropped"):
        database.staging.aggregate([{"$out": name}])
        wait_for(name, "read")
    database.report_dropped.drop()
    for name in ("report_replaced", "report_dropped"):
        database.staging.aggregate([{"$out": name}])
    wait_for("report_dropped", "read", "drop", "read")
    database.report_replaced.insert_one({"_id": 2})
    wait_for("report_replaced", "read", "insert")


def test_temporary_collections_of_mongodb_are_not_watched(deploy):
    """Commands such as `$out` fill a temporary collection. Only its final name is watched.

    Of these commands, only the rename from another database may have taken documents away from
    consumers, so only that one is reported.
    """
    deployment = deploy(collections=_names(1, 4), MONGO_WATCH_COLLECTIONS=_GLOBS)
    database = deployment.db
    other = deployment.client[f"{deployment.database}_2"]["orders"]
    put_together(deployment.client, database.name, other.database.name)
    connector = deployment.start_ready()
    events = _write(deployment, _names(1, 1))
    database.command({"convertToCapped": "orders_1", "size": 100_000})
    database["orders_1"].aggregate([{"$out": "orders_2"}])
    database["orders_1"].aggregate([{"$out": "orders_2"}])
    if not is_sharded():  # a mongos doesn't know this command
        database.command(
            {"cloneCollectionAsCapped": "orders_1", "toCollection": "orders_3", "size": 100_000}
        )
    other.insert_one({})
    names = {"renameCollection": f"{other.database.name}.orders", "to": f"{database.name}.orders_4"}
    deployment.client.admin.command(names)
    deployment.client.drop_database(other.database.name)
    for name in _names(1, 4):
        database[name].insert_one({})
        events += 1
    deployment.finish(events)
    (moved,) = connector.troubles()
    assert moved["code"] == "changes_uncertain"
    assert "orders_4 was renamed from another database" in moved["error"]
    watched = set(database[TOKENS].distinct("_id.collection"))
    assert watched == {"", *_names(1, 4)}


@pytest.mark.short_timers("retirements")
def test_a_collection_replaced_by_a_view_is_unwatched_after_its_backlog_is_published(deploy):
    """While mnc is down, a collection that matches a glob is renamed, and a view takes its name.

    A view has no events, so mnc stops watching the name. It must first publish the 200 updates made
    before the rename, and an unfinished snapshot must not block that.
    """
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="orders_*")
    database = deployment.db
    database["orders_1"].insert_many({"_id": number} for number in range(200))
    connector = deployment.start_ready()
    assert (
        deployment.run("snapshot", "orders_1", "--documents-per-s", "1", "--no-wait").returncode
        == 0
    )
    connector.wait_for_more()
    connector.kill()
    database["orders_1"].update_many({}, {"$set": {"seen": True}})
    database["orders_1"].rename("archive")
    database.create_collection("orders_1", viewOn="archive")
    connector = deployment.start()
    connector.wait_for_log("discovery.released", timeout_s=90)
    connector.wait_ready()
    messages = read_messages(deployment.nats_url, deployment.stream)
    assert sum(".orders_1.update." in it.subject for it in messages) == 200
