"""The schema of `/status`. The server fills in these types; the web UI and `mnc status` read them.

The response, or a part of it, may come from an instance that runs another version. Readers must
therefore ignore unknown fields, and cope with missing ones that are `NotRequired`.
"""

import math
from typing import Annotated, Final, NotRequired

from pydantic import Field
from typing_extensions import TypedDict

from mnc.problems import Kind, Problem, Readiness, Severity

RELEASED: Final = "released"
"""The state of a dropped collection that has no lane; see `mnc.position.retirement`."""


class Trouble(TypedDict):
    """The JSON form of a `Problem`."""

    level: str
    """`error`, `warning` or `starting`."""
    state: str
    """The effect on the collection, such as `failed, next try in 2.0 s`; may be empty."""
    problem: str
    remedy: str
    code: str
    severity: Severity
    runbook: str
    """These three fields are those of the problem's `Kind`."""
    collection: NotRequired[str]
    """Only among the instance's troubles, for a collection that has no status."""


def as_trouble(problem: Problem, *, level: str = "") -> Trouble:
    """Convert a problem. By default, its `level` says whether it makes the instance unready."""
    kind = problem.kind
    if kind is Kind.STARTING and problem.collection is not None:
        level = "starting"
    return Trouble(
        level=level or ("error" if kind.readiness is Readiness.UNREADY else "warning"),
        state=problem.state.removesuffix(", after"),
        problem=problem.message,
        remedy=problem.remedy,
        code=kind.code,
        severity=kind.severity,
        runbook=kind.runbook,
    )


def finite_seconds(seconds: float | None) -> int | None:
    """Return whole seconds for JSON, which has no infinity."""
    return None if seconds is None or seconds == math.inf else int(seconds)


class SnapshotProgress(TypedDict):
    """The progress of a snapshot."""

    documents: int
    estimated: int


class RequestStatus(TypedDict):
    """A request of an operator, or a snapshot that mnc has begun by itself."""

    action: str
    """`snapshot` or `rewind`; while it waits, also `pause`, `resume`, `cancel` or `forget`."""
    state: str
    """`waiting`, `running`, `completed`, `cancelled`, or `failed` if it was aborted."""
    count: NotRequired[int]
    """The documents of a snapshot, or the changes of a rewind. Missing while the request waits to
    begin, and if the number is unknown, as after a crash just after the last message."""
    ended_at: NotRequired[str]
    """When the request ended, in ISO 8601 and UTC."""
    error: NotRequired[str]
    """Why the request has `failed`."""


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
    """The `events_*` counters start at 0 when the owner takes over the collection."""
    events_dropped_by_query: NotRequired[int]
    """Missing without MONGO_QUERY."""
    filters: NotRequired[dict[str, str]]
    """The owner's settings that filter the collection; see `mnc.config.filter_summary`."""
    dead_letters: NotRequired[int | None]
    """How many dead letters are in the stream now; None if that is unknown."""
    lag_s: NotRequired[float | None]
    """The end-to-end latency of the last batch, or the age of the position if the collection is
    behind or doesn't advance. 0 if the collection is idle and caught up."""
    oplog_time_left_s: NotRequired[int | None]
    """The time until the position leaves the oplog; None without `OplogStatus.window_s`."""
    recent: NotRequired[object]
    """The event rate and its history; see `event_rate.Recent`."""
    snapshot: NotRequired[SnapshotProgress]
    rewind: NotRequired[dict[str, int]]
    """Has the field `events`: how many events the rewind in progress has read."""
    requests: NotRequired[list[RequestStatus]]
    """In chronological order: the last snapshot and the last rewind that have ended, the one in
    progress, and the requests that wait. Missing if there are none."""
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
    waits_to_join: NotRequired[bool]
    """Whether the process has yet to join. Until then, it doesn't know the cluster's collections,
    and the `members` and the `assignment` are only as recent as the snapshot on its disk."""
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


class OplogStatus(TypedDict):
    """How far the oplog reaches back."""

    window_s: int | None
    """None if it hasn't been measured, or if the oplog `is_untruncated`."""
    is_untruncated: bool
    """Whether the oplog still has its very first entry."""
    discovery_time_left_s: int | None
    """The least time left among the discoveries; None also if this instance runs none."""


class ConsumerStatus(TypedDict):
    """A durable consumer."""

    name: str
    backlog: int
    """How many of its messages are undelivered or unacknowledged."""
    time_left_s: int | None
    """The time until retention removes the oldest of these events; None if none is waiting."""


WORKER_STATES: Final = ("stuck", "not running", "unknown", "working", "caught up")
"""The worst comes first."""


class WorkerStatus(TypedDict):
    """A worker with all its partitions, or another durable consumer."""

    name: str
    kind: str
    """`worker` or `consumer`."""
    collections: list[str]
    """Names, globs and exclusions."""
    partitions: int
    state: str
    """One of WORKER_STATES."""
    backlog: int
    """In the state `unknown`, the last known number, or 0; see `known_backlog`."""
    oldest_change_age_s: int | None
    """How long the oldest unhandled change has been in the stream; None if none is known."""
    time_left_s: int | None
    diagnosis: NotRequired[str]
    """What holds the worker up, and what it has given up, in words; may be empty."""
    failing_changes: NotRequired[int | None]
    """How many changes keep failing; None if the worker stands still, and no replica says why."""
    error_types: NotRequired[list[str]]
    suspects_outage: NotRequired[bool | None]
    """Whether all calls fail, or a connection does. None as for `failing_changes`."""
    given_up_changes: NotRequired[int]
    """As far as replicas have reported them, since the worker's consumers were created."""
    time_limit_s: NotRequired[int | None]
    """How long a change may wait for its batch and its call; None if that is short or unknown."""


def known_backlog(worker: WorkerStatus) -> int | None:
    """Return None for a 0 that would suggest that a worker without an answer is caught up."""
    return worker["backlog"] or (None if worker["state"] == "unknown" else 0)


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
    subjects: int
    """How many subjects have messages, each of which takes memory on nats-server."""
    durable_consumers: NotRequired[int | None]
    """How many there are; None if they can't be listed."""
    consumers: NotRequired[list[ConsumerStatus]]
    """Up to a hundred of them, the most endangered first."""
    workers: NotRequired[list[WorkerStatus]]
    """The same consumers by worker: up to a hundred, those with problems first."""


class Status(TypedDict):
    """The whole response."""

    version: str
    uptime_s: Annotated[float, Field(ge=0, le=1e10)]  # 300 years, which a timedelta can still hold
    database: str
    stream: str
    publishing: Publishing
    other_streams: NotRequired[dict[str, Publishing]]
    streams: list[StreamStatus]
    """The streams whose usage is known from a recent query."""
    oplog: OplogStatus
    cluster: NotRequired[ClusterStatus | None]
    loop: NotRequired[LoopStatus | None]
    nats_error: NotRequired[str | None]
    reasons: list[str]
    """Why the instance as a whole isn't ready."""
    warnings: list[str]
    troubles: list[Trouble]
    """`reasons` and `warnings` in structured form."""
    ready: bool
    collections: list[CollectionStatus]
    other_collections: NotRequired[list[CollectionStatus]]
    """The collections that other instances own, and those that are between two owners."""
    released_collections: NotRequired[list[CollectionStatus]]
    """The retired collections that have dead letters."""
