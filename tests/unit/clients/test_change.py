"""`make_change` builds the changes that users pass to their handlers in unit tests."""

from datetime import UTC, datetime
from itertools import pairwise

import bson
import pytest
from bson import Binary, Decimal128, MaxKey, ObjectId, Timestamp
from mnc_client import make_change
from mnc_client.bson_types import to_bson, to_extended_json

from mnc.encode.document_id import encode_document_id

_IDS = [
    *(ObjectId("65f0c0ffee65f0c0ffee65f0"), "", "42", "a(b),c=d", 7, 2.5, True, MaxKey()),
    *(Decimal128("0.1"), Binary(b"0123456789abcdef", 4), b"\0\xff", Timestamp(1, 2)),
    *(datetime(2026, 1, 2, tzinfo=UTC), datetime(1969, 1, 2, tzinfo=UTC)),
    {"a.b": [], "": {}, "key": [1, "", None, {"x=": "y"}]},
]


@pytest.mark.parametrize("document_id", _IDS, ids=repr)
def test_document_ids_round_trip_through_string_keys_and_the_make_change_helper(document_id):
    """The Python client preserves an `_id` of many BSON types through two conversions.

    One is to the string that identifies the document in messages, and back. The other is through
    `make_change()`, which builds change objects for users' unit tests.
    """
    stored = bson.decode(bson.encode({"_id": document_id}))["_id"]
    assert to_bson(to_extended_json(encode_document_id(stored))) == document_id
    assert make_change("insert", {"_id": document_id}).bson_document == {"_id": document_id}
    assert make_change("delete", id=document_id).bson_id == document_id


def test_make_change_derives_the_action_from_the_operation():
    """The client's test helper `make_change()` sets `action`, which a consumer applies to its data.

    The action is `upsert` for an update with the full document, `none` for an update without the
    document, and `clear` for a collection drop.
    """
    update = make_change("update", {"_id": 1, "a": 2}, updated_fields={"a": 2}, collection="x.y")
    assert (update.action, update.key, update.updated_fields) == ("upsert", "1", {"a": 2})
    assert (update.database, update.collection) == ("x", "y")
    assert make_change("update", id=1).action == "none"
    assert make_change("drop").action == "clear"


def test_each_made_change_is_newer_than_the_one_before():
    """A handler that rejects outdated writes compares the ids, and a sweep the sequence numbers."""
    made = [make_change("update", {"_id": 1}, truncated_arrays={"roles": 0}) for _ in range(20)]
    for earlier, later in pairwise(made):
        assert earlier.change_id < later.change_id
        assert earlier.sequence < later.sequence
    assert made[0].truncated_arrays == {"roles": 0}


@pytest.mark.parametrize(("operation", "error"), [("isnert", "not an operation"), ("delete", "id")])
def test_make_change_rejects_an_unknown_operation_or_a_missing_id(operation, error):
    """`make_change()` is the Python client's helper that builds change objects for users' tests."""
    with pytest.raises(ValueError, match=error):
        make_change(operation)


def test_editing_a_document_leaves_a_compound_id_as_it_is():
    """A search index demands a document without its `_id`, and stores it under `change.id`."""
    change = make_change("insert", {"_id": {"shop": "a", "number": 1}})
    change.document.pop("_id").clear()
    assert change.id == {"shop": "a", "number": 1}
