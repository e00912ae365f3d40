"""mnc's bulk lookup of documents produces the same events as MongoDB's own `updateLookup`."""

import itertools
import json
from collections import Counter
from functools import partial
from unittest.mock import patch

import bson
import pytest
import trio
from bson import Decimal128, Int64
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from tests.contract.sources import opened, read_after
from tests.support import lookups
from tests.support.lookups import BULK, IDS, SERVER, now
from tests.support.servers import RELEASE, failing, put_together

from mnc.model import ALL_DATABASES, ClusterTime
from mnc.mongo.changes.change_stream import StartAt
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.decode.incremental_decoder import as_document
from mnc.mongo.decode.raw_documents import RAW
from mnc.mongo.documents import document_lookup
from mnc.mongo.documents.document_lookup import CannotLookUpError, DocumentLookup, Target
from mnc.mongo.documents.paging import ResultTooLargeError

_TOUCH = {"$inc": {"version": 1}}
_IGNORING_CASE = {"locale": "en", "strength": 2}


@pytest.fixture(autouse=True)
def nearby():
    with lookups.nearby():
        yield


@pytest.fixture
def db(mongo_client, database):
    return mongo_client[database]


@pytest.fixture
def other_db(db):
    name = f"{db.name}_other"
    put_together(db.client, db.name, name)
    yield db.client[name]
    db.client.drop_database(name)


@pytest.fixture
def compare(mongod, db):
    return partial(lookups.compare, mongod.database_uri(db.name), db)


def _documents(reading):
    events = [bson.decode(raw, RAW) for raw in reading.events]
    return [it["fullDocument"] for it in events if it["operationType"] == "update"]


def _copying(expression):
    """Return a stage that makes the value of an expression visible in the event."""
    return {"$set": {"updateDescription.updatedFields.copy": expression}}


async def test_bulk_lookup_finds_documents_by_every_type_of_id(db, compare):
    """For each BSON type of `_id`, an update gets its document, or null if that was deleted.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.users.insert_many([{"_id": each, "n": n} for n, each in enumerate(IDS)])
    start = now(db)
    db.users.update_many({}, _TOUCH)
    deleted = db.users.delete_many({"n": {"$mod": [3, 0]}}).deleted_count
    reading = await compare(["users"], start, count=len(IDS) + deleted)
    assert reading.lookups == [BULK]
    assert _documents(reading).count(None) == deleted


async def test_bulk_lookup_preserves_documents_that_python_cannot_decode(db, compare):
    """The documents have invalid UTF-8, duplicate fields, or fields that mimic a change event.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    lookalike = {"operationType": "update", "ns": {"db": db.name, "coll": "x"}, "documentKey": {}}
    raws = [
        bson.encode({"_id": 1, "text": "??"}).replace(b"??", b"\xff\xfe"),
        bson.encode({"_id": 2, "twice": 1, "TWICE": 2}).replace(b"TWICE", b"twice"),
        bson.encode({"_id": 3, "at": DatetimeMS(2**62), **lookalike, "fullDocument": bytes(16)}),
        as_document(b"\x10_id\0\x04\0\0\0\x06undefined\0\x0esymbol\0\x02\0\0\0s\0"),
    ]
    start = now(db)
    db.users.insert_many([RawBSONDocument(raw) for raw in raws])
    db.movies.insert_many([RawBSONDocument(raw) for raw in raws])
    db.users.update_many({}, {"$set": {"copy": lookalike}})
    db.movies.update_many({}, _TOUCH)
    reading = await compare(["users", "movies"], start, count=4 * len(raws))
    assert reading.lookups == [BULK]


