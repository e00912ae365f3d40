"""Reading continues when a view or a time series replaces a watched collection."""

import json
from contextlib import nullcontext

import pytest
from tests.contract.sources import after_invalidate, opened, read_after, read_until_invalidated
from tests.support import lookups

from mnc.mongo.changes.change_stream import StartAt

pytestmark = pytest.mark.usefixtures("deadline")

_TOUCH = {"$inc": {"version": 1}}
_VIEW = {"viewOn": "nothing"}
_TIME_SERIES = {"timeseries": {"timeField": "at"}}
_BOTH = ["users", "movies"]


@pytest.fixture
def db(mongo_client, database):
    return mongo_client[database]


def _replace(db, name, options=_VIEW):
    db[name].drop()
    db.create_collection(name, **options)


def _summary(events):
    """Return each event's collection and operation, and whether it has a document."""
    return [
        (it.get("ns", {}).get("coll"), it["operationType"], it.get("fullDocument") is not None)
        for it in events
    ]


def _updates(name, count=1, *, has_document):
    return [(name, "update", has_document)] * count


@pytest.mark.parametrize("options", [_VIEW, _TIME_SERIES], ids=["view", "time series"])
@pytest.mark.parametrize("is_bulk", [False, True], ids=["MongoDB's lookup", "bulk lookup"])
async def test_replacing_a_collection_with_a_view_affects_only_its_own_document_lookups(
    mongo, db, options, is_bulk
):
    """A collection is dropped and a view takes its name before its updates have been read.

    MongoDB can't look up documents in a view, so these updates have no `fullDocument`. Updates of
    other collections keep theirs, and all events stay in order, even within a transaction.
    """
    for name in _BOTH:
        db[name].insert_many([{"_id": n} for n in range(5)])
    start = await mongo.source.current_token()

    def write(session):
        for name in _BOTH:
            db[name].update_many({}, _TOUCH, session=session)
        db.users.delete_one({"_id": 0}, session=session)

    db.movies.update_one({}, _TOUCH)
    with db.client.start_session() as session:
        session.with_transaction(write)
    db.users.insert_one({})
    _replace(db, "users", options)
    db.movies.update_many({}, _TOUCH)
    expected = [
        *_updates("movies", has_document=True),
        *_updates("users", 5, has_document=False),
        *_updates("movies", 5, has_document=True),
        ("users", "delete", False),
        ("users", "insert", True),
        ("users", "drop", False),
        *_updates("movies", 5, has_document=True),
    ]
    with lookups.nearby(), lookups.always_bulk() if is_bulk else nullcontext():
        found = await read_after(mongo.source, _BOTH, start, count=len(expected), batch_size=2)
    assert _summary(found) == expected


async def test_the_pipeline_still_applies_after_a_view_has_replaced_a_collection(mongo_with, db):
    """MONGO_PIPELINE still applies while mnc reads the updates of a collection that became a view.

    MongoDB's `updateLookup` fails on a view, so mnc reads those updates from a second change
    stream, without their documents. The pipeline's `$unset` must apply to both change streams, or
    removed fields would be published. Its `$match` on `fullDocument` must still filter the updates
    of other collections.
    """
    stages = [{"$match": {"fullDocument._id": {"$ne": 1}}}, {"$unset": "updateDescription"}]
    mongo = mongo_with(pipeline=json.dumps(stages))
    for name in _BOTH:
        db[name].insert_many([{"_id": 1}, {"_id": 2}])
    start = await mongo.source.current_token()
    for name in ("movies", "users"):
        db[name].update_many({}, _TOUCH)
    _replace(db, "users")
    found = await read_after(mongo.source, _BOTH, start, count=4)
    assert [it["documentKey"]["_id"] for it in found[:3]] == [2, 1, 2]
    assert not any("updateDescription" in it for it in found)


async def test_no_update_is_lost_if_views_replace_collections_while_a_backlog_is_read(mongo, db):
    """Two collections with unread updates are dropped, and views take their names.

    MongoDB's `updateLookup` fails on a view, yet all updates arrive in order. Once a name belongs
    to a collection again, new updates include their documents.
    """
    for name in _BOTH:
        db[name].insert_many([{"_id": n} for n in range(4)])
    start = await mongo.source.current_token()
    for number in range(4):
        for name in _BOTH:
            db[name].update_one({"_id": number}, _TOUCH)
    _replace(db, "users")
    found = []
    async with opened(mongo.source, _BOTH, StartAt(start.cluster_time)) as stream:

        async def read_until(count):
            while len(found) < count:
                found.extend((await stream.next_reply(batch_size=1)).events)

        await read_until(2)
        _replace(db, "movies")
        await read_until(5)
        db.users.drop()
        db.users.insert_one({"_id": "new"})
        db.users.update_one({}, _TOUCH)
        await read_until(12)
    updates = [it for it in found if it["operationType"] == "update"]
    keys = [(it["ns"]["coll"], it["documentKey"]["_id"]) for it in updates]
    assert keys == [*((name, n) for n in range(4) for name in _BOTH), ("users", "new")]
    assert updates[-1]["fullDocument"] == {"_id": "new", "version": 1}
    assert mongo.open_cursors() == 0


async def test_a_backlog_with_database_drops_is_read_after_a_view_has_replaced_the_collection(
    mongo, db
):
    """Each drop invalidates the change stream, and a new change stream resumes after the drop."""
    start = StartAt((await mongo.source.current_token()).cluster_time)
    for _ in range(2):
        db.users.insert_one({})
        db.users.update_one({}, _TOUCH)
        db.client.drop_database(db.name)
    db.create_collection("users", **_VIEW)
    for _ in range(2):
        reply = await read_until_invalidated(mongo.source, ["users"], start)
        operations = [it["operationType"] for it in reply.events]
        assert operations[:3] == ["insert", "update", "drop"]
        assert operations.count("invalidate") == 1
        start = after_invalidate(reply)


async def test_an_update_over_16_mib_is_read_after_a_view_has_replaced_its_collection(
    mongo_with, db
):
    """A collection is renamed and a view takes its name before mnc has read its earlier updates.

    One update exceeds MongoDB's 16 MiB limit together with its pre-image, and must still arrive in
    order and with its changed field.
    """
    mongo, size = mongo_with(before_change="whenAvailable"), 9 * 1024 * 1024
    db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    db.users.insert_many([{"_id": 1}, {"_id": 2, "text": "a" * size}])
    db.create_collection("movies")
    start = await mongo.source.current_token()
    db.users.update_one({"_id": 1}, _TOUCH)
    db.users.update_one({"_id": 2}, {"$set": {"text": "b" * size}})
    db.movies.insert_one({"_id": 3})
    db.users.rename("former")  # a drop would remove the pre-images
    db.create_collection("users", **_VIEW)
    found = await read_after(mongo.source, _BOTH, start, count=4)
    assert [it["documentKey"]["_id"] for it in found[:3]] == [1, 2, 3]
    assert found[1]["updateDescription"]["updatedFields"]["text"] == "b" * size
