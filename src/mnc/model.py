"""The types that all stages share: namespaces, positions, backfills and encoded events.

They are immutable, and don't depend on the clients of MongoDB and NATS.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple, NewType, Self, get_args

from mnc.errors import MncError
from mnc.raft import NodeId
from mnc.resume_token import CUT, TOKEN_LIMIT, ClusterTime, ResumeToken

__all__ = ["TOKEN_LIMIT", "ClusterTime", "ResumeToken"]  # others import them from here

StreamSeq = NewType("StreamSeq", int)
"""The sequence number of a message in its JetStream stream."""

NO_MESSAGE: Final = StreamSeq(0)
"""Less than the number of any message."""

Epoch = NewType("Epoch", int)
"""A number that grows with each new owner of a collection."""

SINGLE_INSTANCE: Final = Epoch(0)
"""The epoch of an instance without a cluster, which always owns all collections."""

_Write = Literal["insert", "update", "replace", "delete"]
_Ending = Literal["drop", "rename", "dropDatabase"]
_Expanded = Literal[
    "create",
    "createIndexes",
    "dropIndexes",
    "modify",
    "shardCollection",
    "refineCollectionShardKey",
    "reshardCollection",
]
_Bracket = Literal["snapshotBegin", "snapshotEnd"]

Operation = Literal[_Write, _Ending, "invalidate", _Expanded, _Bracket]
"""The operations that can be published, with MongoDB's names; the last two are mnc's own."""

StoredOperation = Operation | Literal["read"]
"""The operations of messages. `read` is an existing document from a snapshot."""

WRITES: Final[Sequence[Operation]] = get_args(_Write)
"""The operations on a document."""

DOCUMENT_OPERATIONS: Final = frozenset[StoredOperation]({*WRITES, "read"})
"""The operations whose events contain a document's key."""

ENDINGS: Final = frozenset[Operation](get_args(_Ending))
"""The operations after which a collection has none of its earlier documents."""

EXPANDED_OPERATIONS: Final = frozenset[Operation](get_args(_Expanded))
"""The operations that a change stream reports only with `showExpandedEvents`."""

BRACKETS: Final = frozenset[Operation](get_args(_Bracket))
"""With these events, a snapshot tells consumers which documents no longer exist."""

OPERATIONS_OF_COPIES: Final = ENDINGS | BRACKETS | {*WRITES}
"""The operations that keep a copy of a collection equal to it."""

FullDocument = Literal["off", "updateLookup", "whenAvailable", "required"]
"""Where the document of an update comes from. The names are MongoDB's, except for "off"."""

BeforeChange = Literal["off", "whenAvailable", "required"]
"""Whether an event contains the document before the change, with MongoDB's names."""

PayloadForm = Literal["event", "canonical", "document", "debezium"]
"""What a message contains: MongoDB's change event in relaxed or canonical Extended JSON, the
document, or Debezium's envelope."""

EVENT_OVERHEAD_BYTES = 512
"""The memory for an event without payload and headers. Its Python objects measure 460 bytes."""

ALL_DATABASES: Final = ""
"""In place of a database's name: all databases of the deployment, as in MongoDB's privileges."""

DISCOVERY_NAME: Final = ""
"""The collection name in discovery's own checkpoint. No collection has an empty name."""

CACHED_COLLECTIONS: Final = 16_384
"""How many collections a cache by name holds: more than an instance owns at a time, but a bound for
tenants that come and go."""

_TEXTS = (attrgetter("payload"), attrgetter("short_payload"), attrgetter("headers"))

ChangeEvent = Mapping[str, object]
"""A decoded change event. The order of its fields depends on MongoDB's version."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    """The names of a collection and its database.

    Invariants: `of` is the inverse of `key` for the same `home`.
    """

    database: str
    collection: str

    @classmethod
    def of(cls, key: str, *, home: str) -> Self:
        """Return the collection with this key; see `collection_key`."""
        database, dot, collection = key.partition(".")
        if not dot:
            return cls(database=home, collection=key)
        return cls(database=database, collection=collection)

    def key(self, *, home: str) -> str:
        """Return the collection's key; see `collection_key`."""
        return collection_key(self.database, self.collection, home=home)

    @classmethod
    def within(cls, database: str, name: str) -> Self:
        """Return the collection `name` of a database; see `name_in`."""
        if database == ALL_DATABASES:
            database, _, name = name.partition(".")
        return cls(database=database, collection=name)

    def name_in(self, database: str) -> str:
        """Return the collection's name in its database, or its complete name in ALL_DATABASES."""
        return str(self) if database == ALL_DATABASES else self.collection

    def __str__(self) -> str:
        return f"{self.database}.{self.collection}"