@pytest.mark.parametrize(
    "options",
    [{}, {"before_change": "whenAvailable", "expanded_events": True}],
    ids=["default", "pre-images and expanded events"],
)
async def test_bulk_lookup_gives_each_update_the_document_from_its_own_collection(
    db, compare, options
):
    """The collections have the same ids, and a transaction mixes their changes.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    names = ["users", "movies", "books"]
    for name in names:
        db.create_collection(name, changeStreamPreAndPostImages={"enabled": True})
        db[name].insert_many([{"_id": n, "of": name} for n in range(3)])
    start = now(db)

    def write(session):
        for name in names:
            db[name].update_many({}, _TOUCH, session=session)
            db[name].replace_one({"_id": 1}, {"new": name}, session=session)
            db[name].update_one({"_id": 1}, _TOUCH, session=session)
            db[name].insert_one({"_id": 3}, session=session)

    with db.client.start_session() as session:
        session.with_transaction(write)
    for name in names:
        db[name].delete_one({"_id": 2})
    reading = await compare(names, start, count=7 * len(names), **options)
    assert reading.lookups == [BULK]
    # More queries would cost a round trip each, which MongoDB 6.0 can't avoid.
    is_old = db.client.server_info()["versionArray"][0] < 7
    assert len(reading.queries) <= len(reading.reply_bytes) * (len(names) if is_old else 1)


async def test_no_update_gets_the_document_of_another_database(mongod, db, other_db):
    """`mnc` fetches `fullDocument` for many updates at once, and must keep their databases apart.

    Tenants have the same collection names and ids, and must never see each other's data.
    """
    collections = [each[name] for each in (db, other_db) for name in ("users", "movies")]
    for collection in collections:
        collection.insert_one({"_id": 1, "home": collection.full_name})
    start = now(db)

    def write(session):
        for collection in collections:
            collection.update_one({"_id": 1}, _TOUCH, session=session)

    with db.client.start_session() as session:
        session.with_transaction(write)  # so that one reply has the updates of both databases
    names = [collection.full_name for collection in collections]
    uri = mongod.database_uri(db.name)
    reading = await lookups.read(uri, names, start, count=len(names), database=ALL_DATABASES)
    assert [document["home"] for document in _documents(reading)] == names
    assert reading.lookups == [BULK]


async def test_bulk_lookup_uses_each_collections_own_collation(mongod, db, request):
    """A query can use the `_id` index only with the collation of that collection.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.create_collection("users", collation=_IGNORING_CASE)
    db.users.insert_many([{"_id": "ann"}, {"_id": "Bob"}])
    for name in ("movies", "books"):
        db[name].insert_many([{"_id": "up"}, {"_id": "UP"}])
    start = now(db)
    db.users.update_one({"_id": "ANN"}, _TOUCH)
    db.users.update_one({"_id": "bob"}, _TOUCH)
    db.users.delete_one({"_id": "bob"})
    db.movies.update_one({"_id": "up"}, _TOUCH)
    db.books.update_one({"_id": "UP"}, _TOUCH)
    names = ["users", "movies", "books"]
    expected = lookups.read_from_server(db, names, start, count=5)
    request.getfixturevalue("no_table_scans")  # only now, because the lookup of a mongos scans
    reading = await lookups.read(mongod.database_uri(db.name), names, start, count=5)
    assert reading.events == expected
    assert reading.lookups == [BULK]


