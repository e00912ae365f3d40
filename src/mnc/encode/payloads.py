"""The payload formats of NATS_PAYLOAD, and the short payload that replaces an oversized one.

Each format is defined twice, and both definitions produce the same bytes: as a function that takes
a decoded event, and as frames for the compiled encoder (see `mnc.encode.plan`).
"""

import time
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import Any, Final, assert_never, cast

from bson import Binary, Int64, Regex, Timestamp
from bson.datetime_ms import DatetimeMS

from mnc import __version__
from mnc.encode.bson_json import (
    DATA_ERRORS,
    NS_PER_MS,
    convert,
    millis,
    non_finite,
    regex_options,
    to_canonical_json,
    to_extended_json,
    to_plain_json,
    write_json,
)
from mnc.encode.field_paths import value_at
from mnc.encode.plan import EMPTY, NOW, Form, Frame, IfAbsent, Style, Value, to_frames
from mnc.model import DOCUMENT_OPERATIONS, ChangeEvent, PayloadForm, ResumeToken
from mnc.support.json_text import Raw, to_json

VALUE: Final = "field:"
"""The prefix of the format `field:PATH`, whose payload is the value of one field."""


@dataclass(frozen=True, slots=True)
class PayloadWriter:
    """Writes the payloads of change events in one format."""

    write: Callable[[Mapping[str, object]], bytes]
    """Writes the payload of a decoded event. Raises TypeError if that is impossible."""
    frames: bytes = EMPTY
    """The frames with which the compiled encoder writes the same payloads; see `Plan.frames`."""
    has_transaction: bool = True
    """Whether the payload identifies the event's transaction. If not, a header does."""
    is_opaque: bool = False
    """Whether the payload for a document is the application's own, and may not be JSON."""

    def __call__(self, change: ChangeEvent, /) -> bytes:
        """Write the payload of a decoded event."""
        return self.write(change)


def payload_writer(form: str, *, stream: str) -> PayloadWriter:
    """Return the writer for a value of NATS_PAYLOAD. Only Debezium's format needs `stream`."""
    if form.startswith(VALUE):
        return _value_writer(form.removeprefix(VALUE))
    match cast(PayloadForm, form):
        case "event":
            return EVENT
        case "canonical":
            return _CANONICAL
        case "document":
            return _DOCUMENT
        case "debezium":
            return PayloadWriter(partial(to_envelope, name=stream), envelope_frames(stream))
        case _ as other:
            assert_never(other)


def _value_writer(path: str) -> PayloadWriter:
    value = Value(f"fullDocument.{path}", Style.PLAIN, Form.BARE, IfAbsent.EMPTY)
    return PayloadWriter(
        partial(to_value, path=path.split(".")),
        to_frames(dict.fromkeys(DOCUMENT_OPERATIONS, (value,))),
        has_transaction=False,
        is_opaque=True,
    )


def to_document(change: ChangeEvent) -> bytes:
    """Write the document as plain JSON, or an empty payload if the document was deleted.

    An event that isn't about a document is written whole, without its token, because consumers need
    details such as the target of a rename.
    """
    operation = change["operationType"]
    if operation not in DOCUMENT_OPERATIONS:
        return to_plain_json({name: value for name, value in change.items() if name != "_id"})
    if operation == "delete":
        return b""
    if "fullDocument" not in change:
        raise TypeError("the event has no document (fullDocument), which the payload format needs")
    document = change["fullDocument"]
    return to_plain_json(document) if isinstance(document, dict) else b""


def to_value(change: ChangeEvent, *, path: Sequence[str]) -> bytes:
    """Write the value of one field: a string or binary data as its bytes, others as plain JSON.

    The payload is empty if the field is missing or null.
    """
    if change["operationType"] not in DOCUMENT_OPERATIONS:
        return to_document(change)
    value = value_at(change.get("fullDocument"), path)
    match value:
        case None:
            return b""
        case str():
            return value.encode()
        case bytes():  # also Binary
            return bytes(value)
        case _:
            return to_plain_json({"": value})[len(b'{"":') : -len(b"}")]


