"""The vectors for order keys: what a worker makes of a message before the window sees it.

has_order_by   whether `order_by` returns the document's `order`; it fails without a document
lacks_key      whether the marker names partitions by a field that the message doesn't have
outcome        the entry's order key, or `barrier` or `error`
"""

from collections.abc import Iterator, Mapping
from typing import Final

from bson import Timestamp

from generate.change_vectors import without_volatile
from mnc.encode.event import Encoder
from mnc.encode.headers import decode_headers
from mnc.encode.payload_reference import PayloadReference, with_reference
from mnc.encode.payloads import payload_writer
from mnc.encode.subject import SubjectTemplate

_PLAIN, _KEYED = "{stream}.{collection}", "{stream}.{collection}.{partition:8:key}"
_BODY: Final = "field:body"
_LARGE: Final = {"key": 7, "body": {"order": "a", "text": "x" * 5000}}
_ENVELOPE: Final = {"op": "c", "source": {"connector": "mongodb"}, "after": '{"order":"inner"}'}
_REFERENCE: Final = PayloadReference(bucket="cs_payloads", object="82", bytes=5000, sha256="0")

_CASES: Final[tuple[tuple[str, str, Mapping[str, object], str, str], ...]] = (
    (_PLAIN, "event", {"order": "a"}, "order_by", "$a"),
    (_PLAIN, "document", {"order": "a"}, "order_by", "$a"),
    (_PLAIN, "debezium", {"order": "a"}, "order_by", "$a"),
    (_PLAIN, _BODY, {"body": {"order": "a"}}, "order_by", "$a"),
    (_PLAIN, _BODY, {"body": '\n {"order": "a"}'}, "order_by", "$a"),
    (_PLAIN, _BODY, {"body": {**_ENVELOPE, "order": "a"}}, "order_by", "$a"),
    (_PLAIN, _BODY, {"body": {"other": "a"}}, "order_by", ""),
    (_PLAIN, _BODY, {"body": "<order/>"}, "order_by", "error"),
    (_PLAIN, _BODY, {"key": 7, "body": {}}, "", ""),
    (_PLAIN, _BODY, {"key": 7, "body": {}}, "lacks_key", "barrier"),
    (_KEYED, _BODY, {"key": 7.0, "body": "<order/>"}, "", "$outbox 7"),
    (_KEYED, "event", {"key": {"a": 1}}, "", "$outbox d:(a=1)"),
    (_KEYED, _BODY, {}, "", "$outbox k:null"),
    (_KEYED, _BODY, {"key": 7, "body": {"order": "a"}}, "order_by", "$a"),
    (_KEYED, _BODY, _LARGE, "", "$outbox 7"),
    (_KEYED, _BODY, {"key": 7}, "lacks_key", "barrier"),
    (_KEYED, _BODY, _LARGE, "order_by", "barrier"),
)
"""NATS_SUBJECT, NATS_PAYLOAD, the document's fields, the worker's situation and the outcome."""


def records() -> Iterator[Mapping[str, object]]:
    """Yield messages, each with the order key that a worker has to give it."""
    for subject, payload, fields, situation, outcome in _CASES:
        encoder = Encoder(
            stream="cs",
            subject=SubjectTemplate(subject),
            write=payload_writer(payload, stream="cs"),
            has_cloud_event_headers=payload != "event",
        )
        change = {
            "_id": {"_data": "8265F0C0FF00000001"},
            "operationType": "insert",
            "clusterTime": Timestamp(0x65F0C0FF, 1),
            "ns": {"db": "shop", "coll": "outbox"},
            "documentKey": {"_id": 1},
            "fullDocument": {"_id": 1, **fields},
        }
        event = encoder.encode(change, "outbox")
        if fields is _LARGE:
            event = with_reference(event, _REFERENCE)
        yield {
            "has_order_by": situation == "order_by",
            "lacks_key": situation == "lacks_key",
            "outcome": outcome,
            "subject": event.subject,
            "headers": decode_headers(event.headers),
            "data": without_volatile(bytes(event.payload).decode()),
        }
