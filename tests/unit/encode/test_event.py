"""Events: from a decoded change event to the message that the stream stores, or a dead letter."""

import hashlib
import json
import math
import sys
from datetime import UTC, datetime
from typing import get_args

import bson
import pytest
from bson import Binary, Code, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import event
from tests.unit.encode.bson_values import DECODED_LIKE_CAPTURE, values

from mnc.encode.bson_json import from_millis, rfc3339, to_plain_json
from mnc.encode.dead_letter import CAUSE_HEADER, ERROR_HEADER, SUBJECT_HEADER, dead_letter
from mnc.encode.event import EXISTS, Encoder, EventUnencodableError, token_of
from mnc.encode.headers import decode_headers
from mnc.encode.payload_reference import (
    PAYLOAD_HEADER,
    PayloadReference,
    read_reference,
    with_reference,
)
from mnc.encode.payloads import SHORTENED_FROM_BYTES, PayloadWriter, payload_writer
from mnc.encode.subject import SubjectTemplate
from mnc.errors import NatsError, NatsRefusedError, Recovery
from mnc.model import DOCUMENT_OPERATIONS, TOKEN_LIMIT, Operation, ResumeToken

DATA = "8265F0C0FF000000012B022C0100296E5A1004"
ID = ObjectId("65f0c0ffee65f0c0ffee65f0")
WALL_TIME = datetime(2024, 3, 1, 12, 30, 0, 250_000)  # noqa: DTZ001 - as BSON decodes it
ENCODER = Encoder(stream="cs")


def change_event(operation="insert", **fields):
    """Return a change event as capture decodes it. Passing None for a field removes it."""
    event = {
        "_id": {"_data": DATA},
        "operationType": operation,
        "clusterTime": Timestamp(1709296200, 1),
        "wallTime": WALL_TIME,
        "fullDocument": {"_id": ID, "name": "Ann"},
        "ns": {"db": "test", "coll": "users"},
        "documentKey": {"_id": ID},
    } | fields
    present = {name: value for name, value in event.items() if value is not None}
    return bson.decode(bson.encode(present), codec_options=DECODED_LIKE_CAPTURE)


def encode(change, collection="users"):
    return ENCODER.encode(change, collection)


def test_an_insert_event_is_encoded_as_a_nats_message():
    """The resume token, subject, message id, commit time and payload all come from the event."""
    event = encode(change_event())
    assert event.token == ResumeToken(DATA)
    assert event.operation == "insert"
    assert event.subject == "cs.users.insert.65f0c0ffee65f0c0ffee65f0"
    assert event.message_id == DATA
    assert event.committed_at_s == 1709296200.25
    assert json.loads(event.payload) == {
        "_id": {"_data": DATA},
        "operationType": "insert",
        "clusterTime": {"$timestamp": {"t": 1709296200, "i": 1}},
        "wallTime": {"$date": "2024-03-01T12:30:00.25Z"},
        "fullDocument": {"_id": {"$oid": str(ID)}, "name": "Ann"},
        "ns": {"db": "test", "coll": "users"},
        "documentKey": {"_id": {"$oid": str(ID)}},
    }


def test_a_null_or_missing_document_id_is_encoded_as_null_in_the_subject():
    """MongoDB allows a null `_id`, and its index treats a missing `_id` as null."""
    for key in ({"_id": None}, {"shard": 1}):
        event = encode(change_event(documentKey=key))
        assert event.subject == "cs.users.insert.k:null"


@pytest.mark.parametrize(
    "operation",
    sorted({*get_args(Operation)} - DOCUMENT_OPERATIONS - {"snapshotBegin", "snapshotEnd"}),
)
def test_collection_and_database_events_have_a_null_id_in_their_subject(operation):
    """An event such as `drop` concerns no document, so its subject ends in `k:null`."""
    event = encode(change_event(operation, documentKey=None, fullDocument=None))
    assert event.subject == f"cs.users.{operation}.k:null"
    assert (event.operation, event.message_id) == (operation, DATA)


