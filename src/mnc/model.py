"""Types shared by all stages of the pipeline: namespaces, backfills and encoded events.

They are immutable, and don't depend on the MongoDB and NATS clients.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Literal, NamedTuple, NewType, Self, get_args

from msgspec import Struct, structs

from mnc.errors import MncError
from mnc.raft import NodeId
from mnc.resume_token import CUT, TOKEN_LIMIT, ClusterTime, ResumeToken

__all__ = ["TOKEN_LIMIT", "ClusterTime", "ResumeToken"]  # re-exported

StreamSeq = NewType("StreamSeq", int)
"""The sequence number of a message in its JetStream stream."""

NO_MESSAGE: Final = StreamSeq(0)
"""Lower than the sequence number of any message."""

Epoch = NewType("Epoch", int)
"""A fencing token that increases each time a collection is assigned to a new owner."""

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
"""The operations that can be published. All but snapshotBegin and snapshotEnd are MongoDB's."""

StoredOperation = Operation | Literal["read"]
"""The operations that occur in the stream. `read` is an existing document from a snapshot."""

WRITES: Final[Sequence[Operation]] = get_args(_Write)
"""The operations on a document."""

DOCUMENT_OPERATIONS: Final = frozenset[StoredOperation]({*WRITES, "read"})
"""The operations whose events contain a document's key."""

ENDINGS: Final = frozenset[Operation](get_args(_Ending))
"""The operations that remove all documents from a collection."""

EXPANDED_OPERATIONS: Final = frozenset[Operation](get_args(_Expanded))
"""The operations that a change stream reports only with `showExpandedEvents`."""

BRACKETS: Final = frozenset[Operation](get_args(_Bracket))
"""The events that enclose a snapshot. Consumers use them to find documents that no longer exist."""

DEFAULT_OPERATIONS: Final[tuple[Operation, ...]] = get_args(Literal[_Write, _Ending, _Bracket])
"""Everything that changes a collection's contents, and the boundaries of snapshots."""

OPERATIONS_OF_COPIES: Final = frozenset(DEFAULT_OPERATIONS)
"""The operations that a consumer needs to keep a replica of a collection in sync."""

FullDocument = Literal["off", "updateLookup", "whenAvailable", "required"]
"""MongoDB's `fullDocument` option, with "off" in place of "default"."""

BeforeChange = Literal["off", "whenAvailable", "required"]
"""MongoDB's `fullDocumentBeforeChange` option, which adds the pre-image to events."""

PayloadForm = Literal["event", "canonical", "document", "debezium"]
"""The payload format: MongoDB's change event in relaxed or canonical Extended JSON, the document
alone, or Debezium's envelope."""

LostHistory = Literal["stop", "snapshot", "now"]
"""What to do if a collection's position is no longer in the oplog."""

EVENT_OVERHEAD_BYTES = 512
"""The memory that an event uses besides its payload and headers. Measured: 460 bytes."""

ALL_DATABASES: Final = ""
"""Used as a database name to mean all databases, like the empty name in MongoDB's privileges."""

DISCOVERY_NAME: Final = ""
"""The collection name in discovery's own checkpoint. No collection has an empty name."""

CACHED_COLLECTIONS: Final = 32_768
"""The size of per-collection caches. It is more than an instance owns at a time, and bounds memory
when tenants are created and dropped continuously."""

ChangeEvent = Mapping[str, object]
"""A decoded change event. The order of its fields depends on MongoDB's version."""


