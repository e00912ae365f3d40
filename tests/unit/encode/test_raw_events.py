"""The compiled encoder writes the same bytes as Python, and handles all ordinary events."""

import struct
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from random import Random
from typing import get_args
from unittest.mock import patch

import bson
import pytest
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument
from hypothesis import example, given
from hypothesis import strategies as st
from tests.fakes.values import ns
from tests.support.missing import require_compiled_encoder
from tests.unit.encode.bson_values import (
    binaries,
    damaged,
    dates,
    documents,
    field_names,
    numbers,
    raw_document,
    raw_int,
    raw_string,
    scalars,
    texts,
    values,
)

from mnc.capture.demultiplex import demultiplex
from mnc.encode.defects import find_defects
from mnc.encode.event import EXISTS, Encoder
from mnc.encode.header_fields import HeaderField
from mnc.encode.hidden_fields import Exclude, Hash, HiddenFields, Redact
from mnc.encode.needed_images import NeededImages
from mnc.encode.payloads import payload_writer
from mnc.encode.progress_header import with_progress
from mnc.encode.raw_events import RawEvent, RawEvents, backfill_tokens, read_keys
from mnc.encode.snapshot import Document, as_change_event, encode_documents, with_token
from mnc.encode.subject import SubjectTemplate
from mnc.errors import MncError
from mnc.model import Namespace, PayloadForm, ResumeToken, Snapshot, backfill_token_data
from mnc.mongo.decode import decoding
from mnc.mongo.decode.decoding import decode_reply, document_keys, documents_as_events
from mnc.mongo.decode.incremental_decoder import TYPE_NAMES, Span

require_compiled_encoder()

_TOKEN = {"_data": "826B243889000000012B022C0100296E5A100498BCA2B642474D4A9FD50C06D8396E4A0004"}
_HIDDEN = HiddenFields.of(
    {
        "a": Redact(),
        "b.c": Exclude(),
        "c": Hash(b"0123456789abcdef"),
        "d.a": Hash(b"a key of more than 64 characters is hashed itself before it is used"),
        "e": Exclude(),
    }
)
_ENCODERS = tuple(
    Encoder(
        stream="cs",
        write=payload_writer(form, stream="100 %"),
        hidden_fields=hidden,
        has_cloud_event_headers=form != "event" or bool(hidden),
    )
    for form in (*get_args(PayloadForm), "field:a", "field:b.a", "field:c")
    for hidden in (HiddenFields(), _HIDDEN)
)
_BY_FIELD = Encoder(
    stream="cs", subject=SubjectTemplate("{stream}.{collection}.{field:a}.{id}.{field:b.a}")
)
_WITH_HEADERS = Encoder(
    stream="cs", header_fields=tuple(map(HeaderField.parse, ("a", "b.a:X", "_id")))
)
_WITH_INDEX = Encoder(stream="cs", hidden_fields=HiddenFields.of({"a.0": Redact()}))

_ALLOWING = HiddenFields.of({"c": Redact(), "d.a": Exclude()}, included=["a.b", "b.a.c", "c", "d"])
_WITH_ALLOW_LIST = [replace(it, hidden_fields=_ALLOWING) for it in _ENCODERS[::2]]

_PARTLY = (*_ENCODERS, _BY_FIELD, _WITH_HEADERS, _WITH_INDEX, *_WITH_ALLOW_LIST)
"""Includes encoders that leave more events to Python."""


def _event(document, **fields):
    return {
        "_id": _TOKEN,
        "operationType": "insert",
        "clusterTime": Timestamp(1_797_535_881, 1),
        "wallTime": datetime(2026, 12, 17, 19, 31, 21, 120_000, tzinfo=UTC),
        "fullDocument": document,
        "ns": {"db": "test", "coll": "orders"},
        "documentKey": {"_id": document.get("_id", 1)},
        **fields,
    }


def _reply(*events):
    raws = [event if isinstance(event, bytes) else bson.encode(event) for event in events]
    batch = raw_document(*(b"\x03%d\x00%b" % (index, raw) for index, raw in enumerate(raws)))
    return raw_document(b"\x03cursor\x00" + raw_document(b"\x04nextBatch\x00" + batch))


def _outcomes(reply, encoder):
    """Return each event's message and defects, or the error text if it can't be encoded."""
    found = []
    try:
        for change in decode_reply(reply).events:
            try:
                found.append((encoder.encode(change, "orders"), find_defects(change)))
            except MncError as error:
                found.append((str(error), ()))
    except BSONError:
        return "no BSON"
    return found


def _without_compiled_encoder():
    """Decline everything, as the stand-ins for the compiled functions do."""
    declining = dict.fromkeys(["find_documents", "read_events", "read_keys"], lambda *_: [])
    return patch.multiple(decoding, **declining, wrap_documents=lambda *_: b"")


def _assert_same(reply, encoder=_ENCODERS[0]):
    with patch("time.time_ns", lambda: 1_797_535_882_000_000_000):  # for Debezium
        with _without_compiled_encoder():
            expected = _outcomes(reply, encoder)
        assert _outcomes(reply, encoder) == expected


