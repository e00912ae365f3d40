"""Decide whether mnc begins a snapshot by itself. An operator's request always begins one.

A snapshot repairs the consumers that keep documents, but makes a handler act on every document
again. So by default, one begins only if the stream itself has told consumers to discard documents
that they may have, and that exist. The modules that notice a cause ask `begins_snapshot`, and only
carry out its answer.
"""

from enum import Enum, auto
from typing import Literal, assert_never

from mnc.model import LostHistory

SnapshotSetting = Literal["never", "initial", "when_needed"]
"""The values of MONGO_SNAPSHOT."""


class Cause(Enum):
    """Why the stream may lack the current version of a document."""

    REPLACEMENT = auto()
    """A published rename has put documents in place, or they have survived a published drop."""
    FIRST_WATCH = auto()
    """The collection is new to the stream, or `mnc forget` has made it new. This takes the place of
    REPLACEMENT for a name that nobody has a copy of; see `mnc.position.new_names`."""
    GAP = auto()
    """Changes left the oplog before they were read, and the collection continues after them."""
    LOSS = auto()
    """A recorded loss, or a key-value bucket, proves that the stream lacks documents."""
    SETTINGS = auto()
    """The query, the lists of updates, the lists of fields or the mask key have changed."""
    ABORTED_REWIND = auto()
    """A rewind has ended early, so the last message of a document may be an old version."""


def begins_snapshot(
    cause: Cause,
    *,
    setting: SnapshotSetting = "never",
    lost_history: LostHistory = "stop",
    has_versions: bool = True,
) -> bool:
    """Return whether a snapshot follows a cause. The arguments are as in `Policy`."""
    fills_gaps = lost_history == "snapshot"
    match cause:
        case Cause.REPLACEMENT:
            return True
        case Cause.FIRST_WATCH:
            return setting != "never"
        case Cause.GAP:
            return fills_gaps
        case Cause.LOSS:
            return setting == "when_needed"
        case Cause.SETTINGS:
            return setting == "when_needed" and has_versions
        case Cause.ABORTED_REWIND:
            return has_versions or fills_gaps  # an outbox's messages have no old versions
        case _:
            assert_never(cause)


def inherited_by_outbox(
    lost_history: LostHistory,
) -> tuple[SnapshotSetting, LostHistory]:
    """Return what a section that publishes only inserts inherits from the general settings.

    Its collection may be an outbox, whose messages an inherited snapshot would send again.
    """
    if lost_history == "snapshot":
        return "never", "stop"
    return "never", lost_history
