"""The forms of payloads: what a message says of a change event.

Each can be written by Python, and most of them by compiled code, too.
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
from mnc.encode.plan import EMPTY, NOW, Form, Frame, IfAbsent, Style, Value, to_frames
from mnc.json_text import Raw, to_json
from mnc.model import DOCUMENT_OPERATIONS, ChangeEvent, PayloadForm, ResumeToken

VALUE: Final = "field:"
"""What the form begins with if the payload is the value of a field."""


@dataclass(frozen=True, slots=True)
class PayloadWriter:
    """Writes the payloads of change events in one form."""

    write: Callable[[Mapping[str, object]], bytes]
    """Does it for a decoded event. Raises TypeError if it can't."""
    frames: bytes = EMPTY
    """The frames with which the compiled encoder writes the same payloads; see `Plan.frames`."""
    has_transaction: bool = True
    """Whether the payload says which transaction the event belongs to."""

    def __call__(self, change: ChangeEvent, /) -> bytes:
        """Write the payload of a decoded event."""
        return self.write(change)


def payload_writer(form: str, *, stream: str) -> PayloadWriter:
    """Return what writes payloads of this form for a stream: a PayloadForm, or `field:PATH`."""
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
    )


def to_document(change: ChangeEvent) -> bytes:
    """Write the document as plain JSON, or nothing if it is gone.

    Events that concern no document are written themselves, because a rename has a target.
    """
    operation = change["operationType"]
    if operation not in DOCUMENT_OPERATIONS:
        return to_plain_json({name: value for name, value in change.items() if name != "_id"})
    if operation == "delete":
        return b""
    if "fullDocument" not in change:
        raise TypeError("the event has no document")
    document = change["fullDocument"]
    return to_plain_json(document) if isinstance(document, dict) else b""


def to_value(change: ChangeEvent, *, path: Sequence[str]) -> bytes:
    """Write the value of a field alone: text and binary data as they are, all others as JSON."""
    if change["operationType"] not in DOCUMENT_OPERATIONS:
        return to_document(change)
    value = change.get("fullDocument")
    for name in path:
        value = value.get(name) if isinstance(value, Mapping) else None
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
    to_frames({name: () if name == "delete" else _PLAIN_DOCUMENT for name in DOCUMENT_OPERATIONS}),
    has_transaction=False,
)

SHORTENED_FROM_BYTES: Final = 4096
"""The smallest payload that has a short one, too. If a message limit is lower, events wait."""

_FIELDS: Final = ("operationType", "clusterTime", "wallTime", "ns", "to", "documentKey")

_FIELD_LIMIT_BYTES: Final = 1024
"""Larger fields are left out, because a document's key may have megabytes."""


def write_short_payload(change: ChangeEvent, token: ResumeToken) -> bytes:
    """Return a payload of at most 6 KB that says what happened to which document.

    Fields that are too large or can't be encoded are left out.
    """
    kept: dict[str, object] = {"_id": {"_data": token.data}}
    kept |= {name: change[name] for name in _FIELDS if name in change and _is_small(change[name])}
    return to_extended_json(kept)


def _is_small(value: object) -> bool:
    try:
        return len(to_extended_json({"": value})) <= _FIELD_LIMIT_BYTES
    except DATA_ERRORS:
        return False


# --- Debezium: documents are strings, in an older Extended JSON that has other forms for some types

_CODES: Final = {"insert": "c", "update": "u", "replace": "u", "delete": "d", "read": "r"}

_SOURCE: Final = {"version": __version__, "connector": "mongodb"}


def to_envelope(change: ChangeEvent, *, name: str) -> bytes:
    """Write a change event in the envelope of Debezium's connector, without its schema.

    `name` is the name of the connector. Events that concern no document have no envelope there;
    they are written as Extended JSON.
    """
    code = _CODES.get(str(change["operationType"]))
    if code is None:
        return to_extended_json(change)
    namespace, cluster_time, wall_time = map(change.get, ("ns", "clusterTime", "wallTime"))
    names = namespace if isinstance(namespace, dict) else {}
    committed = cluster_time if isinstance(cluster_time, Timestamp) else None
    wall_ms = millis(wall_time) if isinstance(wall_time, datetime) else None
    return to_extended_json(
        {
            "before": _document(change.get("fullDocumentBeforeChange")),
            "after": _document(change.get("fullDocument")),
            "updateDescription": _update(change.get("updateDescription")),
            "source": {
                **_SOURCE,
                "name": name,
                "ts_ms": committed.time * 1000 if committed else wall_ms,
                "snapshot": "false" if committed else "true",
                "db": names.get("db"),
                "collection": names.get("coll"),
                "ord": committed.inc if committed else 0,
                "lsid": _document(change.get("lsid")),
                "txnNumber": change.get("txnNumber"),
                "wallTime": wall_ms,
            },
            "op": code,
            # A document of a snapshot is processed when it is read.
            "ts_ms": time.time_ns() // NS_PER_MS if committed else wall_ms,
            "transaction": None,
        }
    )