def _is_written(event, encoder=_ENCODERS[0]):
    """Return whether the C encoder handles an event, without falling back to Python."""
    (change,) = decode_reply(_reply(event)).events
    if type(change) is not RawEvent:
        return False
    with patch.object(RawEvents, "decoded", side_effect=AssertionError):
        try:
            encoder.encode(change, "orders")
        except AssertionError:
            return False
    return True


_frequent = st.one_of(numbers, texts, dates, binaries, st.none(), st.booleans())
_usual = st.recursive(
    _frequent,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4), st.dictionaries(field_names, inner, max_size=4)
    ),
    max_leaves=10,
)


@given(
    st.lists(st.one_of(documents, st.dictionaries(st.sampled_from("abcdef"), _usual)), max_size=4),
    st.one_of(values, scalars),
    st.sampled_from(_PARTLY),
)
def test_c_and_python_encoders_produce_identical_messages(found, document_id, encoder):
    """The comparison uses random documents and ids, with all payload formats and hidden fields."""
    _assert_same(_reply(*(_event({"_id": document_id} | it) for it in found)), encoder)


_ODD = (
    {"fullDocument": None},
    {"fullDocument": {"$date": 1}},
    {"truncated": ["fullDocument"]},
    {"operationType": "rename", "to": {"db": "test", "coll": "users"}},
    {"operationType": "drop", EXISTS: True},  # a snapshot follows
    {"operationType": "drop", "clusterTime": 1, "wallTime": 1},  # it can't be encoded
)


def _by_namespace(encoder):
    """Return the arguments `encode` and `encode_run` for collections of the default database."""
    return {
        "encode": lambda change, it: encoder.encode(change, it.collection),
        "encode_run": lambda run, indexes, it, stamp: encoder.encode_run(
            run, indexes, it.collection, stamp
        ),
    }


def _split(events, encoder, **changed):
    """Demultiplex events into two collections, and return the results with errors as text."""
    found = demultiplex(
        decode_reply(_reply(*events)).events,
        frontiers={ns("orders"): ResumeToken.before(0, 0), ns("users"): ResumeToken.before(0, 4)},
        operations=lambda _: {"insert", "delete", "drop"},
        **_by_namespace(encoder) | changed,
    )
    return {it.collection: replace(own, error=str(own.error)) for it, own in found.items()}


@pytest.mark.parametrize("encoder", [*_ENCODERS[:9:4], _ENCODERS[1], _BY_FIELD, _WITH_INDEX])
def test_encoding_events_in_bulk_gives_the_same_result_as_one_by_one(encoder):
    """The input mixes several collections, already published events, drops and invalid events."""
    rng = Random(0)
    for _ in range(150):
        events = [
            _event({"_id": rng.choice([number, f"a.{number}"]), "a": 1})
            | {"_id": {"_data": ResumeToken.before(0, number).data}}
            | {"ns": {"db": "test", "coll": rng.choice(["orders", "users", "others"])}}
            | {"operationType": rng.choice(["insert", "delete", "replace"])}
            | rng.choice([*_ODD, *[{}] * 20])
            for number in range(1, 20)
        ]
        with patch("time.time_ns", int), patch.object(decoding, "_LONG_RUN_BYTES", 700):
            assert _split(events, encoder) == _split(events, encoder, encode_run=None)


_AFTER, _BEFORE = "fullDocument", "fullDocumentBeforeChange"


@pytest.mark.parametrize(
    ("operation", "settings", "documents", "lacks_image"),
    [
        ("delete", ("updateLookup", "whenAvailable"), {_BEFORE: None}, True),
        ("delete", ("updateLookup", "whenAvailable"), {_BEFORE: {"other": 1}}, False),
        ("delete", ("updateLookup", "required"), {"truncated": [_BEFORE]}, True),
        ("delete", ("whenAvailable", "off"), {}, False),
        ("update", ("off", "whenAvailable"), {_BEFORE: None}, True),
        ("update", ("whenAvailable", "off"), {_AFTER: None}, True),
        ("update", ("updateLookup", "whenAvailable"), {_AFTER: None, _BEFORE: None}, True),
        ("update", ("updateLookup", "whenAvailable"), {_AFTER: None, _BEFORE: {"a": 1}}, False),
        ("update", ("updateLookup", "whenAvailable"), {_AFTER: {"a": 1}, _BEFORE: None}, False),
        ("update", ("updateLookup", "off"), {_AFTER: None}, False),
        ("replace", ("off", "whenAvailable"), {_AFTER: {"a": 1}, _BEFORE: None}, False),
    ],
)
def test_both_encoders_flag_an_event_only_if_its_fields_needed_the_missing_image(
    operation, settings, documents, lacks_image
):
    event = _event({}, operationType=operation)
    del event[_AFTER]
    reply, encoder = (
        _reply(event | documents),
        replace(_BY_FIELD, needed_images=NeededImages.of(*settings)),
    )
    ((message, _),) = _outcomes(reply, encoder)
    assert message.lacks_image == lacks_image
    _assert_same(reply, encoder)