class Namespace(NamedTuple):
    """The identity of a collection: the name of its database, and its own name.

    Everything that looks up or compares collections uses this type, because it doesn't depend on
    the settings. Text has two shorter forms, which are converted where text is read and written:

    | Form | Relative to | Appears in |
    | --- | --- | --- |
    | `key` | the default database | settings, subjects, Raft messages, commands |
    | `name_in` | the database of a change stream | patterns for globs, MongoDB's filters |

    Never compare keys: `users` and `shop.users` may be the same collection, and a stored key may be
    from a time with another default database.

    This is a NamedTuple because it is hashed for every event, which a dataclass does in Python.
    """

    database: str
    collection: str

    @classmethod
    def of(cls, key: str, *, home: str) -> Self:
        """Parse a key, or a name with its database. This is the inverse of `key`."""
        database, dot, collection = key.partition(".")
        return cls(database, collection) if dot else cls(home, key)

    def key(self, *, home: str) -> str:
        """Return the shortest name that is unambiguous if `home` is the default database.

        With `home="shop"`:

            shop.users     has the key  users
            shop.fs.files  has the key  shop.fs.files
            crm.users      has the key  crm.users

        The first dot ends the database's name, which can't contain a dot.
        """
        if self.database == home and "." not in self.collection:
            return self.collection
        return str(self)

    @classmethod
    def within(cls, database: str, name: str) -> Self:
        """Parse a name that is relative to `database`. This is the inverse of `name_in`."""
        if database == ALL_DATABASES:
            database, _, name = name.partition(".")
        return cls(database, name)

    def name_in(self, database: str) -> str:
        """Return the collection name, or `database.collection` if `database` is ALL_DATABASES."""
        return str(self) if database == ALL_DATABASES else self.collection

    def is_in(self, database: str) -> bool:
        """Return whether a change stream of `database` (or ALL_DATABASES) covers the collection."""
        return database in (self.database, ALL_DATABASES)

    def __str__(self) -> str:
        return f"{self.database}.{self.collection}"


# --- backfills: snapshots and rewinds ------------------------------------------------------------
#
# A *snapshot* publishes a collection's existing documents, and a *rewind* republishes earlier
# changes. A collection has at most one backfill at a time. The backfill's progress is part of the
# collection's position, so it continues after a crash or a failover.
#
# Each message of a backfill gets a synthetic resume token, built from `since`, the position of the
# change stream at that moment:
#
#     <since>S<count><digest>G    after `count` messages
#     <since>TG                   at the end of the backfill
#
# `S` and `T` sort after the hexadecimal digits of MongoDB's tokens. A synthetic token therefore
# sorts after the change `since` and before the next change, and markers and fences need no special
# case for backfills.

UNKNOWN_QUERY: Final = "?"
"""Placeholder for a snapshot's query when the position was read from the stream. The query's text
is stored only in MongoDB."""


class Snapshot(NamedTuple):
    """The progress of a snapshot, which reads documents in `_id` order.

    This is a NamedTuple because one is created for every document, and a frozen dataclass takes
    five times as long to create.

    Invariant: the tokens of a snapshot sort in the order in which the documents were read, and
    `end` sorts last.
    """

    since: ResumeToken
    """The position from which the change stream continues after the snapshot."""
    documents: int = 0
    """How many documents have been read. A range without a match counts as one, and is skipped."""
    after: str = ""
    """The `_id` up to which the snapshot has got, as encoded by the source. Empty at first."""
    where: str = ""
    """A query in Extended JSON that selects the documents; empty for all."""
    documents_per_s: int | None = None
    """The rate limit. 0 means unlimited, and None means MONGO_SNAPSHOT_DOCUMENTS_PER_S."""
    request: int | None = None
    """The number of the operator's request that this snapshot serves. Only a request with a higher
    number replaces the snapshot. A snapshot that mnc starts by itself has None, or the number of an
    earlier request that must not cancel it."""
    skipped: int = 0
    """How many of `documents` weren't published, because a filter leaves them out."""
    until: str = ""
    """The highest `_id` when the snapshot began, encoded like `after`; empty if not yet known.
    Documents with a higher `_id` were inserted later, so the change stream delivers them."""

    @property
    def token(self) -> ResumeToken:
        """The position after the last document that was read."""
        return ResumeToken(backfill_token_data(self.since, self.documents, self.after))

    @property
    def begin(self) -> ResumeToken:
        """The position of the snapshotBegin event, before the first document."""
        return ResumeToken(f"{self.since.data}S{0:012X}{CUT * 17}")  # sorts after any digest

    @property
    def end(self) -> ResumeToken:
        """The position at the end of the snapshot."""
        return _end(self.since)