def test_an_event_that_affects_several_collections_gets_a_distinct_message_id_for_each():
    """A rename or `dropDatabase` is one MongoDB event, but each affected collection publishes it.

    If the copies had the same message id, JetStream would discard all but the first as duplicates.
    """
    rename = change_event("rename", documentKey=None, to={"db": "test", "coll": "people.old"})
    assert encode(rename, "users").message_id == DATA
    target = encode(rename, "test.people.old")
    assert target.message_id == f"{DATA}:test%2Epeople%2Eold"
    assert target.subject == "cs.test%2Epeople%2Eold.rename.k:null"
    assert target.token == encode(rename, "users").token
    dropped = change_event("dropDatabase", documentKey=None, ns={"db": "test"})
    assert encode(dropped, "users").message_id == f"{DATA}:users"
    assert encode(change_event("invalidate", ns=None), "users").message_id == f"{DATA}:users"


def test_both_sides_of_a_rename_get_distinct_message_ids_even_if_their_names_are_ambiguous():
    """A rename is published for both the old and the new name, and each copy needs its own id.

    Here a collection literally named `crm.users` is renamed to `users` in database `crm`, so the
    old name equals the new name's `database.collection` form.
    """
    names = {"ns": {"db": "crm", "coll": "crm.users"}, "to": {"db": "crm", "coll": "users"}}
    rename = change_event("rename", documentKey=None, **names)
    assert encode(rename, "crm.crm.users").message_id == DATA
    assert encode(rename, "crm.users").message_id == f"{DATA}:crm%2Eusers"


@pytest.mark.parametrize("exists", [True, False, None])
def test_a_drop_event_triggers_a_snapshot_if_the_collection_still_exists(exists):
    """On a sharded cluster, `movePrimary` emits a `drop` for a collection that has only moved.

    Consumers would discard its documents, so mnc publishes them again. The
    internal flag `collectionExists`, which marks such a drop, isn't published.
    """
    known = {} if exists is None else {EXISTS: exists}
    drop = change_event("drop", documentKey=None, **known)
    event = encode(drop)
    assert (event.backfill is not None) == bool(exists)
    assert EXISTS not in json.loads(event.payload)


def test_a_resume_token_keeps_its_type_bits():
    """MongoDB gets the complete token back on resume, including the optional `_typeBits` field."""
    token = token_of(change_event(_id={"_data": DATA, "_typeBits": b"@"}))
    assert (token.data, token.type_bits) == (DATA, b"@")


def test_an_overlong_resume_token_is_hashed_to_form_the_message_id():
    """A resume token of more than 512 characters gives the message id `sha256:<digest>`.

    The message id is normally the token itself. But a token contains the document's `_id`, so it
    can be too large for a NATS header.
    """
    longest = DATA.ljust(TOKEN_LIMIT, "0")
    assert encode(change_event(_id={"_data": longest})).message_id == longest
    event = encode(change_event(_id={"_data": longest + "0"}))
    assert event.message_id == f"sha256:{hashlib.sha256((longest + '0').encode()).hexdigest()}"
    assert event.token == ResumeToken(longest + "0")


def test_the_commit_time_falls_back_to_cluster_time_if_wall_time_is_missing():
    """A user's pipeline may have removed `wallTime` from the event."""
    assert encode(change_event(wallTime=None)).committed_at_s == 1709296200


def scoped_code(levels):
    """Return a BSON Code value whose scopes are nested `levels` deep."""
    code = Code("f")
    for _ in range(levels):
        code = Code("f", {"f": code})
    return code


