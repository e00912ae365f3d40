"""A key-value bucket mirrors its collection, as read with the official NATS client."""

import json
import random
import time
from collections import Counter
from contextlib import suppress

import nats
import pytest
from nats.js.errors import KeyDeletedError, KeyNotFoundError, NotFoundError
from tests.support.asyncio_loop import run_asyncio
from tests.support.jetstream import (
    ask_jetstream,
    change_stream,
    publish_message,
    read_messages,
)
from tests.support.servers import is_sharded
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

_SETTINGS = {
    "NATS_PAYLOAD": "document",
    "NATS_KV_BUCKET": "mongo_{collection}",
    "MONGO_SNAPSHOT": "when_needed",
}

_WITHOUT_BUCKET = {"NATS_PAYLOAD": "event", "NATS_KV_BUCKET": "", "MONGO_SNAPSHOT": "never"}

_SOON_S = 60

_NS = 10**9


def read_bucket(url, name):
    """Return the values of a bucket, by key. It follows references to the object store.

    This avoids `watchall`, which sometimes reports an empty bucket before the first entry arrives.
    """
    info = ask_jetstream(url, f"STREAM.INFO.KV_{name}", {"subjects_filter": ">"})
    keys = [it.removeprefix(f"$KV.{name}.") for it in info.get("state", {}).get("subjects") or ()]

    async def read():
        client = await nats.connect(url.split(","))
        try:
            jetstream = client.jetstream()
            bucket, found = await jetstream.key_value(name), {}
            for key in keys:
                with suppress(KeyDeletedError, KeyNotFoundError):
                    entry = await bucket.get(key, validate_keys=False)
                    if entry.value:  # the marker of a deletion has none
                        found[key] = json.loads(entry.value)
            for key, value in found.items():
                if "payload" in value:
                    store = await jetstream.object_store(value["payload"]["bucket"])
                    found[key] = json.loads((await store.get(value["payload"]["object"])).data)
        except NotFoundError:  # of the bucket, or of an object
            return {}
        else:
            return found
        finally:
            await client.close()

    return run_asyncio(read())


def equals(deployment, collection="users", bucket="mongo_users"):
    """Return whether the collection has documents, and the bucket has exactly those."""
    documents = {str(it["_id"]): it for it in deployment.db[collection].find()}
    return documents and documents == read_bucket(deployment.nats_url, bucket)


def wait_equal(deployment, **names):
    wait_until(lambda: equals(deployment, **names), timeout_s=_SOON_S, what="an equal bucket")


def ask(deployment, verb, **body):
    answer = ask_jetstream(deployment.nats_url, verb, body or None)
    assert "error" not in answer, answer
    return answer


def count_reads(deployment):
    messages = read_messages(deployment.nats_url, deployment.stream)
    return Counter(
        message.subject.split(".")[3] for message in messages if ".users.read." in message.subject
    )


def _write(database, rng, *, until):
    while time.monotonic() < until:
        collection = database[rng.choice(["users", "users", "staging"])]
        key = {"_id": rng.randrange(300)}
        if rng.random() < 0.3:
            collection.delete_one(key)
        else:
            collection.replace_one(key, {"n": rng.random()}, upsert=True)


@pytest.mark.sample
@pytest.mark.parametrize("rounds", [4, pytest.param(20, marks=SOAK)])
def test_a_bucket_matches_its_collection_after_crashes_a_drop_and_a_rename(deploy, rounds):
    """The connector is killed repeatedly during random writes, yet the KV bucket converges.

    The bucket is a NATS key-value store that mirrors the collection's current documents.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    rng = random.Random(7)
    deployment.db["users"].insert_many({"_id": number, "n": 0} for number in range(1000, 1200))
    for kill in range(rounds):
        deployment.start_ready()
        _write(deployment.db, rng, until=time.monotonic() + rng.uniform(0.1, 1.5))
        match kill:
            case 1:
                deployment.db["users"].drop()
            case 3:
                deployment.db["users"].rename("archive")
                deployment.db["staging"].rename("users")
        deployment.kill()
    deployment.start_ready()
    wait_equal(deployment)


def test_enabling_a_bucket_snapshots_each_document_only_once(deploy):
    """When NATS_KV_BUCKET is first set, a snapshot copies the existing documents to the KV bucket.

    Neither dropping the collection nor restarting mnc afterwards may cause a document to be
    snapshotted a second time.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    users = deployment.db["users"]
    users.insert_many({"_id": number} for number in range(50))
    deployment.start_ready(**_WITHOUT_BUCKET).terminate()
    connector = deployment.start_ready()
    wait_equal(deployment)
    once = dict.fromkeys(map(str, range(50)), 1)
    assert count_reads(deployment) == once
    users.drop()
    users.insert_many({"_id": number} for number in range(100, 110))
    wait_equal(deployment)
    connector.terminate()
    connector = deployment.start_ready()
    users.insert_one({"_id": 111})
    wait_equal(deployment)
    connector.run_for(3)  # mnc checks every second whether a snapshot is needed
    if is_sharded():  # the drop may be due to `movePrimary`, so a snapshot has what exists now
        assert set(count_reads(deployment).values()) == {1}
    else:
        assert count_reads(deployment) == once


