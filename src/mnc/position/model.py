"""A position, and the records that contain one. All are immutable, and `==` compares every field.

| Type | Meaning |
| --- | --- |
| `Position` | up to where a collection's events are stored |
| `LaneProgress` | what a lane has reached, and saves as its checkpoint |
| `Marker` | the content of the marker message in the stream |
| `StreamPosition` | what the stream has of a collection: its marker, and events after the marker |
| `SavedCheckpoint` | the collection's document in MongoDB |
"""

from dataclasses import dataclass, fields, replace
from typing import Literal, NamedTuple, Self

from mnc.model import (
    NO_MESSAGE,
    SINGLE_INSTANCE,
    Backfill,
    ClusterTime,
    Epoch,
    ResumeToken,
    StreamSeq,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """A collection's offset: every event up to and including `token` is stored.

    Invariants: `quiet_since` and `last_event` are None if `token` implies their values, so
    positions with the same meaning are equal.
    """

    token: ResumeToken
    epoch: Epoch = SINGLE_INSTANCE
    """The epoch of the owner that reached the position."""
    backfill: Backfill | None = None
    """The snapshot or rewind in progress. `token` is then the backfill's `token` or `since`, or the
    `begin` of a snapshot."""
    quiet_since: ResumeToken | None = None
    """The start of the *quiet interval*: nothing is left to publish between this token and `token`.
    Read it through `quiet_from`."""
    last_event: ClusterTime | None = None
    """The time of the collection's last change. Read it through `known_event`."""

    def __post_init__(self) -> None:
        if self.quiet_since is not None and self.quiet_since == self.token:
            object.__setattr__(self, "quiet_since", None)
        if (
            self.last_event
            and self.quiet_since is None
            and self.last_event == self.token.event_time
        ):
            object.__setattr__(self, "last_event", None)

    @property
    def quiet_from(self) -> ResumeToken:
        """The start of the quiet interval, which is `token` if the interval is empty."""
        return self.quiet_since or self.token

    @property
    def known_event(self) -> ClusterTime | None:
        """The time of an event that this MongoDB must have committed, if one is known.

        If MongoDB has no event at that time, then MongoDB is a different cluster, or was restored
        from a backup.
        """
        if self.last_event is not None or self.quiet_since is not None:
            return self.last_event  # `token` may belong to another collection's change
        return self.token.event_time

    @property
    def last_change(self) -> ResumeToken | None:
        """The token of the event at `known_event`, or else a token with only that time."""
        event = self.known_event
        if event is None:
            return None
        if event == self.quiet_from.event_time:
            return self.quiet_from
        return ResumeToken.before(event.seconds, event.increment)

    def advance(self, token: ResumeToken) -> Self:
        """Return the position at `token`, given that the collection has no change up to there."""
        event = self.known_event
        return replace(self, token=token, quiet_since=self.quiet_from, last_event=event)

    def begin(self, backfill: Backfill) -> Self:
        """Return the position at which a backfill begins."""
        return replace(self.advance(backfill.token), backfill=backfill)

    def end_backfill(self) -> Self:
        """Return the position after the backfill in progress, whose remainder is skipped."""
        if self.backfill is None:
            return self
        return replace(self.advance(self.backfill.end), backfill=None)


class Hiding(NamedTuple):
    """Digests of the settings that hide fields. None stands for a digest that isn't known."""

    lists: str | None = None
    """Covers the lists of fields and the mask key."""
    pipeline: str | None = None
    """Covers what MONGO_PIPELINE sets or removes in documents."""

    def or_else(self, other: "Hiding") -> "Hiding":
        """Return these digests, with those of `other` in place of the unknown ones."""
        return Hiding(self.lists or other.lists, self.pipeline or other.pipeline)

    def differs_from(self, other: "Hiding") -> bool:
        """Return whether a digest that both know differs."""
        return self.or_else(other) != other.or_else(self)


UNKNOWN_HIDING = Hiding()

FILTER_DIGEST = "filter:"
"""The prefix of a generation's digest if the collection has no bucket."""


class BucketGeneration(NamedTuple):
    """Identifies the events from which a collection's key-value bucket is built.

    The bucket stores the `id`, and is rebuilt when the collection's generation has a different id.

    A collection without a bucket has a generation only to remember its filters, so that a snapshot
    can rebuild the consumers' replicas when those change.
    """

    digest: str
    """A digest of the settings that shape the events."""
    since: int
    """The stream's last sequence number before the first of these events."""
    id: str
    """A random id that changes with the digest, and when the stream loses acknowledged messages."""

    @property
    def has_bucket(self) -> bool:
        """False if the generation only remembers the collection's filters."""
        return not self.digest.startswith(FILTER_DIGEST)


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneProgress:
    """The position that a lane has reached, and the fence for its next batch."""

    position: Position
    stream_seq: StreamSeq
    """The fence: the sequence number of the collection's marker, or 0 if it has none."""
    generation: BucketGeneration | None = None
    """None if the collection has neither a key-value bucket nor filters to remember."""
    last_event_seq: int | None = None
    """The sequence number of the collection's last event; 0 if it has had none, None if unknown."""
    is_empty: bool = False
    """Whether the collection is known to have no documents at `position`. Only discovery knows
    that, for a collection whose creation it has seen."""
    found_at: ResumeToken | None = None
    """When the collection was found or has moved, if it begins at an earlier position with a
    snapshot, or when discovery found it again after a drop.

    The documents may have arrived in between, with a rename. So the snapshot waits until the lane
    has passed this time. Otherwise consumers would discard the documents at the rename's event, and
    a lagging secondary might not have them yet."""
    is_new_name: bool = False
    """As in `Marker`."""


class Extension(NamedTuple):
    """Extends the quiet interval of a saved checkpoint, without a write to that checkpoint."""

    serial: str
    """Identifies the save."""
    until: ResumeToken


class InheritedRewind(NamedTuple):
    """A rewind that was in progress when the connector changed to another checkpoint collection."""

    checkpoints_id: str
    """The previous checkpoint collection, which may still have the request."""
    request: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Marker:
    """The content of the message that holds a collection's position in the stream."""

    position: Position
    database: str | None = None
    """The collection's database, which the marker's subject may leave out; None if unknown."""
    connector: str | None = None
    """The name of the connector that wrote the marker; None if unknown."""
    checkpoints_id: str | None = None
    """Identifies the checkpoint collection; None if unknown. The id changes when that collection is
    dropped and recreated, which distinguishes a lost checkpoint from a checkpoint that was deleted
    on purpose."""
    servers: tuple[str, ...] = ()
    """Digests of the servers in the MONGO_URI with which the position was last continued; empty if
    unknown. See `mnc.position.foreign.check_address`."""
    generation: BucketGeneration | None = None
    hiding: Hiding = UNKNOWN_HIDING
    """What the writer hides. The checkpoint has a copy, but only the marker tells which of two
    overlapping instances has published last."""
    is_paused: bool = False
    """Whether the collection waits for `mnc resume`. The checkpoint has the pause as well, but is
    lost when its database is dropped."""
    pause_changed_at: int | None = None
    """When the collection was last paused or resumed, as in `Requests`; None if unknown. It shows
    whether a pause in another stream is older."""
    inherited_rewind: InheritedRewind | None = None
    """Prevents the rewind from being carried out a second time if the connector returns to the
    checkpoint collection that has its request."""
    began_empty: bool = False
    """Whether the collection had no documents before its first event in this stream, so that a sink
    which has read that event needs no snapshot."""
    is_new_name: bool = False
    """Whether only a glob matches the collection, and none of its documents was ever published; see
    `mnc.position.new_names`."""
    is_retired: bool = False
    """Whether the collection was dropped and retired; see `mnc.position.retirement`."""

    def moved_to(self, position: Position) -> "Marker":
        """Return the same marker at another position."""
        # Each batch needs one, and `dataclasses.replace` would inspect every field each time.
        return Marker(
            position=position,
            database=self.database,
            connector=self.connector,
            checkpoints_id=self.checkpoints_id,
            servers=self.servers,
            generation=self.generation,
            hiding=self.hiding,
            is_paused=self.is_paused,
            pause_changed_at=self.pause_changed_at,
            inherited_rewind=self.inherited_rewind,
            began_empty=self.began_empty,
            is_new_name=self.is_new_name,
            is_retired=self.is_retired,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamPosition:
    """A collection's position in the stream; `mnc.position.fence` derives it from the messages."""

    position: Position
    """The marker's position, or the position of the last event if that is further on."""
    stream_seq: StreamSeq
    """The fence for the next batch."""
    marker: Marker | None = None
    """None if there is no marker, so that the position comes from the last event."""
    former_name: str | None = None
    """The name under which the collection's events were published, if the stream has none under its
    present name. The name changes when MONGO_URI names another database."""
    has_outdated_settings: bool = False
    """Whether the marker describes other subjects or settings than this instance publishes with.
    Consumers configure themselves from the marker, so a start replaces such a marker."""

    @classmethod
    def at(cls, marker: Marker, stream_seq: StreamSeq) -> Self:
        """Return the position of a collection whose last message is this marker."""
        return cls(position=marker.position, stream_seq=stream_seq, marker=marker)

    @property
    def database(self) -> str | None:
        """The marker's `database`, if there is a marker."""
        return None if self.marker is None else self.marker.database

    def belongs_to(self, database: str) -> bool:
        """Return False if the marker belongs to a collection of another database."""
        return self.database in {None, database}

    @property
    def checkpoints_id(self) -> str | None:
        """The marker's `checkpoints_id`, if there is a marker."""
        return None if self.marker is None else self.marker.checkpoints_id

    @property
    def is_paused(self) -> bool:
        """Whether there is a marker, and it says that the collection is paused."""
        return self.marker is not None and self.marker.is_paused

    @property
    def progress(self) -> LaneProgress:
        """The progress of a lane that continues here."""
        marker = self.marker
        return LaneProgress(
            position=self.position,
            stream_seq=self.stream_seq,
            generation=None if marker is None else marker.generation,
            is_new_name=marker is not None and marker.is_new_name,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class LowerBound(StreamPosition):
    """What is left in a stream that may have removed later messages of the collection.

    This is the last event in a work queue whose consumers have removed the marker, or a marker that
    has outlived the events or markers after it.
    """

    @classmethod
    def of(cls, found: StreamPosition) -> Self:
        """Return `found` as a lower bound."""
        return cls(**{it.name: getattr(found, it.name) for it in fields(found)})


class QuietInterval(NamedTuple):
    """A period in which a collection had nothing to publish. Both ends are excluded."""

    since: ClusterTime
    since_digest: str
    """Identifies the token at `since`, because a transaction's events share their cluster time. The
    token itself would preserve a document's id."""
    until: ClusterTime
    event_seq: int | None = None
    """The sequence number of the last event before the interval. None if that is unknown, or if a
    backfill was still in progress."""


QuietIntervals = tuple[QuietInterval, ...]


class PartialSnapshot(NamedTuple):
    """A snapshot with a query, which is remembered in case the stream loses its messages."""

    begun: ResumeToken
    """The position at which the snapshot began."""
    request: int | None
    where: str
    """The query, or UNKNOWN_QUERY if the checkpoint has no room for it."""


BackfillKind = Literal["snapshot", "rewind"]

EndState = Literal["completed", "cancelled", "failed"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How a snapshot or a rewind has ended; see `mnc.position.outcomes`."""

    kind: BackfillKind
    state: EndState
    count: int | None
    """How many documents or changes were published; None if unknown."""
    ended_at_s: float
    """A Unix time."""
    error: str = ""
    """Why the backfill has failed."""
    token: ResumeToken | None = None
    """The collection's position, if a start has recorded the outcome. It shows that the outcome is
    newer than a backfill which the checkpoint still has."""


class Origin(NamedTuple):
    """Who has saved a checkpoint. Connectors with the same names write to the same document."""

    stream: str
    """When the stream was created, which distinguishes streams of the same name."""
    filters: str
    """A digest of the settings that decide which changes are published."""
    servers: tuple[str, ...] = ()
    """As in `Marker`, for a stream that has no marker."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedCheckpoint:
    """A collection's checkpoint in MongoDB: the progress that was saved last, and its history."""

    position: Position
    stream_seq: StreamSeq
    """The fence when the checkpoint was saved; 0 if the collection has never had a marker in this
    stream."""
    generation: BucketGeneration | None = None
    last_event_seq: int | None = None
    """As in `LaneProgress`. It links the next event to its predecessor if the marker is gone."""
    checkpoints_id: str | None = None
    """The id of the checkpoint collection; None if that collection has no id yet, or if the id
    wasn't read along with the checkpoint."""
    first: LaneProgress | None = None
    """Where the collection began in this stream."""
    copied: ResumeToken | None = None
    """The last saved position within a snapshot of all documents."""
    rewound: ResumeToken | None = None
    """The last saved position within a rewind. It reveals that the stream has lost that rewind."""
    partial_snapshots: tuple[PartialSnapshot, ...] = ()
    """The latest snapshots with a query, oldest first; see `mnc.position.lost_snapshots`."""
    quiet_intervals: QuietIntervals = ()
    """Earlier quiet intervals, oldest first; see `mnc.position.quiet_intervals`."""
    found_after: ResumeToken | None = None
    """If discovery found the collection while a `RetirementRecord` covered its name, that record's
    token. It shows that this checkpoint is newer than the retirement, and therefore not
    obsolete."""
    hiding: Hiding = UNKNOWN_HIDING
    """What the collection's last start has hidden."""
    extended_from: ResumeToken | None = None
    """The token that was saved, if an `Extension` has moved `position` beyond it."""
    origin: Origin | None = None
    """None if unknown; see `mnc.position.foreign.without_foreign_intervals`."""
    outcomes: tuple[Outcome, ...] = ()
    """At most one of each kind."""
    is_new_name: bool = False
    """As in `Marker`."""

    @property
    def is_provisional(self) -> bool:
        """Whether the checkpoint has never recorded a marker or a retirement.

        A first checkpoint is stored before the markers are searched, often with the current time.
        So its position doesn't prove that the earlier changes are published anywhere.
        """
        return self.stream_seq == NO_MESSAGE and self.found_after is None

    @property
    def saved_for(self) -> str | None:
        """The creation time of the stream for which the checkpoint was saved; None if unknown."""
        return self.origin.stream if self.origin else None

    @property
    def saved_token(self) -> ResumeToken:
        """The token in the checkpoint's own document."""
        return self.extended_from or self.position.token

    @property
    def progress(self) -> LaneProgress:
        """The progress that was saved."""
        return LaneProgress(
            position=self.position, stream_seq=self.stream_seq, generation=self.generation
        )

    def is_quiet_since(self, in_stream: StreamPosition) -> bool:
        """Return whether nothing is left to publish between `in_stream` and this checkpoint."""
        if in_stream.position.backfill is not None:
            # Require equality: a quiet interval that starts earlier may span the remainder of the
            # backfill, which the stream lacks.
            return self.position.quiet_from == in_stream.position.token
        return self.position.quiet_from <= in_stream.position.token
