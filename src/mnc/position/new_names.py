"""Know whether a name is *new*: only a glob matches it, and none of its documents was published.

A rename onto a name is followed by a snapshot, to repair the consumers' copies. Nobody has a copy
of a new name, which may well be the backup of an excluded collection. So that rename is a first
watch (`Cause.FIRST_WATCH`). Events such as a rename, a drop or a delete don't make a name known, or
a nightly backup would be published in its second night.

A rename from a watched name, or from another database, may be a migration, after which consumers
need the documents under the new name. It may just as well be an archive, whose snapshot would fill
the stream. No fact tells them apart, so without snapshots, that rename is reported as a loss, and
the operator decides. The result of `$out` comes from a temporary name, which is never watched.

The marker and the checkpoint record that a name is new, until the first batch with a document or a
backfill. A record without that field counts as published. After a retirement, the retirement record
remembers which of the latest names were still new.
"""

from mnc.model import NO_MESSAGE
from mnc.position.inputs import Policy, Stored
from mnc.position.model import Position, SavedCheckpoint
from mnc.position.questions import Ask, WasPublishedElsewhere


def is_new_name(
    position: Position, stored: Stored, checkpoint: SavedCheckpoint, policy: Policy, ask: Ask
) -> bool:
    """Return `Marker.is_new_name` for a collection that continues at `position`."""
    is_a_copy_kept = policy.bucket_digest is not None
    if policy.searched_in is None or is_a_copy_kept or position.backfill is not None:
        return False
    in_stream = stored.in_stream
    if in_stream is not None and in_stream.marker is not None:
        has_later_events = in_stream.marker.position.token < in_stream.position.token
        return in_stream.marker.is_new_name and not has_later_events
    if checkpoint.stream_seq != NO_MESSAGE:
        saved = checkpoint.position.token
        has_later_events = in_stream is not None and saved < in_stream.position.token
        return checkpoint.is_new_name and not has_later_events
    if stored.retirement is not None and policy.namespace in stored.retirement.recent:
        return policy.namespace in stored.retirement.new_names
    return in_stream is None and not ask(WasPublishedElsewhere())
