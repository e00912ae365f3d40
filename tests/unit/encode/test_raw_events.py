"""Events that compiled code has written are, byte for byte, those that Python writes."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from random import Random
from typing import get_args
from unittest.mock import patch

import bson
import pytest
from bson import Binary, DBRef, Decimal128, Int64, ObjectId, Regex, Timestamp
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument
from hypothesis import example, given
from hypothesis import strategies as st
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
from mnc.encode.event import EXISTS, Encoder, with_token
from mnc.encode.hidden_fields import Exclude, Hash, HiddenFields, Redact
from mnc.encode.payloads import payload_writer
from mnc.encode.raw_events import RawEvent, RawEvents, find_defects
from mnc.encode.subject import SubjectTemplate
from mnc.errors import MncError
from mnc.model import Namespace, PayloadForm, ResumeToken, Snapshot
from mnc.mongo import decoding
from mnc.mongo.decoding import decode_reply, documents_as_events

pytest.importorskip("mnc.encode._transcoder", reason="mnc was installed without a compiler")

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
    for form in get_args(PayloadForm)
    for hidden in (HiddenFields(), _HIDDEN)
)

_PARTLY = (*_ENCODERS, Encoder(stream="cs", write=payload_writer("field:a", stream="cs")))
"""Those that decode some events, too."""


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
    """Return what becomes of each event; a text for an error."""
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


def _assert_same(reply, encoder=_ENCODERS[0]):
    with patch("time.time_ns", lambda: 1_797_535_882_000_000_000):  # for Debezium
        with patch.object(decoding, "read_events", lambda *_: []):
            expected = _outcomes(reply, encoder)
        assert _outcomes(reply, encoder) == expected


def _is_written(event, encoder=_ENCODERS[0]):
    """Return whether an event is encoded without decoding it."""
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
def test_messages_are_those_of_python(found, document_id, encoder):
    """A consumer can't tell how an event was written, whatever the document and the settings."""
    _assert_same(_reply(*(_event({"_id": document_id} | it) for it in found)), encoder)


_ODD = (
    {"fullDocument": None},
    {"fullDocument": {"a": 1e16}},
    {"operationType": "drop", EXISTS: True},  # a snapshot follows
    {"operationType": "drop", "clusterTime": 1, "wallTime": 1},  # it can't be encoded
)
_BY_FIELD = Encoder(stream="cs", subject=SubjectTemplate("{stream}.{collection}.{field:a}"))


def _split(events, encoder, **changed):
    """Return the outcome for two collections, with a text for an error."""
    found = demultiplex(
        decode_reply(_reply(*events)).events,
        frontiers={"orders": ResumeToken.before(0, 0), "users": ResumeToken.before(0, 4)},
        home="test",
        operations=lambda _: {"insert", "delete", "drop"},
        **{"encode": encoder.encode, "encode_run": encoder.encode_run, **changed},
    )
    return {name: replace(own, error=str(own.error)) for name, own in found.items()}


@pytest.mark.parametrize("encoder", [*_PARTLY[::4], _ENCODERS[1], _BY_FIELD])
def test_whole_runs_give_the_same_as_single_events(encoder):
    """Whatever is in between: other collections, events from before, and those that end a lane."""
    rng, encoder = Random(0), replace(encoder, has_needed_snapshots=True)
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


def test_everyday_events_are_encoded_in_whole_runs():
    """Otherwise, they would take longer, and nobody would notice."""
    found = _split([_event({}), _event({}, operationType="delete")], _ENCODERS[0], encode=None)
    assert [event.operation for event in found["orders"].events] == ["insert", "delete"]