def test_ordinary_events_are_encoded_in_bulk():
    """A batch of plain inserts and deletes is encoded by the C extension as a whole.

    A silent fallback to encoding the events one by one would reduce throughput.
    """
    found = _split([_event({}), _event({}, operationType="delete")], _ENCODERS[0], encode=None)
    assert [event.operation for event in found["orders"].events] == ["insert", "delete"]


@pytest.mark.parametrize("encoder", _ENCODERS[:8:2])
@given(st.lists(st.one_of(st.floats(), st.floats(1e-6, 1e17), st.floats(0, 100)), max_size=20))
@example([sign * 1.5 * 10.0**power for power in range(-8, 18) for sign in (1, -1)] + [1e-5, 1e-4])
def test_c_and_python_encoders_format_random_doubles_identically(encoder, doubles):
    """Each double is written with the fewest digits that parse back to the same number."""
    exact = [round(double, places) for double in doubles for places in (1, 2, 5, 15, 16, 17)]
    halves = [double // 1 / 8 for double in doubles]  # often in the middle between two numbers
    _assert_same(_reply(*(_event({"a": it}) for it in [*doubles, *exact, *halves])), encoder)


def _assert_written_like_python(event, encoders=_ENCODERS):
    for encoder in encoders:
        assert _is_written(event, encoder)
        _assert_same(_reply(event), encoder)


def test_c_and_python_encoders_agree_on_doubles_of_every_magnitude():
    """The C encoder writes the same digits as Python for doubles with each possible exponent.

    It converts a double to decimal with a table of powers of ten, so a wrong entry would corrupt
    only the numbers of one magnitude. The test includes powers of two, which are a special case in
    rounding.
    """
    rng = Random(0)
    fractions = [0, 1, 2, 2**52 - 1, *[rng.getrandbits(52) for _ in range(4)]]
    bits = [exponent << 52 | fraction for exponent in range(2048) for fraction in fractions]
    doubles = struct.unpack(f"{len(bits)}d", struct.pack(f"{len(bits)}Q", *bits))
    round_ones = [float(f"{digits}e{power}") for power in range(-324, 309) for digits in (1, -95)]
    _assert_written_like_python(_event({"a": [*doubles, *round_ones]}), _ENCODERS[:4:2])


def test_c_and_python_encoders_agree_on_decimals_of_every_length_and_magnitude():
    rng = Random(0)
    decimals = [
        Decimal128(f"{rng.choice('+-')}{rng.randrange(10**digits)}E{exponent}")
        for digits in range(35)
        for exponent in (-6176, *range(-42, 3), 6111)
    ]
    _assert_written_like_python(_event({"a": decimals}), _ENCODERS[:1])


def test_c_and_python_encoders_agree_on_dates_across_the_whole_bson_range():
    """Both encoders write the same text for random dates, and for dates where the format changes.

    The latter are the dates around the start of the years 0, 1, 1970 and 10000.
    """
    rng = Random(0)
    limits = [-(2**63) + 1, -62_167_219_200_000, -62_135_596_800_000, 0, 253_402_300_800_000]
    near_limits = [limit + offset for limit in limits for offset in (-1, 0, 1)]
    others = [rng.randrange(-(2**bits), 2**bits) for bits in range(30, 64) for _ in range(20)]
    event = _event({"a": [DatetimeMS(ms) for ms in (*near_limits, *others)]})
    _assert_written_like_python(event, _ENCODERS[:8:2])


_reference_fields = st.dictionaries(
    st.sampled_from(["$ref", "$id", "$db", "$other", "a", "c"]),
    st.sampled_from(["text", "text", 1, None, Code("text"), {"a": 1}]),
)


@given(_reference_fields, st.sampled_from(["a", "b", "d", "_id", None]), st.sampled_from(_PARTLY))
def test_c_and_python_encoders_agree_on_documents_that_resemble_a_dbref(fields, name, encoder):
    """Documents with fields such as `$ref` and `$id` give the same message in both encoders.

    PyMongo decodes such a document to a DBRef object instead of a dict. That reorders its fields.
    The C encoder reads raw BSON, so it must leave these cases to Python, or messages would depend
    on whether it is installed.
    """
    _assert_same(_reply(_event({name: fields} if name else fields)), encoder)


_POINTER = b"\x0corg\x00" + raw_string(b"", b"orgs")[2:] + b"\xab" * 12


@pytest.mark.parametrize("payload", ["event", "field:org.$id"])
@pytest.mark.parametrize(
    ("element", "value"),
    [
        (bson.encode({"org": DBRef("orgs", "acme")})[4:-1], "acme"),
        (bson.encode({"org": DBRef("orgs", 7, "crm", name="x")})[4:-1], "7"),
        (bson.encode({"org": {"$id": "acme", "$ref": "orgs"}})[4:-1], "acme"),
        (_POINTER, "ab" * 12),
    ],
    ids=["usual", "further fields", "other order", "DBPointer"],
)
def test_each_path_leads_into_a_dbref(element, value, payload):
    """Spring Data stores references like that, and a query finds them by `org.$id`."""
    encoder = Encoder(
        stream="cs",
        subject=SubjectTemplate("{stream}.{collection}.{tenant:org.$id}.{partition:4:org.$ref}"),
        header_fields=(HeaderField.parse("org.$id:Org"),),
        write=payload_writer(payload, stream="cs"),
    )
    reply = _reply(_event(RawBSONDocument(raw_document(raw_int(b"_id", 1), element))))
    _assert_same(reply, encoder)
    ((message, _),) = _outcomes(reply, encoder)
    assert message.subject.split(".")[2] == value
    assert {f"Org: {value}", "Mnc-Key: orgs"} <= {*message.headers.splitlines()}
    assert payload == "event" or message.payload.strip(b'"') == value.encode()


@given(st.one_of(values, st.text("0af-:s.", max_size=25), st.text("ab.", min_size=60)))
@example("65f0c0ffee65f0c0ffee65F0")
@example("a" * 200)
@example("a" * 201)
@example([2.0**63, -(2.0**63), -0.0, 1e-7])
def test_c_and_python_encoders_agree_on_ids_and_fields_in_subjects_and_headers(value):
    """A subject template can contain a document's `_id` and fields, as in `{id}` and `{field:a}`.

    For arbitrary values, both encoders must produce the same message, including its subject and
    CloudEvents headers.
    """
    event = _event({"_id": value, "a": value, "b": {"a": value}})
    deleted = event | {"fullDocument": None, "fullDocumentBeforeChange": event["fullDocument"]}
    _assert_same(_reply(event, deleted), replace(_BY_FIELD, has_cloud_event_headers=True))


_paths = st.lists(st.sampled_from(["a", "b", "c", "d", "e", "0", ""]), min_size=1, max_size=3).map(
    ".".join
)


@given(
    st.dictionaries(st.one_of(_paths, field_names), _usual, max_size=5),
    st.lists(_paths, max_size=3),
    st.lists(st.fixed_dictionaries({"field": _paths, "newSize": st.just(1)}), max_size=1),
    st.sampled_from(_PARTLY),
)
def test_c_and_python_encoders_agree_on_update_events(updated, removed, truncated, encoder):
    """Both encoders must hide the same excluded or redacted fields in an `updateDescription`.

    The test uses random update paths such as `a.0.b`, which may be a hidden field, its parent or
    its child.
    """
    description = {
        "updatedFields": updated,
        "removedFields": removed,
        "truncatedArrays": truncated,
        "disambiguatedPaths": {path: path.split(".") for path in removed},
    }
    transaction = {"txnNumber": Int64(3), "lsid": {"id": Binary(bytes(16), 4), "uid": b"a"}}
    before = {"fullDocumentBeforeChange": {"_id": 1, **updated}}
    event = _event({"_id": 1, **updated}, operationType="update", updateDescription=description)
    _assert_same(_reply(event, event | before | transaction), encoder)


@given(
    st.randoms(use_true_random=False),
    st.dictionaries(st.sampled_from("abcdef"), _usual),
    st.sampled_from(_PARTLY),
)
def test_c_and_python_encoders_treat_corrupt_bson_identically(rng, document, encoder):
    """For a randomly corrupted reply, both produce the same messages or the same errors."""
    _assert_same(damaged(_reply(_event(document), _event(document)), rng), encoder)


@given(st.text('ab#]ä"\\', max_size=200))
def test_c_and_python_encoders_escape_debezium_document_strings_identically(text):
    """The C encoder escapes text in blocks, so the test varies the text's length."""
    encoder = Encoder(stream="cs", write=payload_writer("debezium", stream="cs"))
    assert _is_written(_event({"a": text}), encoder)
    _assert_same(_reply(_event({"a": text})), encoder)


@pytest.mark.parametrize(
    "element",
    [b"\x05\x00" + bytes(5), b"\x02\x00\x63\0\0\0" + bytes(99), b"\x0b\0\0\0", b"\xff\0"],
)
def test_the_c_encoders_buffer_fits_the_bson_values_that_expand_most_in_json(element):
    """Some BSON values, such as MinKey or a string of NUL bytes, are many times longer as JSON.

    An array of 30,000 such values must not overflow the C encoder's output buffer.
    """
    array = b"\x04a\x00" + raw_document(*[element] * 30_000)
    event = bson.encode(_event({"_id": 1}) | {"fullDocument": RawBSONDocument(raw_document(array))})
    assert _is_written(event)
    _assert_same(_reply(event))


@given(st.text("ab", max_size=200), st.binary(min_size=1, max_size=100))
def test_c_and_python_encoders_hash_hidden_fields_identically(text, key):
    """The hash is computed in blocks, so the test varies the lengths of the value and the key."""
    encoder = Encoder(stream="cs", hidden_fields=HiddenFields.of({"a": Hash(key)}))
    assert _is_written(_event({"a": text}), encoder)
    _assert_same(_reply(_event({"a": text})), encoder)


def _deep(levels):
    return {"a": _deep(levels - 1)} if levels else 1


@pytest.mark.parametrize(
    "value",
    [
        'Zürich 😀 "\\/\b\f\n\r\t\x00\x1f\x7f',
        [1, Int64(2**63 - 1), -(2**31), 0.1, -0.0, 1e15, 0.1 + 0.2, True, None],
        [datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, 999_000, tzinfo=UTC)],
        [Decimal128("12.50"), Decimal128("-0.00"), Decimal128("0.000001"), Timestamp(2**32 - 1, 0)],
        [ObjectId("65f0c0ffee65f0c0ffee65f0"), b"", b"a", b"ab", b"abc", Binary(b"\xff\xfe", 4)],
        [Binary(bytes(range(16)), 4), Binary(bytes(range(16)), 3), 2**53, -(2**53) - 1],
        {"": {"deeper": [[{"a.b": {}}], []]}},
        {"n" * size + end: end + "t" * size + end for size in range(34) for end in ("", "ä", '"')},
        "x" * 100_000,
        "ends with a comma,",
        [float("nan"), float("inf"), -float("inf"), 1e16, 1e-7, 5e-324, 1.7e308],
        [datetime(1960, 5, 1, tzinfo=UTC), DatetimeMS(-(2**63)), DatetimeMS(2**63 - 1)],
        [Decimal128(it) for it in ("1E+3", "1E-9", "NaN", "-Infinity", "0." + "3" * 34)],
        [DBRef("shops", 1), DBRef("shops", ObjectId(bytes(12)), "other", name="Zürich")],
        {"$schema": "draft-07", "properties": {"title": "a", "$ref": "#/a"}},
        [Regex('^"ä"', "xi"), Code("f()"), Code("f()", {"a": 1}), MinKey(), MaxKey()],
        Binary(b"old", 2),
        _deep(99),
        {f"user{number}": number for number in range(5000)},
    ],
    ids=lambda value: repr(value)[:20],
)
def test_the_c_encoder_handles_ordinary_values_without_falling_back_to_python(value):
    """A fallback would produce the same output, so the slowdown would otherwise go unnoticed."""
    _assert_written_like_python(_event({"_id": value, "a": value, "value": value}))


