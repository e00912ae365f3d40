"""The page for browsers: troubles first, then collections, and the latest events.

Its files are in the folder `static`. The streams are followed only while somebody looks at it.
"""

from __future__ import annotations

import re
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any, Final, get_args

import trio
from starlette.requests import Request
from starlette.responses import Response

from mnc.concurrency.cached_answer import CachedAnswer
from mnc.concurrency.fan_out import in_turns
from mnc.config import Settings
from mnc.encode.document_id import digest_of
from mnc.encode.subject import SubjectParts, all_events
from mnc.errors import Reason, SinkError
from mnc.model import Namespace, Operation, StreamSeq
from mnc.nats.session import NatsSession
from mnc.nats.stream_api import StreamApi, StreamMessage
from mnc.nats.tail import MessageSource, StreamFollower
from mnc.quoting import printable
from mnc.service.http.admin import Admin
from mnc.service.readiness import ServiceProbes
from mnc.tail.parsing import ReadSubject, ShownEvent, read_event
from mnc.telemetry.status import ClusterStatus, CollectionStatus, Status, Trouble, as_trouble

_FILES: Final = Path(__file__).with_name("static")

LINKED = {"page.css": "text/css", "page.js": "text/javascript", "actions.js": "text/javascript"}
"""The files that the page needs, with their types."""

_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
}

_ROWS = 50
_MAX_ROWS = 1000

_LEVELS = ("error", "warning", "starting", "busy", "well")

_LATE_FROM_S = 5.0
"""Much later than usual. The alert MncCollectionLags waits longer, because it wakes people."""

_NAMES_SHOWN = 3
"""How many collections a trouble names."""

_TROUBLES_SHOWN = 8

_DEAD_LETTERS: Final = as_trouble(
    "warning",
    Reason(
        "dead letters: events that could not be published",
        "`mnc dead-letters` says why; `mnc dead-letters retry --all` publishes the documents when "
        "you have removed the cause",
    ),
)

_LATE: Final = Reason("events arrive late", "if that lasts, the dashboard shows what is slow")


class Row(CollectionStatus):
    """A collection on the page."""

    level: str
    """That of its worst trouble, or `busy` or `well`."""
    problem: str | None
    """The worst one. Dead letters are left out, because the page counts them."""


class Page:
    """Answers the requests of the page."""

    def __init__(
        self, probes: ServiceProbes, events: FollowedEvents | None, admin: Admin | None
    ) -> None:
        self._probes = probes
        self._events = events
        self._admin = admin
        self._overview = CachedAnswer(self._read)

    async def state(self, request: Request) -> Mapping[str, object]:
        """Return what the page shows now: the collections that match a filter, and new events."""
        query = request.query_params
        name = query.get("name", "").casefold()
        limit = min(_number(query.get("rows", ""), _ROWS), _MAX_ROWS)
        seen = await self._overview.get()
        matching = [row for row in seen["collections"] if name in row["collection"].casefold()]
        events = None
        if self._events is not None and "after" in query:
            new = self._events.after(_number(query["after"], 0))
            if not self._events.shows_documents:
                known = {printable(row["collection"]) for row in seen["collections"]}
                new = [_without_unknown_name(event, known) for event in new]
            events = {"new": new, "problem": self._events.problem}
        return {
            **seen,
            "matching": len(matching),
            "collections": [_with_every_field(row) for row in matching[:limit]],
            "is_signed_in": self._admin and self._admin.is_signed_in(request),
            "events": events,
        }

    async def _read(self) -> Mapping[str, Any]:
        status = await self._probes.status()
        collections = chain(status["collections"], status["other_collections"])
        return overview(status, [row_of(each) async for each in in_turns(collections)])


def row_of(status: CollectionStatus) -> Row:
    """Add to the status of a collection what this instance knows about it."""
    troubles = list(_troubles(status))
    calm = "well" if status["state"] == "capturing" else "busy"
    return {
        **status,
        "troubles": troubles,
        "level": min((each["level"] for each in troubles), key=_LEVELS.index, default=calm),
        "problem": next((it["problem"] for it in troubles if it is not _DEAD_LETTERS), None),
    }


def _with_every_field(row: Row) -> Mapping[str, object]:
    """Return a row of `/page.json`, whose readers rely on these fields in every row."""
    optional = dict.fromkeys(("owner", "lag_s", "snapshot", "rewind", "recent"))
    dead_letters = row.get("dead_letters") or 0
    return {"name": row["collection"], **optional, **row, "dead_letters": dead_letters}


