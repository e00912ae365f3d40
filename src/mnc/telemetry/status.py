"""What `/status` answers: the server fills these types, and the page and `mnc status` show them.

The answer, or a part of it, may come from an instance of another version. So who reads it ignores
unknown fields, and does without those that are NotRequired.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, NotRequired

from pydantic import Field
from typing_extensions import TypedDict

from mnc.errors import MncError, Reason


class Trouble(TypedDict):
    """Something that a person should know, or do something about."""

    level: str
    """`error`, `warning` or `starting`."""
    state: str
    """What it means for the collection, such as `failed, next try in 2.0 s`, or empty."""
    problem: str
    remedy: str


def as_trouble(level: str, why: Reason | MncError, *, state: str = "") -> Trouble:
    """Return the parts of a reason or an error."""
    return Trouble(level=level, state=state, problem=why.message, remedy=why.remedy)


class Progress(TypedDict):
    """The progress of a snapshot."""

    documents: int
    estimated: int


class CollectionStatus(TypedDict):
    """A collection, as its owner sees it. Most fields are missing if that doesn't answer."""

    collection: str
    """Its name with the database."""
    state: str
    """The name of a `LaneState` in small letters, or `unknown`."""
    owner: NotRequired[str]
    """The instance that publishes it, if that is another one."""
    reason: NotRequired[str | None]
    """Why it doesn't advance, in a sentence."""
    troubles: NotRequired[list[Trouble]]
    """The same in parts, and what else people should know."""
    events_captured: NotRequired[int]
    events_published: NotRequired[int]
    events_checkpointed: NotRequired[int]
    events_dead_lettered: NotRequired[int]
    """All of them since the collection came to its owner."""
    dead_letters: NotRequired[int | None]
    """How many are in the stream now; None if that is unknown."""
    lag_s: NotRequired[float | None]
    """How late the last events were stored, or how late the waiting ones are by now; 0 if none were
    stored lately and none wait."""
    recent: NotRequired[object]
    """The rate and a small chart; see `Recent`."""
    snapshot: NotRequired[Progress]
    rewind: NotRequired[dict[str, int]]
    """How many events a rewind has read."""
    untold: NotRequired[dict[str, int | str]]
    """How often the collection was dropped or renamed without an event, and the remedy."""
    checkpoint_error: NotRequired[str]


class Member(TypedDict):
    """A member of the cluster."""

    node: str
    name: str | None
    joined: bool
    votes: bool
    silent_since: NotRequired[str | None]


class Assigned(TypedDict):
    """Which instance owns a collection."""

    collection: str
    owner: str
    epoch: int
    heir: str | None
    """The next owner, while the collection is moving."""


class ClusterStatus(TypedDict):
    """An instance's view of its cluster. Before it has a group, most fields are missing."""

    node: str
    group: str | None
    role: NotRequired[str]
    term: NotRequired[int]
    leader: NotRequired[str | None]
    commit_index: NotRequired[int]
    members: NotRequired[list[Member]]
    assignment: NotRequired[list[Assigned]]
    strangers: NotRequired[dict[str, str]]
    """Why instances that use the cluster's subjects don't belong to it, by sender."""
    dropped: NotRequired[int]
    """How many messages the instance had no room for."""


class LoopStatus(TypedDict):
    """The event loop's longest stall."""

    longest_s: float
    during: str


class Publishing(TypedDict):
    """How events are stored in a stream."""

    mode: str | None
    not_promised: NotRequired[list[str]]
    """The guarantees that this mode lacks."""


class StreamStatus(TypedDict):
    """How much a stream holds, and its retention. Limits are None if the stream has none."""

    stream: str
    bytes: int
    """The size of one replica, including the large payloads."""
    payload_bytes: int
    max_bytes: int | None
    max_age_s: int | None
    replicas: int
    oldest_event_age_s: float | None
    """None if the stream has no events."""
    full_in_s: int | None
    """When it will reject events at the current rate; None if it reaches no known limit."""


class Status(TypedDict):
    """The whole answer."""

    version: str
    uptime_s: Annotated[float, Field(ge=0, le=1e10)]  # 300 years, which a timedelta can still hold
    database: NotRequired[str]
    stream: str
    publishing: Publishing
    other_streams: NotRequired[dict[str, Publishing]]
    streams: NotRequired[list[StreamStatus]]
    """Those that exist and have answered lately."""
    cluster: NotRequired[ClusterStatus | None]
    loop: NotRequired[LoopStatus | None]
    nats_error: NotRequired[str | None]
    reasons: NotRequired[list[str]]
    """Why the instance as a whole isn't ready."""
    warnings: NotRequired[list[str]]
    troubles: NotRequired[list[Trouble]]
    """Both in parts."""
    ready: bool
    collections: list[CollectionStatus]
    other_collections: NotRequired[list[CollectionStatus]]
    """Those of other instances."""


# --- recent events -------------------------------------------------------------------------------

INTERVAL_S = 10
_INTERVALS = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Recent:
    """How many events a collection had lately."""

    per_s: float
    """The rate in the last ten to twenty seconds."""
    counts: Sequence[int]
    """The events of each of the last 30 complete intervals, the oldest first."""


class RecentEvents:
    """Counts events in intervals of ten seconds, for five minutes. It needs no task."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        """The events of each interval that has any."""

    def add(self, events: int, now: float) -> None:
        """Count events at `now`, in seconds of any clock that doesn't go back."""
        interval = int(now // INTERVAL_S)
        if interval not in self._counts:
            oldest = interval - _INTERVALS
            self._counts = {each: n for each, n in self._counts.items() if each >= oldest}
        self._counts[interval] = self._counts.get(interval, 0) + events

    def at(self, now: float) -> Recent:
        """Return the counts as of `now`."""
        oldest = int(now // INTERVAL_S) - _INTERVALS
        counts = [0] * (_INTERVALS + 1)
        for interval, events in self._counts.items():
            if interval >= oldest:
                counts[interval - oldest] = events
        seconds = INTERVAL_S + now % INTERVAL_S
        return Recent(per_s=round(sum(counts[-2:]) / seconds, 1), counts=counts[:-1])