@pytest.mark.parametrize(
    "element",
    [
        b"\x06a\0",
        b"\x0e" + raw_string(b"a", b"symbol")[1:],
        b"\x0c" + raw_string(b"a", b"pointer")[1:] + bytes(12),
        b"\x0ba\0pattern\0zxii\0",
    ],
)
def test_the_c_encoder_handles_deprecated_bson_types(element):
    """PyMongo can't write undefined, symbols and DBPointers, but old databases contain them."""
    event = _event({"_id": 1}) | {"fullDocument": RawBSONDocument(raw_document(element))}
    _assert_written_like_python(event, _ENCODERS[:8:2])
    for encoder in _PARTLY:
        _assert_same(_reply(event), encoder)


@pytest.mark.parametrize(
    "value",
    ["CH", "Zürich 1", "", 7, 7.0, 0.5, True, None, Binary(bytes(16), 4), {"x": 1, "y": ["z"]}],
)
def test_the_c_encoder_handles_subjects_that_contain_document_fields(value):
    """A subject template with a placeholder such as `{field:a}` needs no fallback to Python.

    The C encoder produces the same message as the Python encoder for each type of field value.
    """
    _assert_written_like_python(_event({"a": value, "b": [{"a": 1}]}), [_BY_FIELD])


_UPDATE = {
    "operationType": "update",
    "updateDescription": {"updatedFields": {}, "removedFields": [], "truncatedArrays": []},
}
_TRUNCATED = [{"field": "a", "newSize": 1}, {"field": "e", "newSize": 0}]


