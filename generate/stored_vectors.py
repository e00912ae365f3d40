"""The vectors for stored changes, which every client must restore, and store again unchanged."""

from collections.abc import Iterator, Mapping
from typing import Final

_EVENT: Final = (
    '{"operationType":"update","ns":{"db":"shop","coll":"orders"},'
    '"documentKey":{"_id":9007199254740993},"fullDocument":%s}'
)
_PLAIN: Final = {"ce-type": "mongodb.update", "ce-source": "/shop/orders"}

_CASES: Final[tuple[tuple[str, Mapping[str, str], Mapping[str, str], object], ...]] = (
    ("upsert", {}, {"payload": _EVENT % '{"city":"Zürich"}'}, {"city": "Zürich"}),
    ("upsert", {"Mnc-Payload": "objectstore"}, {"payload": _EVENT % '{"a":"b"}'}, {"a": "b"}),
    ("delete", {}, {"payload": _EVENT % "null"}, None),
    ("upsert", _PLAIN, {"payload": '{"order":"a body"}'}, {"order": "a body"}),
    ("none", _PLAIN, {"payload": "\ufeffa text"}, None),
    ("none", _PLAIN, {"payload": ""}, None),
    ("none", _PLAIN, {"payloadBase64": "/wA="}, None),
    ("unreadable", _PLAIN, {"payload": '{"_id":"a reference"}'}, None),
)
"""The action, further headers, the payload and the document."""


def records() -> Iterator[Mapping[str, object]]:
    """Yield stored changes, each with the document and the copied headers that it has."""
    key = "9007199254740993"
    common = {"Nats-Msg-Id": "82A:1", "Mnc-Rewind": "1", "Mnc-Id": key, "Type": "f%C3%BCr%20a+b"}
    for action, headers, payload, document in _CASES:
        stored = {
            "changeId": "82A",
            "database": "shop",
            "collection": "orders",
            "key": key,
            "operation": "update",
            "action": action,
            "sequence": 7,
            "attempt": 3,
            "message": {"subject": "cs.orders.all", "headers": {**common, **headers}, **payload},
        }
        yield {"stored": stored, "document": document, "headers": {"Type": "für a+b"}}