def _troubles(status: CollectionStatus) -> Iterator[Trouble]:
    reason = status.get("reason")
    if reason is not None and "troubles" not in status:  # the field is optional
        level = "starting" if status["state"] == "starting" else "error"
        yield as_trouble(level, Reason(reason))
    yield from status.get("troubles", ())
    if status.get("dead_letters"):
        yield _DEAD_LETTERS
    if reason is None and (status.get("lag_s") or 0) > _LATE_FROM_S:
        yield as_trouble("warning", _LATE)


def overview(status: Status, rows: Iterable[Row]) -> Mapping[str, Any]:
    """Return what the page shows of an instance, and of its cluster as far as it knows it.

    Each of the `troubles` comes once, with the collections that have it.
    """
    rows = sorted(rows, key=lambda it: (_LEVELS.index(it["level"]), it["collection"]))
    levels = dict.fromkeys(_LEVELS, 0) | Counter(row["level"] for row in rows)
    own = [_shown(each) for each in _own_troubles(status, is_stuck=levels["error"] > 0)]
    troubles = sorted([*own, *_grouped(rows)], key=lambda it: _LEVELS.index(it["level"]))
    members = _members(status["cluster"]) if status["cluster"] else ()
    return {
        "instance": {
            "version": status["version"],
            "stream": status["stream"],
            "uptime_s": status["uptime_s"],
        },
        "members": sorted(members, key=lambda it: str(it["name"])),
        "streams": status.get("streams", []),
        "troubles": troubles[:_TROUBLES_SHOWN],
        "levels": levels,
        "paused": sum(row["state"] == "paused" for row in rows),
        "total": len(rows),
        "collections": rows,
    }


def _own_troubles(status: Status, *, is_stuck: bool) -> Iterator[Trouble]:
    """Yield the troubles of the instance and its cluster."""
    if status["nats_error"] is not None and (status["reasons"] or is_stuck):
        yield as_trouble("error", Reason(f"NATS can't be reached: {status['nats_error']}"))
    yield from status["troubles"]
    cluster = status["cluster"]
    if cluster is None:
        return
    for member in _members(cluster):
        if member["silent_since"] is not None:
            remedy = "look at its log, and start it again; the others take over its collections"
            yield as_trouble("warning", Reason(f"instance {member['name']} doesn't answer", remedy))
    for stranger, reason in cluster.get("strangers", {}).items():
        yield as_trouble("warning", Reason(f"{stranger} can't join the cluster: {reason}"))


def _grouped(rows: Iterable[Row]) -> Iterator[Mapping[str, Any]]:
    """Yield each trouble with the collections that have it."""
    found: dict[tuple[str, str, str], tuple[Trouble, list[str]]] = {}
    for row in rows:
        for trouble in row["troubles"]:
            key = (trouble["level"], trouble["problem"], trouble["remedy"])
            found.setdefault(key, (trouble, []))[1].append(row["collection"])
    for trouble, names in found.values():
        yield _shown(trouble, names)


def _shown(trouble: Trouble, names: Sequence[str] = ()) -> Mapping[str, Any]:
    return {**trouble, "collections": names[:_NAMES_SHOWN], "others": len(names[_NAMES_SHOWN:])}


def _members(cluster: ClusterStatus) -> Iterator[Mapping[str, object]]:
    owners = [each["owner"] for each in cluster.get("assignment", ())]
    for member in cluster.get("members", ()):
        node = member["node"]
        yield {
            "name": member["name"] or node,
            "is_here": node == cluster["node"],
            "leads": node == cluster.get("leader"),
            "votes": member["votes"],
            "silent_since": member.get("silent_since"),
            "collections": owners.count(node),
        }


def _number(text: str, default: int) -> int:
    """Return the number in a query, or `default` if it isn't one."""
    return int(text) if re.fullmatch("[0-9]{1,15}", text) else default


def static_file(name: str) -> Response:
    """Return `page.html`, which then asks for its `state`, or one of the LINKED files."""
    media_type = "text/html" if name == "page.html" else LINKED[name]  # and no other file
    return Response((_FILES / name).read_bytes(), headers=_HEADERS, media_type=media_type)


_KEPT = 50
_PAYLOAD_CHARS = 1000
"""How much of a payload is shown."""

_MANY = 200
"""After a batch with as many events, continue with the latest ones."""

Follow = Callable[[], Awaitable[MessageSource]]
"""Returns a source that begins with a stream's latest messages. Raises SinkError."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvent:
    """An event as the page shows it."""

    number: int
    """Grows from event to event, also after a restart."""
    stored_at_s: float
    """Unix time on the broker's clock."""
    collection: str
    operation: str
    is_dead_letter: bool
    document_id: str | None = None
    """None unless HTTP_SHOW_DOCUMENTS is set, and so is `payload`."""
    payload: str | None = None