@pytest.mark.parametrize(
    "fields",
    [
        _UPDATE | {"fullDocument": None},
        _UPDATE | {"fullDocumentBeforeChange": None},
        _UPDATE | {"updateDescription": {"updatedFields": {}, "truncatedArrays": _TRUNCATED}},
        {"txnNumber": Int64(3), "lsid": {"id": Binary(bytes(range(16)), 4), "uid": b"a"}},
        {"_id": {"_data": "82" * 300}, "padding": "x" * 5000},
    ],
    ids=["deleted document", "expired pre-image", "truncated arrays", "transaction", "long token"],
)
def test_the_c_encoder_handles_common_event_variants_without_falling_back_to_python(fields):
    """Events with a null pre- or post-image, for example, don't need the slower Python encoder.

    The same applies to truncated arrays, transactions and long resume tokens, and the output must
    equal Python's.
    """
    _assert_written_like_python(_event({"a": 1}) | fields, [*_ENCODERS, _BY_FIELD])


def test_the_c_encoder_handles_an_event_whose_wall_time_was_removed_by_a_pipeline():
    event = _event({"a": 1})
    del event["wallTime"]
    _assert_written_like_python(event)


@pytest.mark.parametrize("operation", ["insert", "update", "replace", "delete"])
def test_the_c_encoder_handles_inserts_updates_replaces_and_deletes(operation):
    """The events come from a sharded collection, so `documentKey` also contains the shard key."""
    event = _event({}, operationType=operation, documentKey={"country": "CH", "_id": Int64(7)})
    event["_id"] = _TOKEN | {"_typeBits": b"\x82"}
    if operation == "update":
        event["updateDescription"] = {"updatedFields": {"a.0": 1}, "removedFields": ["b"]}
    for encoder in _ENCODERS:
        assert _is_written(event, encoder)
        _assert_same(_reply(event), encoder)


