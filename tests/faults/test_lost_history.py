"""When changes leave the oplog before mnc has read them, the operator chooses how to continue."""

import shutil
import time
from functools import partial

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from tests.support.jetstream import ask_jetstream, last_of_subject, read_messages
from tests.support.snapshots import assert_end_state
from tests.support.waiting import wait_until

_OPLOG_MB = 8
_CHANGE_STREAM_HISTORY_LOST = 286


@pytest.fixture
def forgetful(start_own_mongod):
    """Provide a mongod with a small oplog that is truncated every second."""
    return start_own_mongod(oplog_size_mb=_OPLOG_MB, extra_args=("--syncdelay", "1"))


def forget(mongod):
    """Write to another database until the oplog no longer reaches back to now."""
    with MongoClient(mongod.uri) as client:
        now = client.admin.command("ping")["operationTime"]
        other = client["other"]

        def has_forgotten():
            other["filler"].insert_many([{"text": "x" * 100_000} for _ in range(100)])
            try:
                with other.watch(start_at_operation_time=now) as changes:
                    changes.try_next()
            except OperationFailure as error:
                return error.code == _CHANGE_STREAM_HISTORY_LOST
            return False

        wait_until(has_forgotten, timeout_s=30, what="the oplog to be cut off")


def lose_history(deploy, mongod, *, snapshot="never"):
    """Kill a connector, write to `users` and a new collection, and let the oplog roll over."""
    deployment = deploy(
        mongod=mongod,
        collections=("users", "orders_1"),
        MONGO_WATCH_COLLECTIONS="users,orders_*",
        MONGO_SNAPSHOT=snapshot,
    )
    deployment.start_ready().kill()
    for name in deployment.collections:
        deployment.db[name].insert_many({"_id": number} for number in range(100))
    forget(mongod)
    return deployment


def lost_in(connector):
    """Return the collections with skipped changes; assert that each got exactly one warning."""
    (discovery,) = connector.log("discovery.renewed")
    renewed = connector.log("position.renewed")
    assert {line["level"] for line in (discovery, *renewed)} == {"warning"}
    assert all(line["skipped_s"] >= 0 for line in (discovery, *renewed))
    names = {line["collection"].partition(".")[2] for line in renewed}
    assert len(names) == len(renewed)
    return names


@pytest.mark.setting("MONGO_ON_HISTORY_LOST")
def test_a_collection_stops_when_its_unread_changes_have_left_the_oplog(deploy, forgetful):
    """`mnc` skips the gap only after the operator restarts it with MONGO_ON_HISTORY_LOST=now."""
    deployment = lose_history(deploy, forgetful)
    stopped = deployment.start()
    for reason in ("users is stopped", "new collections can't be found"):
        stopped.wait_not_ready(reason, timeout_s=20)
    assert all("MONGO_ON_HISTORY_LOST" in reason for reason in stopped.reasons())
    assert len(stopped.log("lane.stopped")) == len(stopped.log("discovery.failed")) == 1
    assert stopped.terminate() == 0
    going_on = deployment.start_ready(MONGO_ON_HISTORY_LOST="now")
    assert lost_in(going_on) == set(deployment.collections)
    assert b"mnc_positions_renewed_total" in going_on.get("/metrics").content
    for name in deployment.collections:
        deployment.db[name].insert_one({"_id": "after"})
    wait_until(lambda: going_on.counted("events_checkpointed") == 2, what="the next events")
    assert going_on.terminate() == 0
    subjects = {message.subject for message in deployment.oracle.messages()}
    assert subjects == {
        f"{deployment.stream}.{name}.insert.after" for name in deployment.collections
    }


