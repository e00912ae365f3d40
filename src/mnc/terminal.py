"""Read the events in messages, and show them in a terminal or in lines for scripts.

A pager or a slow pipe can block a write for as long as its reader likes, so a thread does the
writing. It bypasses Python's buffers, whose locks would keep the interpreter from exiting if the
thread never returns.
"""

import math
import os
import select
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

import trio
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from mnc.encode.bson_json import to_extended_json
from mnc.encode.document_id import (
    Digest,
    decode_document_id,
    encode_document_id,
    from_extended_json,
    unescape,
)
from mnc.encode.event import CAUSE_HEADER, KEY_HEADER, SUBJECT_HEADER
from mnc.encode.headers import ID_OF_DOCUMENT_HEADER, names_of, subject_of
from mnc.encode.subject import StreamSubjects, SubjectParts, dead_letter_subject, decode_name
from mnc.errors import SinkError, StreamMissingError
from mnc.json_text import from_json, to_json
from mnc.model import ChangeEvent, StreamSeq
from mnc.nats.history import Documents, History, filters_of_documents
from mnc.nats.stream_api import StreamMessage
from mnc.nats.stream_config import disjoint
from mnc.nats.tail import MessageSource
from mnc.quoting import printable, printable_json, printable_lines

_LONG_LAG_S = 10.0
_NOTHING = "-"
"""What is shown if nothing is known."""

ReadSubject = Callable[[str], SubjectParts | None]
"""Returns what the subject of an event says; see `StreamSubjects.read`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownEvent:
    """A change event as it is shown.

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
    """The `_id` as in the subject, without its escapes; None if the message doesn't say it."""
    dead_letter: str | None
    """Why it is a dead letter, in a word; None if it isn't one."""
    lag_s: float | None
    """The time from the write in MongoDB to the stream, on their own clocks; None if unknown."""
    change: object
    """The parsed payload, or its text if it isn't JSON."""


def read_event(message: StreamMessage, read_subject: ReadSubject) -> ShownEvent:
    """Read a message of any publisher. A dead letter is shown as the event that it replaces."""
    cause = message.headers.get(CAUSE_HEADER)
    change = parsed(message.payload)
    fields = _fields(change)
    collection, operation, token = _parts(message, read_subject, _fields(fields.get("ns")))
    if "ce-type" in message.headers:  # the payload may be a document, with any fields
        fields = {
            "operationType": message.headers["ce-type"].rpartition(".")[2],
            "wallTime": {"$date": message.headers.get("ce-time")},
        }
    if operation is not None and (actual := fields.get("operationType", operation)) != operation:
        # The subject is from an earlier NATS_SUBJECT, which may have had the id elsewhere.
        token = message.headers.get(KEY_HEADER, None if token == actual else token)
    if token is None:
        token = message.headers.get(ID_OF_DOCUMENT_HEADER, id_in_payload(fields))
    written_at_s = _written_at_s(fields)
    return ShownEvent(
        subject=message.subject,
        stream_seq=message.stream_seq,
        stored_at_s=message.stored_at_s,
        collection=printable(collection),
        operation=printable(str(fields.get("operationType", operation or _NOTHING))),
        document_id=None if token is None else readable_id(token),
        dead_letter=None if cause is None else printable(cause),
        lag_s=None if written_at_s is None else message.stored_at_s - written_at_s,
        change=change,
    )


def plain_line(event: ShownEvent) -> str:
    """Return time, collection, operation, id and lag in ms or `-`, separated by tabs."""
    stored_at = datetime.fromtimestamp(event.stored_at_s, UTC)
    time = f"{stored_at:%Y-%m-%d}T{_time_of_day(stored_at)}Z"
    lag = _NOTHING if event.lag_s is None else f"{event.lag_s * 1000:.0f}"
    return "\t".join((time, event.collection, event.operation, format_id(event), lag))


def json_line(event: ShownEvent) -> str:
    """Return the event and its payload as one line of JSON.

    `id` is the document's `_id` in Extended JSON, or the last token of the subject if the payload
    has none. `lag_s` is null if it is unknown. Only dead letters have `dead_letter`, their cause.
    """
    key = _fields(_fields(event.change).get("documentKey"))
    line = {
        "subject": event.subject,
        "seq": event.stream_seq,
        "operation": event.operation,
        "collection": event.collection,
        "id": key.get("_id", event.document_id),
        "lag_s": None if event.lag_s is None else round(event.lag_s, 6),
        "payload": event.change,
    }
    if event.dead_letter is not None:
        line["dead_letter"] = event.dead_letter
    return printable_json(to_json(line).decode())


def format_id(event: ShownEvent) -> str:
    """Return the document id, and the cause if the event is a dead letter."""
    document_id = event.document_id or _NOTHING
    if event.dead_letter is None:
        return document_id
    return f"{document_id} (dead letter: {event.dead_letter})"


def format_lag(lag_s: float | None) -> str:
    """Format a lag in milliseconds, or in seconds from 10 s on; an unknown one is `-`."""
    if lag_s is None:
        return "-"
    return f"{lag_s * 1000:,.0f} ms" if lag_s < _LONG_LAG_S else f"{lag_s:,.0f} s"


