"""The options decide which events a real MongoDB reports, and what they contain."""

import pytest
import trio
from tests.contract.sources import read_after

from mnc.encode.event import token_of
from mnc.errors import ImageMissingError

_ABSENT = "absent"


async def _changes(mongo, *, images):
    """Write, change and delete a document; return its events by operation."""

    def write():
        database = mongo.database
        database.create_collection("users", changeStreamPreAndPostImages={"enabled": images})
        users = database["users"]
        users.insert_one({"_id": 1, "n": 0})
        users.update_one({"_id": 1}, {"$set": {"n": 1}})
        users.replace_one({"_id": 1}, {"n": 2})
        users.delete_one({"_id": 1})

    start = await mongo.source.current_token()
    await trio.to_thread.run_sync(write)
    found = await read_after(mongo.source, ["users"], start, count=4)
    return {str(change["operationType"]): change for change in found}


@pytest.mark.parametrize(
    ("mode", "images", "expected"),
    [
        ("off", True, _ABSENT),
        ("updateLookup", True, None),
        ("whenAvailable", True, {"_id": 1, "n": 1}),
        ("whenAvailable", False, None),
        ("required", True, {"_id": 1, "n": 1}),
    ],
)
async def test_the_full_document_mode_determines_the_document_in_an_update_event(
    mongo_with, mode, images, expected
):
    """MONGO_FULL_DOCUMENT decides whether an update's `fullDocument` is absent, null or set.

    The document is deleted before the event is read, so `updateLookup` finds nothing, whereas a
    stored post-image still has the document.
    """
    mongo = mongo_with(full_document=mode)
    changes = await _changes(mongo, images=images)
    assert changes["update"].get("fullDocument", _ABSENT) == expected
    assert changes["update"]["updateDescription"]["updatedFields"] == {"n": 1}
    assert changes["insert"]["fullDocument"] == {"_id": 1, "n": 0}
    assert changes["replace"]["fullDocument"] == {"_id": 1, "n": 2}
    assert changes["delete"].get("fullDocument") is None
    for change in changes.values():
        assert change["documentKey"] == {"_id": 1}
        assert "fullDocumentBeforeChange" not in change


@pytest.mark.parametrize(
    ("mode", "images", "expected"),
    [
        ("off", True, [_ABSENT, _ABSENT, _ABSENT]),
        ("whenAvailable", True, [{"_id": 1, "n": n} for n in range(3)]),
        ("whenAvailable", False, [None, None, None]),
        ("required", True, [{"_id": 1, "n": n} for n in range(3)]),
    ],
)
async def test_the_before_change_mode_determines_whether_events_have_a_pre_image(
    mongo_with, mode, images, expected
):
    """Updates, replacements and deletes have a pre-image if requested and stored by MongoDB."""
    mongo = mongo_with(before_change=mode)
    changes = await _changes(mongo, images=images)
    before = [
        changes[operation].get("fullDocumentBeforeChange", _ABSENT)
        for operation in ("update", "replace", "delete")
    ]
    assert before == expected
    assert "fullDocumentBeforeChange" not in changes["insert"]


@pytest.mark.parametrize(
    ("options", "setting"),
    [
        ({"full_document": "required"}, "MONGO_FULL_DOCUMENT=required"),
        ({"before_change": "required"}, "MONGO_FULL_DOCUMENT_BEFORE_CHANGE=required"),
    ],
)
async def test_a_missing_required_pre_or_post_image_raises_an_actionable_error(
    mongo_with, options, setting
):
    """The error names the setting, and both causes with their remedies: MongoDB reports neither."""
    with pytest.raises(ImageMissingError) as raised:
        await _changes(mongo_with(**options), images=False)
    assert setting in raised.value.message
    assert "changeStreamPreAndPostImages: {enabled: true}" in raised.value.remedy
    assert "expired" in raised.value.message
    assert "expireAfterSeconds" in raised.value.remedy


async def test_requiring_pre_and_post_images_does_not_apply_to_unwatched_collections(mongo_with):
    """An unwatched collection without pre- and post-images causes no error, even with `required`.

    Its update and delete are skipped, and the events of the watched collection still arrive.
    """
    mongo = mongo_with(full_document="required", before_change="required")
    start = await mongo.source.current_token()

    def write():
        images = {"enabled": True}
        mongo.database.create_collection("users", changeStreamPreAndPostImages=images)
        for name in ("strangers", "users"):
            mongo.database[name].insert_one({"_id": 1})
            mongo.database[name].update_one({"_id": 1}, {"$set": {"n": 1}})
            mongo.database[name].delete_one({"_id": 1})

    await trio.to_thread.run_sync(write)
    found = await read_after(mongo.source, ["users"], start, count=3)
    assert [change["operationType"] for change in found] == ["insert", "update", "delete"]


@pytest.mark.parametrize("expanded", [False, True])
async def test_expanded_events_are_returned_only_when_enabled(mongo_with, expanded):
    """The option adds DDL events and `collectionUUID`, but changes no event's resume token."""
    mongo = mongo_with(expanded_events=expanded)
    start = await mongo.source.current_token()

    def write():
        users = mongo.database["users"]
        users.insert_one({"_id": 1})
        users.create_index("n")
        users.drop()

    await trio.to_thread.run_sync(write)
    found = await read_after(mongo.source, ["users"], start, count=4 if expanded else 2)
    operations = [change["operationType"] for change in found]
    ddl = ["create", "insert", "createIndexes", "drop"]
    assert operations == (ddl if expanded else ["insert", "drop"])
    assert all(("collectionUUID" in change) == expanded for change in found)
    plain = await read_after(mongo_with().source, ["users"], start, count=2)
    assert {token_of(change) for change in plain} <= {token_of(change) for change in found}


async def test_a_change_stream_watches_only_its_database(mongo_with):
    """Another database has no effect, even if it has the same collection names or is dropped."""
    mongo = mongo_with()
    name = f"{mongo.database.name}_crm"
    other = mongo_with(database=name)
    start = await other.source.current_token()

    def write():
        for database in (mongo.client[name], mongo.database):
            for collection in ("users", "a.b", "movies"):
                database[collection].insert_one({"_id": database.name})
        mongo.client.drop_database(mongo.database)
        mongo.client[name]["users"].insert_one({"_id": "last"})

    await trio.to_thread.run_sync(write)
    keys = [f"{name}.users", f"{name}.a.b"]
    found = await read_after(other.source, keys, start, count=3)
    assert [change["ns"] for change in found] == [
        {"db": name, "coll": collection} for collection in ("users", "a.b", "users")
    ]
    await trio.to_thread.run_sync(mongo.client.drop_database, name)
