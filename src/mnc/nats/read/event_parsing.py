"""Parses a message in the stream back into an event: its collection, operation, id and lag."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime

from mnc.encode.bson_json import to_extended_json
from mnc.encode.dead_letter import CAUSE_HEADER, SUBJECT_HEADER
from mnc.encode.document_id import (
    Digest,
    decode_document_id,
    encode_document_id,
    from_extended_json,
    unescape,
)
from mnc.encode.headers import ID_OF_DOCUMENT_HEADER, KEY_HEADER, names_of
from mnc.encode.subject import SubjectParts, decode_name
from mnc.model import ChangeEvent, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.support.json_text import Object, from_json
from mnc.support.quoting import printable

UNKNOWN = "-"
"""The placeholder for an unknown value."""

ReadSubject = Callable[[str], SubjectParts | None]
"""Parses the subject of an event; see `StreamSubjects.read`."""


class ShownEvent(Object, frozen=True, kw_only=True):
    """An event from the stream, prepared for display.

    `collection`, `operation` and `document_id` are safe to print: they contain no line breaks or
    control characters, whoever published the message.
    """

    subject: str
    stream_seq: StreamSeq
    stored_at_s: float
    """Unix time on the broker's clock."""
    collection: str
    operation: str
    document_id: str | None
    """The `_id` as in the subject, without its escapes; None if the message doesn't contain it."""
    dead_letter: str | None
    """The cause of a dead letter, such as `payload_too_large`; None for other events."""
    lag_s: float | None
    """The time from the write (MongoDB's clock) to storage (NATS' clock); None if unknown."""
    payload: bytes
    headers: Mapping[str, str] = {}

    @property
    def change(self) -> object:
        """The parsed payload, or its text if it isn't JSON.

        It is parsed again on each access. Keeping a batch of parsed payloads would cost more, in
        garbage collection and cache misses.
        """
        return parsed(self.payload)

    @property
    def changed_paths(self) -> Sequence[str]:
        """The paths that an update has set, removed (`-path`) or shortened (`path[:length]`).

        They are safe to print. There are none if the payload doesn't describe the update.
        """
        fields = as_mapping(self.change)
        is_envelope = "_id" not in fields and "op" in fields
        if self.operation != "update" or not (is_envelope or "operationType" in fields):
            return ()
        update = as_mapping(fields.get("updateDescription"))
        if isinstance(updated := update.get("updatedFields"), str):  # in Debezium's envelope
            updated = parsed(updated.encode())
        removed = [f"-{path}" for path in _as_list(update.get("removedFields"))]
        shortened = [_as_slice(as_mapping(it)) for it in _as_list(update.get("truncatedArrays"))]
        return [printable(path) for path in (*as_mapping(updated), *removed, *shortened)]


def _as_list(value: object) -> Sequence[object]:
    return value if isinstance(value, list) else ()


def _as_slice(array: Mapping[str, object]) -> str:
    length = array.get("newSize", array.get("size"))
    return f"{array.get('field')}[:{as_mapping(length).get('$numberInt', length)}]"


def read_event(message: StreamMessage, read_subject: ReadSubject) -> ShownEvent:
    """Parse a message from any publisher. A dead letter is shown as the event it replaces."""
    cause = message.headers.get(CAUSE_HEADER)
    fields = as_mapping(parsed(message.payload))
    collection, operation, token = _parts(message, read_subject, as_mapping(fields.get("ns")))
    if "ce-type" in message.headers:  # the payload may be a document, with any fields
        fields = {
            "operationType": message.headers["ce-type"].rpartition(".")[2],
            "wallTime": {"$date": message.headers.get("ce-time")},
        }
    if operation is not None and (actual := fields.get("operationType", operation)) != operation:
        # The subject is from an earlier NATS_SUBJECT, which may have had the id elsewhere.
        token = message.headers.get(KEY_HEADER, None if token == actual else token)
    if token is None:
        token = message.headers.get(ID_OF_DOCUMENT_HEADER)
    if token is None:
        token = id_in_payload(fields)
    written_at_s = _written_at_s(fields)
    return ShownEvent(
        subject=message.subject,
        stream_seq=message.stream_seq,
        stored_at_s=message.stored_at_s,
        collection=printable(collection),
        operation=printable(str(fields.get("operationType", operation or UNKNOWN))),
        document_id=None if token is None else readable_id(token),
        dead_letter=None if cause is None else printable(cause),
        lag_s=None if written_at_s is None else message.stored_at_s - written_at_s,
        payload=message.payload,
        headers=message.headers,
    )