@pytest.mark.sample
def test_a_snapshot_recovers_documents_whose_changes_have_left_the_oplog(deploy, forgetful):
    """With MONGO_SNAPSHOT=when_needed, mnc republishes the documents and then resumes capture.

    The recovery includes a collection that was created while mnc was down.
    """
    deployment = lose_history(deploy, forgetful, snapshot="when_needed")
    connector = deployment.start()
    connector.wait_for_log("discovery.renewed")
    wait_until(lambda: len(connector.log("snapshot.completed")) == 2, what="both snapshots")
    connector.wait_ready()
    assert lost_in(connector) == set(deployment.collections)
    for name in deployment.collections:
        deployment.db[name].insert_one({"_id": "after"})
    # If the oplog was cut off once more meanwhile, a snapshot has begun again.
    wait_until(lambda: connector.counted("events_captured") == 2, what="both events")
    assert connector.terminate() == 0
    for name in deployment.collections:
        assert_end_state(deployment.oracle.everything(), deployment.db, name)


def test_an_unreadable_event_stops_its_collection_until_the_operator_skips_ahead(deploy):
    """MongoDB can't return an event with a 7 MB `_id`. Other collections keep publishing.

    With MONGO_ON_HISTORY_LOST=now, the stopped collection resumes from the current time.
    """
    deployment = deploy(collections=("users", "movies"))
    connector = deployment.start_ready()
    deployment.db.users.insert_one({"_id": "k" * 7_000_000})
    for name in deployment.collections:
        deployment.db[name].insert_one({"_id": "after"})

    def stored(name):
        subject = f"{deployment.stream}.{name}.insert.after"
        return subject in {message.subject for message in deployment.oracle.messages()}

    wait_until(lambda: stored("movies"), timeout_s=60, what="the event of movies")
    connector.wait_not_ready("set MONGO_ON_HISTORY_LOST", timeout_s=60)
    assert connector.terminate() == 0
    going_on = deployment.start(MONGO_ON_HISTORY_LOST="now")
    (renewed,) = going_on.wait_for_log("position.renewed", timeout_s=60)
    assert renewed["collection"].endswith(".users")
    deployment.db.users.insert_one({"_id": "last"})
    wait_until(lambda: going_on.counted("events_checkpointed"), timeout_s=60, what="the next event")
    assert not stored("users")


@pytest.mark.short_timers("quiet checkpoints")
@pytest.mark.parametrize("lacks_collection", [pytest.param(False, marks=pytest.mark.nightly), True])
def test_recovery_from_a_nats_restore_needs_no_oplog_from_before_the_backup(
    deploy, forgetful, start_own_nats, tmp_path, lacks_collection
):
    """`mnc` republishes an event lost in a NATS restore, although the oplog has since rolled over.

    The backup holds the insert "old", which has left the oplog, but not the later insert "new".
    Resuming at the restored marker, which points to "old", would stop the collection. The
    checkpoint records that the collection was idle between the two inserts, so mnc resumes just
    before "new" instead. With `lacks_collection`, the restored stream has neither "old" nor the
    marker.
    """
    server = start_own_nats()
    deployment = deploy(mongod=forgetful, nats_server=server, collections=["users", "movies"])
    connector, db, stream = deployment.start_ready(), deployment.db, deployment.stream

    def insert(collection, name):
        db[collection].insert_one({"_id": name})
        return wait_for(collection, name)

    def wait_for(collection, name):
        find = partial(last_of_subject, server.url, stream, f"{stream}.{collection}.insert.{name}")
        wait_until(find, timeout_s=30, what=f"the event {name}")
        return find().stream_seq

    insert("users", "old")
    time.sleep(12)  # a shorter interval isn't remembered
    first_seq = insert("movies", "recent")
    assert connector.terminate() == 0
    connector = deployment.start_ready()
    forget(forgetful)
    server.stop()
    backup = shutil.copytree(server.data_dir, tmp_path / "backup")
    server = start_own_nats(server.data_dir, port=server.port)
    time.sleep(2)  # the collection resumes a second before its lost change
    insert("users", "new")
    assert connector.terminate() == 0
    server.stop()
    server = start_own_nats(backup, port=server.port)
    if lacks_collection:
        for purged in {"seq": first_seq}, {"filter": f"{stream}_position.users"}:
            ask_jetstream(server.url, f"STREAM.PURGE.{stream}", purged)
    deployment.start_ready()
    wait_for("users", "new")
    events = [it for it in read_messages(server.url, stream) if ".users.insert." in it.subject]
    assert len(events) == 2 - lacks_collection
