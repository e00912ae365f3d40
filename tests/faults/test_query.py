"""With MONGO_QUERY, KV buckets and Postgres tables hold exactly the matching documents."""

import json
import random

import pytest
from tests.faults.test_kv_bucket import read_bucket
from tests.support.sinks import TIMEOUT_S, wait_until_equal
from tests.support.waiting import wait_until

_SECTIONS = {
    "lookup": {"mongo_query": '{"deleted": {"$ne": true}}', "mongo_full_document": "updateLookup"},
    "before": {
        "mongo_query": '{"$or": [{"items": {"$elemMatch": {"n": {"$gt": 1}}}}, {"pay.state": 1}]}',
        "mongo_full_document": "updateLookup",
        "mongo_full_document_before_change": "whenAvailable",
    },
    "images": {
        "mongo_query": '{"$expr": {"$gt": ["$pay.state", "$seen"]}}',
        "mongo_full_document": "required",
        "mongo_full_document_before_change": "required",
        "mongo_ignore_updates_of": ["seen"],  # the query takes precedence
    },
    "collated": {
        "mongo_query": '{"status": "paid"}',
        "mongo_full_document": "updateLookup",
        "mongo_pipeline": '[{"$unset": "fullDocument.absent"}]',
    },
}
_IDS = 60


def _fields(rng):
    return {
        "deleted": rng.choice([True, False, None, [True]]),
        "status": rng.choice(["paid", "PAID", "open", None]),
        "pay": {"state": rng.randrange(3)},
        "items": [{"n": rng.randrange(3)} for _ in range(rng.randrange(3))],
        "seen": rng.randrange(2),
    }


def _write(database, rng, count):
    for _ in range(count):
        collection, key = database[rng.choice([*_SECTIONS])], {"_id": rng.randrange(_IDS)}
        name, value = rng.choice([*_fields(rng).items(), ("pay.state", rng.randrange(3))])
        match rng.randrange(8):
            case 0:
                collection.delete_one(key)
            case 1:
                collection.replace_one(key, _fields(rng), upsert=True)
            case 2:
                collection.update_one(key, {"$unset": {name: ""}})
            case 3:
                collection.update_one(key, {"$push": {"items": {"n": rng.randrange(3)}}})
            case 4:
                some = {"_id": {"$mod": [7, rng.randrange(7)]}}
                collection.update_many(some, {"$set": {name: value}})
            case _:
                collection.update_one(key, {"$set": {name: value}}, upsert=True)


def _wait_for_bucket(deployment, name, query):
    expected = {str(it["_id"]): it for it in deployment.db[name].find(query)}
    assert 0 < len(expected) < deployment.db[name].count_documents({})
    wait_until(
        lambda: read_bucket(deployment.nats_url, name) == expected,
        timeout_s=TIMEOUT_S,
        what=f"the bucket {name}",
    )


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(it, marks=pytest.mark.soak) for it in range(1, 10))]
)
def test_kv_buckets_and_postgres_tables_hold_exactly_the_documents_matching_the_query(
    make_world, tmp_path, seed
):
    """After random writes and crashes, each bucket and table equals `find(MONGO_QUERY)`."""
    rng, config, lines = random.Random(seed), tmp_path / "mnc.toml", []
    for name, section in _SECTIONS.items():
        lines += ["[[collections]]", f'match = "{name}"']
        lines += (f"{key} = {json.dumps(value)}" for key, value in section.items())
    config.write_text("\n".join(lines))
    world = make_world(
        collections=[*_SECTIONS], MNC_CONFIG=str(config), NATS_KV_BUCKET="{collection}"
    )
    deployment = world.deployment
    for name in _SECTIONS:
        options = {"changeStreamPreAndPostImages": {"enabled": name in {"before", "images"}}}
        if name == "collated":
            options["collation"] = {"locale": "en", "strength": 2}
        collection = deployment.db.create_collection(name, **options)
        collection.insert_many({"_id": it, **_fields(rng)} for it in range(_IDS))

    connector = deployment.start_ready(MONGO_SNAPSHOT_DOCUMENTS_PER_S="10")
    world.sink(*_SECTIONS)
    for _ in range(2):  # the first kill interrupts the snapshots
        _write(deployment.db, rng, rng.randrange(50, 150))
        connector.kill()
        _write(deployment.db, rng, 200)
        connector = deployment.start_ready()
    _write(deployment.db, rng, 100)

    for name, section in _SECTIONS.items():
        query = json.loads(section["mongo_query"])
        _wait_for_bucket(deployment, name, query)
        wait_until_equal(deployment.db[name], world.query, name, where=query)
    verified = deployment.run("verify")
    assert verified.returncode == 0, verified


@pytest.mark.setting("MONGO_QUERY")
@pytest.mark.parametrize("bucket", ["", "{collection}"])
def test_postgres_tables_and_kv_buckets_are_updated_when_the_query_changes(make_world, bucket):
    """Each change of MONGO_QUERY causes one snapshot. A restart with the same query causes none."""
    world = make_world(collections=["users"], NATS_KV_BUCKET=bucket)
    deployment = world.deployment
    world.users.insert_many({"_id": it, "n": it % 2} for it in range(6))

    def count(operation):
        return sum(f".{operation}." in it.subject for it in deployment.oracle.everything())

    sink = None
    steps = [({"n": 0}, 1), ({"n": 1}, 2), ({"n": 1}, 2), ({}, 3)]
    for query, snapshots in steps[:2] if bucket else steps:
        connector = deployment.start_ready(
            MONGO_QUERY=json.dumps(query), MONGO_FULL_DOCUMENT="updateLookup"
        )
        sink = sink or world.sink("users")
        world.users.update_many({"_id": {"$lt": 2}}, {"$inc": {"round": 1}})
        wait_until_equal(world.users, world.query, "users", where=query)
        if bucket:
            _wait_for_bucket(deployment, "users", query)
        wait_until(lambda least=snapshots: count("snapshotEnd") >= least, what="the snapshot")
        assert connector.terminate() == 0
        assert bucket or count("snapshotBegin") == snapshots
