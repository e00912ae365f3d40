"""The claim check pattern for payloads that are too large for the stream.

The full payload goes to JetStream's object store. The message in the stream has an abridged
payload, which names the operation and the document, and whose field `payload` refers to the object.
The clients fetch the full payload; see docs/messages.md.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final

from mnc.encode.headers import encode_headers, labelled_as_json
from mnc.model import EncodedEvent
from mnc.support.json_text import from_json, to_json

PAYLOAD_HEADER: Final = "Mnc-Payload"
_IN_OBJECT_STORE: Final = "object-store"


@dataclass(frozen=True, slots=True, kw_only=True)
class PayloadReference:
    """A reference to an object in JetStream's object store, with its size and digest."""

    bucket: str
    object: str
    bytes: int
    sha256: str
    """The object's SHA-256, in lower-case hexadecimal digits."""


def with_reference(event: EncodedEvent, reference: PayloadReference) -> EncodedEvent:
    """Return `event` with its payload replaced by the abridged one plus `reference`."""
    # A short payload is a JSON object with at least one field.
    payload = b'%b,"payload":%b}' % (event.short_payload[:-1], to_json(asdict(reference)))
    headers = labelled_as_json(event.headers) + encode_headers([(PAYLOAD_HEADER, _IN_OBJECT_STORE)])
    return event.replace(payload=payload, short_payload=b"", headers=headers)


def read_reference(headers: Mapping[str, str], payload: bytes) -> PayloadReference | None:
    """Return the reference in a message, or None if the message contains its payload itself.

    Raises ValueError if the header announces a reference and the payload has none.
    """
    if headers.get(PAYLOAD_HEADER) != _IN_OBJECT_STORE:
        return None
    match from_json(payload):
        case {
            "payload": {
                "bucket": str(bucket),
                "object": str(name),
                "bytes": int(size),
                "sha256": str(sha256),
            }
        }:
            return PayloadReference(bucket=bucket, object=name, bytes=size, sha256=sha256)
        case _:
            raise ValueError(
                "the message's payload has no reference to an object in the object store"
            )


class PayloadMismatchError(Exception):
    """The object's size or SHA-256 differs from the reference in the message."""


def checked(payload: bytes, reference: PayloadReference) -> bytes:
    """Return `payload` if it matches `reference`, or raise PayloadMismatchError."""
    if len(payload) != reference.bytes:
        raise PayloadMismatchError(
            f"object {reference.object} has {len(payload)} bytes instead of {reference.bytes}"
        )
    if hashlib.sha256(payload).hexdigest() != reference.sha256:
        raise PayloadMismatchError(f"object {reference.object} doesn't match its SHA-256")
    return payload
