"""The manual's steps to roll back keep every copy equal to its collection."""

import json

import pytest
from tests.support.jetstream import bucket_keys, read_messages
from tests.support.released import LAST_RELEASE, released_version
from tests.support.sinks import TIMEOUT_S
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly

_COLLECTIONS = ("orders", "users")
_DOCUMENTS = 31
_HIDDEN = "a hidden value"

_BLANKING = {"$set": {"fullDocument.ssn": None}}

_BUCKET = """
[[collections]]
match = "users"
nats_kv_bucket = "{stream}_{{collection}}"
mongo_snapshot = "when_needed"
"""


def test_copies_follow_a_drop_a_restore_and_out_after_a_rollback(make_world, tmp_path):
    """A rollback can look complete, and leave a table nearly empty at the next `$out`.

    `orders` has the default snapshots and operations, so nothing else would repair its table.
    """
    config = tmp_path / "mnc.toml"
    released = released_version(LAST_RELEASE)
    world = make_world(
        collections=_COLLECTIONS,
        MNC_CONFIG=str(config),
        MONGO_PIPELINE=json.dumps([_BLANKING]),
        MONGO_SNAPSHOT="",
        MONGO_WATCH_OPERATIONS="",
    )
    deployment = world.deployment
    config.write_text(_BUCKET.format(stream=deployment.stream))
    collections = [deployment.db[name] for name in _COLLECTIONS]

    def restore(first_id):
        for collection in collections:
            collection.drop()
            ids = range(first_id, first_id + _DOCUMENTS)
            collection.insert_many({"_id": it, "total": it, "ssn": _HIDDEN} for it in ids)

    def wait_for_copies():
        for collection in collections:
            name = collection.name
            rows = [(it["_id"], it["total"]) for it in collection.find().sort("_id")]
            table = f"select id::int, (document -> 'total')::int from {name} order by 1"  # noqa: S608
            world.wait_for_rows(table, rows)
            world.wait_for_rows(f"select _id, total from analytics.{name} order by 1", rows)  # noqa: S608
        keys = {str(it["_id"]) for it in deployment.db.users.find()}
        wait_until(
            lambda: bucket_keys(deployment.nats_url, f"{deployment.stream}_users") == keys,
            timeout_s=TIMEOUT_S,
            what="the bucket",
        )

    restore(0)
    connector = deployment.start_ready()
    assert deployment.run("snapshot", "orders", "--wait").returncode == 0
    sink = world.sink(*_COLLECTIONS, "--view-schema=analytics")
    wait_for_copies()

    deployment.settings |= released
    assert deployment.run("check").returncode == 0
    sink.kill()
    world.sink(*_COLLECTIONS, "--view-schema=analytics", **released)
    assert connector.terminate() == 0
    deployment.start_ready()

    for collection in collections:
        collection.drop()
    wait_for_copies()
    restore(100)
    wait_for_copies()
    for collection in collections:
        changed = {"$set": {"total": {"$add": ["$total", 1]}}}
        collection.aggregate(
            [{"$match": {"_id": {"$ne": 100}}}, changed, {"$out": collection.name}]
        )
    for collection in collections:
        collection.update_many({}, {"$set": {"ssn": f"{_HIDDEN} again"}, "$inc": {"total": 1}})
    wait_for_copies()

    assert deployment.run("verify", "--state-dir", str(tmp_path / "verify")).returncode == 0
    messages = read_messages(deployment.nats_url, deployment.stream)
    assert not [it.subject for it in messages if _HIDDEN.encode() in it.payload]
