"""The result of either phase of a start: steps to perform in order, and what follows them.

A crash may end a plan after any step. Each step says why the next start is still correct then.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from mnc.errors import MncError
from mnc.model import ResumeToken, StreamSeq
from mnc.position.model import (
    BackfillKind,
    EndState,
    Hiding,
    LaneProgress,
    Marker,
    PartialSnapshot,
    Position,
    SavedCheckpoint,
)
from mnc.position.requests import Requests

# --- writes --------------------------------------------------------------------------------------


class Adoption(NamedTuple):
    """A pause to store in a checkpoint, unless an operator's command gets there first."""

    instead_of: int | None = None
    """The checkpoint's `Requests.pause_changed_at` when it was read."""
    stream: str | None = None
    """The stream whose checkpoint has the pause; None if the pause comes from a marker."""


@dataclass(frozen=True)
class CreateCheckpoint:
    """Store the first checkpoint unless one exists, and give the checkpoint collection an id.

    If several instances start at once, only the first write applies, and all of them plan again
    with the stored checkpoint. Nothing is read from the change stream before this write, so a crash
    skips no event. An existing checkpoint keeps its position, and only gets the id and `pause`.
    """

    first: LaneProgress
    pause: Adoption | None = None
    """A pause to store in the same write, even if the checkpoint exists."""


@dataclass(frozen=True)
class ResetCheckpoint:
    """Move the checkpoint back to `to`, if it still has the token and fence of `instead_of`.

    This follows a loss of messages, or relocation to a marker in another stream; `mnc.position`
    lists all writes that move a checkpoint back. Without this write, no later progress could be
    saved until the lane had caught up, and the stream may reuse the checkpoint's sequence number
    for another marker. After a crash before this write, the next start finds the same situation.
    After a crash that follows the write, the new `to.generation` still causes the bucket to be
    rebuilt.
    """

    to: LaneProgress
    instead_of: SavedCheckpoint
    is_first: bool = False
    """Whether to move `first` back as well. Otherwise the next marker, which has the id of the
    checkpoint collection, would look as if it predated the collection."""


@dataclass(frozen=True)
class WriteMarker:
    """Replace the marker, expecting `fence`. If the fence doesn't match, the start begins again.

    This write makes the decision durable, and invalidates the previous owner's fence. Its sequence
    number is the fence for the following steps and for the lane. After a crash that follows the
    write, the next start finds the decision in the marker.
    """

    marker: Marker
    fence: StreamSeq
    is_first: bool = False
    """Whether the collection has never had a message in the stream, not even a removed one."""
    supersedes_events: bool = False
    """Whether the marker applies even if an earlier message of the collection is further on."""
    removed_event_seq: int | None = None
    """The sequence number of the collection's last event, if only the checkpoint still knows it."""


@dataclass(frozen=True)
class SaveCheckpoint:
    """Save the position of the plan's marker, with the present fence.

    The checkpoint must show a backfill before the request for it is removed: only MongoDB stores
    a snapshot's query, and a stream without atomic batches stores no marker.
    """

    marker: Marker


@dataclass(frozen=True)
class RememberSnapshots:
    """Replace the checkpoint's `partial_snapshots`.

    This precedes the removal of the snapshot's request, or the reset that begins the snapshot
    again. So after a crash, the next start writes the same list.
    """

    snapshots: tuple[PartialSnapshot, ...]


@dataclass(frozen=True)
class RememberHiding:
    """Store the checkpoint's `hiding`.

    This follows the writes that begin a snapshot for other digests, so a crash only repeats them.
    """

    hiding: Hiding


@dataclass(frozen=True)
class StartOver:
    """Reset the checkpoint to this marker and remove the request to forget, in one write.

    After a crash before this write, the next start forgets the collection again. That is harmless:
    no event is published in between, and `mnc forget` hasn't reported success yet.
    """

    marker: Marker
    request: int


@dataclass(frozen=True)
class FinishRequests:
    """Remove the requests that were carried out, or confirm a pause. This is always the last step.

    After a crash before this step, the next start finds the request's number in the position, or
    the pause or its end in the marker, and only repeats this step.
    """

    answered: Requests


# --- conditions: if one doesn't hold, the start begins again -------------------------------------


@dataclass(frozen=True)
class ConfirmNoInterruption:
    """Confirm that NATS has been reachable ever since the stream's position was read.

    Otherwise the stream may have lost messages, and a new marker would claim that it has them.
    """


