"""MONGO_QUERY selects the same documents as `find`, and reports those that stop matching."""

import json
from collections import Counter

import pytest
import trio
from bson import Decimal128
from tests.contract.sources import opened, read_after, resume_exactly

from mnc.config import parse_query
from mnc.errors import PipelineRefusedError
from mnc.mongo.changes.change_stream import StartAt

_PAID = '{"status": "paid"}'
_IMAGES = {"changeStreamPreAndPostImages": {"enabled": True}}


async def _changes(mongo, write, *, count, names=("users",)):
    start = await mongo.source.current_token()
    await trio.to_thread.run_sync(write, mongo.database["users"])
    return await read_after(mongo.source, names, start, count=count)


def _summary(changes):
    return [
        ("removal" if it.get("unmatched") else it["operationType"], it["documentKey"]["_id"])
        for it in changes
    ]


_VALUES = [
    *(None, True, 1, 2.5, Decimal128("3"), float("nan"), "x", "X", "$a", [], [1, 5], [[1]]),
    *({"b": 1}, {"0": 1}, [{"b": 1}, {"c": 2}], [{"b": 1, "c": 2}], {"$c": 1}),
]


@pytest.mark.parametrize(
    "query",
    [
        {"a": {"$ne": True}},
        {"a.b": None},
        {"a.0": 1},
        {"a": {"$gt": 2, "$lt": 4}},
        {"a": {"$elemMatch": {"b": 1, "c": 2}}},
        {"$nor": [{"a": {"$regex": "^x", "$options": "i"}}, {"a": {"$size": 0}}]},
        {"a": {"$geoWithin": {"$box": [[0, 0], [9, 9]]}}},
        {"$expr": {"$lt": ["$a", "$$ROOT._id"]}},
        {"$jsonSchema": {"required": ["a"], "properties": {"a": {"bsonType": "string"}}}},
    ],
    ids=json.dumps,
)
async def test_a_query_selects_the_same_documents_from_events_as_from_the_collection(
    mongo_with, query
):
    """MONGO_QUERY passes the insert events of exactly the documents that `find` returns for it."""
    mongo = mongo_with(query=json.dumps(query))
    start, users = await mongo.source.current_token(), mongo.database["users"]
    users.insert_many([{"_id": -1}, *({"_id": n, "a": it} for n, it in enumerate(_VALUES))])
    expected = sorted(users.distinct("_id", parse_query(json.dumps(query))))
    assert 0 < len(expected) <= len(_VALUES)
    users.delete_one({"_id": -1})
    found = await read_after(mongo.source, ["users"], start, count=len(expected) + 1)
    assert _summary(found) == [*(("insert", it) for it in expected), ("delete", -1)]


@pytest.mark.parametrize("before_change", ["off", "whenAvailable"])
async def test_a_document_that_stops_matching_the_query_produces_a_removal_event(
    mongo_with, before_change
):
    """When a document stops matching MONGO_QUERY, consumers receive a delete event for it.

    No event reveals the content of a document version that doesn't match. With pre-images, even the
    ids of documents that never matched stay hidden.
    """
    mongo = mongo_with(query=_PAID, before_change=before_change)

    def write(users):
        users.database.create_collection("users", **_IMAGES)
        users.insert_many({"_id": it, "status": "paid"} for it in ("updated", "replaced", "gone"))
        users.insert_many({"_id": it, "status": "secret"} for it in ("never", "enters"))
        users.update_one({"_id": "never"}, {"$set": {"other": "secret"}})
        users.update_one({"_id": "never"}, {"$set": {"status": "more secret"}})
        users.delete_one({"_id": "never"})
        users.update_one({"_id": "updated"}, {"$set": {"status": "secret"}})
        users.replace_one({"_id": "replaced"}, {"status": "secret"})
        users.update_one({"_id": "enters"}, {"$set": {"status": "paid"}})
        users.delete_one({"_id": "gone"})

    expected = [
        *(("insert", it) for it in ("updated", "replaced", "gone")),
        *([("removal", "never"), ("delete", "never")] if before_change == "off" else []),
        *(
            ("removal", "updated"),
            ("removal", "replaced"),
            ("update", "enters"),
            ("delete", "gone"),
        ),
    ]
    found = await _changes(mongo, write, count=len(expected))
    assert _summary(found) == expected
    assert "secret" not in str([dict(it) for it in found])
    await resume_exactly(mongo.source, ["users"], found)