@pytest.mark.parametrize(
    "change",
    [
        change_event("unheardOf"),
        change_event(operationType=None),
        change_event(_id=None),
        change_event(_id={"other": 1}),
        change_event(_id={"_data": DATA, "_typeBits": "@"}),
        change_event(documentKey=None),
        change_event(wallTime=None, clusterTime=None),
        change_event() | {"fullDocument": {"secret": scoped_code(sys.getrecursionlimit())}},
        change_event() | {"fullDocument": {"secret": 1j}},
        change_event() | {"fullDocument": {"secret": "\ud800"}},
        change_event() | {"documentKey": {"_id": "secret\ud800"}},
    ],
)
def test_an_unencodable_event_raises_an_error_that_needs_an_operator(change):
    """The error names the event's operation, but reveals nothing of the document."""
    with pytest.raises(EventUnencodableError) as caught:
        encode(change)
    error = caught.value
    assert isinstance(error, NatsError)
    assert (error.kind, error.recovery) == ("event_unencodable", Recovery.WAIT)
    assert repr(change.get("operationType")) in str(error)
    assert "secret" not in str(error)


@given(values, values)
def test_any_document_and_id_can_be_encoded(document_id, value):
    """No value that MongoDB stores makes an event unencodable."""
    change = change_event(documentKey={"_id": document_id}, fullDocument={"v": value})
    json.loads(encode(change).payload)


def test_the_subject_template_applies_to_both_full_and_shortened_events():
    """If an event can't be encoded, mnc falls back to a shortened version without the documents.

    Both versions get their subject from the user's NATS_SUBJECT template.
    """
    encoder = Encoder(stream="cs", subject=SubjectTemplate("{stream}.{collection}.{operation}.all"))
    assert encoder.encode(change_event(), "users").subject == "cs.users.insert.all"
    assert encoder.encode_shortened(change_event(), "users").subject == "cs.users.insert.all"


UUID_BYTES = bytes.fromhex("550e8400e29b41d4a716446655440000")


def in_form(change, *, form="document"):
    """Encode a change event with CloudEvents headers; return the message and these headers."""
    encoder = Encoder(
        stream="cs", write=payload_writer(form, stream="cs"), has_cloud_event_headers=True
    )
    event = encoder.encode(change, "users")
    return event, decode_headers(event.headers)


@pytest.mark.parametrize(
    ("value", "written"),
    [
        (2**31, 2**31),
        (Int64(2**53), 2**53),
        (Int64(2**53 + 1), "9007199254740993"),
        (Int64(-(2**63)), "-9223372036854775808"),
        (1.5, 1.5),
        (math.nan, "NaN"),
        ([{"a": -math.inf}], [{"a": "-Infinity"}]),
        (Decimal128("12.50"), "12.50"),
        (ID, str(ID)),
        (datetime(2024, 3, 1, 12, 30, tzinfo=UTC), "2024-03-01T12:30:00.000Z"),
        (DatetimeMS(253_402_300_800_000), "+010000-01-01T00:00:00.000Z"),
        (DatetimeMS(-62_198_755_200_000), "-000001-01-01T00:00:00.000Z"),
        (b"\x00\xff", "AP8="),
        (Binary(UUID_BYTES, 4), "550e8400-e29b-41d4-a716-446655440000"),
        (Binary(UUID_BYTES, 3), "VQ6EAOKbQdSnFkRmVUQAAA=="),
        (Timestamp(7, 1), {"t": 7, "i": 1}),
        (Regex("^a", "i"), "/^a/i"),
        (Code("f()"), "f()"),
        (Code("f()", {"n": 1}), {"code": "f()", "scope": {"n": 1}}),
        (MinKey(), "MinKey"),
        (MaxKey(), "MaxKey"),
        (None, None),
    ],
    ids=repr,
)
def test_each_bson_type_has_the_expected_plain_json_form(value, written):
    """Integers beyond 2**53 become strings, so a parser that uses doubles doesn't round them."""
    decoded = bson.decode(bson.encode({"a": value}), codec_options=DECODED_LIKE_CAPTURE)
    assert json.loads(to_plain_json(decoded)) == {"a": written}