@dataclass(frozen=True)
class ConfirmNotRetired:
    """Confirm that the checkpoint still exists with this `found_after`, and isn't obsolete.

    The fence of a first marker only demands that there is no marker. While this instance stalled,
    another instance may have published the collection and retired it, which removes the marker
    again.
    """

    found_after: ResumeToken | None


@dataclass(frozen=True)
class ConfirmNoLaterEvent:
    """Confirm that the stream has no event of the collection after this token.

    Until it lost its fence, the previous owner may have stored events without their marker. A
    backfill, or the replacement of a lost position, must begin after those events.
    """

    token: ResumeToken


# --- reports: each precedes the write that hides its cause, so a crash may only repeat it --------


@dataclass(frozen=True)
class SuspectDataLoss:
    """The stream lost acknowledged messages, so all other lanes have to check their markers."""


@dataclass(frozen=True)
class ReportRenewal:
    """Report that a position outside the oplog is replaced, which skips the changes in between."""

    lost: Position
    found: Position


@dataclass(frozen=True)
class ReportGap:
    """Report a gap: the collection's position in its previous stream is no longer in the oplog."""

    lost: ResumeToken
    found: ResumeToken


@dataclass(frozen=True)
class ReportForgotten:
    """Record the changes that `mnc forget` skips as a loss."""

    since: ResumeToken
    until: ResumeToken


@dataclass(frozen=True)
class ReportLostRewind:
    """A rewind ends early. The error is stored for the operator who requested the rewind."""

    error: MncError


@dataclass(frozen=True)
class ReportOutcome:
    """Record how a backfill has ended; see `mnc.position.outcomes`."""

    kind: BackfillKind
    state: EndState
    count: int | None
    error: str = ""


@dataclass(frozen=True)
class ReportLostSnapshot:
    """The stream lost a snapshot with a query, and the checkpoint no longer has that query."""

    since: ResumeToken
    """The snapshot began after this position."""


@dataclass(frozen=True)
class AdviseSnapshot:
    """Settings have changed, and no snapshot updates the documents that consumers have."""

    changed: Literal["hiding", "filters"]


@dataclass(frozen=True)
class ReportAdoption:
    """The collection takes its position or its pause from this marker in another stream."""

    stream: str
    marker: Marker


@dataclass(frozen=True)
class ReportMarkerElsewhere:
    """The collection starts as a new collection, although another stream has a marker for it.

    The marker has another name and checkpoints that can't be found, comes from another MongoDB, or
    is behind a checkpoint that an earlier start has left. Only an operator knows whether the
    collection has moved, or another connector publishes it there.
    """

    stream: str
    marker: Marker


@dataclass(frozen=True)
class ReportUnknownRetirement:
    """The collection may have been published up to `retirement`, but its checkpoint doesn't say so.

    That follows a retirement, or the loss of the checkpoint. The changes between the two tokens are
    skipped, or published again if `start` is the earlier one.
    """

    retirement: ResumeToken
    start: ResumeToken


Report = (
    SuspectDataLoss
    | ReportRenewal
    | ReportGap
    | ReportForgotten
    | ReportLostRewind
    | ReportOutcome
    | ReportLostSnapshot
    | AdviseSnapshot
    | ReportAdoption
    | ReportMarkerElsewhere
    | ReportUnknownRetirement
)

Step = (
    CreateCheckpoint
    | ResetCheckpoint
    | WriteMarker
    | SaveCheckpoint
    | RememberSnapshots
    | RememberHiding
    | StartOver
    | FinishRequests
    | ConfirmNoInterruption
    | ConfirmNotRetired
    | ConfirmNoLaterEvent
    | Report
)

# --- outcomes ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Settled:
    """Relocation has nothing left to store, so `plan_start` follows with the same inputs."""


@dataclass(frozen=True)
class Run:
    """Run the lane from this marker's position. The lane's markers repeat its other fields."""

    marker: Marker


@dataclass(frozen=True)
class StayPaused:
    """Run no lane. `mnc resume` causes another start."""


@dataclass(frozen=True)
class PlanAgain:
    """Plan relocation again, with the checkpoint that `CreateCheckpoint` has returned."""


@dataclass(frozen=True)
class ReadAgain:
    """Begin again by reading the stream's position."""


Outcome = Settled | Run | StayPaused | PlanAgain | ReadAgain


class Plan(NamedTuple):
    """The steps of a start, and its outcome. An error as the outcome is raised after the steps."""

    steps: tuple[Step, ...]
    outcome: Outcome | MncError
