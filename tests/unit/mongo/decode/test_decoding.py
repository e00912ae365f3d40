"""Lazy, chunked BSON decoding gives the same result as `bson`, and reports defective documents.

A chunk that is decoded in one call is a *run*. A *defect* is something that JSON can't represent
faithfully, such as a duplicate field name or invalid UTF-8.
"""

import math
import random
import struct
import sys
import tracemalloc

import bson
import pytest
from bson import Binary, Code, DBRef
from bson.errors import BSONError
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.encode.bson_values import (
    DECODED_LIKE_CAPTURE,
    damaged,
    documents,
    raw_document,
    raw_int,
    raw_old_binary,
    raw_string,
)

from mnc.encode.bson_json import to_extended_json
from mnc.encode.defects import find_defects
from mnc.mongo.decode.decoding import decode, decode_documents, decode_reply
from mnc.mongo.decode.incremental_decoder import RUN_BYTES, IncrementalDecoder, replacements

_TOKEN = {"_data": "82"}


def _reply(events):
    """Return a reply as MongoDB writes it."""
    cursor = {"nextBatch": events, "postBatchResumeToken": _TOKEN, "id": 7, "ns": "test.$cmd"}
    return bson.encode({"cursor": cursor, "ok": 1.0, "operationTime": bson.Timestamp(1, 1)})


@given(st.lists(documents, max_size=5))
def test_lazily_decoded_events_equal_eagerly_decoded_events(events):
    """The events have the same order and values as when the whole reply is decoded at once."""
    raw = _reply(events)
    reply = decode_reply(raw)
    assert reply.fields == decode(_reply([]))
    assert len(reply.events) == len(events)
    decoded = list(reply.events)
    assert repr(decoded) == repr(decode(raw)["cursor"]["nextBatch"])
    assert {type(event) for event in decoded} <= {dict}


@pytest.mark.parametrize("before", [{}, {"ok": 1.0}])
@pytest.mark.parametrize("in_cursor", [{}, {"id": 7}, {"otherBatch": [{"a": 1}]}])
def test_the_event_batch_is_found_regardless_of_the_field_order_in_a_reply(before, in_cursor):
    def reply(events):
        return {**before, "cursor": {**in_cursor, "nextBatch": events, "ns": "a.b"}, "last": 1}

    fields, events = decode_reply(bson.encode(reply([{"_id": 1}, {"_id": 2}])))
    assert (fields, list(events)) == (reply([]), [{"_id": 1}, {"_id": 2}])


@pytest.mark.parametrize(
    ("count", "text_bytes", "runs"), [(1, 3 * RUN_BYTES, 1), (100, 100_000, 3), (3000, 300, 1)]
)
def test_events_are_decoded_a_few_at_a_time(count, text_bytes, runs):
    """Iterating over a reply's events needs little memory in addition to the raw reply."""
    raw = _reply([{"_id": number, "text": "x" * text_bytes} for number in range(count)])
    size_bytes = len(raw)
    tracemalloc.start()
    try:
        events = decode_reply(raw).events
        assert len(events) == count
        numbers = [event["_id"] for event in events]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert numbers == list(range(count))
    assert peak_bytes < size_bytes / count + runs * RUN_BYTES


def _of(*events):
    """Return a reply with events in BSON."""
    batch = b"".join(b"\x03%d\x00%b" % place for place in enumerate(events))
    return raw_document(
        b"\x03cursor\x00" + raw_document(b"\x04nextBatch\x00" + raw_document(batch))
    )


def _insert(*elements):
    document = b"\x03fullDocument\x00" + raw_document(raw_int(b"_id", 1), *elements)
    return raw_document(raw_string(b"operationType", b"insert"), document)


_GOOD = _insert(raw_int(b"size", 1))
_TWICE = _insert(raw_int(b"size", 1), raw_int(b"size", 2))