@cache
def envelope_frames(name: str) -> bytes:
    """Return the frames with which compiled code writes the same envelopes."""
    return to_frames({operation: _frame(operation, name) for operation in _CODES})


def _frame(operation: str, name: str) -> Frame:
    pieces: list[Value | None] = []

    def piece(value: Value | None) -> object:
        pieces.append(value)
        return Raw(b"\0%d\0" % (len(pieces) - 1))  # JSON has no such characters

    is_snapshot = operation == "read"
    quoted = partial(Value, style=Style.STRICT, form=Form.QUOTED)
    update: object = piece(Value("updateDescription", Style.DECLINE, Form.NULL_IF_EMPTY))
    if operation == "update":
        removed, updated, truncated = (
            f"updateDescription.{field}"
            for field in ("removedFields", "updatedFields", "truncatedArrays")
        )
        update = {
            "removedFields": piece(Value(removed, form=Form.NULL_IF_EMPTY)),
            "updatedFields": piece(Value(updated, form=Form.QUOTED, if_absent=IfAbsent.DECLINE)),
            "truncatedArrays": piece(Value(truncated, form=Form.TRUNCATED_ARRAYS)),
        }
    committed = Value("clusterTime", Style.TIME, if_absent=IfAbsent.DECLINE)
    increment = Value("clusterTime", Style.INCREMENT)
    wall_time = Value("wallTime", Style.TIME)
    envelope = {
        "before": piece(quoted("fullDocumentBeforeChange")),
        "after": piece(quoted("fullDocument")),
        "updateDescription": update,
        "source": {
            **_SOURCE,
            "name": name,
            "ts_ms": piece(NOW if is_snapshot else committed),
            "snapshot": "true" if is_snapshot else "false",
            "db": piece(Value("ns.db")),
            "collection": piece(Value("ns.coll")),
            "ord": 0 if is_snapshot else piece(increment),
            "lsid": piece(quoted("lsid")),
            "txnNumber": piece(Value("txnNumber")),
            "wallTime": piece(NOW if is_snapshot else wall_time),
        },
        "op": _CODES[operation],
        "ts_ms": piece(NOW),
        "transaction": None,
    }
    written = to_json(envelope).decode().split("\0")
    return [pieces[int(text)] if place % 2 else text for place, text in enumerate(written)]


def _update(description: object) -> object:
    """Return the description of an update, in which Debezium writes null for empty lists."""
    if not isinstance(description, dict):
        return None
    return {
        "removedFields": description.get("removedFields") or None,
        "updatedFields": to_extended_json(description.get("updatedFields", {})).decode(),
        "truncatedArrays": [
            {"field": array["field"], "size": array["newSize"]}
            for array in description.get("truncatedArrays", ())
        ]
        or None,
    }


def _document(document: object) -> str | None:
    if not isinstance(document, dict):
        return None
    return write_json(document, _strict, non_finite).decode()


def _binary(value: bytes) -> object:
    subtype = value.subtype if isinstance(value, Binary) else 0
    return {"$binary": b64encode(value).decode(), "$type": f"{subtype:02x}"}


_OTHER_FORMS: Final[Mapping[type, Callable[[Any], object]]] = {
    Int64: lambda value: {"$numberLong": str(int(value))},
    datetime: lambda value: {"$date": millis(value)},
    DatetimeMS: lambda value: {"$date": millis(value)},
    bytes: _binary,
    Binary: _binary,
    Regex: lambda value: {"$regex": value.pattern, "$options": regex_options(value.flags)},
}
"""By type of BSON, what Debezium writes in another way than Extended JSON."""


def _strict(value: object) -> object:
    return _OTHER_FORMS.get(type(value), convert)(value)