@given(st.integers(-(2**63), 2**63 - 1))
def test_dates_of_any_year_are_formatted_without_losing_precision(ms):
    """Years outside 0 to 9999 get a sign and extra digits, as in JavaScript."""
    date = bson.decode(bson.encode({"a": DatetimeMS(ms)}), codec_options=DECODED_LIKE_CAPTURE)["a"]
    text = rfc3339(date)
    signed_year, rest = text[:-20], text[-20:]
    cycles, year = divmod(int(signed_year), 400)
    moved = datetime.fromisoformat(f"{year + 2000}{rest[:-1]}+00:00")
    past = (moved - datetime(1970, 1, 1, tzinfo=UTC)) // (datetime.resolution * 1000)
    assert past + (cycles - 5) * 146_097 * 86_400_000 == ms


def test_the_document_payload_format_publishes_the_plain_document():
    """The operation, time and other event metadata are in CloudEvents headers."""
    event, headers = in_form(change_event("update"))
    assert json.loads(event.payload) == {"_id": str(ID), "name": "Ann"}
    assert headers == {
        "ce-specversion": "1.0",
        "ce-source": "/test/users",
        "ce-type": "mongodb.update",
        "ce-id": DATA,
        "ce-time": "2024-03-01T12:30:00.250Z",
        "ce-subject": str(ID),
        "content-type": "application/json",
    }


@given(st.integers(0, 2**32 * 1000))
def test_the_cloudevents_time_header_is_exact_to_the_millisecond(ms):
    """The header `ce-time` equals the event's `wallTime`, for any time.

    The encoder holds the time as a float, which is often just below the true millisecond.
    Truncating that float would make the header one millisecond too early.
    """
    wall_time = from_millis(ms)
    _, headers = in_form(change_event(wallTime=wall_time))
    assert headers["ce-time"] == rfc3339(wall_time)


@pytest.mark.parametrize("operation", ["delete", "update"])
def test_a_deleted_document_is_published_as_an_empty_kv_tombstone(operation):
    """With NATS_PAYLOAD=document, a delete is an empty message that removes a key-value entry.

    An update is treated the same way if its document was deleted before MongoDB looked it up.
    """
    change = change_event(operation) | {"fullDocument": None}
    event, headers = in_form(change)
    assert event.payload == b""
    assert headers["KV-Operation"] == "DEL"
    assert "content-type" not in headers


def test_an_update_without_a_full_document_field_is_an_error_and_not_a_deletion():
    """With NATS_PAYLOAD=document, an empty message tells consumers that the document was deleted.

    That would be wrong if the user's aggregation pipeline has merely removed `fullDocument`.
    """
    with pytest.raises(EventUnencodableError, match="no document"):
        in_form(change_event("update", fullDocument=None))


@pytest.mark.parametrize(
    ("document_id", "subject"),
    [
        ("ann@example.com", "ann@example.com"),
        ("100 % Käse", "100%20%25%20K%C3%A4se"),
        (42, "42"),
        ({"tenant": "a"}, "{%22tenant%22:%22a%22}"),
        ("x" * 513, None),
    ],
)
def test_the_cloudevents_subject_header_is_the_document_id(document_id, subject):
    """The id is percent-encoded as CloudEvents requires. A very long id gets no such header."""
    _, headers = in_form(change_event(documentKey={"_id": document_id}))
    assert headers.get("ce-subject") == subject


def test_a_rename_is_published_as_a_whole_event_in_the_document_payload_format():
    """A rename has no document, and consumers need the event to learn the collection's new name."""
    change = change_event("rename", documentKey=None, fullDocument=None)
    event, headers = in_form(change | {"to": {"db": "test", "coll": "people"}})
    assert json.loads(event.payload)["to"] == {"db": "test", "coll": "people"}
    assert headers["ce-type"] == "mongodb.rename"


