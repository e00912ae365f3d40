"""The result of `plan_start`: steps to perform in order, and what follows them.

A crash may end a plan after any step. Each step says why the next start is still correct then.
"""

from dataclasses import dataclass
from typing import NamedTuple

from mnc.errors import MncError
from mnc.model import ResumeToken, StreamSeq
from mnc.position.model import LaneProgress, Marker, PartialSnapshot, Position, SavedCheckpoint
from mnc.position.requests import Requests

# --- writes --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CreateCheckpoint:
    """Store the first checkpoint unless one exists, and give the checkpoint collection an id.

    Of several instances, the first write wins, and all of them plan again with what was stored.
    Nothing is read from the change stream before this write, so a crash skips no event.
    """

    first: LaneProgress
    is_paused: bool = False
    """Whether to store a pause as well, unless the checkpoint has a request about one."""
    outdated_resume: int | None = None
    """The `pause_changed_at` of a request to resume that the pause replaces all the same."""


@dataclass(frozen=True)
class ResetCheckpoint:
    """Move the checkpoint back to what the stream has, unless it has changed meanwhile.

    Only this write and `StartOver` move a checkpoint back. Without it, no later progress could be
    saved until the lane had caught up, and the stream may reuse the checkpoint's sequence number
    for another marker. After a crash before this write, the next start finds the same loss.
    After a crash behind it, `to.generation` still tells the next start to rebuild the bucket.
    """

    to: LaneProgress
    instead_of: SavedCheckpoint
    is_first: bool = False
    """Whether to move `first` back as well. Otherwise the next marker, which has the id of the
    checkpoint collection, would look as if it predated the collection."""


@dataclass(frozen=True)
class WriteMarker:
    """Replace the marker, behind the fence. If another writer was faster, the start begins again.

    This write makes the decision durable, and invalidates the previous owner's fence. Its sequence
    number is the fence for the following steps and for the lane.
    """

    marker: Marker
    fence: StreamSeq
    is_first: bool = False
    """Whether the collection has never had a message in the stream, not even a removed one."""
    supersedes_events: bool = False
    """Whether the marker applies even if an earlier message of the collection is further on."""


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
class StartOver:
    """Let the checkpoint begin at this marker, and remove the request to forget, in one write.

    After a crash before it, the next start forgets the collection once more. No event is published
    in between, and the operator hasn't been told yet.
    """

    marker: Marker
    request: int


@dataclass(frozen=True)
class FinishRequests:
    """Remove the requests that were carried out, or confirm a pause. This is always the last step.

    After a crash before it, the next start finds the request's number in the position, and only
    removes the request.
    """

    answered: Requests


# --- conditions: if one doesn't hold, the start begins again -------------------------------------


@dataclass(frozen=True)
class ConfirmNoInterruption:
    """NATS was reachable ever since the stream's position was read.

    Otherwise the stream may have lost messages, and a new marker would claim that it has them.
    """


@dataclass(frozen=True)
class ConfirmNotReleased:
    """The checkpoint still exists with this `found_after`, and isn't obsolete.

    The fence of a first marker only demands that there is no marker. While this instance stalled,
    another one may have published the collection and released it, which removes the marker again.
    """

    found_after: ResumeToken | None


@dataclass(frozen=True)
class ConfirmNoLaterEvent:
    """The stream has no event after this token.

    Until it lost its fence, the previous owner may have stored events without their marker. A
    backfill or a renewed position must begin after them.
    """

    token: ResumeToken


# --- reports, which precede their cause: after a crash, twice is better than never ---------------


@dataclass(frozen=True)
class SuspectDataLoss:
    """The stream lost acknowledged messages, so all other lanes have to check their markers."""


@dataclass(frozen=True)
class ReportRenewal:
    """A position that the oplog has lost is replaced, which skips the changes in between."""

    lost: Position
    found: Position


@dataclass(frozen=True)
class ReportGap:
    """The oplog has lost the collection's position in its previous stream."""

    lost: ResumeToken
    found: ResumeToken


@dataclass(frozen=True)
class ReportLostRewind:
    """A rewind ends early. The error is stored for the operator who requested the rewind."""

    error: MncError


@dataclass(frozen=True)
class ReportLostSnapshot:
    """The stream lost a snapshot with a query, and the checkpoint no longer has that query."""

    since: ResumeToken
    """The snapshot began after this position."""


@dataclass(frozen=True)
class ReportMarkerElsewhere:
    """The collection begins as a new one, although another stream has a marker for it.

    Either another connector publishes the collection there, or this connector did so with other
    checkpoints. Only an operator knows which.
    """

    stream: str
    marker: Marker


Step = (
    CreateCheckpoint
    | ResetCheckpoint
    | WriteMarker
    | SaveCheckpoint
    | RememberSnapshots
    | StartOver
    | FinishRequests
    | ConfirmNoInterruption
    | ConfirmNotReleased
    | ConfirmNoLaterEvent
    | SuspectDataLoss
    | ReportRenewal
    | ReportGap
    | ReportLostRewind
    | ReportLostSnapshot
    | ReportMarkerElsewhere
)

# --- outcomes ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Run:
    """Run the lane from this marker's position. The lane's markers repeat its other fields."""

    marker: Marker


@dataclass(frozen=True)
class PlanAgain:
    """Call `plan_start` again, with the checkpoint that `CreateCheckpoint` has returned."""


@dataclass(frozen=True)
class ReadAgain:
    """Begin again by reading the stream's position."""


class Plan(NamedTuple):
    """The steps of a start, and its outcome. An error as the outcome is raised after the steps."""

    steps: tuple[Step, ...]
    outcome: Run | PlanAgain | ReadAgain | MncError
