"""The user's pipeline filters and changes the events of a real MongoDB, and loses none."""

import json

import pytest
import trio
from tests.contract.sources import (
    after_invalidate,
    opened,
    read_after,
    read_until_invalidated,
    resume_exactly,
)

from mnc.encode.event import token_of
from mnc.errors import PipelineRefusedError
from mnc.mongo.changes.change_stream import StartAt

_PAID = {"$match": {"fullDocument.status": "paid"}}
_LARGE = 9 * 1024 * 1024
"""Twice this is over MongoDB's limit of 16 MiB."""


async def _write(mongo, write):
    await trio.to_thread.run_sync(write, mongo.database["users"])


@pytest.fixture
def piped(mongo_with):
    return lambda *stages, **options: mongo_with(pipeline=json.dumps(stages), **options)


async def test_a_pipeline_filters_and_transforms_events(piped):
    """The events keep their order, and reading can resume after each of them."""
    stages = [_PAID, {"$unset": "fullDocument.secret"}, {"$set": {"fullDocument.from": "$ns.coll"}}]
    mongo = piped(*stages)
    start = await mongo.source.current_token()

    def write(users):
        for number in range(6):
            status = "paid" if number % 2 else "open"
            users.insert_one({"_id": number, "status": status, "secret": 1})
        users.delete_one({"_id": 1})

    await _write(mongo, write)
    found = await read_after(mongo.source, ["users"], start, count=3)
    assert [change["fullDocument"] for change in found] == [
        {"_id": number, "status": "paid", "from": "users"} for number in (1, 3, 5)
    ]
    await resume_exactly(mongo.source, ["users"], found)


async def test_a_filter_on_pre_images_lets_consumers_see_a_document_stop_matching(piped):
    """A MONGO_PIPELINE filter that also matches pre-images passes the change that ends a match.

    The filter accepts `status: paid` in either `fullDocument` or `fullDocumentBeforeChange`. So
    consumers also see a paid document being deleted, or updated to another status.
    """
    before = {"fullDocumentBeforeChange.status": "paid"}
    images = dict.fromkeys(("full_document", "before_change"), "whenAvailable")
    mongo = piped({"$match": {"$or": [_PAID["$match"], before]}}, **images)
    start = await mongo.source.current_token()

    def write(users):
        users.database.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
        users.insert_many([{"_id": 1, "status": "paid"}, {"_id": 2, "status": "paid"}, {"_id": 3}])
        users.update_many({}, {"$set": {"status": "open"}})
        users.update_one({"_id": 2}, {"$set": {"status": "paid"}})
        users.delete_many({})

    await _write(mongo, write)
    found = await read_after(mongo.source, ["users"], start, count=6)
    keys = [(change["operationType"], change["documentKey"]) for change in found]
    assert keys == [
        ("insert", {"_id": 1}),
        ("insert", {"_id": 2}),
        ("update", {"_id": 1}),
        ("update", {"_id": 2}),
        ("update", {"_id": 2}),
        ("delete", {"_id": 2}),
    ]


async def test_the_position_advances_past_events_that_the_pipeline_filters_out(piped):
    """A collection's resume token must stay current even if no event passes the filter."""
    mongo = piped(_PAID)
    start = await mongo.source.current_token()
    await _write(mongo, lambda users: users.insert_many([{"n": n} for n in range(10)]))
    written = await read_after(piped().source, ["users"], start, count=10)
    async with opened(mongo.source, ["users"], StartAt(start.cluster_time)) as stream:
        while True:
            reply = await stream.next_reply(batch_size=2)
            assert not reply.events
            if reply.token.cluster_time >= token_of(written[-1]).cluster_time:
                break


async def test_a_filter_does_not_hide_the_invalidation_of_the_change_stream(piped):
    """After the database is dropped, reading continues with a new change stream."""
    mongo = piped(_PAID)
    start = await mongo.source.current_token()
    paid = {"status": "paid"}
    await _write(mongo, lambda users: users.insert_one({"_id": 1, **paid}))
    await mongo.drop_database()
    await _write(mongo, lambda users: users.insert_one({"_id": 2, **paid}))
    end = await read_until_invalidated(mongo.source, ["users"], StartAt(start.cluster_time))
    found = await read_after(
        mongo.source, ["users"], end.token, count=1, start=after_invalidate(end)
    )
    assert [change["documentKey"] for change in found] == [{"_id": 2}]