@pytest.mark.parametrize("encoder", _ENCODERS[::2])
@given(st.lists(st.one_of(st.floats(), st.floats(1e-6, 1e17), st.floats(0, 100)), max_size=20))
@example([sign * 1.5 * 10.0**power for power in range(-8, 18) for sign in (1, -1)] + [1e-5, 1e-4])
def test_doubles_are_those_of_python(encoder, doubles):
    """Each is written with the fewest digits that read as the same number."""
    exact = [round(double, places) for double in doubles for places in (1, 2, 5, 15, 16, 17)]
    halves = [double // 1 / 8 for double in doubles]  # often in the middle between two numbers
    _assert_same(_reply(*(_event({"a": it}) for it in [*doubles, *exact, *halves])), encoder)


_paths = st.lists(st.sampled_from(["a", "b", "c", "d", "e", "0", ""]), min_size=1, max_size=3).map(
    ".".join
)


@given(
    st.dictionaries(st.one_of(_paths, field_names), _usual, max_size=5),
    st.lists(_paths, max_size=3),
    st.lists(st.fixed_dictionaries({"field": _paths, "newSize": st.just(1)}), max_size=1),
    st.sampled_from(_PARTLY),
)
def test_updates_are_those_of_python(updated, removed, truncated, encoder):
    """Their descriptions have paths, which may lead to hidden fields in several ways."""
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
def test_damaged_events_are_refused_like_by_python(rng, document, encoder):
    """Whatever the bytes are, nothing is read beyond them, and nothing else is made of them."""
    _assert_same(damaged(_reply(_event(document), _event(document)), rng), encoder)


@given(st.text('ab#]ä"\\', max_size=200))
def test_quoted_documents_are_those_of_python(text):
    """Whatever the lengths are, because a document is quoted in blocks."""
    encoder = Encoder(stream="cs", write=payload_writer("debezium", stream="cs"))
    assert _is_written(_event({"a": text}), encoder)
    _assert_same(_reply(_event({"a": text})), encoder)


@pytest.mark.parametrize("element", [b"\x05\x00" + bytes(5), b"\x02\x00\x63\0\0\0" + bytes(99)])
def test_there_is_room_for_values_that_grow_most(element):
    array = b"\x04a\x00" + raw_document(*[element] * 30_000)
    event = bson.encode(_event({"_id": 1}) | {"fullDocument": RawBSONDocument(raw_document(array))})
    assert _is_written(event)
    _assert_same(_reply(event))


@given(st.text("ab", max_size=200), st.binary(min_size=1, max_size=100))
def test_hashes_are_those_of_python(text, key):
    """Whatever the lengths are, because a hash is computed in blocks."""
    encoder = Encoder(stream="cs", hidden_fields=HiddenFields.of({"a": Hash(key)}))
    assert _is_written(_event({"a": text}), encoder)
    _assert_same(_reply(_event({"a": text})), encoder)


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
    ],
)
def test_everyday_values_need_no_decoding(value):
    """Otherwise, they would be as slow as without the compiled code, and nobody would notice."""
    event = _event({"_id": value, "value": value})
    for encoder in _ENCODERS:
        assert _is_written(event, encoder)
        _assert_same(_reply(event), encoder)


@pytest.mark.parametrize("operation", ["insert", "update", "replace", "delete"])
def test_every_change_of_a_document_needs_no_decoding(operation):
    """That includes the event of a sharded collection, whose key has more fields."""
    event = _event({}, operationType=operation, documentKey={"country": "CH", "_id": Int64(7)})
    event["_id"] = _TOKEN | {"_typeBits": b"\x82"}
    if operation == "update":
        event["updateDescription"] = {"updatedFields": {"a.0": 1}, "removedFields": ["b"]}
    for encoder in _ENCODERS:
        assert _is_written(event, encoder)
        _assert_same(_reply(event), encoder)


def _deep(levels):
    return {"a": _deep(levels - 1)} if levels else 1


@pytest.mark.parametrize(
    "event",
    [
        _event({"a": raw}) if not isinstance(raw, bytes) else raw
        for raw in (
            float("nan"),
            float("inf"),
            1e16,
            1e-7,
            Regex("a"),
            DBRef("a", 1),
            {"$date": 1},
            datetime(1969, 12, 31, tzinfo=UTC),
            Decimal128("1E+3"),
            _deep(40),
            {str(number): number for number in range(300)},
        )
    ]
    + [
        _event({}, fullDocument=None),
        _event({}, truncated=["fullDocument"]),
        _event({}, operationType="drop"),
        _event({}, wallTime=5),
        _event({}, _id={"_data": "82" * 300}),
        _event({}, ns={"db": "test"}),
        _event({}, documentKey={}),
    ],
)
def test_unusual_events_are_left_to_python(event):
    """The result is the same in the middle of others, which are written all the same."""
    assert not _is_written(event)
    usual = _event({"a": 1})
    reply = _reply(usual, event, usual)
    changes = list(decode_reply(reply).events)
    assert [type(change) is RawEvent for change in changes][::2] == [True, True]
    _assert_same(reply)


