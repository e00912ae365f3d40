"""How a collection's last snapshot and its last rewind have ended. Only `/status` shows this.

The checkpoint stores one `Outcome` for each of the two, so an outcome survives a restart and a
failover, and the snapshot that follows a cancelled rewind doesn't hide the cancellation.

| A backfill that is | is recorded by |
| --- | --- |
| completed | the lane, with the checkpoint that ends the backfill |
| completed just before a crash | the next start, without a count |
| cancelled or aborted | the start that ends the backfill |
| cancelled before it has begun | the command, because no owner may ever see the request |
"""

from mnc.model import Backfill, Rewind
from mnc.position.model import BackfillKind, Position, SavedCheckpoint
from mnc.position.plan import ReportOutcome
from mnc.position.requests import Requests, carry_out


def kind_of(backfill: Backfill) -> BackfillKind:
    """Return whether a backfill is a snapshot or a rewind."""
    return "rewind" if isinstance(backfill, Rewind) else "snapshot"


def count_of(backfill: Backfill) -> int:
    """Return how many documents or changes a backfill has published."""
    if isinstance(backfill, Rewind):
        return backfill.events
    return backfill.documents - backfill.skipped


def unrecorded(reached: Position, checkpoint: SavedCheckpoint) -> tuple[ReportOutcome, ...]:
    """Return the report for a backfill that has ended in the stream, but not in the checkpoint."""
    saved = checkpoint.position
    if saved.backfill is None or reached.backfill is not None or reached.token <= saved.token:
        return ()
    kind = kind_of(saved.backfill)
    if any(it.kind == kind and it.token and it.token >= saved.token for it in checkpoint.outcomes):
        return ()  # an earlier start has ended the backfill
    return (ReportOutcome(kind, "completed", count=None),)


def of_start(reached: Position, position: Position, answered: Requests) -> list[ReportOutcome]:
    """Return the reports of a start whose `answered` requests lead from `reached` to `position`."""
    before = reached.backfill
    if before is not None:
        after_cancel, _ = carry_out(reached, Requests(cancel=answered.cancel))
        if after_cancel != reached:
            return [ReportOutcome(kind_of(before), "cancelled", count_of(before))]
    elif answered.rewind and not isinstance(position.backfill, Rewind):
        return [ReportOutcome("rewind", "completed", count=0)]  # there is no change since its time
    return []


def of_forgetting(checkpoint: SavedCheckpoint) -> list[ReportOutcome]:
    """Return the report for a backfill that `mnc forget` ends."""
    backfill = checkpoint.position.backfill
    if backfill is None:
        return []
    return [ReportOutcome(kind_of(backfill), "cancelled", count_of(backfill))]


def of_renewal(lost: Position) -> list[ReportOutcome]:
    """Return the report for a rewind whose position is lost. A snapshot continues or restarts."""
    if not isinstance(lost.backfill, Rewind):
        return []
    error = "MongoDB can no longer deliver the changes of the rewind"
    return [ReportOutcome("rewind", "failed", count_of(lost.backfill), error)]