def parsed(payload: bytes) -> object:
    """Return the parsed JSON of a payload, or its text if it is something else."""
    try:
        return from_json(payload)
    except ValueError:
        return payload.decode(errors="replace")


def _fields(value: object) -> Mapping[str, object]:
    return value if isinstance(value, dict) else {}


def parts_of(
    message: StreamMessage, read_subject: ReadSubject, namespace: Mapping[str, object]
) -> tuple[str | None, SubjectParts | None]:
    """Return the collection's name that a message has beside its subject, and the subject's parts.

    If they differ, NATS_SUBJECT has changed since, and there are no parts. `namespace` is that in
    the payload.
    """
    parts = read_subject(message.headers.get(SUBJECT_HEADER, message.subject))
    name = names_of(message.headers)[1] or namespace.get("coll")
    if CAUSE_HEADER in message.headers:
        with suppress(ValueError):  # another publisher may use the header
            name = decode_name(message.subject.rpartition(".")[2])
    if not isinstance(name, str) or (parts is not None and parts.operation == "rename"):
        return None, parts  # a rename may concern the new name
    if parts is None or f".{parts.collection}".endswith(f".{name}"):
        return name, parts
    return name, parts if isinstance(parts.collection, Digest) else None


def _parts(
    message: StreamMessage, read_subject: ReadSubject, namespace: Mapping[str, object]
) -> tuple[str, str | None, str | None]:
    """Return the collection, operation and id of an event; they may be another publisher's."""
    name, parts = parts_of(message, read_subject, namespace)
    if parts is not None:
        return str(parts.collection), parts.operation, parts.document_id
    if name is not None:
        return name, None, None
    subject = message.headers.get(SUBJECT_HEADER, message.subject)
    _, collection, operation, document_id = [*subject.split(".", 3), None, None, None][:4]
    return collection or _NOTHING, operation, document_id


def document_id_in(change: object) -> object:
    """Return the document's `_id`. Raises ValueError if this is no change event with one."""
    match change:
        # A document could have a field `documentKey`, too.
        case {"operationType": _, "documentKey": {"_id": document_id}}:
            with suppress(LookupError, TypeError):
                return from_extended_json(document_id)
    raise ValueError("no change event of a document")


def id_in_payload(change: object) -> str | None:
    """Return the document's id as in subjects, or None if this is no change event with one."""
    try:
        return encode_document_id(document_id_in(change))
    except (TypeError, ValueError):
        return None


def readable_id(part: str) -> str:
    """Return a document's id in a subject without its escapes, but safe to print."""
    try:
        return printable(unescape(part))
    except ValueError:
        return printable(part)


def id_in_subject(part: str) -> object:
    """Return a document's id in a subject as Extended JSON, or as it is if it can't be decoded."""
    try:
        document_id = decode_document_id(part)
        if isinstance(document_id, Digest):
            return part
        return from_json(to_extended_json({"": document_id}))[""]
    except (TypeError, ValueError):
        return part


def _written_at_s(change: ChangeEvent) -> float | None:
    """Return when MongoDB wrote the change: to the millisecond if possible, or else the second."""
    match change:
        case {"wallTime": {"$date": str(date)}}:
            with suppress(ValueError):
                return datetime.fromisoformat(date).timestamp()
        case {"wallTime": {"$date": {"$numberLong": str(ms)}}} if ms.isdecimal():
            return int(ms) / 1000
        case {"clusterTime": {"$timestamp": {"t": int(seconds)}}}:
            return float(seconds)
    return None


_NOTICE_AFTER_S = 2.0
"""Shorter outages aren't reported."""

_RETRY_S = 0.1

Notice = Callable[[str], Awaitable[None]]


async def next_events(
    source: MessageSource,
    read_subject: ReadSubject,
    notice: Notice,
    last_error: Callable[[], str | None] = lambda: None,
) -> Sequence[ShownEvent]:
    """Return the next events of `source`, or none after about a second.

    While the stream can't be read, this waits, and `notice` gets each reason once. `last_error` may
    return why there is no connection.
    """
    noticed, notice_at = set[str](), math.inf
    while True:
        try:
            return [read_event(message, read_subject) for message in await source.next_batch()]
        except SinkError as error:
            reason = f"waiting: {error}"
            if isinstance(error, StreamMissingError):
                reason = f"waiting until the stream exists ({error})"
        reason = ": ".join(filter(None, (reason, last_error())))
        notice_at = min(notice_at, trio.current_time() + _NOTICE_AFTER_S)
        if trio.current_time() >= notice_at and reason not in noticed:
            noticed.add(reason)
            await notice(reason)
        await trio.sleep(_RETRY_S)


