"""Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

A C extension finds the updates and their ids in raw BSON, and Python code is the fallback. Both
must find the same ones, or an event could get the wrong document.
"""

from unittest.mock import patch

import bson
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.lookups import IDS
from tests.support.missing import require_compiled_encoder
from tests.unit.encode.bson_values import damaged

from mnc.encode.raw_events import find_updates, read_id
from mnc.mongo.changes.update_lookup import search_updates
from mnc.mongo.decode.decoding import Events
from mnc.mongo.documents import document_lookup
from mnc.mongo.documents.document_lookup import CannotLookUpError, id_of

require_compiled_encoder()

_PLACEHOLDER = bytes(range(16))
_FIELD = bson.encode({"fullDocument": _PLACEHOLDER})[4:-1]
_UUIDS = ("A1" * 16, "B2" * 16)


def _token(*, version="04", index="29", uuid=_UUIDS[0]):
    return {"_data": f"826B243889000000012B{version}2C0100{index}6E5A1004{uuid}46645F69640004"}


def _update(**fields):
    usual = {
        "_id": _token(),
        "operationType": "update",
        "fullDocument": _PLACEHOLDER,
        "ns": {"db": "shop", "coll": "orders"},
        "documentKey": {"_id": 1},
        "updateDescription": {"updatedFields": {"ns": {"db": "other", "coll": "other"}}},
    }
    return bson.encode(usual | fields)


def _compiled(events):
    return find_updates(events.raw, *events.span, _FIELD)


_EVENTS = st.builds(
    _update,
    _id=st.builds(
        _token,
        version=st.sampled_from(["02", "04"]),
        index=st.sampled_from(["29", "2B02", "2C0200", "2D020000"]),
        uuid=st.sampled_from(_UUIDS),
    ),
    fullDocument=st.sampled_from([_PLACEHOLDER, bytes(16), None, {"_id": 1}]),
    ns=st.builds(dict, db=st.sampled_from(["a", "b"]), coll=st.sampled_from(["a", "ü"])),
    documentKey=st.sampled_from(
        [key for it in IDS for key in ({"_id": it}, {"region": it, "_id": it})]
    ),
)


@given(st.lists(_EVENTS, max_size=6))
def test_c_and_python_find_the_same_updates_that_need_a_document_lookup(raws):
    """`mnc` scans raw change events for updates, to fetch their full documents in one query.

    The scanner's C and Python versions must agree, even if adjacent events differ only in their
    database, collection name or collection UUID.
    """
    events = Events.of(raws)
    assert _compiled(events) == search_updates(events, _FIELD)


@pytest.mark.parametrize(
    "fields",
    [
        {"_id": _token(version="06")},
        {"_id": _token(index="2E02000000")},
        {"ns": "shop.orders"},
        {"ns": {"db": "shop", "coll": "orders", "more": 1}},
        {"documentKey": {"region": 1}},
        {"documentKey": None},
    ],
)
def test_an_update_event_with_an_unknown_layout_is_rejected_for_bulk_lookup(fields):
    """To fetch many updated documents in one query, mnc reads each event's collection and `_id`.

    If an event has an unexpected form, such as a `documentKey` without `_id`, both the C and the
    Python code give up. mnc then relies on MongoDB's `updateLookup`.
    """
    events = Events.of([_update(), _update(**fields)])
    assert _compiled(events) is None
    with pytest.raises(CannotLookUpError):
        search_updates(events, _FIELD)


def test_the_c_scanner_declines_a_resume_token_truncated_within_its_collection_uuid():
    """The C code that finds updates in raw BSON reads the collection's UUID from the resume token.

    `mnc` needs the UUID to fetch the updated documents from the right collection. If the token ends
    in the middle of the UUID, the C code must give up and return None, rather than read past the
    token's end.
    """
    assert _compiled(Events.of([_update(_id={"_data": _token()["_data"][:50]})])) is None


@given(st.randoms(use_true_random=False), _EVENTS)
def test_the_c_scanner_returns_no_wrong_field_offsets_for_corrupt_events(rng, raw):
    """C code finds the offset of `fullDocument` in raw updates, so mnc can insert the document.

    For randomly corrupted BSON, any offset that it returns must still point to that field. In a
    build with AddressSanitizer, the test also detects out-of-bounds reads.
    """
    array = b"\x030\x00" + damaged(raw, rng)
    for begin, at, end, *_ in find_updates(array, 0, len(array), _FIELD) or ():
        assert array[begin:end].startswith(_FIELD, at - begin)


@given(st.dictionaries(st.sampled_from(["a", "_id", "_idx", "z"]), st.sampled_from(IDS)))
def test_c_and_python_extract_the_same_id_from_a_document(document):
    raw = bson.encode({"": document})[6:-1]  # at the top level, bson would move `_id` first
    with patch.object(document_lookup, "read_id", lambda _: b""):
        assert read_id(raw) == id_of(raw)