@dataclass(eq=False)
class FollowedEvents:
    """The latest events of the streams, which are read only while somebody asks for them."""

    streams: Sequence[Follow]
    read_subject: ReadSubject
    home: str
    """The database in MONGO_URI."""
    shows_documents: bool

    def __post_init__(self) -> None:
        self._events: deque[StoredEvent] = deque(maxlen=_KEPT)
        # After a restart, the numbers continue above those that browsers have seen.
        self._numbers = count(int(time.time() * 1000))
        self._asked = trio.Event()
        self._watched = trio.CancelScope()
        """In force while somebody looks."""
        self.problem: str | None = None
        """Why there are no new events, in a sentence."""

    def after(self, number: int) -> Sequence[StoredEvent]:
        """Return the newest events whose number is greater, the oldest first."""
        self._watched.deadline = trio.current_time() + 10  # unless somebody asks again
        self._asked.set()
        return [event for event in self._events if event.number > number]

    async def run(self) -> None:
        """Follow the streams whenever somebody looks, until cancelled."""
        while True:
            await self._asked.wait()
            self._events.clear()
            try:
                with self._watched:
                    async with trio.open_nursery() as nursery:
                        for follow in self.streams:
                            nursery.start_soon(self._follow, follow)
            finally:
                self._asked, self._watched = trio.Event(), trio.CancelScope()

    async def _follow(self, follow: Follow) -> None:
        source: MessageSource | None = None
        while True:
            try:
                source = source or await follow()
                messages = await source.next_batch()
            except SinkError as error:
                self.problem = f"The latest events can't be read: {error}"
                source = None
            else:
                self.problem = None
                self._events.extend(self._shown(messages[-_KEPT:]))
                if len(messages) >= _MANY:
                    source = None
            await trio.sleep(1)  # this bounds the work for a busy stream

    def _shown(self, messages: Sequence[StreamMessage]) -> Iterator[StoredEvent]:
        for message in messages:
            event = read_event(message, self.read_subject)
            yield StoredEvent(
                number=next(self._numbers),
                stored_at_s=event.stored_at_s,
                collection=str(Namespace.of(event.collection, home=self.home)),
                operation=event.operation if self.shows_documents else _operation(event),
                is_dead_letter=event.dead_letter is not None,
                document_id=event.document_id if self.shows_documents else None,
                payload=_beginning(message.payload) if self.shows_documents else None,
            )


# An event's subject may be from a time with another NATS_SUBJECT, so the token in the place of the
# collection or the operation may be an id or the value of a field. Without HTTP_SHOW_DOCUMENTS,
# only tokens that are known to be neither are shown.

_UNKNOWN: Final = "-"
_OPERATIONS: Final = frozenset({*get_args(Operation), "read"})


def _operation(event: ShownEvent) -> str:
    tokens = (event.operation, *event.subject.split(".")[1:])
    return next((token for token in tokens if token in _OPERATIONS), _UNKNOWN)


def _without_unknown_name(event: StoredEvent, collections: Collection[str]) -> StoredEvent:
    """Keep the name of one of `collections`, or the digest that stands for a very long name."""
    name = event.collection
    is_known = name in collections or digest_of(name.partition(".")[2])
    return event if is_known else replace(event, collection=_UNKNOWN)


def _beginning(payload: bytes) -> str:
    # A character has at most four bytes.
    text = payload[: 4 * _PAYLOAD_CHARS].decode(errors="replace")
    return text if len(text) <= _PAYLOAD_CHARS else f"{text[:_PAYLOAD_CHARS]}…"


def followed_events(settings: Settings, session: NatsSession) -> FollowedEvents:
    """Return the latest events of all streams."""
    shows_documents = settings.http_show_documents
    subjects = {name: settings.subjects_of(name) for name in settings.streams}

    def read_subject(subject: str) -> SubjectParts | None:
        stream = subjects.get(subject.partition(".")[0])
        return None if stream is None else stream.read(subject)

    async def follow(name: str) -> MessageSource:
        api = StreamApi(session, stream=name, timeout_s=settings.nats_ack_timeout_s)
        return StreamFollower(
            session,
            stream=name,
            subject_filters=all_events(name),
            start=StreamSeq(max(await api.last_seq() - 100, 0) + 1),  # some are position markers
            headers_only=not shows_documents,
        )

    streams = [partial(follow, name) for name in settings.streams]
    return FollowedEvents(streams, read_subject, settings.mongo_database, shows_documents)