def test_a_bucket_is_updated_when_the_included_fields_change(deploy):
    """After MONGO_INCLUDE_FIELDS changes, every document in the KV bucket has the new fields.

    The bucket is a NATS key-value store that mirrors the collection's current documents. Documents
    that are never written again in MongoDB must be updated too.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    ada = {"_id": "ada", "name": "Ada", "ssn": 7, "city": "Rome"}
    deployment.db["users"].insert_one(ada)
    for fields in ["name", "ssn"], ["name"], ["city"]:
        connector = deployment.start_ready(MONGO_INCLUDE_FIELDS=",".join(fields))
        expected = {"ada": {name: ada[name] for name in ("_id", *fields)}}
        wait_until(
            lambda expected=expected: read_bucket(deployment.nats_url, "mongo_users") == expected,
            timeout_s=_SOON_S,
            what=f"a bucket with {fields}",
        )
        assert connector.terminate() == 0


def test_a_new_bucket_ignores_older_messages_in_the_stream(deploy):
    """A new KV bucket must contain only the collection's current documents.

    NATS fills the bucket by copying messages from the stream. Here the stream already holds events
    in other payload formats and malformed messages from other publishers, which must stay out.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users,movies")
    operations = "insert,update,replace,delete,drop,snapshotBegin,snapshotEnd"
    for settings in (
        {"NATS_PAYLOAD": "debezium"},
        {"NATS_SUBJECT": "{stream}.{collection}.changed.{id}", "NATS_PAYLOAD": "document"},
    ):
        connector = deployment.start_ready(MONGO_WATCH_OPERATIONS=operations, **settings)
        count = len(deployment.oracle.messages())
        for name in ("users", "movies"):
            deployment.db[name].insert_many([{"_id": "a:b", "old": True}, {"_id": 1}])
            deployment.db[name].drop()
        wait_until(
            lambda count=count: len(deployment.oracle.messages()) >= count + 6,
            timeout_s=_SOON_S,
            what="the events",
        )
        connector.terminate()
    for operation in ("drop", "snapshotEnd", "insert"):
        for payload in (b"", b"[1]", b"{", b'{"_id": 7}'):
            publish_message(
                deployment.nats_url, f"{deployment.stream}.movies.{operation}.x", payload
            )
    deployment.db["users"].insert_many({"_id": number} for number in range(20))
    connector = deployment.start(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    wait_equal(deployment)
    connector.wait_ready()


def test_a_bucket_is_rebuilt_after_mnc_ran_without_the_bucket_setting(deploy):
    """NATS itself copies messages from the stream into a KV bucket, whatever mnc's settings are.

    While mnc runs without NATS_KV_BUCKET, the bucket therefore receives whole change events instead
    of plain documents. Once the setting is back, the bucket must match the collection again.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    users = deployment.db["users"]
    users.insert_many({"_id": number} for number in range(10))
    connector = deployment.start_ready()
    wait_equal(deployment)
    connector.terminate()
    connector = deployment.start_ready(**_WITHOUT_BUCKET)
    users.insert_one({"_id": "user:1"})
    users.delete_one({"_id": "user:1"})
    users.update_one({"_id": 3}, {"$inc": {"n": 1}})
    wait_until(
        lambda: "operationType" in read_bucket(deployment.nats_url, "mongo_users")["3"],
        timeout_s=_SOON_S,
        what="an event in the bucket",
    )
    connector.terminate()
    users.update_one({"_id": 4}, {"$inc": {"n": 1}})  # perhaps copied before anybody looks
    deployment.start_ready()
    wait_equal(deployment)


def test_a_bucket_created_by_the_user_is_adopted_unless_it_has_unrelated_keys(deploy):
    """`mnc` fills an empty KV bucket, keeps its history setting and removes its TTL.

    A bucket with unrelated keys is left unchanged and reported in `/readyz`.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users,movies", **_SETTINGS)

    async def make():
        client = await nats.connect(deployment.nats_url)
        jetstream = client.jetstream()
        await jetstream.create_key_value(bucket="mongo_users", history=3, ttl=5)
        other = await jetstream.create_key_value(bucket="mongo_movies")
        await other.put("mine", b'"keep it"')
        await client.close()

    run_asyncio(make())
    for name in ("users", "movies"):
        deployment.db[name].insert_many({"_id": number} for number in range(10))
    connector = deployment.start()
    wait_equal(deployment)
    config = ask(deployment, "STREAM.INFO.KV_mongo_users")["config"]
    assert (config["max_msgs_per_subject"], config["max_age"]) == (3, 0)
    connector.wait_not_ready("has keys that aren't from this collection", timeout_s=_SOON_S)
    assert read_bucket(deployment.nats_url, "mongo_movies") == {"mine": "keep it"}


def test_documents_stay_in_the_bucket_after_their_events_expire(deploy):
    """The KV bucket that mirrors a collection is not subject to the stream's retention.

    Large documents, for which the bucket only refers to the NATS object store, also stay readable.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    change_stream(deployment.nats_url, deployment.stream, max_age=2 * _NS)
    users = deployment.db["users"]
    users.insert_many([{"_id": 1}, {"_id": 2, "text": "x" * 2_000_000}])
    deployment.start_ready()
    users.insert_one({"_id": 3, "text": "y" * 2_000_000})
    wait_equal(deployment)
    wait_until(lambda: not deployment.oracle.messages(), timeout_s=30, what="events to expire")
    assert equals(deployment)


@pytest.mark.short_timers("retries")
def test_bucket_updates_stop_while_the_stream_has_delete_markers_enabled(deploy):
    """With `subject_delete_marker_ttl`, NATS writes a tombstone when a subject's events expire.

    Copied into the KV bucket that mirrors the collection, these "delete markers" would erase
    documents that still exist. So mnc suspends the copying and reports the setting. The bucket
    catches up once the setting is off.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users", **_SETTINGS)
    users = deployment.db["users"]
    users.insert_many({"_id": number} for number in range(10))
    connector = deployment.start_ready()
    wait_equal(deployment)
    connector.terminate()
    markers = {"max_age": 3600 * _NS, "subject_delete_marker_ttl": 60 * _NS}
    change_stream(deployment.nats_url, deployment.stream, **markers)
    connector = deployment.start()
    connector.wait_not_ready("leaves delete markers", timeout_s=_SOON_S)
    assert "leaves delete markers" in connector.wait_for_log("kv.bucket_failed")[0]["error"]
    checked = deployment.run("check")
    assert "--subject-del-markers-ttl=0s" in checked.stdout
    change_stream(deployment.nats_url, deployment.stream, max_age=2 * _NS)
    wait_until(
        lambda: any(
            "Nats-Marker-Reason" in message.headers
            for message in read_messages(deployment.nats_url, deployment.stream)
        ),
        timeout_s=30,
        what="a delete marker",
    )
    assert equals(deployment)
    users.update_many({}, {"$set": {"n": 1}})
    change_stream(deployment.nats_url, deployment.stream, subject_delete_marker_ttl=0)
    wait_equal(deployment)


def test_check_counts_a_buckets_deleted_keys_until_a_purge_reclaims_them(deploy, start_own_nats):
    deployment = deploy(nats_server=start_own_nats(), collections=["users"], **_SETTINGS)
    connector = deployment.start_ready()
    connector.wait_for_log("snapshot.completed")
    deployment.db.users.insert_many({"_id": it} for it in range(30))
    deployment.db.users.delete_many({"_id": {"$gte": 10}})
    deployment.db.users.update_one({"_id": 0}, {"$set": {"is_last": True}})
    wait_equal(deployment)
    assert "10 documents and 20 deleted keys in buckets make 40" in deployment.run("check").stdout
    assert connector.terminate() == 0  # a start checks the bucket at once
    ask_jetstream(deployment.nats_url, "STREAM.PURGE.KV_mongo_users")
    deployment.start_ready()
    wait_equal(deployment)
    assert "10 documents make 20 subjects" in deployment.run("check").stdout