@pytest.mark.parametrize(
    "event",
    [
        _event({"a": {"$date": 1}}),
        _event({"a": {"$id": 1, "$ref": "shops"}}),
        _event({"a": Decimal128.from_bid(b"\xff" * 14 + b"\x41\x30")}),  # more than 34 digits
        _event({"a": _deep(120)}),
        _event({}, truncated=["fullDocument"]),
        _event({}, operationType="drop"),
        _event({}, wallTime=5),
        _event({}, ns={"db": "test"}),
        _event({}, documentKey={}),
    ],
)
def test_unusual_events_fall_back_to_the_python_encoder(event):
    """The neighbouring events stay on the C fast path, and the output matches pure Python's."""
    assert not _is_written(event)
    usual = _event({"a": 1})
    reply = _reply(usual, event, usual)
    changes = list(decode_reply(reply).events)
    assert [type(change) is RawEvent for change in changes][::2] == [True, True]
    _assert_same(reply)


def _update(**parts):
    return _UPDATE | {"updateDescription": {"updatedFields": {}, **parts}}


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"lsid": "text"}, id="session that isn't a document"),
        pytest.param({"updateDescription": {}}, id="insert with an empty description"),
        pytest.param(_update(removedFields=7), id="removed fields that aren't an array"),
        pytest.param(_update(removedFields=[{"field": "e"}]), id="document as a removed field"),
        pytest.param(
            _update(disambiguatedPaths={"b": {"c": 1}}), id="document as a disambiguated path"
        ),
        pytest.param(
            _update(disambiguatedPaths=DBRef("shops", 1, e=1)), id="DBRef as disambiguated paths"
        ),
        pytest.param({"fullDocument.a": 1}, id="dotted name in the event"),
        pytest.param({"0": {"fullDocument": {"a": 1}}}, id="index as a name in the event"),
        pytest.param(_update(**{"updatedFields.a": 1}), id="dotted name in the description"),
        pytest.param(
            _UPDATE | {"updateDescription": [{"updatedFields": {"a": 1}}]},
            id="array as the description",
        ),
    ],
)
def test_c_and_python_encoders_agree_on_events_reshaped_by_a_pipeline(fields):
    """Both encoders give the same result for malformed events, such as a numeric `removedFields`.

    MongoDB never emits such events, but a `$set` in a user's pipeline can give any field any value.
    """
    for encoder in _ENCODERS:
        _assert_same(_reply(_event({"a": 1}) | fields), encoder)


def test_a_string_in_an_updates_truncated_arrays_list_is_accepted_as_a_field_path():
    """MongoDB lists the arrays that an update has shortened as `{field, newSize}` documents.

    A user's pipeline may reduce each entry to the field's path, which must not make encoding fail.
    """
    event = _event({}) | _update(truncatedArrays=["e", "f"])
    _assert_written_like_python(event, [Encoder(stream="cs", hidden_fields=_HIDDEN)])


def test_c_and_python_encoders_agree_on_the_subject_if_all_document_fields_are_excluded():
    """Both encoders build the same subject if field exclusions leave `fullDocument` empty.

    The subject template contains `{field:f}`, and only the event's pre-image has a field `f`.
    """
    event = _event({"e": 1}, fullDocumentBeforeChange={"f": "CH"})
    subject = SubjectTemplate("{stream}.{collection}.{field:f}")
    _assert_same(_reply(event), Encoder(stream="cs", subject=subject, hidden_fields=_HIDDEN))


@pytest.mark.parametrize("odd", [{"fullDocument": {"$date": 1}}, {"operationType": "drop"}])
def test_only_the_unusual_event_in_a_batch_falls_back_to_python(odd):
    """If the whole batch fell back, one such event in a hundred would double the CPU time."""
    events = [_event({"a": 1})] * 5
    events = [*events, _event({}) | odd, *events]
    encoder, in_python = _ENCODERS[0], []

    def encode(change, namespace):
        in_python.append(change)
        return encoder.encode(change, namespace.collection)

    with patch.object(decoding, "decode_run", wraps=decoding.decode_run) as decode_run:
        assert len(_split(events, encoder, encode=encode)["orders"].events) == len(events)
    ((_, span),) = [call.args for call in decode_run.call_args_list]
    assert span.end - span.begin < 2 * len(bson.encode(events[0]))
    assert len(in_python) == 1