def parsed(payload: bytes) -> object:
    """Return the parsed JSON of a payload, or its text if it is something else."""
    try:
        return from_json(payload)
    except ValueError:
        return payload.decode(errors="replace")


def as_mapping(value: object) -> Mapping[str, object]:
    """Return `value` if it is a JSON object, and otherwise an empty mapping."""
    return value if isinstance(value, dict) else {}


def parts_of(
    message: StreamMessage, read_subject: ReadSubject, namespace: Mapping[str, object]
) -> tuple[str | None, SubjectParts | None]:
    """Return the collection that a message's headers or payload name, and its subject's parts.

    If the subject names another collection, the message was published under an earlier
    NATS_SUBJECT. The subject then can't be interpreted, and the parts are None. `namespace` is the
    payload's field `ns`.
    """
    parts = read_subject(message.headers.get(SUBJECT_HEADER, message.subject))
    name = names_of(message.headers)[1] or namespace.get("coll")
    if CAUSE_HEADER in message.headers:
        with suppress(ValueError):  # another publisher may use the header
            name = decode_name(message.subject.rpartition(".")[2])
    if not isinstance(name, str) or (parts is not None and parts.operation == "rename"):
        return None, parts  # a rename's subject may have the new name, and its payload the old one
    if parts is None or f".{parts.collection}".endswith(f".{name}"):
        return name, parts
    if CAUSE_HEADER in message.headers and parts.collection == name.partition(".")[2]:
        return name, parts  # the dead letter's database has since become the default
    return name, parts if isinstance(parts.collection, Digest) else None


def _parts(
    message: StreamMessage, read_subject: ReadSubject, namespace: Mapping[str, object]
) -> tuple[str, str | None, str | None]:
    """Return the collection, operation and id of a message, which may be from another publisher."""
    name, parts = parts_of(message, read_subject, namespace)
    if parts is not None:
        return str(parts.collection), parts.operation, parts.document_id
    if name is not None:
        return name, None, None
    subject = message.headers.get(SUBJECT_HEADER, message.subject)
    # Assume the default layout, <stream>.<collection>.<operation>.<id>.
    tokens = dict(enumerate(subject.split(".", 3)))
    return tokens.get(1) or UNKNOWN, tokens.get(2), tokens.get(3)


def document_id_in(change: object) -> object:
    """Return the document's `_id`. Raises ValueError unless this is a change event with an id."""
    match change:
        # Also require `operationType`, because a plain document may have a field `documentKey`.
        case {"operationType": _, "documentKey": {"_id": document_id}}:
            with suppress(LookupError, TypeError):
                return from_extended_json(document_id)
    raise ValueError("the payload is not a change event with a valid documentKey._id")


def id_in_payload(change: object) -> str | None:
    """Return the document's id as a subject token; None unless `change` is an event with an id."""
    try:
        return encode_document_id(document_id_in(change))
    except (TypeError, ValueError):
        return None


def readable_id(part: str) -> str:
    """Decode the escapes in an id's subject token, and make the result safe to print."""
    try:
        return printable(unescape(part))
    except ValueError:
        return printable(part)


def id_in_subject(part: str) -> object:
    """Convert an id's subject token to Extended JSON; return the token if that is impossible."""
    try:
        document_id = decode_document_id(part)
        if isinstance(document_id, Digest):
            return part
        return from_json(to_extended_json({"": document_id}))[""]
    except (TypeError, ValueError):
        return part


def _written_at_s(change: ChangeEvent) -> float | None:
    """Return when MongoDB wrote the change: to the millisecond if possible, or else the second."""
    date = as_mapping(change.get("wallTime")).get("$date")
    if isinstance(date, str):  # the usual case, for which a `match` takes five times as long
        try:
            return datetime.fromisoformat(date).timestamp()
        except ValueError:
            return None
    match change:
        case {"wallTime": {"$date": {"$numberLong": str(ms)}}} if ms.isdecimal():
            return int(ms) / 1000
        case {"clusterTime": {"$timestamp": {"t": int(seconds)}}}:
            return float(seconds)
    return None
