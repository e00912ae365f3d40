"""The types that all stages share: namespaces, backfills and encoded events.

They are immutable, and don't depend on the clients of MongoDB and NATS.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from operator import attrgetter
from typing import Final, Literal, NamedTuple, NewType, Self, get_args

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

LostHistory = Literal["stop", "snapshot", "now", "when_needed"]
"""What to do if the oplog no longer reaches back to a position.

`when_needed` means `snapshot`, unless the events in the stream may be those of another MongoDB.
"""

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
    """The number of the request that the rewind answers, if that is known."""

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
