"""Change events in BSON, which compiled code writes as JSON.

`bson` would make Python objects of all values, to be read again for the JSON, which takes ten
times as long for a nested document. Without the compiled code, or for an event that it leaves
alone, that is what happens.

A `Plan` tells the compiled code what to write. It consists of two documents in BSON, because that
is what the compiled code can read:

- `hidden` has the names of fields that are hidden, or have hidden fields below them. Its values say
  what becomes of a field: null removes it, a string replaces its value, and binary data is the key
  of an HMAC that does. An array has the tree for the paths in the value, which is an array itself.
- `frames` has a payload for each operation: the fields that are `wanted`, and the `pieces` between
  which their texts are. Without any frame, the payload is the whole event.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from itertools import count
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import bson
from bson.codec_options import CodecOptions, DatetimeConversion

from mnc.encode.document_id import encode_document_id
from mnc.model import DOCUMENT_OPERATIONS, ChangeEvent, StoredOperation

__all__ = ["read_events"]  # others import it from here

Identity: TypeAlias = tuple[
    tuple[Mapping[str, str], StoredOperation], str, bytes | None, str | bytes, float
]
"""What a message needs of an event, apart from its payload:

- its *kind*: the fields `ns` and `operationType`. Successive events often share the object;
- `_data` and `_typeBits` of its resume token;
- its *key*: the subject token of an ObjectId or an integer, or else the BSON of `documentKey`;
- when it was committed, in seconds since 1970.
"""

Message: TypeAlias = tuple[bytes, bytes]
"""The payload of an event, and its short payload, which is empty for a small one."""

try:
    from mnc.encode._transcoder import read_events, write_events
except ImportError:  # mnc was installed without a compiler

    def read_events(_raw: bytes, _begin: int, _end: int, /) -> list[Identity | None]:
        """Leave all events to `bson`, so that `write_events` is never called."""
        return []


EMPTY: Final = bson.encode({})
"""For a part of a plan: nothing is hidden, or there are no frames."""

_OPTIONS: CodecOptions[dict[str, object]] = CodecOptions(
    datetime_conversion=DatetimeConversion.DATETIME_AUTO
)

_PLANS_KEPT: Final = 1024

NS_PER_MS: Final = 1_000_000


class Style(IntEnum):
    """How compiled code writes values, with its numbers."""

    EXTENDED = 0
    """As `to_extended_json`."""
    PLAIN = 1
    """As `to_plain_json`."""
    STRICT = 2
    """As `mnc.encode.payloads` writes documents for Debezium."""
    TIME = 3
    """A date or a timestamp, as milliseconds since 1970."""
    INCREMENT = 4
    """A timestamp, without its seconds."""
    NOTHING = 5
    """An event that has such a value is left to Python."""
    CANONICAL = 6
    """As `to_canonical_json`."""


class Form(IntEnum):
    """What becomes of a text, with the numbers of the compiled code."""

    AS_IT_IS = 0
    QUOTED = 1
    """It becomes a string."""
    NULL_IF_EMPTY = 2
    """An empty array becomes null."""


class Value(NamedTuple):
    """A piece of a frame: the value of a field, or null if the event doesn't have it."""

    path: str
    style: Style = Style.EXTENDED
    form: Form = Form.AS_IT_IS
    is_required: bool = False
    """Whether an event without it is left to Python."""


class Unless(NamedTuple):
    """A piece of a frame without text: an event that has this field is left to Python."""

    path: str


NOW: Final = None
"""A piece of a frame: the time in milliseconds."""

Frame = Sequence[str | Value | Unless | None] | Style
"""Pieces, or the style of the whole event."""


def to_frames(frames: Mapping[str, Frame]) -> bytes:
    """Return the frame for each operation as compiled code reads it."""
    return bson.encode({operation: _to_bson(frame) for operation, frame in frames.items()})


def _to_bson(frame: Frame) -> object:
    if isinstance(frame, Style):
        return int(frame)
    wanted: dict[str, Any] = {}
    pieces: list[object] = []
    places = count(1)
    for piece in frame:
        if piece is None or isinstance(piece, str):
            pieces.append(piece)
            continue
        value = Value(piece.path, Style.NOTHING) if isinstance(piece, Unless) else piece
        place = next(places)
        *above, name = value.path.split(".")
        node = wanted
        for each in above:
            node = node.setdefault(each, {})
        node[name] = node.get(name, b"") + bytes((place, value.style, value.form))
        if value is piece:
            pieces.append(-place if value.is_required else place)
    return {"wanted": wanted, "pieces": pieces}