@pytest.mark.parametrize(
    ("elements", "defect"),
    [
        ([raw_int(b"a", 1), raw_int(b"a", 2)], "repeated_field"),
        ([raw_string(b"a", b"\xff")], "not_utf8"),
        ([raw_string(b"a", b"\xed\xa0\x80")], "not_utf8"),
        ([raw_string(b"a", b"\xc0\x80")], "not_utf8"),
        ([raw_string(b"a", b"\xf4\x90\x80\x80")], "not_utf8"),
        ([raw_int(b"$date", 1)], "reads_as_type"),
    ],
)
def test_defects_are_found(elements, defect):
    """An operator is told of a document that JSON can't show as it is."""
    before, _, after = bson.encode(_event({"x": 1}))[4:-1].partition(
        b"\x03fullDocument\x00" + bson.encode({"x": 1})
    )
    document = b"\x03fullDocument\x00" + raw_document(*elements)
    (change,) = decode_reply(_reply(raw_document(before, document, after))).events
    assert Counter(found.reason for found in find_defects(change)) == {defect: 1}


def test_a_large_document_of_a_small_event_has_a_short_payload():
    """Numbers that a double can't hold are longer in plain JSON."""
    reply = _reply(_event({"_id": 1, "": [2**53 + 1] * 215}))
    (change,) = decode_reply(reply).events
    event, document = (encoder.encode(change, "orders") for encoder in _ENCODERS[:4:2])
    assert len(event.payload) < 4096 <= len(document.payload)
    _assert_same(reply, _ENCODERS[2])


def test_a_large_event_has_the_same_short_payload():
    """It is what the stream gets if the payload is too large; a large key isn't in it."""
    for size in (3000, 4000, 5000):
        for id_size in (900, 1005, 1015, 1025, 2000):
            event = _event({"_id": "x" * id_size, "text": "x" * size}, to={"db": "a"})
            for encoder in _ENCODERS:
                _assert_same(_reply(event), encoder)


@given(
    st.lists(st.one_of(documents, st.dictionaries(st.sampled_from("abcdef"), _usual)), max_size=4),
    st.one_of(values, scalars),
    st.sampled_from(_ENCODERS),
    st.sampled_from(["82", "82" * 300]),
)
def test_documents_of_a_snapshot_are_those_of_python(found, document_id, encoder, since):
    """They get the token of the snapshot's progress and the time of reading."""
    raws = [bson.encode({"_id": document_id, **document}) for document in found]
    snapshot = Snapshot(since=ResumeToken(since), documents=5, after="a")
    read_at = datetime(2026, 12, 17, 19, 31, 21, 123_456)  # noqa: DTZ001 - as bson decodes dates

    def outcomes():
        outcomes = []
        for document in documents_as_events(Namespace(database="a", collection="b"), raws):
            change = with_token(document, snapshot, read_at=read_at)
            try:
                outcomes.append((encoder.encode(change, "b"), find_defects(document)))
            except MncError as error:
                outcomes.append((str(error), ()))
            assert change["wallTime"] == read_at
        return outcomes

    with patch("time.time_ns", lambda: 1_797_535_882_000_000_000):  # for Debezium
        with patch.object(decoding, "read_events", lambda *_: []):
            expected = outcomes()
        assert outcomes() == expected


def test_an_everyday_document_of_a_snapshot_needs_no_decoding():
    """Otherwise, a snapshot would take several times as long."""
    raws = [bson.encode({"_id": ObjectId(), "text": "x" * size}) for size in (10, 10_000)]
    changes = documents_as_events(Namespace(database="a", collection="b"), raws)
    assert {type(change) for change in changes} == {RawEvent}


def test_fields_can_still_be_read():
    """Code that knows nothing of this sees a mapping like that of any other event."""
    event = _event({"a": 1})
    (change,) = decode_reply(_reply(event)).events
    assert dict(change) == bson.decode(bson.encode(event))
    assert len(change) == len(event)
