"""The schema of `/status`. The server fills in these types; the web UI and `mnc status` read them.

The response, or a part of it, may come from an instance that runs another version. Readers must
therefore ignore unknown fields, and cope with missing ones that are `NotRequired`.
"""

from typing import Annotated, Final, NotRequired

from pydantic import Field
from typing_extensions import TypedDict

from mnc.errors import MncError, Reason

RELEASED: Final = "released"
"""The state of a dropped collection that has no lane; see `mnc.position.release`."""


class Trouble(TypedDict):
    """A problem and its remedy, for display."""

    level: str
    """`error`, `warning` or `starting`."""
    state: str
    """The effect on the collection, such as `failed, next try in 2.0 s`; may be empty."""
    problem: str
    remedy: str


def as_trouble(level: str, why: Reason | MncError, *, state: str = "") -> Trouble:
    """Convert a reason or an error to a `Trouble`."""
    return Trouble(level=level, state=state, problem=why.message, remedy=why.remedy)


class Progress(TypedDict):
    """The progress of a snapshot."""

    documents: int
    estimated: int


class CollectionStatus(TypedDict):
    """A collection's status. Most fields are missing if its owner didn't respond."""

    collection: str
    """The namespace, such as `shop.users`."""
    state: str
    """The name of a `LaneState` in lower case, `unknown` or RELEASED."""
    owner: NotRequired[str]
    """The instance that publishes the collection; missing if it is this instance."""
    reason: NotRequired[str | None]
    """Why the collection isn't ready, in a sentence; None if it is."""
    troubles: NotRequired[list[Trouble]]
    """`reason` in structured form, if there is one, followed by warnings."""
    events_captured: NotRequired[int]
    events_published: NotRequired[int]
    events_checkpointed: NotRequired[int]
    events_dead_lettered: NotRequired[int]
    """The four `events_*` counters start at 0 when the owner takes over the collection."""
    dead_letters: NotRequired[int | None]
    """How many dead letters are in the stream now; None if that is unknown."""
    lag_s: NotRequired[float | None]
    """The end-to-end latency of the last batch, or how long publishing has been stalled if that is
    longer. 0 if the collection is idle and caught up."""
    recent: NotRequired[object]
    """The event rate and its history; see `event_rate.Recent`."""
    snapshot: NotRequired[Progress]
    rewind: NotRequired[dict[str, int]]
    """Has the field `events`: how many events the rewind in progress has read."""
    untold: NotRequired[dict[str, int | str]]
    """The number of unpublished drops and renames by operation, and the `remedy`."""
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
    """Mismatched instances, which use the cluster's subjects but can't join, with the reasons."""
    dropped: NotRequired[int]
    """How many cluster messages the instance dropped because its queue was full."""


class LoopStatus(TypedDict):
    """The event loop's longest stall."""

    longest_s: float
    during: str


class Publishing(TypedDict):
    """A stream's publishing mode."""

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
    """The time until the stream is full at the current rate; None if it won't fill up."""
    subjects: NotRequired[int]
    """How many subjects have messages, each of which takes memory on nats-server."""


class Status(TypedDict):
    """The whole response."""

    version: str
    uptime_s: Annotated[float, Field(ge=0, le=1e10)]  # 300 years, which a timedelta can still hold
    database: NotRequired[str]
    stream: str
    publishing: Publishing
    other_streams: NotRequired[dict[str, Publishing]]
    streams: NotRequired[list[StreamStatus]]
    """The streams whose usage is known from a recent query."""
    cluster: NotRequired[ClusterStatus | None]
    loop: NotRequired[LoopStatus | None]
    nats_error: NotRequired[str | None]
    reasons: NotRequired[list[str]]
    """Why the instance as a whole isn't ready."""
    warnings: NotRequired[list[str]]
    troubles: NotRequired[list[Trouble]]
    """`reasons` and `warnings` in structured form."""
    ready: bool
    collections: list[CollectionStatus]
    other_collections: NotRequired[list[CollectionStatus]]
    """The collections that other instances own."""
    released_collections: NotRequired[list[CollectionStatus]]
    """The released collections that have dead letters, or a recent drop that wasn't published."""