CANONICAL: Final = to_frames(dict.fromkeys(DOCUMENT_OPERATIONS, Style.CANONICAL))
"""The whole event as canonical Extended JSON."""


@dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """What compiled code writes of an event; see the top of this file."""

    hidden: bytes
    frames: bytes

    @staticmethod
    @lru_cache(maxsize=_PLANS_KEPT)  # so that encoders with equal plans share what is written
    def of(hidden: bytes = EMPTY, frames: bytes = EMPTY) -> Plan:
        """Return the plan with these two parts."""
        return Plan(hidden, frames)


WHOLE_EVENT: Final = Plan.of()


class Head(NamedTuple):
    """What an event begins with, if not with what is in its BSON."""

    fields: Mapping[str, object]
    written: bytes
    """The same as Extended JSON, without its last bracket."""
    replaced_bytes: int
    """The size of the Extended JSON that it replaces."""
    at_ms: int
    """The time in it."""

    def begin(self, event: bytes) -> bytes:
        """Return the Extended JSON of an event with this head."""
        return self.written + event[self.replaced_bytes :]

    def begin_canonical(self, event: bytes) -> bytes:
        """Do the same in canonical Extended JSON, where only the time differs."""
        before, name, _ = self.written.rpartition(b'"wallTime"')
        time = b':{"$date":{"$numberLong":"%d"}}' % self.at_ms
        return b"".join((before, name, time, event[event.index(b',"ns":') :]))