class DocumentMessages:
    """The messages about documents with certain ids.

    nats-server selects them by `filters`, and this selects among the few others that it sends: dead
    letters, and events whose subject has no id.
    """

    def __init__(
        self, ids: Mapping[str, object], subjects: StreamSubjects, mixed: Sequence[History] = ()
    ) -> None:
        """`ids` are given by their tokens in subjects.

        `mixed` are the histories in which the current subjects don't find all events.
        """
        self._ids = ids
        self._subjects = subjects
        self._mixed = mixed
        self._documents = Documents(ids)

    def filters(self, collection: str | None) -> Sequence[str]:
        """Return filters that select the messages, and some others."""
        subjects = self._subjects
        templates = subjects.templates if collection is None else [subjects.template_of(collection)]
        found = [dead_letter_subject(subjects.stream, collection)]
        for template in templates:
            found += filters_of_documents(template, subjects.stream, collection, self._ids)
        for history in self._mixed:
            found += history.filters
        return disjoint(found)

    def has(self, message: StreamMessage) -> bool:
        """Return whether a message is about one of the documents."""
        if self._mixed and CAUSE_HEADER not in message.headers:
            return bool(self._documents.concerned(message))
        parts = self._subjects.read(message.headers.get(SUBJECT_HEADER, message.subject))
        if parts is not None and parts.document_id is not None:
            return parts.document_id in self._ids
        written = message.headers.get(ID_OF_DOCUMENT_HEADER)
        if written is not None:
            known = (it for it in self._ids.values() if not isinstance(it, Digest))
            return written in map(subject_of, known)
        return id_in_payload(parsed(message.payload)) in self._ids


@dataclass(frozen=True, slots=True)
class SelectedMessages:
    """The messages of another source that `wants` selects."""

    source: MessageSource
    wants: Callable[[StreamMessage], bool]

    @property
    def is_at_end(self) -> bool:
        """See `MessageSource.is_at_end`."""
        return self.source.is_at_end

    async def next_batch(self) -> Sequence[StreamMessage]:
        """See `MessageSource.next_batch`."""
        return [message for message in await self.source.next_batch() if self.wants(message)]


class Output:
    """Writes text to a file descriptor. Not safe for two tasks at once."""

    def __init__(self, descriptor: int, *, encoding: str = "utf-8") -> None:
        self._descriptor = descriptor
        self._encoding = encoding
        self._hang_up = select.poll()
        self._hang_up.register(descriptor, 0)  # errors and hang-ups are always reported

    async def write(self, text: str) -> None:
        """Write `text`, and wait for the reader as long as it takes.

        Characters that the encoding lacks become `?`. Raises BrokenPipeError if the reader has
        closed the pipe, and OSError if the terminal is gone.

        Cancellation: returns at once; any part of the text may still be written.
        """
        data = text.encode(self._encoding, "replace")
        await trio.to_thread.run_sync(self._write_all, data, abandon_on_cancel=True)

    def check_reader(self) -> None:
        """Raise BrokenPipeError if the reader has closed the pipe, without waiting for a write."""
        if any(event & (select.POLLERR | select.POLLHUP) for _, event in self._hang_up.poll(0)):
            raise BrokenPipeError("the reader of standard output has closed it")

    def _write_all(self, data: bytes) -> None:
        left = memoryview(data)
        while left:
            left = left[os.write(self._descriptor, left) :]


class EscapingConsole(Console):
    """A console of rich that escapes the control characters in whatever it is given.

    The escapes are added after the layout, so a cell stays aligned only if it is `printable`.
    """

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Yield rich's segments. Styles and cursor movements aren't part of their text."""
        for segment in super().render(renderable, options):
            is_text = not segment.control
            yield segment._replace(text=printable_lines(segment.text)) if is_text else segment


OPERATION_STYLES = {"insert": "green", "update": "yellow", "replace": "cyan", "delete": "red"}


def text_table(header: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> Table:
    """Return a table without lines. Its header is left out if all names in it are empty."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.show_header = any(header)
    for name in header:
        table.add_column(name, header_style="dim", overflow="fold")
    for row in rows:
        # As Text, because rich would interpret markup in a string.
        table.add_row(*(it if isinstance(it, Text) else Text(printable(it)) for it in row))
    return table


def event_table(events: Iterable[ShownEvent], *, today: datetime) -> Table:
    """Return a table of time, collection, operation, id and lag, without a header.

    Its widths are fixed, so that one table continues another. Times are in the time zone of
    `today`; events of other days show their date instead.
    """
    table = Table.grid(padding=(0, 2, 0, 0), expand=True)
    table.add_column(width=len("23:59:59.999"), style="dim", no_wrap=True)
    table.add_column(width=16, no_wrap=True)
    table.add_column(width=len("replace"), no_wrap=True)
    table.add_column(ratio=1, no_wrap=True)
    table.add_column(width=len("10,000 ms"), no_wrap=True, justify="right")
    for event in events:
        time = datetime.fromtimestamp(event.stored_at_s, today.tzinfo)
        # As Text, because rich would interpret markup in a string.
        table.add_row(
            _time_of_day(time) if time.date() == today.date() else f"{time:%Y-%m-%d}",
            Text(event.collection),
            Text(event.operation, OPERATION_STYLES.get(event.operation, "")),
            Text(format_id(event)),
            format_lag(event.lag_s),
        )
    return table


def _time_of_day(time: datetime) -> str:
    return f"{time:%H:%M:%S}.{time.microsecond // 1000:03}"