@pytest.mark.parametrize(
    ("stage", "words"),
    [
        ({"$match": {"fullDocument.a": {"$foo": 1}}}, "unknown operator: $foo (BadValue)"),
        ({"$match": {"$jsonSchema": {"foo": 1}}}, "Unknown $jsonSchema keyword: foo (FailedTo"),
        ({"$set": {"fullDocument.a": {"$foo": 1}}}, "Unrecognized expression '$foo' (Invalid"),
        ({"$unset": "fullDocument..a"}, "FieldPath field names may not be empty"),
        ({"$set": {"fullDocument.a": {"$toInt": "x"}}}, "Failed to parse number 'x'"),
    ],
)
async def test_an_invalid_pipeline_is_reported_with_mongodbs_error_message(piped, stage, words):
    """The error also names the setting MONGO_PIPELINE."""
    with pytest.raises(PipelineRefusedError) as caught:
        await piped(_PAID, stage).source.current_token()
    assert "MONGO_PIPELINE" in caught.value.message
    assert words in caught.value.message


async def test_earlier_events_are_delivered_before_a_pipeline_fails_on_a_document(piped):
    """The error names MongoDB's error code, but doesn't reveal the document's content."""
    mongo = piped({"$set": {"fullDocument.n": {"$toInt": "$fullDocument.n"}}})
    start = await mongo.source.current_token()
    values = ["1", "2", "a-secret", "4"]
    await _write(mongo, lambda users: users.insert_many([{"_id": n, "n": n} for n in values]))
    async with opened(mongo.source, ["users"], StartAt(start.cluster_time)) as stream:
        found = []
        while len(found) < 2:
            reply = await stream.next_reply(batch_size=100)
            found += [change["documentKey"] for change in reply.events]
        assert found == [{"_id": "1"}, {"_id": "2"}]
        with pytest.raises(PipelineRefusedError) as caught:
            await stream.next_reply(batch_size=100)
    assert "ConversionFailure" in caught.value.message
    assert "a-secret" not in str(caught.value)


async def test_an_oversized_event_is_read_even_if_the_previous_event_no_longer_passes_the_filter(
    piped,
):
    """To read an event over 16 MiB, mnc reopens the change stream after the previous event.

    Here the previous event is an update whose document has changed since, so MONGO_PIPELINE now
    filters it out. Resuming must work although MongoDB no longer returns that event.
    """
    mongo = piped(_PAID)
    start = await mongo.source.current_token()

    def write(users):
        users.insert_many([{"_id": 1}, {"_id": 2, "status": "paid", "text": "a" * _LARGE}])
        users.update_one({"_id": 1}, {"$set": {"status": "paid"}})

    def write_more(users):
        users.update_one({"_id": 1}, {"$set": {"status": "open"}})
        users.update_one({"_id": 2}, {"$set": {"text": "b" * _LARGE}})
        users.insert_one({"_id": 3, "status": "paid"})

    await _write(mongo, write)
    found = []
    async with opened(mongo.source, ["users"], StartAt(start.cluster_time)) as stream:
        while len(found) < 4:
            # So that the last token is that of the update, which doesn't pass any more.
            reply = await stream.next_reply(batch_size=1 if len(found) < 2 else 100)
            found += [change["documentKey"] for change in reply.events]
            if len(found) == 2 and reply.events:
                await _write(mongo, write_more)
    assert found == [{"_id": 2}, {"_id": 1}, {"_id": 2}, {"_id": 3}]


_ITEMS = {"$size": "$fullDocument.items"}
"""Fails on an event without a document."""
_NO_RENAME = {"operationType": {"$ne": "rename"}}
_ALL = ["insert", "rename", "insert", "drop"]
_WITHOUT_RENAME = ["insert", "insert", "drop"]


@pytest.mark.parametrize(
    ("stages", "passes_endings", "expected"),
    [
        ([_PAID], False, _ALL),
        ([{"$match": {"documentKey._id": 1}}], False, _ALL),
        ([{"$match": {"$nor": [{"fullDocument.status": None}, {"ns.coll": "x"}]}}], False, _ALL),
        ([_PAID, {"$match": {"$expr": {"$and": [{"$gt": [_ITEMS, 0]}]}}}], False, _ALL),
        ([_PAID, {"$set": {"fullDocument.n": _ITEMS}}], False, _ALL),
        ([{"$match": _PAID["$match"] | _NO_RENAME}], False, _WITHOUT_RENAME),
        ([_PAID, {"$match": {"operationType": "insert"}}], True, _ALL),
    ],
)
async def test_a_filter_on_document_fields_still_passes_drop_and_rename_events(
    piped, stages, passes_endings, expected
):
    """Without these events, key-value buckets and sinks would keep the old documents."""
    mongo = piped(*stages, passes_endings=passes_endings)
    start = await mongo.source.current_token()

    def write(users):
        documents = [{"_id": 1, "status": "paid", "items": [1]}, {"_id": 2, "items": []}]
        users.insert_many(documents)
        users.rename("former")
        users.insert_many(documents)
        users.drop()

    await _write(mongo, write)
    found = await read_after(mongo.source, ["users"], start, count=len(expected))
    assert [change["operationType"] for change in found] == expected
    assert "fullDocument" not in found[-1]