class RawEvents:
    """A *run*: successive change events, as elements of an array in BSON."""

    __slots__ = ("_decode_all", "_decoded", "_raw", "_span", "identities", "messages")

    def __init__(
        self,
        raw: bytes,
        span: tuple[int, int],
        identities: Sequence[Identity | None],
        *,
        decode_all: Callable[[], Sequence[Mapping[str, object]]],
    ) -> None:
        """`identities` is what `read_events` returned for this `span` of `raw`.

        `decode_all` returns all events decoded, with their defects.
        """
        self._raw, self._span, self.identities = raw, span, identities
        self._decode_all = decode_all
        self._decoded: Sequence[Mapping[str, object]] = ()
        self.messages: dict[Plan, Sequence[Message | None]] = {}

    def __iter__(self) -> Iterator[Mapping[str, object]]:
        """Yield a RawEvent for each event of a document, and the others decoded."""
        for index, identity in enumerate(self.identities):
            yield RawEvent(self, index, identity) if identity else self.decoded(index)

    def decoded(self, index: int) -> Mapping[str, object]:
        """Return an event as a mapping, with its defects."""
        # All at once takes less time for each, and an encoder usually needs either none or all.
        if not self._decoded:
            self._decoded = self._decode_all()
        return self._decoded[index]

    def written(self, plan: Plan, *, at_ms: int | None = None) -> Sequence[Message | None]:
        """Return the message of each event; None if compiled code leaves it alone.

        `at_ms` is the time of the first call with this plan, if not now.
        """
        written = self.messages.get(plan)
        if written is None:
            now = b"%d" % (time.time_ns() // NS_PER_MS if at_ms is None else at_ms)
            written = write_events(self._raw, *self._span, plan.hidden, plan.frames, now)
            self.messages[plan] = written
        return written


class RawEvent(Mapping[str, object]):
    """A change event of a document, in BSON.

    As a mapping, it has the same fields as other events, which are decoded only if they are used.
    """

    __slots__ = ("_events", "_head", "_index", "identity")

    def __init__(self, events: RawEvents, index: int, identity: Identity) -> None:
        self.identity = identity
        self._events = events
        self._index = index
        self._head: Head | None = None

    def with_head(self, head: Head, *, token_data: str, committed_at_s: float) -> RawEvent:
        """Return the event with another beginning, and the token and the time in it."""
        kind, _, _, key, _ = self.identity
        event = RawEvent(self._events, self._index, (kind, token_data, None, key, committed_at_s))
        event._head = head
        return event

    @property
    def fields(self) -> Mapping[str, object]:
        """The decoded event."""
        decoded = self._events.decoded(self._index)
        return decoded if self._head is None else {**self._head.fields, **decoded}

    @property
    def is_left_alone(self) -> bool:
        """Whether compiled code leaves it alone. Otherwise, it has no defects."""
        plan = next(iter(self._events.messages), WHOLE_EVENT)
        return self._events.written(plan)[self._index] is None

    def write(self, plan: Plan) -> Message | None:
        """Return the message that a plan wants; None if compiled code leaves the event alone."""
        head = self._head
        if head is None:
            return self._events.written(plan)[self._index]
        message = self._events.written(plan, at_ms=head.at_ms)[self._index]
        if message is None:
            return None
        payload, short_payload = message
        if plan.frames == EMPTY:
            payload = head.begin(payload)
        elif plan.frames == CANONICAL:
            payload = head.begin_canonical(payload)
        return payload, short_payload and head.begin(short_payload)

    @property
    def encoded_id(self) -> str:
        """The subject token of the document's id."""
        _, _, _, key, _ = self.identity
        return key if isinstance(key, str) else encode_document_id(id_in(key))

    def __getitem__(self, name: str) -> object:
        return self.fields[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.fields)

    def __len__(self) -> int:
        return len(self.fields)


def id_in(key: bytes) -> object:
    """Return the `_id` in the BSON of a `documentKey`."""
    return bson.decode(key, _OPTIONS)["_id"]


# --- defects: what MongoDB has or had, and a message can't show ----------------------------------

_DOCUMENTS: Final = ("fullDocument", "fullDocumentBeforeChange")
_ABSENT: Final = ()

DecodingDefect = Literal["repeated_field", "not_utf8", "reads_as_type"]
"""A defect that is visible only in the event's BSON. Of two fields with the same name one is lost,
and text that isn't UTF-8 gets replacement characters. A field named like a type of Extended JSON,
such as `$date`, will be read as a value of that type."""


class Defect(NamedTuple):
    """One defect of a change event."""

    field: str
    """The name of the event's field; empty for a DecodingDefect, which may be anywhere."""
    reason: Literal["missing", "too_large", "same_id"] | DecodingDefect
    """`missing`: MongoDB has already removed the document, or never kept its image. `same_id`: a
    document on another shard has the same `_id`."""


class _DefectiveEvent(dict[str, object]):
    """A change event with the defects that its driver found."""

    __slots__ = ("defects",)
    defects: Collection[DecodingDefect]


def with_defects(
    change: dict[str, object], defects: Collection[DecodingDefect]
) -> dict[str, object]:
    """Attach `defects` to a change event, for `find_defects`."""
    if not defects:
        return change
    defective = _DefectiveEvent(change)
    defective.defects = defects
    return defective


def merge_fields(one: ChangeEvent, other: ChangeEvent) -> dict[str, object]:
    """Return a change event with the fields and the defects of both."""
    defective = [event for event in (one, other) if isinstance(event, _DefectiveEvent)]
    return with_defects(
        {**one, **other}, {defect for event in defective for defect in event.defects}
    )


def find_defects(change: ChangeEvent) -> Sequence[Defect]:
    """Return all defects of `change`.

    MongoDB writes null for a document that it didn't find. The driver lists fields that it had to
    leave out in `truncated`.
    """
    if type(change) is RawEvent:
        if not change.is_left_alone:
            return ()
        change = change.fields
    if (
        change.get("fullDocument", _ABSENT) is not None
        and change.get("fullDocumentBeforeChange", _ABSENT) is not None
        and "truncated" not in change
        and type(change) is not _DefectiveEvent
    ):
        return ()  # the usual case, without building a list
    found = [Defect(field, "missing") for field in _DOCUMENTS if change.get(field, _ABSENT) is None]
    truncated = change.get("truncated")
    if isinstance(truncated, list):
        found += [Defect(field, "too_large") for field in truncated]
    if isinstance(change, _DefectiveEvent):
        found += [Defect("", defect) for defect in sorted(change.defects)]
    return found