@pytest.mark.parametrize(
    ("elements", "defect"),
    [
        ([raw_int(b"%d" % (number % 100), 1) for number in range(101)], "repeated_field"),
        ([raw_int(b"a", 1), raw_int(b"a", 2)], "repeated_field"),
        ([raw_string(b"a", b"\xff")], "not_utf8"),
        ([raw_string(b"a", b"\xed\xa0\x80")], "not_utf8"),
        ([raw_string(b"a", b"\xc0\x80")], "not_utf8"),
        ([raw_string(b"a", b"\xf4\x90\x80\x80")], "not_utf8"),
        *[([raw_int(name.encode(), 1)], "reads_as_type") for name in sorted(TYPE_NAMES)],
    ],
)
def test_duplicate_fields_invalid_utf8_and_reserved_field_names_are_detected(elements, defect):
    """JSON can't represent such documents faithfully, so they are reported to the operator."""
    before, _, after = bson.encode(_event({"x": 1}))[4:-1].partition(
        b"\x03fullDocument\x00" + bson.encode({"x": 1})
    )
    document = b"\x03fullDocument\x00" + raw_document(*elements)
    (change,) = decode_reply(_reply(raw_document(before, document, after))).events
    assert Counter(found.reason for found in find_defects(change)) == {defect: 1}


def test_c_and_python_encoders_agree_on_an_event_that_is_large_only_in_plain_json():
    """An event of 4096 bytes or more also gets a short fallback payload, in case NATS rejects it.

    This event is below that size as Extended JSON, but above it with NATS_PAYLOAD=document, which
    puts big integers in quotes. Both encoders must measure the format that is published.
    """
    reply = _reply(_event({"_id": 1, "": [2**53 + 1] * 215}))
    (change,) = decode_reply(reply).events
    event, document = (encoder.encode(change, "orders") for encoder in _ENCODERS[:4:2])
    assert len(event.payload) < 4096 <= len(document.payload)
    _assert_same(reply, _ENCODERS[2])


def test_c_and_python_encoders_agree_on_the_shortened_payload_of_a_large_event():
    """A large event also gets a fallback payload without the document, in case NATS rejects it.

    The test uses sizes around two thresholds: the event size from which that payload is produced,
    and the `_id` size from which the payload omits the id too.
    """
    for size in (3000, 4000, 5000):
        for id_size in (900, 1005, 1015, 1025, 2000):
            event = _event({"_id": "x" * id_size, "text": "x" * size}, to={"db": "a"})
            for encoder in _ENCODERS:
                _assert_same(_reply(event), encoder)


@given(
    st.lists(st.one_of(documents, st.dictionaries(st.sampled_from("abcdef"), _usual)), max_size=4),
    st.one_of(values, scalars),
    st.sampled_from(_PARTLY),
    st.sampled_from(["82", "82" * 300]),
)
def test_c_and_python_encoders_agree_on_snapshot_documents(found, document_id, encoder, since):
    """The C encoder produces the same snapshot messages as Python, both in batches and one by one.

    A snapshot encodes documents in batches, whereas `mnc verify` encodes them one by one.
    """
    raws = [bson.encode({"_id": document_id, **document}) for document in [*found, {}]]
    snapshot = Snapshot(since=ResumeToken(since), documents=5, after="a")

    def one_by_one():
        events = []
        for number, document in enumerate(_as_events(raws)):
            progress = snapshot._replace(documents=6 + number, after=str(number))
            change = with_token(document, progress, read_at=_READ_AT)
            events.append(with_progress(encoder.encode(change, "b"), progress))
        return events

    with _without_compiled_encoder():
        expected = one_by_one()
    assert one_by_one() == expected
    assert _encode_chunk(_as_events(raws), encoder, snapshot) == expected


_NAMESPACE = Namespace(database="a", collection="b")
_READ_AT = datetime(2026, 12, 17, 19, 31, 21, 123_456)  # noqa: DTZ001 - as bson decodes dates


def _array(raws):
    array = b"".join(b"\x03%d\x00%b" % each for each in enumerate(raws))
    return array, Span(0, len(array))


def _as_events(raws):
    return documents_as_events(_NAMESPACE, *_array(raws))


@given(st.lists(values, max_size=4))
def test_c_and_python_derive_the_same_snapshot_keys_from_document_ids(ids):
    """A snapshot key is a document's `_id` in the serialised form that a position stores.

    An interrupted snapshot resumes after the key of the last document that it published.
    """
    raws = [bson.encode({"_id": document_id, "a": 1}) for document_id in ids]
    array, span = _array(raws)
    with _without_compiled_encoder():
        assert read_keys(array, *span) == document_keys(array, span)