def test_only_the_start_of_a_long_reply_is_checked_for_duplicate_fields(monkeypatch):
    """Searching BSON for repeated field names is slow, so mnc samples the first events of a reply.

    If the sample has a repeated name, the rest of MongoDB's reply is checked too.
    """
    encoded = []
    encode = bson.encode

    def noting(document):
        encoded.append(document)
        return encode(document)

    monkeypatch.setattr(bson, "encode", noting)
    assert not any(map(find_defects, decode_reply(_of(*[_GOOD] * 5000)).events))
    assert len(encoded) < 50
    found = map(find_defects, decode_reply(_of(_TWICE, *[_GOOD] * 5000, _TWICE)).events)
    assert sum(map(bool, found)) == 2


def test_an_event_with_a_malformed_subtype_2_binary_is_decoded():
    """MongoDB stores such legacy binary values, although PyMongo's decoder rejects them."""
    old = _insert(raw_old_binary(b"data", b"abc"))
    events = list(decode_reply(_of(_GOOD, old, _GOOD)).events)
    assert [event["fullDocument"].get("data") for event in events] == [
        None,
        Binary(b"abc", 2),
        None,
    ]
    assert not any(map(find_defects, events))


def test_duplicate_fields_and_invalid_utf8_are_reported_per_document():
    """A snapshot decodes several documents together, but flags only the defective ones."""
    raws = [
        raw_document(raw_int(b"a", 1)),
        raw_document(raw_int(b"a", 1), raw_int(b"a", 2)),
        raw_document(raw_string(b"a", b"\xff")),
    ]
    assert [(document, set(defects)) for document, defects in decode_documents(raws)] == [
        ({"a": 1}, set()),
        ({"a": 2}, {"repeated_field"}),
        ({"a": "\ufffd"}, {"not_utf8"}),
    ]


_MANY = 200_000