def collection_key(database: str, collection: str, *, home: str) -> str:
    """Return the string that identifies a collection in subjects, logs and the cluster.

    In `home`, the database that MONGO_URI names, the key is the collection's name. If that contains
    a dot, and in all other databases, it is `<database>.<collection>`. Keys are unique, because the
    names of databases can't contain a dot.
    """
    if database == home and "." not in collection:
        return collection
    return f"{database}.{collection}"


# --- backfills: what is published of a collection besides its new changes ------------------------
#
# A *snapshot* publishes the existing documents, and a *rewind* earlier changes once more. A
# collection has one backfill at a time. Its progress is part of the collection's position, so a
# crash or a new owner continues it.
#
# The position within a backfill is a token that sorts after the change at which the backfill
# stands, and before the next one, because `S` and `T` sort after the hexadecimal digits of
# MongoDB's tokens.

UNKNOWN_QUERY: Final = "?"
"""The query of a snapshot whose position was read from the stream: only MongoDB has its text."""

_UNTIL_MAX_CHARS: Final = 1024
"""A longer `Snapshot.until` isn't stored, so that it can't make a marker too large."""


class Snapshot(NamedTuple):
    """The progress of a snapshot, which reads documents in the order of their `_id`.

    Each document has one, and a frozen dataclass would take five times as long to create.

    Invariants: the tokens of a snapshot sort in the order in which documents were read, with `end`
    as the last.
    """

    since: ResumeToken
    """The position from which the change stream continues after the snapshot."""
    documents: int = 0
    """How many documents have been read."""
    after: str = ""
    """The `_id` of the last one, in the source's own notation; empty before the first."""
    where: str = ""
    """A query in Extended JSON that selects the documents; empty for all."""
    documents_per_s: int | None = None
    """How fast to read the documents; 0 means no limit, and None that the settings say it."""
    request: int | None = None
    """The number of the request that the snapshot answers. Requests up to this number don't end it,
    so one that the settings want may have the number of an earlier request, or none."""
    skipped: int = 0
    """How many of `documents` weren't published, because the pipeline drops them."""
    until: str = ""
    """The greatest `_id` when the snapshot began, like `after`; empty if it has to be looked up.
    Documents beyond it were inserted later, so the change stream has them."""

    @property
    def token(self) -> ResumeToken:
        """The position after the last document that was read."""
        return _token(self.since, self.documents, self.after)

    @property
    def begin(self) -> ResumeToken:
        """The position before the first document, if consumers are told that it follows."""
        return ResumeToken(f"{self.since.data}S{0:012X}{CUT * 17}")  # after every digest

    @property
    def end(self) -> ResumeToken:
        """The position at the end of the snapshot."""
        return _end(self.since)


class Rewind(NamedTuple):
    """The progress of a rewind, which publishes the changes up to `since` once more.

    Invariants: its tokens sort like those of a snapshot.
    """

    since: ResumeToken
    """The position from which the change stream continues after the rewind."""
    replayed: ResumeToken
    """The change that was published last, or the time before the first one."""
    events: int = 0
    """How many changes have been published."""
    request: int | None = None
    """The number of the request that the rewind answers; None if an earlier version began it."""

    @property
    def token(self) -> ResumeToken:
        """The position after the last change that was published again."""
        return _token(self.since, self.events, self.replayed.data)

    @property
    def end(self) -> ResumeToken:
        """The position at the end of the rewind."""
        return _end(self.since)


Backfill = Snapshot | Rewind


def _token(since: ResumeToken, count: int, last: str) -> ResumeToken:
    """Return the position after `count` messages.

    It contains a digest of the last one, because after a restart another document may have the same
    number.
    """
    digest = sha256(last.encode()).hexdigest()[:16].upper()
    return ResumeToken(f"{since.data}S{count:012X}{digest}{CUT}")


def _end(since: ResumeToken) -> ResumeToken:
    return ResumeToken(f"{since.data}T{CUT}")


def write_backfill(backfill: Backfill, *, with_query: bool) -> dict[str, object]:
    """Return the fields that are stored of a backfill: `since`, `documents` and `after`.

    A rewind adds `replayed`, and `request` is the number of the last one that it answers or
    follows. `documentsPerS` is there only if a snapshot has its own speed.

    Only MongoDB stores the query, because consumers of the stream may not know what it contains.
    """
    fields: dict[str, object] = {"since": backfill.since.data}
    if isinstance(backfill, Rewind):
        # Versions that don't know rewinds read a snapshot.
        fields |= {"documents": backfill.events, "after": "", "replayed": backfill.replayed.data}
    else:
        fields |= {"documents": backfill.documents, "after": backfill.after}
        if backfill.where:
            fields |= {"where": backfill.where} if with_query else {"partial": True}
        if backfill.skipped:
            fields["skipped"] = backfill.skipped
        if backfill.documents_per_s is not None:
            fields["documentsPerS"] = backfill.documents_per_s
    if backfill.request is not None:
        fields["request"] = backfill.request
    return fields


