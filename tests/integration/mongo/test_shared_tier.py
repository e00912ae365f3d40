"""No event is skipped because Atlas or a proxy has added a prefix to its database name."""

import json

import pytest
from tests.injection.shared_tier import TENANT, shared_tier
from tests.support import lookups
from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until


@pytest.fixture
def proxy(mongod):
    with shared_tier(mongod.port) as proxy:
        yield proxy


@pytest.fixture
def deployment(proxy, deploy):
    deployment = deploy(
        collections=["users"], MONGO_WATCH_OPERATIONS="insert,update,rename,drop,dropDatabase"
    )
    host, port = proxy.server_address
    deployment.settings["MONGO_URI"] = (
        f"mongodb://{host}:{port}/{deployment.database}?directConnection=true"
    )
    return deployment


def _events(deployment, count):
    """Wait for at least `count` events, and return their payloads."""

    def stored():
        messages = read_messages(deployment.nats_url, deployment.stream)
        return [json.loads(it.payload) for it in messages if "_position." not in it.subject]

    wait_until(lambda: len(stored()) >= count, timeout_s=60, what=f"{count} events")
    return stored()


@pytest.mark.parametrize("watched", ["users,users2", "users*", "*{}.users*"])
def test_the_atlas_tenant_prefix_is_removed_from_database_names_in_events(deployment, watched):
    """On Atlas' shared tiers, change events can name the database `shop` as `<ObjectId>_shop`.

    Published events must have the plain name, including the target of a rename, whether the
    collection is watched by name or by a glob.
    """
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = watched.format(deployment.database)
    deployment.start_ready().kill()
    deployment.db.users.insert_one({"_id": 1})
    deployment.db.users.rename("users2")
    deployment.db.users2.drop()
    deployment.start_ready()
    events = _events(deployment, 4)
    assert sorted(it["operationType"] for it in events) == ["drop", "insert", "rename", "rename"]
    assert {it[place]["db"] for it in events for place in it.keys() & {"ns", "to"}} == {
        deployment.database
    }


def test_rewind_republishes_events_whose_database_name_has_an_atlas_tenant_prefix(deployment):
    """On Atlas' shared tiers, change events can name the database `shop` as `<ObjectId>_shop`.

    `mnc rewind` must recognize those events, and republish them with the plain name.
    """
    deployment.start_ready()
    deployment.db.users.insert_one({"_id": 1})
    (first,) = _events(deployment, 1)
    done = deployment.run("rewind", "users", "--to", first["wallTime"]["$date"])
    assert done.returncode == 0, done.stderr
    assert [it["ns"]["db"] for it in _events(deployment, 2)] == [deployment.database] * 2


async def test_documents_are_looked_up_in_the_database_without_the_atlas_tenant_prefix(deployment):
    """On Atlas' shared tiers, change events can name the database `shop` as `<ObjectId>_shop`.

    To fetch the full documents for update events, mnc must query `shop`.
    """
    database = deployment.db
    database.users.insert_many({"_id": number} for number in range(50))
    start = lookups.now(database)
    database.users.update_many({}, {"$set": {"age": 30}})
    reading = await lookups.compare(
        deployment.settings["MONGO_URI"], database, ["users"], start, count=50
    )
    assert reading.bulk_replies


def test_an_event_with_an_unknown_database_prefix_stalls_its_collection_and_is_not_skipped(
    deployment, proxy
):
    """A proxy makes MongoDB's events name the database `other-shop` instead of `shop`.

    mnc only knows how to remove the prefix that Atlas adds. Skipping the event could lose a change,
    so mnc reports the problem in `/readyz`, and publishes the event once the name is correct.
    """
    connector = deployment.start_ready()
    proxy.prefix = "other-"
    deployment.db.users.insert_one({"_id": 1})
    wait_until(
        lambda: "didn't select" in connector.get("/readyz").text, timeout_s=60, what="the report"
    )
    proxy.prefix = ""
    deployment.db.users.insert_one({"_id": 2})
    assert [it["documentKey"]["_id"] for it in _events(deployment, 2)] == [1, 2]


@pytest.mark.parametrize(("watched", "count"), [("*{}.users", 3), ("{}*.users", 0)])
def test_a_real_database_name_that_looks_like_an_atlas_tenant_prefix_is_kept(
    deployment, proxy, watched, count
):
    """Atlas' shared tiers can report `shop` as `<ObjectId>_shop`, and mnc removes that prefix.

    If a database really has such a name, its events must not be attributed to `shop`.
    """
    proxy.prefix, real = "", TENANT + deployment.database
    deployment.start_ready(MONGO_WATCH_COLLECTIONS=watched.format(deployment.database))
    deployment.db.users.insert_one({"_id": 1})
    deployment.client[real].users.insert_one({"_id": 1})
    deployment.client.drop_database(real)
    deployment.db.users.insert_one({"_id": 2})
    events = _events(deployment, 2 + count)
    assert [it["operationType"] for it in events if it["ns"]["db"] != real] == ["insert"] * 2