class Rewind(NamedTuple):
    """The progress of a rewind, which republishes the changes up to `since`.

    Invariant: its tokens sort like the tokens of a snapshot.
    """

    since: ResumeToken
    """The position from which the change stream continues after the rewind."""
    replayed: ResumeToken
    """The token of the last republished change. Initially, the point to rewind to."""
    events: int = 0
    """How many changes have been republished."""
    request: int | None = None
    """The number of the operator's request that this rewind serves, if known."""

    @property
    def token(self) -> ResumeToken:
        """The position after the last change that was published again."""
        return ResumeToken(backfill_token_data(self.since, self.events, self.replayed.data))

    @property
    def end(self) -> ResumeToken:
        """The position at the end of the rewind."""
        return _end(self.since)


Backfill = Snapshot | Rewind


def backfill_token_data(since: ResumeToken, count: int, last: str) -> str:
    """Return the text of the synthetic token for the position after `count` messages of a backfill.

    `last` identifies the last message. The token includes its digest, because after a restart a
    different document may get the same count.
    """
    digest = sha256(last.encode()).hexdigest()[:16].upper()
    return f"{since.data}S{count:012X}{digest}{CUT}"


def _end(since: ResumeToken) -> ResumeToken:
    return ResumeToken(f"{since.data}T{CUT}")


class EncodedEvent(Struct, frozen=True):
    """A change event that is ready to publish.

    Each stage loops over all events, and reads a Struct's fields faster than a NamedTuple's.
    """

    token: ResumeToken
    operation: StoredOperation
    subject: str
    message_id: str
    """The `Nats-Msg-Id` for JetStream's deduplication: the resume token, or its digest if long."""
    payload: bytes
    """UTF-8 JSON. Empty if the payload format is the document and the document was deleted."""
    committed_at_s: float
    """When MongoDB committed the change, as a Unix time."""
    short_payload: bytes = b""
    """An abridged payload for when the full one is too large for NATS. Empty for small payloads."""
    headers: str = ""
    """The ASCII header lines, without the message id; see `mnc.encode.headers`."""
    dead_letter: MncError | None = None
    """Why the event is a dead letter; None if it isn't."""
    backfill: Backfill | None = None
    """The backfill's progress including this event; None outside of a backfill."""
    lacks_image: bool = False
    """Whether the subject or the headers lack their fields, because the event came without the
    pre- or post-image that has them."""
    renamed_from: Namespace | None = None
    """The previous name, in a rename that begins a snapshot."""

    @property
    def size_bytes(self) -> int:
        """The event's size in the byte budget."""
        texts_bytes = len(self.payload) + len(self.short_payload) + len(self.headers)
        return texts_bytes + EVENT_OVERHEAD_BYTES

    def replace(self, **changes: object) -> Self:
        """Return a copy with other values for these fields."""
        return structs.replace(self, **changes)


replace_fields: Final = structs.replace
"""`EncodedEvent.replace` for loops over many events. It takes a fifth of the method's time."""


def held_bytes(events: Sequence[EncodedEvent]) -> int:
    """Return the sum of the events' `size_bytes`, without a Python call for each event."""
    size_bytes = EVENT_OVERHEAD_BYTES * len(events)
    for event in events:
        size_bytes += len(event.payload) + len(event.short_payload) + len(event.headers)
    return size_bytes


GroupId = NewType("GroupId", str)
"""The id of a Raft group. Ids are never reused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRecord:
    """The record in MongoDB that names a cluster's current Raft group and its initial state."""

    group: GroupId
    generation: int
    """1 for the first group, and incremented each time a new group replaces the previous one."""
    voters: frozenset[NodeId]
    """The founding voters. Empty, like `state`, if a running group has restored its lost record."""
    state: bytes
    """The encoded initial state of the replicated state machine."""


class QueryEvidence(NamedTuple):
    """What a collection's events have shown about MONGO_QUERY."""

    has_matched: bool = False
    dropped: bytes | None = None
    """Until the query has matched, the queried fields of one document that it dropped, as BSON."""