_LARGE = {
    "fields": lambda: {f"field{number}": number for number in range(_MANY)},
    "numbers": lambda: {"list": list(range(_MANY))},
    "numbers of two sizes": lambda: {"list": [12_560, 0.5, 1 << 40] * (_MANY // 3)},
    "arrays": lambda: {"list": [[number, [1]] for number in range(_MANY // 2)]},
    "documents": lambda: {"list": [{"a": number, "b": [None]} for number in range(_MANY // 2)]},
    "deep": lambda: {
        "a": {"b": {"c": [{"d": "x" * 100} for _ in range(_MANY // 10)], "e": 1}, "f": 2}
    },
    "mixed": lambda: {
        "list": [{}, [], {"a": list(range(_MANY))}, "end"],
        "h": {"i": 1},
        "j": [0.5],
    },
    "scope": lambda: {"code": Code("f", {"a": {"b": list(range(_MANY))}, "c": None})},
}
"""The values are factories, because building all these documents takes a second."""


def _decode(raw, run_bytes=RUN_BYTES):
    return IncrementalDecoder(raw, run_bytes).document(0, len(raw))


@pytest.fixture
def decoded_sizes(monkeypatch):
    """Record how much `bson` decodes at once."""
    sizes = []
    decode = bson.decode

    def noting(data, options):
        sizes.append(len(data))
        return decode(data, options)

    monkeypatch.setattr(bson, "decode", noting)
    return sizes


@pytest.mark.parametrize("name", _LARGE)
@pytest.mark.slow
def test_a_large_document_is_decoded_in_chunks(name, decoded_sizes):
    """Decoding a huge BSON document in one call would hold the GIL and stall other threads.

    So each call to `bson.decode` gets about one chunk (RUN_BYTES) at most. The result has the same
    fields in the same order.
    """
    raw = bson.encode(_LARGE[name]())
    assert len(raw) > 2 * RUN_BYTES
    assert bson.encode(_decode(raw)) == raw
    assert max(decoded_sizes) < RUN_BYTES + 1000


@pytest.mark.parametrize("name", ["numbers of two sizes", "documents"])
@pytest.mark.slow
def test_decoding_a_long_array_makes_no_python_call_per_element(name):
    """Looping over every element in Python would delay other collections."""
    raw, steps = bson.encode(_LARGE[name]()), 0

    def count(*_):
        nonlocal steps
        steps += 1

    sys.setprofile(count)
    try:
        _decode(raw)
    finally:
        sys.setprofile(None)
    assert steps < 10_000


def test_a_document_within_the_chunk_size_is_decoded_in_one_call(decoded_sizes):
    """`mnc` decodes large BSON documents in chunks, but doesn't split one that fits a chunk."""
    raw = bson.encode({"text": "x" * (RUN_BYTES - 16)})
    assert len(raw) == RUN_BYTES
    _decode(raw)
    assert decoded_sizes == [RUN_BYTES]


@given(documents)
def test_chunked_decoding_gives_the_same_result_for_any_chunk_size(document):
    """The result equals that of `bson.decode` for random documents with all BSON types."""
    raw = bson.encode(document)
    expected = bson.decode(raw, DECODED_LIKE_CAPTURE)
    for run_bytes in (0, 1, 30):
        decoded = _decode(raw, run_bytes)
        assert repr(decoded) == repr(expected)
        assert to_extended_json(decoded) == to_extended_json(expected)


_UNDEFINED = b"\x06a\x00"
_SYMBOL = b"\x0eb\x00\x02\x00\x00\x00s\x00"
_POINTER = b"\x0cc\x00\x02\x00\x00\x00d\x00" + b"o" * 12
_REFERENCE = (raw_int(b"n", 1), raw_string(b"$ref", b"users"), raw_int(b"$id", 7))


@pytest.mark.parametrize(
    "raw",
    [
        raw_document(_UNDEFINED, _SYMBOL, _POINTER, b"\x08e\x00\x01"),
        raw_document(raw_int(b"a", 1), raw_int(b"b", 2), raw_int(b"a", 3)),
        raw_document(
            b"\x04a\x00" + raw_document(raw_int(b"0", 1), raw_int(b"0", 2), raw_int(b"", 3))
        ),
        raw_document(b"\x03a\x00" + raw_document(*_REFERENCE)),
        raw_document(b"\x03a\x00" + raw_document(*_REFERENCE, raw_string(b"$db", b"crm"))),
        raw_document(b"\x03a\x00" + raw_document(*_REFERENCE, b"\x0a$db\x00")),
        raw_document(b"\x03a\x00" + raw_document(*_REFERENCE, raw_int(b"$db", 1))),
        raw_document(b"\x03a\x00" + raw_document(raw_int(b"$ref", 1), raw_int(b"$id", 2))),
        raw_document(*_REFERENCE),
        raw_document(raw_string(b"a", b"b\x00c"), b"\x0bd\x00e\x00im\x00"),
        raw_document(b"\x01a\x00" + struct.pack("<Q", 0xFFF8_0000_0000_1234)),
        raw_document(b"\x13a\x00" + b"\xff" * 16, b"\x13b\x00" + b"\x00" * 15 + b"\x7e"),
    ],
    ids=[
        "deprecated types",
        "repeated field",
        "array with wrong names",
        "reference",
        "reference to a database",
        "reference to no database",
        "no reference: database",
        "no reference: collection",
        "whole document",
        "zeros",
        "another NaN",
        "decimals",
    ],
)
def test_chunked_decoding_matches_pymongo_for_unusual_bson(raw):
    """`mnc` decodes large documents piece by piece, which must give the same result as PyMongo.

    That includes BSON that PyMongo itself never writes, but other drivers do.
    """
    expected = bson.decode(raw, DECODED_LIKE_CAPTURE)
    for run_bytes in (0, 1, 20):
        decoded = _decode(raw, run_bytes)
        assert repr(decoded) == repr(expected)
        assert to_extended_json(decoded) == to_extended_json(expected)


@pytest.mark.parametrize("run_bytes", [0, 1, RUN_BYTES])
def test_invalid_utf8_is_replaced_and_counted(run_bytes):
    """MongoDB accepts arbitrary bytes in strings, field names and regular expressions."""
    scope = raw_document(raw_string(b"t", b"\xff"))
    code = struct.pack("<i", 2) + b"f\x00" + scope
    raw = raw_document(
        raw_string(b"t", b"a\xffb"),
        b"\x03n\xffme\x00" + raw_document(raw_string(b"n\xff", b"x")),
        b"\x04l\x00" + raw_document(raw_string(b"0", b"\xed\xa0\x80")),
        b"\x0br\x00\xff\x00i\x00",
        b"\x0fc\x00" + struct.pack("<i", len(code) + 4) + code,
    )
    decoder, before = IncrementalDecoder(raw, run_bytes), replacements()
    assert decoder.document(0, len(raw)) == {
        "t": "a\ufffdb",
        "n\ufffdme": {"n\ufffd": "x"},
        "l": ["\ufffd" * 3],
        "r": bson.Regex("\ufffd", "i"),
        "c": Code("f", {"t": "\ufffd"}),
    }
    assert replacements() > before


@pytest.mark.parametrize("data", [b"", b"abc", b"\x09\x00\x00\x00abc"])
def test_a_malformed_subtype_2_binary_keeps_its_bytes(data):
    """Subtype 2 has an inner length. MongoDB doesn't check it, but PyMongo rejects a wrong one."""
    binary = raw_old_binary(b"b", data)
    raw = raw_document(b"\x03a\x00" + raw_document(binary), b"\x04l\x00" + raw_document(binary))
    with pytest.raises(BSONError):
        bson.decode(raw)
    kept = Binary(data, 2)
    assert _decode(raw) == {"a": {"b": kept}, "l": [kept]}


def test_duplicate_and_reserved_field_names_are_detected_in_nested_documents():
    """`mnc` flags documents that JSON can't represent faithfully, however deep the offending field.

    For example, a consumer would read a field named `$date` as an Extended JSON date. The `$ref`
    and `$id` of a real DBRef are not flagged.
    """
    twice = raw_document(raw_int(b"a", 1), raw_int(b"a", 2))
    inner = {
        "document": b"\x03d\x00" + twice,
        "array": b"\x04d\x00" + raw_document(b"\x03x\x00" + twice),
        "scope": b"\x0fd\x00"
        + struct.pack("<i", 10 + len(twice))
        + raw_string(b"", b"f")[2:]
        + twice,
    }
    for raw in (twice, *map(raw_document, inner.values())):
        decoder = IncrementalDecoder(raw, 0)
        decoder.document(0, len(raw))
        assert decoder.defects == {"repeated_field"}
    raw = raw_document(b"\x03a\x00" + raw_document(raw_string(b"$date", b"yesterday")))
    decoder = IncrementalDecoder(raw, 0)
    assert decoder.document(0, len(raw)) == {"a": {"$date": "yesterday"}}
    assert decoder.defects == {"reads_as_type"}
    raw = bson.encode({"a": [1, {"b": DBRef("users", 1)}], "c": Code("f", {"x": 1})})
    decoder = IncrementalDecoder(raw, 0)
    decoder.document(0, len(raw))
    assert not decoder.defects


def test_a_document_at_mongodbs_maximum_nesting_depth_can_be_decoded():
    """200 levels fit within Python's recursion limit, even if each value is decoded separately."""
    deep = {"v": 1}
    for _ in range(200):
        deep = {"v": deep}
    raw = bson.encode(deep)
    assert _decode(raw, 0) == deep


def test_corrupt_bson_raises_only_bson_error():
    """Randomly corrupted input either decodes or raises BSONError, and never hangs the decoder."""
    document = {"a": {"b": [1, "x", b"y", None, {"c": math.pi}]}, "d": bson.Regex("e", "i")}
    raw = bson.encode(document | {"f": Code("g", {"h": "i"}), "j": Binary(b"k", 2)})
    reply = _reply([{"a": number, "b": "text"} for number in range(20)])
    rng = random.Random(5)
    refused = 0
    for number in range(6000):
        try:
            _decode(damaged(raw, rng), number % 3)
            list(decode_reply(damaged(reply, rng)).events)
        except BSONError:
            refused += 1
    assert 3000 < refused < 6000