def test_the_canonical_payload_format_preserves_number_types():
    """Canonical Extended JSON writes each number as a typed string, such as `{"$numberInt": "1"}`.

    JavaScript would round a large integer that is written as a plain JSON number.
    """
    document = {
        "_id": 1,
        "long": Int64(2**60),
        "double": 1.0,
        "at": datetime(1970, 1, 1, tzinfo=UTC),
    }
    event, _ = in_form(change_event("insert", fullDocument=document), form="canonical")
    assert json.loads(event.payload)["fullDocument"] == {
        "_id": {"$numberInt": "1"},
        "long": {"$numberLong": str(2**60)},
        "double": {"$numberDouble": "1.0"},
        "at": {"$date": {"$numberLong": "0"}},
    }


def test_an_update_in_debezium_format_has_the_debezium_envelope():
    """`before` and `after` are JSON strings, in the form that Debezium's consumers parse."""
    document = {"_id": Int64(7), "at": datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC), "b": b"\x00"}
    event, _ = in_form(
        change_event(
            "update",
            fullDocument=document,
            fullDocumentBeforeChange={"_id": Int64(7)},
            updateDescription={
                "updatedFields": {"b": b"\x00"},
                "removedFields": [],
                "truncatedArrays": [{"field": "a", "newSize": 1}],
            },
        ),
        form="debezium",
    )
    envelope = json.loads(event.payload)
    assert envelope["op"] == "u"
    assert json.loads(envelope["before"]) == {"_id": {"$numberLong": "7"}}
    assert json.loads(envelope["after"]) == {
        "_id": {"$numberLong": "7"},
        "at": {"$date": 1000},
        "b": {"$binary": "AA==", "$type": "00"},
    }
    description = envelope["updateDescription"]
    assert description["removedFields"] is None
    assert description["truncatedArrays"] == [{"field": "a", "size": 1}]
    source = envelope["source"]
    assert (source["db"], source["collection"], source["name"]) == ("test", "users", "cs")
    assert (source["ts_ms"], source["ord"]) == (1709296200000, 1)
    assert (source["snapshot"], source["wallTime"]) == ("false", 1709296200250)


@pytest.mark.parametrize(
    ("operation", "code"), [("insert", "c"), ("replace", "u"), ("delete", "d"), ("read", "r")]
)
def test_operations_map_to_debezium_op_codes(operation, code):
    """An insert has the `op` code `c`, a replace `u`, a delete `d`, and a snapshot's document `r`.

    `source.snapshot` is "true" only for the snapshot's document.
    """
    change = change_event(operation, **({"clusterTime": None} if operation == "read" else {}))
    envelope = json.loads(in_form(change, form="debezium")[0].payload)
    assert envelope["op"] == code
    assert envelope["source"]["snapshot"] == str(operation == "read").lower()


@pytest.mark.parametrize(
    ("value", "payload"),
    [
        ({"n": Int64(7)}, b'{"n":7}'),
        ([1, "a"], b'[1,"a"]'),
        ("Zoë", "Zoë".encode()),
        (b"\x00\xff", b"\x00\xff"),
        (7, b"7"),
        (None, b""),
    ],
)
def test_a_single_document_field_can_be_published_as_the_payload(value, payload):
    """Strings and binaries are sent raw, and other values as JSON.

    A null or missing field gives an empty payload.
    """
    change = change_event(fullDocument={"_id": 1, "to": {"send": value}})
    assert in_form(change, form="field:to.send")[0].payload == payload
    assert in_form(change, form="field:to.other")[0].payload == b""


@pytest.mark.parametrize("form", ["document", "field:a"])
def test_only_events_in_a_transaction_have_a_transaction_header(form):
    """A payload that is only the document or one field doesn't identify the MongoDB transaction.

    So the `ce-transaction` header carries the session id and the transaction number.
    """
    session = {"id": Binary(UUID_BYTES, 4), "uid": b""}
    _, headers = in_form(change_event(lsid=session, txnNumber=Int64(3)), form=form)
    assert headers["ce-transaction"] == "550e8400-e29b-41d4-a716-446655440000:3"
    _, headers = in_form(change_event(), form=form)
    assert "ce-transaction" not in headers