@pytest.mark.parametrize(
    ("old", "new", "is_updated_again"),
    [
        (1, 1.0, False),
        (1, Int64(1), True),
        (0.0, -0.0, True),
        (Decimal128("1.0"), Decimal128("1.00"), True),
        ({"n": 1}, {"n": 1.0}, True),
        ("ann", "ANN", True),
    ],
    ids=str,
)
async def test_bulk_lookup_falls_back_to_update_lookup_if_an_id_is_equal_but_not_identical(
    db, compare, old, new, is_updated_again
):
    """A document with `_id` 1 may be reinserted as 1.0, and must not be reported as deleted.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.create_collection("users", collation=_IGNORING_CASE)
    db.users.insert_one({"_id": old})
    start = now(db)
    db.users.update_one({}, _TOUCH)
    db.users.delete_one({})
    db.users.insert_one({"_id": new})
    if is_updated_again:
        db.users.update_one({}, _TOUCH)
    reading = await compare(["users"], start, count=3 + is_updated_again)
    assert reading.lookups[:2] == [BULK, SERVER]


@pytest.mark.parametrize(
    ("ending", "is_recreated"), [("drop", False), ("drop", True), ("rename", True)]
)
async def test_bulk_lookup_matches_mongodbs_lookup_for_a_dropped_or_recreated_collection(
    db, compare, ending, is_recreated
):
    """Updates that are read after a drop or rename get the same `fullDocument` with either lookup.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`. MongoDB 6.0 finds the collection by its UUID, and later
    versions by its name.
    """
    for name in ("users", "movies"):
        db[name].insert_one({"_id": 1})
    start = now(db)
    db.movies.update_one({}, _TOUCH)
    db.users.update_one({}, _TOUCH)
    if ending == "drop":
        db.users.drop()
    else:
        db.users.rename("former")
    if is_recreated:
        db.users.insert_one({"_id": 1, "is_new": True})
        db.users.update_one({}, _TOUCH)
    await compare(["users", "movies"], start, count=3 + 2 * is_recreated)


async def test_bulk_lookup_stays_correct_if_a_collection_is_recreated_between_lookups(mongo, db):
    """Cached information about the old collection must not change the result.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    for name in ("users", "movies"):
        db[name].insert_many([{"_id": n} for n in range(350)])
    token = await mongo.source.current_token()
    for name in ("users", "movies"):
        db[name].update_many({}, _TOUCH)
    async with opened(mongo.source, ["users", "movies"], StartAt(token.cluster_time)) as stream:
        count = 0
        while count < 700:
            count += len((await stream.next_reply(batch_size=300)).events)
        start = now(db)
        for name in ("users", "movies"):
            db[name].update_one({"_id": 1}, _TOUCH)
        db.users.drop()
        db.users.insert_one({"_id": 1, "is_new": True})
        expected = lookups.read_from_server(db, ["users", "movies"], start, count=4)
        found = []
        while len(found) < len(expected):
            found += (await stream.next_reply(batch_size=300)).events.raws()
    assert lookups.of_documents(found) == lookups.of_documents(expected)


async def test_bulk_lookup_is_not_used_for_a_clustered_collection(db, compare):
    """In a MongoDB clustered collection, a query for several ids would scan all documents.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.create_collection("users", clusteredIndex={"key": {"_id": 1}, "unique": True})
    db.users.insert_many([{"_id": n} for n in range(3)])
    start = now(db)
    db.users.update_many({}, _TOUCH)
    assert not (await compare(["users"], start, count=3)).queries


@pytest.mark.parametrize(("documents", "updates"), [(24, 1), (1, 24)])
async def test_bulk_lookup_keeps_replies_bounded_when_small_updates_touch_large_documents(
    db, compare, documents, updates
):
    """The documents total 24 MB for a few kilobytes of events, but no reply exceeds 17 MiB.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.users.insert_many([{"_id": n, "text": "x" * 1_000_000} for n in range(documents)])
    start = now(db)
    for _ in range(updates):
        db.users.update_many({}, _TOUCH)
    reading = await compare(["users"], start, count=24)
    assert max(reading.reply_bytes) <= 17 * 1024 * 1024
    # A second query for one reply would load all pages of the documents into memory.
    assert len(reading.queries) <= len(reading.reply_bytes)


async def test_bulk_lookup_falls_back_to_update_lookup_if_its_result_needs_a_second_batch(
    mongo, db, compare
):
    """Two 9 MB documents don't fit in one MongoDB reply, and the second must not appear deleted.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`. The first reply is within mnc's memory limit, so only its
    open cursor shows that there is more.
    """
    db.users.insert_many([{"_id": n, "text": "x" * 9_000_000} for n in range(2)])
    start = now(db)
    with db.client.start_session() as session:  # so that one reply has both updates
        session.with_transaction(lambda it: db.users.update_many({}, _TOUCH, session=it))
    reading = await compare(["users"], start, count=2)
    assert reading.lookups[:2] == [BULK, SERVER]
    assert mongo.open_cursors() == 0


async def test_the_reported_size_of_a_reply_includes_the_looked_up_documents(db, compare):
    """When mnc adds `fullDocument` to a batch of updates itself, the batch's size includes it.

    Backpressure relies on that size to keep memory bounded.
    """
    db.users.insert_many([{"_id": n, "text": "x" * 100_000} for n in range(10)])
    start = now(db)
    db.users.update_many({}, _TOUCH)
    reading = await compare(["users"], start, count=10)
    assert reading.lookups == [BULK]
    assert sum(reading.reply_bytes) >= sum(map(len, reading.events))


async def test_bulk_lookup_applies_one_memory_limit_across_all_collections(mongo_connection, db):
    """With a separate limit per collection, updates in 100 collections could load a gigabyte.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    names = ["users", "movies"]
    for name in names:
        db[name].insert_one({"_id": 1, "text": "x" * 6000})
    lookup = DocumentLookup(mongo_connection, mongo_connection.read_member())
    ids = {Target(db.name, name): [bson.encode({"_id": 1})] for name in names}
    written = db.command("ping")["operationTime"]
    find = partial(lookup.find, ids, after=ClusterTime(written.time, written.inc))
    assert [len(found) for found in find(max_bytes=13_000).values()] == [1, 1]
    with pytest.raises(ResultTooLargeError):
        find(max_bytes=11_000)