async def test_a_query_uses_each_collections_collation_even_after_the_collection_is_recreated(
    mongo_with,
):
    mongo = mongo_with(query=_PAID)
    start, database = await mongo.source.current_token(), mongo.database
    async with opened(mongo.source, ["users", "movies"], StartAt(start.cluster_time)) as stream:
        for collated, plain in (("users", "movies"), ("movies", "users")):
            database.users.drop()
            database.movies.drop()
            database.create_collection(collated, collation={"locale": "en", "strength": 2})
            database[plain].insert_one({"_id": 1, "status": "PAID"})
            database[collated].insert_one({"_id": 2, "status": "PAID"})
            database[plain].insert_one({"_id": 3, "status": "paid"})
            found = []
            while 3 not in found:
                events = (await stream.next_reply(batch_size=10)).events
                found += (it["documentKey"]["_id"] for it in events if "documentKey" in it)
            assert found == [2, 3]


@pytest.mark.slow
async def test_events_keep_their_order_when_the_query_is_applied_to_a_large_reply_in_parts(
    mongo_with,
):
    """`mnc` evaluates MONGO_QUERY by sending events back to MongoDB, here in several requests."""
    documents = [
        {"_id": it, "status": "paid" if it % 3 else "open", "text": "x" * 2**21} for it in range(6)
    ]
    found = await _changes(mongo_with(query=_PAID), lambda it: it.insert_many(documents), count=4)
    assert _summary(found) == [("insert", it) for it in (1, 2, 4, 5)]


@pytest.mark.slow
async def test_the_query_is_applied_to_events_over_16_mib(mongo_with):
    query = '{"text": {"$regex": "^a"}, "status": "paid"}'
    mongo = mongo_with(query=query, full_document="required", before_change="required")

    def write(users):
        users.database.create_collection("users", **_IMAGES)
        users.insert_one({"_id": 1, "text": "a" * 9 * 2**20})
        users.update_one({}, {"$set": {"status": "paid"}})
        users.update_one({}, {"$set": {"status": "open"}})

    assert _summary(await _changes(mongo, write, count=2)) == [("update", 1), ("removal", 1)]


async def test_the_query_is_applied_to_a_deeply_nested_document(mongo_with):
    nested = 1
    for _ in range(178):
        nested = {"a": nested}
    document = {"_id": 1, "status": "paid", "a": nested}
    found = await _changes(mongo_with(query=_PAID), lambda it: it.insert_one(document), count=1)
    assert _summary(found) == [("insert", 1)]


async def test_a_document_that_stops_matching_is_detected_even_if_a_pipeline_hides_the_change(
    mongo_with,
):
    """An update unsets the field that MONGO_QUERY filters on, so consumers must get a delete event.

    This works even if MONGO_PIPELINE strips `removedFields`, which shows that change, from the
    update.
    """
    mongo = mongo_with(query=_PAID, pipeline='[{"$unset": "updateDescription.removedFields"}]')

    def write(users):
        users.insert_one({"_id": 1, "status": "paid"})
        users.update_one({}, {"$set": {"other": 1}, "$unset": {"status": ""}})

    assert _summary(await _changes(mongo, write, count=2)) == [("insert", 1), ("removal", 1)]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ('{"a": {"$elemMatch": {"$foo": 1}}}', r"rejects MONGO_QUERY.*\$foo"),
        ('{"$expr": {"$toInt": "$a"}}', "MONGO_QUERY.*fails at a document"),
    ],
)
async def test_a_query_error_names_the_setting_and_reveals_no_document_content(
    mongo_with, query, message
):
    with pytest.raises(PipelineRefusedError, match=message) as caught:
        await _changes(mongo_with(query=query), lambda it: it.insert_one({"a": "secret"}), count=1)
    assert "secret" not in str(caught.value)


async def test_dropped_events_are_counted_by_collection_and_only_after_its_position(mongo_with):
    """A reader that goes back for one collection reads the other collections' events again."""
    mongo = mongo_with(query=_PAID)
    start = await mongo.source.current_token()
    mongo.database.users.insert_many({"status": "new"} for _ in range(3))
    middle = await mongo.source.current_token()
    mongo.database.users.insert_many({"status": "new"} for _ in range(2))
    mongo.database.orders.insert_many([{"status": "new"}, {"status": "paid"}])
    counts, matched = Counter(), set()
    async with opened(mongo.source, ["users", "orders"], StartAt(start.cluster_time)) as stream:
        while not matched:
            for it, outcome in (await stream.next_reply(batch_size=100)).outcomes.items():
                counts[it.collection] += outcome.dropped_after(middle)
                matched |= {it.collection} if outcome.has_matched else set()
    assert (counts, matched) == ({"users": 2, "orders": 1}, {"orders"})