def read_backfill(fields: object) -> Backfill:
    """Read what `write_backfill` returned. Raises KeyError, TypeError or ValueError."""
    if not isinstance(fields, Mapping):
        raise TypeError("a backfill is an object")
    since, count = ResumeToken(str(fields["since"])), int(fields["documents"])
    request, replayed = _number(fields, "request"), fields.get("replayed")
    if replayed is not None:
        return Rewind(since, ResumeToken(str(replayed)), count, request)
    where = str(fields.get("where", UNKNOWN_QUERY if fields.get("partial") else ""))
    speed = _number(fields, "documentsPerS")
    skipped = _number(fields, "skipped") or 0
    after, until = str(fields["after"]), str(fields.get("until", ""))
    return Snapshot(since, count, after, where, speed, request, skipped, until)


def _number(fields: Mapping[str, object], name: str) -> int | None:
    value = fields.get(name)
    if value is None or isinstance(value, int):
        return value and int(value)  # MongoDB's driver has a class of its own for large ones
    raise TypeError(f"{name} is a number")


# --- positions -----------------------------------------------------------------------------------


class Form(NamedTuple):
    """What has shaped a collection's events, so that its key-value bucket knows which to copy."""

    digest: str
    """That of the settings."""
    since: int
    """The last message that the stream had before the first of these events."""
    id: str
    """Another one each time, also if the stream has forgotten events."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """How far a collection is: every event up to and including `token` is stored."""

    token: ResumeToken
    epoch: Epoch = SINGLE_INSTANCE
    backfill: Backfill | None = None
    """The one in progress. `token` is then its `token`, the `begin` of a snapshot, or `since`."""
    quiet_since: ResumeToken | None = field(default=None, compare=False)
    """Nothing is left to publish between this token and `token`. None if both are the same."""
    last_event: ClusterTime | None = field(default=None, compare=False)
    """The time of its last change, in case `token` isn't that of a change."""
    database: str | None = field(default=None, compare=False)
    """The collection's database, which its key may leave out; None if an earlier version didn't
    store it."""
    store: str | None = field(default=None, compare=False)
    """The id of the token documents that the collection has one of; see `MongoCheckpointStore`."""
    form: Form | None = field(default=None, compare=False)
    """That of the events from here on; None without a bucket."""
    is_paused: bool = field(default=False, compare=False)
    """Whether the collection waits for `mnc resume`."""
    is_released: bool = field(default=False, compare=False)
    """Whether a release wrote this marker; see `mnc.nats.released_markers`."""

    @property
    def known_event(self) -> ClusterTime | None:
        """The time of an event that this MongoDB must have committed, if one is known.

        If it has no event at that time, it is another cluster, or was restored from a backup.
        """
        if self.last_event is not None or self.quiet_since not in {None, self.token}:
            return self.last_event  # `token` may be that of another collection's change
        return self.token.event_time

    @property
    def last_change(self) -> ResumeToken | None:
        """The token of the event at `known_event`, or only a token with that time."""
        event = self.known_event
        if event is None:
            return None
        if event == self.quiet_from.event_time:
            return self.quiet_from
        return ResumeToken.before(event.seconds, event.increment)

    def advance(self, token: ResumeToken) -> Self:
        """Return the position after a time without changes of the collection."""
        event = self.known_event
        return replace(self, token=token, quiet_since=self.quiet_from, last_event=event)

    @property
    def quiet_from(self) -> ResumeToken:
        """`quiet_since`, or `token` if that is None."""
        return self.quiet_since or self.token

    def begin(self, backfill: Backfill) -> Self:
        """Return the position at which a backfill begins."""
        return replace(self.advance(backfill.token), backfill=backfill)

    def end_backfill(self) -> Self:
        """Return the position after the backfill in progress, without its rest."""
        if self.backfill is None:
            return self
        return replace(self.advance(self.backfill.end), backfill=None)


def write_position(position: Position, *, with_query: bool) -> dict[str, object]:
    """Return what the marker and the token document both store.

    The values are plain, except for bytes and ClusterTime, which each of them writes in its own
    way.
    """
    token, backfill, event = position.token, position.backfill, position.known_event
    progress = None if backfill is None else write_backfill(backfill, with_query=with_query)
    # Only here, because the header of each document has the progress, too.
    if progress and isinstance(backfill, Snapshot) and 0 < len(backfill.until) <= _UNTIL_MAX_CHARS:
        progress["until"] = backfill.until
    return {
        "token": token.data,
        "typeBits": token.type_bits,
        "epoch": position.epoch,
        "snapshot": progress,
        "lastEvent": event,
        "quietSince": position.quiet_from.data,
        "store": position.store,
        "form": position.form and position.form._asdict(),
    }


