"""A unit test can build the changes that a handler gets."""

from datetime import UTC, datetime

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
def test_an_id_keeps_its_type_in_a_key_and_in_a_made_change(document_id):
    stored = bson.decode(bson.encode({"_id": document_id}))["_id"]
    assert to_bson(to_extended_json(encode_document_id(stored))) == document_id
    assert make_change("insert", {"_id": document_id}).bson_document == {"_id": document_id}
    assert make_change("delete", id=document_id).bson_id == document_id


def test_a_made_change_has_the_action_of_a_real_one():
    update = make_change("update", {"_id": 1, "a": 2}, updated_fields={"a": 2}, collection="x.y")
    assert (update.action, update.key, update.updated_fields) == ("upsert", "1", {"a": 2})
    assert (update.database, update.collection) == ("x", "y")
    assert make_change("update", id=1).action == "none"
    assert make_change("drop").action == "clear"


@pytest.mark.parametrize(("operation", "error"), [("isnert", "not an operation"), ("delete", "id")])
def test_an_impossible_change_is_rejected(operation, error):
    with pytest.raises(ValueError, match=error):
        make_change(operation)