async def test_bulk_lookup_caches_metadata_for_a_bounded_number_of_collections(
    mongod, db, monkeypatch
):
    """An unbounded cache would grow forever where collections are often created and dropped.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    monkeypatch.setattr(document_lookup, "_MAX_KNOWN_COLLECTIONS", 1)
    names = ["users", "movies", "books"]
    for name in names:
        db[name].insert_one({"_id": 1})
    start = now(db)
    for name in (*names, "users"):
        db[name].update_one({}, _TOUCH)
    reading = await lookups.read(mongod.database_uri(db.name), names, start, count=4, batch_size=1)
    asked = [it["filter"]["name"] for it in reading.commands if "listCollections" in it]
    assert asked.count({"$in": ["users"]}) == 2


async def test_an_event_over_16_mib_in_a_backlog_of_updates_is_delivered_whole_and_in_order(
    mongo_with, db
):
    """In a backlog, mnc fetches the documents of updates itself instead of using `updateLookup`.

    One update here exceeds MongoDB's 16 MiB limit even without that document, because of its
    pre-image.
    """
    mongo, size = mongo_with(before_change="whenAvailable"), 14 * 1024 * 1024
    db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    db.users.insert_many([{"_id": n} for n in range(700)])
    db.users.insert_one({"_id": "large", "text": "a" * size})
    start = await mongo.source.current_token()
    db.users.update_many({"text": None}, _TOUCH)
    db.users.update_one({"_id": "large"}, {"$set": {"text": "b" * size}})
    db.users.update_one({"_id": 0}, _TOUCH)
    found = await read_after(mongo.source, ["users"], start, count=702, batch_size=300)
    assert [it["fullDocument"]["_id"] for it in found] == [*range(700), "large", 0]
    assert found[-2]["fullDocument"]["text"] == "b" * size
    assert found[-2]["fullDocumentBeforeChange"]["text"] == "a" * size


async def test_a_failed_bulk_lookup_neither_skips_nor_repeats_a_prefetched_reply(
    db, compare, monkeypatch
):
    """The lookup for the third batch of events fails after the fourth has already been requested.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`. After the failure, mnc falls back to `updateLookup`, and
    must deliver every event once.
    """
    db.users.insert_many({"_id": number} for number in range(2000))
    start = now(db)
    db.users.update_many({}, _TOUCH)
    find, calls = DocumentLookup.find, itertools.count(1)

    def fail_once(*args, **kwargs):
        if next(calls) == 3:
            raise CannotLookUpError
        return find(*args, **kwargs)

    monkeypatch.setattr(DocumentLookup, "find", fail_once)
    with patch.object(
        ChangeCursor, "prefetch", autospec=True, side_effect=ChangeCursor.prefetch
    ) as prefetch:
        reading = await compare(["users"], start, count=2000)
    assert reading.lookups[:2] == [BULK, SERVER]
    assert prefetch.called != db.client.is_mongos


async def test_bulk_lookup_falls_back_to_update_lookup_if_its_query_is_rejected(db, compare):
    """A proxy in front of MongoDB may not support one of the query's options.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.users.insert_one({"_id": 1})
    start = now(db)
    db.users.update_one({}, _TOUCH)
    with failing(db.client, "find", code=8000, app="lookups"):
        reading = await compare(["users"], start, count=1)
    assert reading.lookups == [BULK, SERVER]


@pytest.mark.parametrize(
    ("stage", "is_bulk"),
    [
        ({"$match": {"updateDescription.updatedFields.version": 1}}, True),
        ({"$unset": ["updateDescription", "fullDocumentBeforeChange.secret"]}, True),
        ({"$match": {"fullDocument.secret": 1}}, False),
        ({"$unset": "fullDocument.secret"}, True),
        ({"$unset": "fullDocument._id"}, False),
        ({"$unset": "fullDocument"}, False),
        ({"$set": {"fullDocument.secret": "$$REMOVE"}}, False),
        (_copying("$fullDocument.secret"), False),
        (_copying({"$bsonSize": "$$ROOT"}), False),
        (_copying({"$bsonSize": "$$CURRENT"}), False),
        pytest.param(
            _copying({"$getField": {"$concat": ["full", "Document"]}}),
            False,
            marks=pytest.mark.skipif(RELEASE < "8.0", reason="MongoDB rejects a computed name"),
        ),
        ({"$match": {"$jsonSchema": {"patternProperties": {"^full": {"type": "object"}}}}}, False),
    ],
    ids=str,
)
async def test_a_backlog_uses_bulk_lookup_unless_the_pipeline_needs_the_full_document(
    db, compare, stage, is_bulk
):
    """No event is lost or repeated when mnc switches to bulk lookup partway through a backlog.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`. MONGO_PIPELINE runs inside MongoDB, so it couldn't see
    documents that mnc adds later.
    """
    db.users.insert_many([{"_id": n, "secret": 1} for n in range(700)])
    start = now(db)
    db.users.update_many({}, _TOUCH)
    pipeline = json.dumps([stage])
    reading = await compare(["users"], start, count=700, is_forced=False, pipeline=pipeline)
    assert reading.lookups == ([SERVER, BULK] if is_bulk else [SERVER])
    assert len(reading.queries) <= len(reading.reply_bytes)


@pytest.mark.parametrize("names", [["users"], ["users", "movies"]], ids=["find", "union"])
@pytest.mark.parametrize(
    "stages",
    [
        [{"$unset": "fullDocument.secret"}],
        [{"$unset": ["fullDocument.a.secret", "fullDocument.a.0"]}],
        [{"$unset": "fullDocument.a.secret"}, {"$project": {"fullDocument": {"a": 0}}}],
    ],
    ids=str,
)
async def test_bulk_lookup_removes_the_same_fields_as_the_pipeline(db, compare, names, stages):
    """MongoDB removes them, so they reach no payload format, and a large one isn't transferred."""
    fields = {"secret": 1, "0": 2, "kept": 3}
    values = [fields, [fields, [fields], 7], [], {"secret": 1}, "text", None]
    documents = [{"secret": 1, "a": it, "a.secret": 4} for it in values]
    for name in names:
        db[name].insert_many([{"_id": n, **it} for n, it in enumerate(documents)])
    start = now(db)
    for name in names:
        db[name].update_many({}, _TOUCH)
        db[name].delete_one({"_id": len(values) - 1})
    count = len(names) * (len(values) + 1)
    reading = await compare(names, start, count=count, pipeline=json.dumps(stages))
    assert reading.lookups == [BULK]


