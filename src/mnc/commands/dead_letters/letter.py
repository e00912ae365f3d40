"""Identify the collection and the document that a dead letter is about."""

from contextlib import suppress
from typing import NamedTuple, Self

from mnc.encode.dead_letter import SUBJECT_HEADER
from mnc.encode.document_id import Digest, decode_document_id, encode_document_id
from mnc.encode.subject import NO_DOCUMENT
from mnc.model import DOCUMENT_OPERATIONS, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.event_location import (
    present_key,
)
from mnc.nats.read.event_parsing import (
    ReadSubject,
    document_id_in,
    id_in_payload,
    parsed,
    parts_of,
    read_event,
)
from mnc.support.quoting import printable


class Letter(NamedTuple):
    """What a retry needs to know about a dead letter. It omits the payload, which may be large."""

    stream_seq: StreamSeq
    collection: str
    """The collection's present key, which may differ from the key in the dead letter's subject."""
    document_id: object = None
    problem: str = ""
    """Why the dead letter can't be retried, and what to do; empty if it can be retried."""

    @classmethod
    def of(cls, message: StreamMessage, read: ReadSubject, home: str) -> Self:
        """Parse a dead letter. `home` is the default database."""
        try:
            name, document_id = document_of(message, read)
        except ValueError as error:
            return cls(message.stream_seq, shown_key(message, read, home), problem=str(error))
        return cls(message.stream_seq, present_key(message, home=home) or name, document_id)

    @property
    def token(self) -> str:
        """The document's id as a subject token."""
        return encode_document_id(self.document_id)


def document_of(message: StreamMessage, read_subject: ReadSubject) -> tuple[str, object]:
    """Return the key in a dead letter's subject, and the `_id` of its document.

    Raises ValueError, with a remedy in its text, if the event isn't about a document or if the
    `_id` is unknown.
    """
    operation = read_event(message, read_subject).operation
    if operation not in DOCUMENT_OPERATIONS:
        raise ValueError(
            f"{operation} is not an event of a document, so this dead letter can't be retried (a "
            "retry republishes one document); notify the consumers yourself that they missed this "
            "event"
        )
    collection, parts = parts_of(message, read_subject, {})
    if collection is not None:
        with suppress(ValueError):
            return collection, document_id_in(parsed(message.payload))
        known = "" if parts is None or parts.document_id == NO_DOCUMENT else parts.document_id
        with suppress(ValueError):
            document_id = decode_document_id(known or "")
            if not isinstance(document_id, Digest):
                return collection, document_id
    raise ValueError(
        "the dead letter can't be retried, because its document's _id is unknown; update the "
        "document in MongoDB, if you can identify it, to publish it again"
    )


def shown_key(message: StreamMessage, read_subject: ReadSubject, home: str) -> str:
    """Return the present key of a dead letter's collection, safe to print."""
    key = present_key(message, home=home)
    return read_event(message, read_subject).collection if key is None else printable(key)


def id_of(message: StreamMessage, read_subject: ReadSubject) -> str | None:
    """Return the document's id as a subject token, from the payload or the original subject."""
    parts = read_subject(message.headers.get(SUBJECT_HEADER, ""))
    return id_in_payload(parsed(message.payload)) or (parts and parts.document_id)
