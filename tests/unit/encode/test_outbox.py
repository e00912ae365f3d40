"""An outbox's message has the partition of its key, and headers that describe its body."""

from zlib import crc32

import pytest
from bson import Decimal128, Int64, Timestamp

from mnc.config import CollectionSettings
from mnc.encode.event import Encoder
from mnc.encode.header_fields import HeaderField
from mnc.encode.headers import decode_headers
from mnc.encode.payload_reference import PayloadReference, with_reference
from mnc.encode.payloads import payload_writer
from mnc.encode.subject import SubjectTemplate
from mnc.encode.trace_context import with_context

_SUBJECT = "{stream}.{collection}.{field:to}.{partition:8:meta.key}.{field:type}"
_ENCODER = Encoder(
    stream="cs",
    subject=SubjectTemplate(_SUBJECT),
    header_fields=(HeaderField.parse("trace:TraceParent"),),
    write=payload_writer("field:body", stream="cs"),
    has_cloud_event_headers=True,
)


def _encode(operation="insert", **fields):
    change = {"_id": {"_data": "8265F0C0FF00000001"}, "clusterTime": Timestamp(1, 1)}
    if operation == "insert":
        change |= {"documentKey": {"_id": 1}, "fullDocument": {"to": "a", "type": "b", **fields}}
    return _ENCODER.encode(change | {"operationType": operation}, "outbox")


@pytest.mark.parametrize(
    ("token", "keys"),
    [
        ("7", [7, 7.0, Int64(7), Decimal128("7.00")]),
        ("s:7", ["7"]),
        ("d:(tenant=s:a%2Eb,order=7)", [{"tenant": "a.b", "order": it} for it in (7, 7.0)]),
        ("s:a%0D%0Ab", ["a\r\nb"]),
        ("k:null", [None]),
    ],
)
def test_keys_that_mongodb_takes_as_equal_have_one_header_and_partition(token, keys):
    for event in (_encode(meta={"key": it}) for it in keys):
        assert decode_headers(event.headers)["Mnc-Key"] == token
        assert event.subject == f"cs.outbox.a.{crc32(token.encode()) % 8}.b"


def test_a_drop_has_no_key_and_no_partition():
    event = _encode("drop")
    assert event.subject == "cs.outbox.k:null.k:null.k:null"
    assert not {"Mnc-Key", "Mnc-Format"} & decode_headers(event.headers).keys()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"mongo_watch_operations": "insert,drop,snapshotEnd"}, ""),
        ({"mongo_watch_operations": "insert,replace"}, "only inserts, because replace could"),
        ({"nats_kv_bucket": "{collection}"}, "only inserts"),
        ({"mongo_exclude_fields": "meta"}, "Mnc-Key would show meta.key"),
        ({"mongo_mask_fields": "meta.key.tenant:hash"}, "Mnc-Key would show meta.key"),
        ({"mongo_include_fields": "to,type,body"}, "Mnc-Key would show meta.key"),
    ],
)
def test_partitions_by_a_field_need_only_inserts_and_a_visible_field(settings, reason):
    own = CollectionSettings(
        nats_subject=_SUBJECT, **{"mongo_watch_operations": "insert"} | settings
    )
    said = " ".join(it for _, it in own.contradictions(has_mask_key=True))
    assert reason in said if reason else not said


@pytest.mark.parametrize(
    "tokens", ["{partition:8:}", "{partition:key:8}", "{partition:4}.{partition:8:key}"]
)
def test_a_malformed_or_second_partition_is_rejected(tokens):
    with pytest.raises(ValueError, match="partition:N"):
        SubjectTemplate("{stream}.{collection}." + tokens)


_JSON = [{"a": "é"}, [1], 7, True, ' {"a": "é"}\n', b'{"a":1}', '"text"']
_OTHER = [
    "<a/>",
    "paid",
    "{paid}",
    '{"a":1} x',
    "NaN",
    b"\x08\x96\x01",
    b'"\xff"',
    "[" * 10**5,
    None,
]


@pytest.mark.parametrize("body", _JSON + _OTHER, ids=lambda it: repr(it)[:20])
def test_only_json_is_labelled_as_json(body):
    found = decode_headers(_encode(body=body).headers).get("content-type")
    assert found == ("application/json" if body in _JSON else None)


@pytest.mark.parametrize("body", ["x" * 5000, ["x" * 5000]], ids=["text", "json"])
def test_the_reference_to_a_large_body_is_labelled_as_json_once(body):
    reference = PayloadReference(bucket="b", object="o", bytes=1, sha256="0")
    assert with_reference(_encode(body=body), reference).headers.count("application/json") == 1


def test_a_copied_traceparent_replaces_the_whole_context_of_the_batch():
    context, traced, untraced = (
        {"traceparent": "a", "tracestate": "b"},
        _encode(trace="c"),
        _encode(),
    )
    assert with_context([untraced], context) == ([untraced], context)
    (first, second), shared = with_context([traced, untraced], context)
    assert (first, shared) == (traced, {})
    assert decode_headers(second.headers) == decode_headers(untraced.headers) | context