@pytest.mark.parametrize(
    ("fields", "lookup", "expected"),
    [
        ({"fullDocument.n": _ITEMS}, "updateLookup", None),
        ({"fullDocument": {"n": 1}, "fullDocumentBeforeChange.n": 1}, "whenAvailable", None),
        ({"fullDocument": {"$mergeObjects": ["$fullDocument", {"n": 1}]}}, "updateLookup", None),
        ({"fullDocument.n": 1}, "off", "absent"),
    ],
)
async def test_a_set_stage_does_not_create_a_full_document_in_an_event_that_has_none(
    piped, fields, lookup, expected
):
    """A null or absent `fullDocument` stays that way if MONGO_PIPELINE sets fields inside it.

    Otherwise, consumers would store a document that has only the added fields.
    """
    no_delete = {"$match": {"operationType": {"$ne": "delete"}}}
    mongo = piped(no_delete, {"$set": fields}, full_document=lookup)
    start = await mongo.source.current_token()

    def write(users):
        users.insert_one({"_id": 1, "items": [7]})
        users.update_one({}, {"$set": {"a": 1}})
        users.delete_one({})

    await _write(mongo, write)
    insert, update = await read_after(mongo.source, ["users"], start, count=2)
    assert insert["fullDocument"] == {"_id": 1, "items": [7], "n": 1}
    assert update.get("fullDocument", "absent") == expected
    assert not [name for name in update if name.startswith(("_mncAbsent", "fullDocumentBefore"))]


@pytest.mark.parametrize(
    "fields",
    [
        {"fullDocument.source": "$ns.db", "fullDocumentBeforeChange.source": "$ns.db"},
        {"fullDocument": {"$mergeObjects": ["$fullDocument", {"n": 1}]}},
        {"fullDocumentBeforeChange": "$documentKey", "updateDescription.updatedFields.n": 1},
    ],
)
async def test_no_stage_gives_a_delete_a_document(piped, fields):
    """MONGO_QUERY would drop a delete whose invented pre-image doesn't match."""
    mongo = piped({"$set": fields})
    start = await mongo.source.current_token()
    await _write(mongo, lambda users: (users.insert_one({}), users.delete_one({})))
    _, delete = await read_after(mongo.source, ["users"], start, count=2)
    assert not [name for name in delete if name.startswith(("fullDocument", "update", "_mnc"))]


_UPDATED = "$updateDescription.updatedFields"
_CITY = f"{_UPDATED}.city"
_IN_OSLO = {"$match": {"fullDocument.to": "Oslo"}}
_COMPUTED_FILTERS = {
    "changed paths": [
        {"$set": {"fullDocument.changed": {"$objectToArray": _UPDATED}}},
        {"$match": {"fullDocument.changed.k": {"$regex": "^city"}}},
        {"$unset": "fullDocument.changed"},
    ],
    "nested": [{"$addFields": {"fullDocument": {"to": _CITY, "n": _ITEMS}}}, _IN_OSLO],
    "fallback": [{"$set": {"fullDocument.to": {"$ifNull": ["$fullDocument.a", _CITY]}}}, _IN_OSLO],
    "two steps": [
        {"$set": {"fullDocument.geändert": {"$objectToArray": _UPDATED}}},
        {"$set": {"fullDocument.n": {"$size": "$fullDocument.geändert"}}},
        {"$match": {"$expr": {"$eq": ["$fullDocument.n", 2]}}},
    ],
    "pre-image": [
        {"$set": {"fullDocumentBeforeChange.to": _CITY}},
        {"$match": {"fullDocumentBeforeChange": {"to": "Oslo"}}},
    ],
    "negation": [
        {"$set": {"fullDocument.noise": {"$not": [_CITY]}}},
        {"$match": {"fullDocument.noise": {"$ne": True}}},
    ],
}


async def _updates_without_documents(piped, stages, lookup):
    """Update a document twice and delete it. Return the updates that pass, and the final drop."""
    operations = {"$match": {"operationType": {"$nin": ["insert", "delete"]}}}
    mongo = piped(operations, *stages, full_document=lookup)
    start = await mongo.source.current_token()

    def write(users):
        users.insert_one({"_id": 1})
        users.update_one({}, {"$set": {"visits": 1}})
        users.update_one({}, {"$set": {"visits": 2, "city": "Oslo"}})
        users.delete_one({})
        users.drop()

    await _write(mongo, write)
    found = await read_after(mongo.source, ["users"], start, count=1)
    while found[-1]["operationType"] != "drop":
        found += await read_after(mongo.source, ["users"], token_of(found[-1]), count=1)
    return found