EVENT: Final = PayloadWriter(to_extended_json)

_CANONICAL: Final = PayloadWriter(
    to_canonical_json, to_frames(dict.fromkeys(DOCUMENT_OPERATIONS, Style.CANONICAL))
)

_PLAIN_DOCUMENT: Final = (Value("fullDocument", Style.PLAIN, Form.BARE, IfAbsent.DECLINE),)

_DOCUMENT: Final = PayloadWriter(
    to_document,
    to_frames(dict.fromkeys(DOCUMENT_OPERATIONS, _PLAIN_DOCUMENT) | {"delete": ()}),
    has_transaction=False,
)

SHORTENED_FROM_BYTES: Final = 4096
"""From this size on, an event also gets a short payload. If the stream rejects a smaller event as
too large, there is no substitute, and the collection stops at that event."""

_SHORT_FIELDS: Final = ("operationType", "clusterTime", "wallTime", "ns", "to", "documentKey")

_FIELD_LIMIT_BYTES: Final = 1024
"""A short payload leaves out larger fields, because even a document's key may have megabytes."""


def write_short_payload(change: ChangeEvent, token: ResumeToken) -> bytes:
    """Return a payload of at most 6 KB that says what happened to which document.

    Fields that are too large or can't be encoded are left out.
    """
    kept: dict[str, object] = {"_id": {"_data": token.data}}
    for name in _SHORT_FIELDS:
        if name in change and _is_small(change[name]):
            kept[name] = change[name]
    return to_extended_json(kept)


def _is_small(value: object) -> bool:
    try:
        return len(to_extended_json({"": value})) <= _FIELD_LIMIT_BYTES
    except DATA_ERRORS:
        return False


# --- Debezium's envelope -------------------------------------------------------------------------
#
# The envelope has each document as a string, which contains the older "strict" Extended JSON.

_DEBEZIUM_OPERATIONS: Final = {
    "insert": "c",
    "update": "u",
    "replace": "u",
    "delete": "d",
    "read": "r",
}

_SOURCE: Final = {"version": __version__, "connector": "mongodb"}


def to_envelope(change: ChangeEvent, *, name: str) -> bytes:
    """Write a change event in the envelope of Debezium's connector, without its schema.

    `name` becomes the connector's name in `source`. Debezium has no envelope for events that aren't
    about a document, so those are written as Extended JSON.
    """
    code = _DEBEZIUM_OPERATIONS.get(str(change["operationType"]))
    if code is None:
        return to_extended_json(change)
    namespace = change.get("ns")
    names = namespace if isinstance(namespace, dict) else {}
    wall_time = change.get("wallTime")
    wall_ms = millis(wall_time) if isinstance(wall_time, datetime) else None
    cluster_time = change.get("clusterTime")
    committed_ms: int | None
    processed_ms: int | None
    if isinstance(cluster_time, Timestamp):
        snapshot = "false"
        committed_ms = cluster_time.time * 1000
        increment = cluster_time.inc
        processed_ms = time.time_ns() // NS_PER_MS
    else:  # a snapshot's document has only the time of reading
        snapshot = "true"
        committed_ms = wall_ms
        increment = 0
        processed_ms = wall_ms
    return to_extended_json(
        {
            "before": _document(change.get("fullDocumentBeforeChange")),
            "after": _document(change.get("fullDocument")),
            "updateDescription": _update(change.get("updateDescription")),
            "source": {
                **_SOURCE,
                "name": name,
                "ts_ms": committed_ms,
                "snapshot": snapshot,
                "db": names.get("db"),
                "collection": names.get("coll"),
                "ord": increment,
                "lsid": _document(change.get("lsid")),
                "txnNumber": change.get("txnNumber"),
                "wallTime": wall_ms,
            },
            "op": code,
            "ts_ms": processed_ms,
            "transaction": None,
        }
    )