def read_position(fields: Mapping[str, Any], *, database: str | None) -> Position:
    """Read what `write_position` returned. Raises KeyError, TypeError or ValueError."""
    token = ResumeToken(str(fields["token"]), fields.get("typeBits"))
    _ = token.cluster_time  # raises if it isn't a token
    backfill, since, form = map(fields.get, ("snapshot", "quietSince", "form"))
    return Position(
        token=token,
        epoch=Epoch(int(fields["epoch"])),
        backfill=None if backfill is None else read_backfill(backfill),
        quiet_since=None if since is None else ResumeToken(str(since)),
        last_event=fields.get("lastEvent"),
        database=database,
        store=fields.get("store"),
        form=None if form is None else Form(form["digest"], int(form["since"]), form["id"]),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """A position, and the fence that belongs to it.

    `stream_seq` is the sequence number of the collection's position marker, or 0 if there was none.
    Both the marker and the token document in MongoDB are read as checkpoints. The token document
    may be behind the marker. It is ahead only if the collection was idle.
    """

    position: Position
    stream_seq: StreamSeq
    first: Position | None = field(default=None, compare=False)
    """Where the collection began in this stream, as its token document says."""
    copied: ResumeToken | None = field(default=None, compare=False)
    """Where the last snapshot of all documents was, as the token document says."""
    published: int | None = field(default=None, compare=False)
    """How many documents a snapshot has published that ended shortly before; for operators."""
    is_for_marker: bool = field(default=False, compare=False)
    """Whether an earlier version wrote the document, so that it counts for this marker alone."""
    is_renamed: bool = field(default=False, compare=False)
    """Whether it is a marker from before MONGO_URI named another database, so that nothing is in
    the stream under the collection's present name."""
    is_unmarked: bool = field(default=False, compare=False)
    """Whether it is the position of an event after the marker."""
    is_least: bool = field(default=False, compare=False)
    """Whether it was read from a stream that may have had later events, which consumers removed."""
    found_after: ResumeToken | None = field(default=None, compare=False)
    """The token of the last `ReleaseRecord` when discovery found the collection, if it had one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRecord:
    """The last release of dropped collections by one discovery; see `mnc.service.release`.

    It lists the collections that remain, not the released ones, so its size is bounded. Names are
    those within the discovery's database (`Namespace.name_in`).

    Invariants: every event up to `token` of a collection that the record `covers` is published.
    """

    token: ResumeToken
    """The position of discovery at the release."""
    included: tuple[str, ...]
    excluded: tuple[str, ...]
    """The names that discovery looked for, as in `Selection`."""
    kept: frozenset[str]
    """The collections that were still watched."""

    def covers(self, name: str) -> bool:
        """Return whether a collection was released, or didn't exist, at `token`."""
        return (
            name not in self.kept
            and any(re.match(expression, name) for expression in self.included)
            and not any(re.match(expression, name) for expression in self.excluded)
        )

    def is_obsolete(self, name: str, found_after: ResumeToken | None) -> bool:
        """Return whether a checkpoint with this `Checkpoint.found_after` predates the release."""
        return self.covers(name) and (found_after is None or found_after.data < self.token.data)


class EncodedEvent(NamedTuple):
    """A change event in the form in which it is published."""

    token: ResumeToken
    operation: StoredOperation
    subject: str
    message_id: str
    """The resume token, or a digest if it is long. JetStream drops duplicates of it."""
    payload: bytes
    """JSON in UTF-8; empty if a document is gone."""
    committed_at_s: float
    """When MongoDB committed it, in seconds since 1970."""
    short_payload: bytes = b""
    """The payload to use if the complete one is too large; empty for small payloads."""
    headers: str = ""
    """The lines of headers in ASCII, without the message id; see `mnc.encode.headers`."""
    dead_letter: MncError | None = None
    """Why the event is a dead letter; None if it isn't."""
    backfill: Backfill | None = None
    """The backfill's progress including this event; None if there is none."""

    @property
    def size_bytes(self) -> int:
        """The event's size in the byte budget."""
        texts_bytes = len(self.payload) + len(self.short_payload) + len(self.headers)
        return texts_bytes + EVENT_OVERHEAD_BYTES


def held_bytes(events: Sequence[EncodedEvent]) -> int:
    """Return the sum of the events' `size_bytes`, in a fraction of the time."""
    texts_bytes = sum(sum(map(len, map(text_of, events))) for text_of in _TEXTS)
    return texts_bytes + EVENT_OVERHEAD_BYTES * len(events)


GroupId = NewType("GroupId", str)
"""The name of a group, which is never used again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRecord:
    """The newest group of a cluster, and how it began."""

    group: GroupId
    generation: int
    """1 for the first group, and one more for each that replaced another."""
    voters: frozenset[NodeId]
    state: bytes
    """The first replicated state, encoded."""
