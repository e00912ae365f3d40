"""The vectors for decoding: each operation in each payload, as the connector encodes it.

What a message means is stated here, and isn't taken from any client.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final, get_args

from bson import Timestamp

from mnc.commands.cli.event_format import json_line
from mnc.encode.event import Encoder
from mnc.encode.payloads import payload_writer
from mnc.encode.subject import StreamSubjects
from mnc.model import Operation, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.read.event_parsing import read_event

_PAYLOADS: Final = (
    *(("event", False), ("canonical", False)),
    *((it, True) for it in ("event", "canonical", "document", "debezium")),
)
"""NATS_PAYLOAD, and whether the message has the headers of a CloudEvent."""

_ACTIONS: Final = {
    **dict.fromkeys(get_args(Operation), "none"),
    **dict.fromkeys(("insert", "update", "replace", "read"), "upsert"),
    "delete": "delete",
    **dict.fromkeys(("drop", "rename", "dropDatabase"), "clear"),
    "snapshotBegin": "snapshot_begin",
    "snapshotEnd": "snapshot_end",
}

_KEY: Final = {"documentKey": {"_id": "ann"}}
_DOCUMENT: Final = {"_id": "ann", "operationType": "delete", "fullDocument": {"city": "Bern"}}
"""Only has strings, which are the same in each dialect of JSON."""


def _events() -> Iterator[tuple[str, Mapping[str, object], str]]:
    """Yield the operation, the other fields and the action of each event."""
    for operation, action in _ACTIONS.items():
        if action == "upsert":
            yield operation, {**_KEY, "fullDocument": _DOCUMENT}, action
        else:
            yield operation, _KEY if action == "delete" else {}, action
    yield "update", {**_KEY, "fullDocument": None}, "none"
    yield "delete", {**_KEY, "fullDocumentBeforeChange": _DOCUMENT}, "delete"
    # MONGO_PIPELINE can give any event a document.
    yield "delete", {**_KEY, "fullDocument": {"region": "eu"}}, "delete"
    yield "delete", {"fullDocument": _DOCUMENT, **_KEY}, "delete"
    yield "drop", {"fullDocument": {"region": "eu"}}, "clear"


def records() -> Iterator[Mapping[str, object]]:
    """Yield messages, each with the change that a client has to make of it."""
    for payload, is_cloud_event in _PAYLOADS:
        write = payload_writer(payload, stream="cs")
        encoder = Encoder(stream="cs", write=write, has_cloud_event_headers=is_cloud_event)
        for operation, fields, action in _events():
            change = {
                "_id": {"_data": "8265F0C0FF00000001"},
                "operationType": operation,
                "clusterTime": Timestamp(0x65F0C0FF, 1),
                "ns": {"db": "shop", "coll": "users"},
                **fields,
            }
            event = encoder.encode(change, "users")
            headers = dict(line.split(": ", 1) for line in event.headers.splitlines())
            yield {
                "operation": operation,
                "action": action,
                "key": "ann" if "documentKey" in fields else "",
                "document": _DOCUMENT if action == "upsert" else None,
                "subject": event.subject,
                "headers": headers | {"Mnc-Previous": "0"},
                "data": without_volatile(bytes(event.payload).decode()),
            }


def lines() -> Iterator[Mapping[str, object]]:
    """Yield lines of `mnc tail --json` for an update that shortens an array, and their changes."""
    update = {
        "_id": {"_data": "8265F0C0FF00000001"},
        "operationType": "update",
        "clusterTime": Timestamp(0x65F0C0FF, 1),
        "ns": {"db": "shop", "coll": "users"},
        "documentKey": {"_id": 2**53 + 1},
        "fullDocument": {"_id": 2**53 + 1, "roles": ["für"], "body": "a text"},
        "updateDescription": {
            "updatedFields": {},
            "removedFields": [],
            "truncatedArrays": [{"field": "roles", "newSize": 1}],
        },
    }
    for payload, is_cloud_event in (*_PAYLOADS, ("field:body", True)):
        write = payload_writer(payload, stream="cs")
        encoder = Encoder(stream="cs", write=write, has_cloud_event_headers=is_cloud_event)
        event = encoder.encode(update, "users")
        headers = dict(line.split(": ", 1) for line in event.headers.splitlines())
        headers |= {"Nats-Msg-Id": "82A", "Mnc-Previous": "0"}
        data = without_volatile(bytes(event.payload).decode())
        message = StreamMessage(event.subject, StreamSeq(7), 0x65F0C0FF, headers, data.encode())
        yield {
            "line": json_line(read_event(message, StreamSubjects("cs").read)),
            "action": "none" if payload == "field:body" else "upsert",
            "key": str(2**53 + 1),
            "sequence": 7,
            "id": "82A",
            "payload": data,
            "truncated": None if payload in {"document", "field:body"} else {"roles": 1},
        }


def without_volatile(payload: str) -> str:
    """Replace the current time and the version of mnc, which Debezium's envelope has."""
    payload = re.sub(r'"ts_ms":[0-9]+', '"ts_ms":0', payload)
    return re.sub(r'"version":"[^"]*"', '"version":"0"', payload)