def test_an_overlong_resume_token_is_truncated_and_not_hashed_in_the_ce_id_header():
    """The CloudEvents header `ce-id` holds the event's resume token, cut to 512 characters.

    mnc may have to recover a collection's position from that header. The start of a token still
    shows the event's place in the oplog, whereas a hash wouldn't.
    """
    _, headers = in_form(change_event(_id={"_data": DATA + "A" * 600}))
    assert headers["ce-id"] == (DATA + "A" * 600)[:512] + "G"


@pytest.mark.parametrize("operation", ["read", "snapshotBegin", "snapshotEnd"])
def test_simultaneous_snapshots_of_two_collections_have_distinct_message_ids(operation):
    """Snapshot messages have synthetic resume tokens, which can be equal for two collections.

    If the message id were only the token, JetStream would reject the second message as a duplicate.
    """
    ids = set()
    for collection in ("users", "movies"):
        change = change_event(operation, ns={"db": "test", "coll": collection})
        ids.add(Encoder(stream="cs").encode(change, collection).message_id)
    assert len(ids) == 2


_REFERENCE = PayloadReference(bucket="cs_payloads", object="82AB", bytes=5, sha256="00ff")
_LARGE = {"_id": 1, "large": "x" * SHORTENED_FROM_BYTES}


def test_a_large_event_also_gets_a_short_payload_without_the_document():
    """The short payload is published in place of the full one if that is too large for NATS."""
    encoded = encode(change_event(fullDocument=_LARGE))
    payload, short_payload = json.loads(encoded.payload), json.loads(encoded.short_payload)
    del payload["fullDocument"]
    assert short_payload == payload
    assert encode(change_event()).short_payload == b""


def test_the_shortened_payload_of_a_large_event_stays_small_with_a_huge_document_id():
    """An event too large for NATS is published without its document, and that version must fit.

    A huge `_id` also appears in `documentKey` and in the resume token, so `documentKey` is omitted
    and the token is truncated.
    """
    long_token = DATA.ljust(100_000, "0")
    change = change_event(
        _id={"_data": long_token}, documentKey={"_id": "k" * 100_000}, fullDocument=_LARGE
    )
    short_payload = json.loads(encode(change).short_payload)
    assert short_payload["_id"] == {"_data": f"{long_token[:TOKEN_LIMIT]}G"}
    assert "documentKey" not in short_payload
    assert short_payload["ns"] == change["ns"]


def test_a_reference_to_a_payload_in_the_object_store_round_trips():
    """A payload too large for NATS goes to the object store, and the stream gets a reference to it.

    The message with the reference keeps the event's subject, message id and metadata fields.
    """
    original = encode(change_event(fullDocument=_LARGE))
    referring = with_reference(original, _REFERENCE)
    assert read_reference(decode_headers(referring.headers), referring.payload) == _REFERENCE
    payload = json.loads(referring.payload)
    assert payload.pop("payload") == {
        "bucket": "cs_payloads",
        "object": "82AB",
        "bytes": 5,
        "sha256": "00ff",
    }
    assert payload == json.loads(original.short_payload)
    assert (referring.subject, referring.message_id) == (original.subject, original.message_id)
    assert referring.short_payload == b""


@pytest.mark.parametrize("payload", [b"", b"{}", b'{"payload":1}', b"[]"])
def test_a_message_with_the_object_store_header_but_no_valid_reference_is_an_error(payload):
    """A header marks messages whose body only points to an oversized payload in the object store.

    Reading such a message fails if its body is malformed. Without the header, the same body is
    treated as an ordinary payload.
    """
    with pytest.raises(ValueError, match=r".+"):
        read_reference({PAYLOAD_HEADER: "object-store"}, payload)
    assert read_reference({}, payload) is None