@pytest.mark.parametrize(("lookup", "document"), [("off", "absent"), ("updateLookup", None)])
@pytest.mark.parametrize("name", _COMPUTED_FILTERS)
async def test_a_filter_can_match_computed_fields_even_if_the_event_has_no_full_document(
    piped, name, lookup, document
):
    """MONGO_PIPELINE can compute a temporary field inside `fullDocument`, and then filter on it.

    Pipelines may not add top-level fields, so this must also work if `fullDocument` is absent or
    null. The delivered event's `fullDocument` stays absent or null.
    """
    update, drop = await _updates_without_documents(piped, _COMPUTED_FILTERS[name], lookup)
    assert update["updateDescription"]["updatedFields"] == {"visits": 2, "city": "Oslo"}
    assert update.get("fullDocument", "absent") == document
    assert "fullDocumentBeforeChange" not in update
    assert (drop["operationType"], "fullDocument" in drop) == ("drop", False)


async def test_a_computed_field_does_not_fail_if_the_event_has_no_full_document(piped):
    """MONGO_PIPELINE expressions such as `$size` raise no error if `fullDocument` is null.

    An error would stop the collection whenever an updated document has since been deleted.
    """
    gone = "$fullDocument.gone"
    empty, zero = {"$substrCP": [gone, 0, 4]}, {"$sum": gone}
    failing = [
        *({it: gone} for it in ("$size", "$strLenCP", "$anyElementTrue")),
        *({it: [[1], gone]} for it in ("$in", "$setEquals", "$setIsSubset")),
        *({it: empty} for it in ("$toInt", "$toDate", "$toObjectId")),
        {"$size": {"$filter": {"input": gone, "cond": "$$this"}}},
        {"$let": {"vars": {"it": gone}, "in": {"$range": [0, {"$size": "$$it"}]}}},
        {"$cond": [{"$eq": ["$operationType", "delete"]}, 0, _ITEMS]},
        {"$substrCP": [gone, 0, {"$indexOfCP": [gone, "@"]}]},
        {"$firstN": {"input": gone, "n": 1}},
        {"$divide": [1, zero]},
        {"$ln": zero},
        {"$switch": {"branches": [{"case": gone, "then": 1}]}},
        {"$dateFromString": {"dateString": empty}},
        {"$arrayToObject": [[{"k": gone, "v": 1}]]},
    ]
    results = [
        *((it, {"$exists": False}) for it in failing),
        ({"$size": {"$ifNull": [gone, []]}}, 0),
        ({"$cond": [{"$isArray": gone}, {"$size": gone}, -1]}, -1),
        ({"$in": [gone, ["test"]]}, False),
        ({"$convert": {"input": empty, "to": "int", "onError": 7}}, 7),
    ]
    by_path = {f"fullDocument.f{number}": it for number, it in enumerate(results)}
    stages = [
        {"$set": {path: value for path, (value, _) in by_path.items()}},
        {"$set": {"fullDocument.to": _CITY, "fullDocument.unread": {"$toInt": "$ns.coll"}}},
        {"$match": {path: result for path, (_, result) in by_path.items()}},
        _IN_OSLO,
    ]
    update, _ = await _updates_without_documents(piped, stages, "updateLookup")
    assert update["fullDocument"] is None


_UNLESS_LAST_SEEN = """
[{"$match": {"$or": [
  {"operationType": {"$ne": "update"}},
  {"updateDescription.removedFields.0": {"$exists": true}},
  {"updateDescription.truncatedArrays.0": {"$exists": true}},
  {"$expr": {"$not": {"$setIsSubset": [
    {"$map": {
      "input": {"$objectToArray": {"$ifNull": ["$updateDescription.updatedFields", {}]}},
      "in": "$$this.k"
    }},
    ["lastSeen"]
  ]}}}
]}}]
"""


async def test_the_example_pipeline_from_version_0_1_still_filters_out_timestamp_only_updates(
    piped,
):
    """The pipeline drops updates that change only `lastSeen`, and passes all other events."""
    mongo = piped(*json.loads(_UNLESS_LAST_SEEN))
    start = await mongo.source.current_token()

    def write(users):
        users.insert_one({"_id": 1, "tags": ["x" * 100] * 9})
        users.update_one({}, {"$set": {"lastSeen": 1}})
        users.update_one({}, {"$set": {"lastSeen": 2, "a.b": 1}})
        users.update_one({}, {"$set": {"lastSeen": 3}, "$unset": {"a": ""}})
        users.update_one({}, [{"$set": {"lastSeen": 4, "tags": {"$slice": ["$tags", 8]}}}])
        users.update_one({}, {"$currentDate": {"lastSeen": True}})
        users.delete_one({})

    await _write(mongo, write)
    insert, *updates, delete = await read_after(mongo.source, ["users"], start, count=5)
    assert (insert["operationType"], delete["operationType"]) == ("insert", "delete")
    assert [it["updateDescription"]["updatedFields"]["lastSeen"] for it in updates] == [2, 3, 4]