@pytest.mark.parametrize("mode", ["whenAvailable", "required"])
async def test_post_images_are_not_replaced_by_bulk_lookup_in_a_backlog(mongod, db, mode):
    """Users choose post-images to get each version, whereas a lookup finds only the latest.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    db.users.insert_many([{"_id": n} for n in range(400)])
    start = now(db)
    for _ in range(3):
        db.users.update_many({}, _TOUCH)
    uri = mongod.database_uri(db.name)
    options = {"is_forced": False, "full_document": mode}
    reading = await lookups.read(uri, ["users"], start, count=1200, **options)
    assert Counter(it["version"] for it in _documents(reading)) == {1: 400, 2: 400, 3: 400}


async def test_a_single_update_after_a_backlog_does_not_use_bulk_lookup(mongo, db):
    """Once mnc has caught up, it returns to `updateLookup`, which saves a round trip per event.

    In a bulk lookup, mnc fetches `fullDocument` for many update events with one query, instead of
    using MongoDB's slower `updateLookup`.
    """
    db.users.insert_many([{"_id": n} for n in range(700)])
    start = await mongo.source.current_token()
    db.users.update_many({}, _TOUCH)
    async with opened(mongo.source, ["users"], StartAt(start.cluster_time)) as stream:
        count = 0
        with trio.fail_after(120):
            while (reply := await stream.next_reply(batch_size=300)).events or count < 700:
                count += len(reply.events)
            await stream.next_reply(batch_size=300)
            db.users.update_one({"_id": 7}, _TOUCH)
            # This error would end the stream, whereas others make it fall back to MongoDB's lookup.
            with failing(db.client, "find", code=6, app="contract", closeConnection=True):
                while not (reply := await stream.next_reply(batch_size=300)).events:
                    pass
    assert [it["fullDocument"] for it in reply.events] == [{"_id": 7, "version": 2}]
