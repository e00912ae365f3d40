"""With only the README's four variables, a follower stays equal to MongoDB."""

import asyncio
from contextlib import aclosing
from random import Random

import nats
import pytest
from mnc_client import changes
from tests.support.asyncio_loop import run_asyncio
from tests.support.soak import variants
from tests.support.waiting import wait_until

_DOCUMENTS = 300


async def _changes(deployment):
    found = []
    async with await nats.connect(deployment.nats_url) as client, asyncio.timeout(30):
        batches = changes(client.jetstream(), deployment.stream, "users")
        async with aclosing(batches):
            async for batch, _ in batches:
                found += batch
                if not batch or not batch[-1].pending:
                    break
    return found


def _number(value):
    """With NATS_PAYLOAD=canonical, a number is `{"$numberInt": "1"}`."""
    return int(value["$numberInt"]) if isinstance(value, dict) else value


def _followed(deployment):
    """Return the versions of the documents that a follower has, if it does as the manual says."""
    versions, confirmed = {}, set()
    for change in run_asyncio(_changes(deployment)):
        match change.action:
            case "upsert":
                versions[change.id] = _number(change.document["version"])
                confirmed.add(change.id)
            case "delete":
                versions.pop(change.id, None)
            case "clear":
                versions.clear()
            case "snapshot_begin":
                confirmed.clear()
            case "snapshot_end":
                versions = {key: versions[key] for key in confirmed & versions.keys()}
    return versions


def _fill(collection, version):
    ids = range(version * 10, version * 10 + _DOCUMENTS)
    collection.insert_many({"_id": str(it), "version": version} for it in ids)


def _restore(db, version):
    """Write like `mongorestore --drop`."""
    db.users.drop()
    _fill(db.users, version)


def _out(db, version):
    db.users.aggregate([{"$skip": 10}, {"$set": {"version": version}}, {"$out": "users"}])


def _rename_into(db, version):
    _fill(db.imported, version)
    db.imported.rename("users", dropTarget=True)


def _rename_away(db, version):
    db.users.rename("archive", dropTarget=True)
    db.users.insert_one({"_id": "first", "version": version})


def _drop(db, _version):
    db.users.drop()


def _drop_database(db, version):
    db.client.drop_database(db.name)
    _fill(db.users, version)


@pytest.mark.parametrize(
    ("nats_version", "settings"),
    [
        (None, {}),
        ("2.10.26", {"NATS_PAYLOAD": "document"}),
        *variants(("2.11.11", {"NATS_PAYLOAD": "debezium"}), (None, {"NATS_PAYLOAD": "canonical"})),
    ],
)
def test_a_follower_stays_equal_through_drops_restores_and_renames_with_kills(
    deploy, start_own_nats, nats_version, settings
):
    """The stream was declared with the subjects `cs.*.*.*`."""
    server = start_own_nats(version=nats_version)
    deployment, rng = deploy(nats_server=server, collections=("users",), **settings), Random(0)
    db, connector = deployment.db, deployment.start_ready()

    def is_equal():
        return _followed(deployment) == {
            document["_id"]: document["version"] for document in db.users.find()
        }

    steps = _restore, _out, _rename_into, _rename_away, _drop, _rename_into, _out, _drop_database
    for version, step in enumerate(steps):
        step(db, version)
        connector.run_for(rng.uniform(0, 0.05))
        connector.kill()
        if step is _out:  # again, perhaps in the middle of its snapshot
            step(db, -version)
        connector = deployment.start_ready()
        wait_until(is_equal, timeout_s=30, what=f"an equal copy after {step.__name__}")