def test_dead_letter_headers_contain_the_error_and_the_original_subject():
    """The error message is reduced to a single ASCII line of at most 500 characters."""
    error = NatsRefusedError("refused:\r\n é" + "x" * 1000)
    letter = dead_letter(event(1, payload=b'{"a":1}'), error, subject="cs_deadletter.users")
    headers = decode_headers(letter.headers)
    assert letter.subject == "cs_deadletter.users"
    assert letter.payload == b'{"a":1}'
    assert letter.dead_letter is error
    assert headers[CAUSE_HEADER] == "sink_refused"
    assert headers[SUBJECT_HEADER] == event(1).subject
    assert headers[ERROR_HEADER].startswith("refused: ?xxx")
    assert len(headers[ERROR_HEADER]) == 500


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        (change_event() | {"fullDocument": {"secret": 1j}}, "65f0c0ffee65f0c0ffee65f0"),
        (change_event() | {"fullDocument": {"secret": "\ud800"}}, "65f0c0ffee65f0c0ffee65f0"),
        (change_event() | {"documentKey": {"_id": "secret\ud800"}}, "k:null"),
        (change_event(documentKey=None), "k:null"),
        (change_event(wallTime=None, clusterTime=None), "65f0c0ffee65f0c0ffee65f0"),
    ],
)
def test_an_unencodable_event_becomes_a_dead_letter(change, subject):
    """The dead letter keeps the event's resume token and message id, but none of the document."""
    letter = ENCODER.encode_or_dead_letter(change, "users")
    assert letter.token == token_of(change)
    assert letter.message_id == DATA
    assert letter.subject == "cs_deadletter.users"
    assert isinstance(letter.dead_letter, EventUnencodableError)
    assert decode_headers(letter.headers)[SUBJECT_HEADER] == f"cs.users.insert.{subject}"
    assert json.loads(letter.payload)["_id"] == {"_data": DATA}
    assert b"secret" not in letter.payload
    assert "secret" not in str(letter.headers)


@pytest.mark.parametrize("change", [change_event("unheardOf"), change_event(_id=None)])
def test_an_event_without_a_known_operation_or_a_resume_token_cannot_become_a_dead_letter(change):
    """A dead letter needs both values, so the encoder raises an error instead."""
    with pytest.raises(EventUnencodableError):
        ENCODER.encode_or_dead_letter(change, "users")


@pytest.mark.parametrize("error", [OverflowError, ValueError, KeyError, RecursionError, TypeError])
def test_unexpected_data_errors_during_encoding_are_wrapped_as_unencodable_events(error):
    """Unforeseen data can then become a dead letter instead of crashing the process."""

    def fail(_):
        raise error("a surprise")

    with pytest.raises(EventUnencodableError):
        Encoder(stream="cs", write=PayloadWriter(fail, frames=None)).encode(change_event(), "users")


def test_a_document_that_looks_like_a_dbref_is_published_in_full():
    """PyMongo decodes a document with `$ref` and `$id` fields as a DBRef object instead of a dict.

    If the encoder took that for a missing document, it would publish an empty payload, which
    consumers treat as a deletion.
    """
    document = {"_id": 1, "$ref": "users", "$id": 2}
    change = {
        "_id": {"_data": "8265E1CA480000000B"},
        "operationType": "insert",
        "wallTime": datetime(2024, 3, 1),  # noqa: DTZ001 - as bson decodes it
        "ns": {"db": "shop", "coll": "links"},
        "documentKey": {"_id": 1},
        "fullDocument": bson.decode(bson.encode({"it": document}))["it"],
    }
    encoder = Encoder(stream="cs", write=payload_writer("document", stream="cs"))
    assert json.loads(encoder.encode(change, "links").payload) == document