@cache
def envelope_frames(name: str) -> bytes:
    """Return the frames with which the compiled encoder writes the same as `to_envelope`."""
    return to_frames({operation: _frame(operation, name) for operation in _DEBEZIUM_OPERATIONS})


def _frame(operation: str, name: str) -> Frame:
    """Write an envelope with a numbered placeholder for each value, and split the JSON there."""
    pieces: list[Value | None] = []

    def piece(value: Value | None) -> object:
        pieces.append(value)
        return Raw(b"\0%d\0" % (len(pieces) - 1))  # JSON never contains a zero byte

    quoted = partial(Value, style=Style.STRICT, form=Form.QUOTED)
    update: object = piece(Value("updateDescription", Style.DECLINE))
    if operation == "update":
        removed = "updateDescription.removedFields"
        updated = "updateDescription.updatedFields"
        truncated = "updateDescription.truncatedArrays"
        update = {
            "removedFields": piece(Value(removed, form=Form.NULL_IF_EMPTY)),
            "updatedFields": piece(Value(updated, form=Form.QUOTED, if_absent=IfAbsent.DECLINE)),
            "truncatedArrays": piece(Value(truncated, form=Form.TRUNCATED_ARRAYS)),
        }
    if operation == "read":
        snapshot = "true"
        committed = piece(NOW)
        increment: object = 0
        wall_time = piece(NOW)
    else:
        snapshot = "false"
        committed = piece(Value("clusterTime", Style.TIME, if_absent=IfAbsent.DECLINE))
        increment = piece(Value("clusterTime", Style.INCREMENT))
        wall_time = piece(Value("wallTime", Style.TIME))
    envelope = {
        "before": piece(quoted("fullDocumentBeforeChange")),
        "after": piece(quoted("fullDocument")),
        "updateDescription": update,
        "source": {
            **_SOURCE,
            "name": name,
            "ts_ms": committed,
            "snapshot": snapshot,
            "db": piece(Value("ns.db")),
            "collection": piece(Value("ns.coll")),
            "ord": increment,
            "lsid": piece(quoted("lsid")),
            "txnNumber": piece(Value("txnNumber")),
            "wallTime": wall_time,
        },
        "op": _DEBEZIUM_OPERATIONS[operation],
        "ts_ms": piece(NOW),
        "transaction": None,
    }
    frame: list[str | Value | None] = []
    for place, text in enumerate(to_json(envelope).decode().split("\0")):
        if place % 2:  # literal text and the numbers of placeholders alternate
            frame.append(pieces[int(text)])
        else:
            frame.append(text)
    return frame


def _update(description: object) -> object:
    """Return the description of an update, in which Debezium writes null for empty lists."""
    if not isinstance(description, dict):
        return None
    removed = description.get("removedFields")
    updated = to_extended_json(description.get("updatedFields", {})).decode()
    truncated = [
        {"field": array["field"], "size": array["newSize"]}
        for array in description.get("truncatedArrays", ())
    ]
    return {
        "removedFields": removed or None,
        "updatedFields": updated,
        "truncatedArrays": truncated or None,
    }


def _document(document: object) -> str | None:
    if not isinstance(document, dict):
        return None
    return write_json(document, _strict, non_finite).decode()


def _binary(value: bytes) -> object:
    subtype = value.subtype if isinstance(value, Binary) else 0
    return {"$binary": b64encode(value).decode(), "$type": f"{subtype:02x}"}


_STRICT_FORMS: Final[Mapping[type, Callable[[Any], object]]] = {
    Int64: lambda value: {"$numberLong": str(int(value))},
    datetime: lambda value: {"$date": millis(value)},
    DatetimeMS: lambda value: {"$date": millis(value)},
    bytes: _binary,
    Binary: _binary,
    Regex: lambda value: {"$regex": value.pattern, "$options": regex_options(value.flags)},
}
"""The BSON types for which strict Extended JSON differs from relaxed Extended JSON."""


def _strict(value: object) -> object:
    return _STRICT_FORMS.get(type(value), convert)(value)