@pytest.mark.parametrize("first", [1, 0xFFFF_FF80, 16**12 - 300, 16**12 - 299])
def test_c_and_python_generate_the_same_tokens_for_snapshot_and_rewind_events(first):
    """Messages from a snapshot or `mnc rewind` get synthetic resume tokens, which contain a hash.

    The test varies the length of the hashed text, to cover every offset in a SHA-256 block.
    """
    since, text = ResumeToken(_TOKEN["_data"]), "".join(map(chr, range(32, 332)))
    lasts = [text[:length] for length in range(150)] + ["8" * length for length in range(150)]
    assert backfill_tokens(since, first, lasts) == [
        backfill_token_data(since, count, last) for count, last in enumerate(lasts, first)
    ]


def _encode_chunk(changes, encoder, snapshot):
    return encode_documents(
        [Document(change, str(number)) for number, change in enumerate(changes)],
        snapshot,
        _NAMESPACE,
        read_at=_READ_AT,
        **_by_namespace(encoder),
    ).events


def test_only_the_unusual_documents_of_a_snapshot_fall_back_to_python():
    """The C encoder leaves a document that it can't handle, such as one with `$date`, to Python.

    The other 59 documents of the batch must stay in C, or the snapshot would be several times
    slower.
    """
    raws = [bson.encode({"_id": number, "text": "x" * 100_000}) for number in range(60)]
    raws[7] = bson.encode({"_id": 7, "a": {"$date": 1}})
    with patch.object(decoding, "decode_documents", wraps=decoding.decode_documents) as decode:
        changes = _as_events(raws)
        assert len(_encode_chunk(changes, _ENCODERS[0], Snapshot(ResumeToken("82")))) == len(raws)
    assert [call.args[0] for call in decode.call_args_list] == [[raws[7]]]


def test_c_and_python_encoders_agree_on_a_snapshot_chunk_of_several_megabytes():
    """One document in a snapshot's batch is too large for the C encoder, and is left to Python.

    The messages must still come out in the order of the documents.
    """
    sizes = [300_000] * 4 + [5_000_000] + [10] * 3
    raws = [bson.encode({"_id": number, "a": "x" * size}) for number, size in enumerate(sizes)]
    snapshot = Snapshot(ResumeToken("82"))
    with _without_compiled_encoder():
        expected = _encode_chunk(_as_events(raws), _ENCODERS[0], snapshot)
    assert len(expected) == len(raws)
    assert _encode_chunk(_as_events(raws), _ENCODERS[0], snapshot) == expected


@pytest.mark.parametrize("added", [{}, {"tenant": 1}, {"fullDocument": None}])
def test_the_c_encoder_handles_snapshot_documents_that_passed_through_a_pipeline(added):
    """To apply the user's pipeline, a snapshot has MongoDB wrap each document in an event.

    Unlike real change events, these have no resume token. The C encoder must still encode them
    without falling back to Python.
    """
    reply = _reply(as_change_event(_NAMESPACE, {"_id": 1, "a": "x" * 5000}) | added)
    snapshot = Snapshot(ResumeToken("82"))
    for encoder in _ENCODERS:
        with _without_compiled_encoder():
            expected = _encode_chunk(decode_reply(reply).events, encoder, snapshot)
        with patch.object(RawEvents, "decoded", side_effect=AssertionError):
            assert _encode_chunk(decode_reply(reply).events, encoder, snapshot) == expected


def test_an_undecoded_event_can_be_read_like_a_dict():
    """Change events are kept as raw BSON, so that the C encoder can process them without decoding.

    Python code that reads such an event sees the same fields as in a decoded one.
    """
    event = _event({"a": 1})
    (change,) = decode_reply(_reply(event)).events
    assert dict(change) == bson.decode(bson.encode(event))
    assert len(change) == len(event)


@pytest.mark.parametrize(
    ("value", "header"),
    [
        ("order.paid", "order.paid"),
        ("007", "007"),
        (True, "true"),
        (ObjectId("a" * 24), "a" * 24),
        (" 5 % für", "%205%20%25%20f%C3%BCr"),
        ("x\r\nAdded: 1", "x%0D%0AAdded:%201"),
        ("Nats-Rollup:all", "Nats%2DRollup:all"),
        ("KV-Operation", "KV%2DOperation"),
        pytest.param("x" * 512, "x" * 512, id="longest"),
        pytest.param("ü" * 86, None, id="too long when encoded"),
        *((it, None) for it in (None, "", {"a": 1}, ["x"])),
    ],
)
def test_a_field_becomes_at_most_one_header_line(value, header):
    reply = _reply(_event({"a": value}))
    _assert_same(reply, _WITH_HEADERS)
    ((event, _),) = _outcomes(reply, _WITH_HEADERS)
    assert event.headers == (f"a: {header}\r\n" if header else "")


@given(scalars)
def test_header_fields_of_any_type_are_written_like_in_python(value):
    _assert_same(_reply(_event({"_id": 1, "a": value, "b": {"a": value}})), _WITH_HEADERS)
