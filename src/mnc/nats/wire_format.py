"""Subjects, headers and messages as they go over the connection. Pure.

Encoded messages are the same as nats-py's, which takes several times as long because it checks
every header of every message.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from mnc.encode.headers import decode_headers, encode_headers
from mnc.model import EncodedEvent

_MAX_GROUP_MESSAGES = 512
"""It takes half a millisecond to encode these, and ten times as long on a busy machine."""

_MAX_GROUP_BYTES = 512 * 1024
"""While a group is sent, it is in memory twice."""


def event_headers(event: EncodedEvent, extra: Mapping[str, str]) -> dict[str, str]:
    """Return the `extra` headers of an event's message, and the event's own."""
    return {**extra, "Nats-Msg-Id": event.message_id, **decode_headers(event.headers)}


def read_headers(block: bytes) -> dict[str, str]:
    """Return the headers in the lines of a block. Other lines are left out, such as the version."""
    headers = {}
    for line in block.decode(errors="replace").split("\r\n"):
        name, colon, value = line.partition(":")
        if colon:
            headers[name] = value.strip()
    return headers


def encode_event(event: EncodedEvent, extra: str) -> bytes:
    """Return the message of an event. `extra` are further headers, as `encode_headers` returns.

    The event's subject and headers must be ASCII.
    """
    headers = f"NATS/1.0\r\n{extra}Nats-Msg-Id: {event.message_id}\r\n{event.headers}\r\n"
    payload = event.payload
    size = len(headers) + len(payload)
    command = f"HPUB {event.subject} {len(headers)} {size}\r\n{headers}"
    return b"".join((command.encode("ascii"), payload, b"\r\n"))


def encode_request(
    subject: str, payload: bytes | memoryview, headers: Mapping[str, str] | None, *, inbox: str
) -> bytes:
    """Return the message of a request that is answered at `inbox`."""
    if not headers:
        command = f"PUB {subject} {inbox} {len(payload)}\r\n".encode()
    else:
        block = f"NATS/1.0\r\n{encode_headers(headers.items())}\r\n".encode()
        size = len(block) + len(payload)
        command = f"HPUB {subject} {inbox} {len(block)} {size}\r\n".encode() + block
    return b"".join((command, payload, b"\r\n"))  # it copies a large payload only once


def in_groups(messages: Iterable[bytes]) -> Iterator[Sequence[bytes]]:
    """Yield messages in groups so small that other tasks can run in between.

    The first message of a group decides how many there are.
    """
    remaining = iter(messages)
    for first in remaining:
        count = min(_MAX_GROUP_BYTES // len(first), _MAX_GROUP_MESSAGES)
        yield (first, *islice(remaining, max(count - 1, 0)))


_API: Final = "$JS.API"
_KEYS: Final = "$KV."


@dataclass(frozen=True, slots=True)
class ApiSubjects:
    """Translates between the subjects of JetStream and those of the connection.

    They differ if JetStream is in another domain or account. There, its API has another prefix than
    `$JS.API`, and so have the keys of buckets: nats-server maps `$JS.hub.API.$KV.>` to `$KV.>`, and
    every client expects an account's imports to do the same. All other code names subjects as
    JetStream does, and `NatsSession` translates them.
    """

    prefix: str = _API

    @property
    def is_local(self) -> bool:
        """Whether JetStream has its own subjects here."""
        return self.prefix == _API

    @property
    def setting(self) -> str:
        """The name of the setting with the prefix."""
        return "NATS_JS_DOMAIN" if self.prefix.startswith("$JS.") else "NATS_JS_API_PREFIX"

    def sent(self, subject: str) -> str:
        """Return where to publish what is for this subject of JetStream."""
        if self.is_local:
            return subject
        if subject.startswith(f"{_API}."):
            return self.prefix + subject.removeprefix(_API)
        return f"{self.prefix}.{subject}" if subject.startswith(_KEYS) else subject

    def meant(self, subject: str) -> str:
        """Return the subject of JetStream for one that a message was sent to."""
        begin = f"{self.prefix}."
        if self.is_local or not subject.startswith(begin):
            return subject
        rest = subject.removeprefix(begin)
        return rest if rest.startswith(_KEYS) else f"{_API}.{rest}"
