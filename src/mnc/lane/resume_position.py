"""Where a collection continues. Pure.

The marker in the stream is stored together with the events, so it is never wrong, but it stays
where it is while the collection is quiet. Meanwhile, the token document and the lane's memory note
that there are no changes up to a later token. That is a fact about MongoDB. So it counts for every
stream that has the last change before it: also for one that was restored, is on another server, or
was the mirror of another one.
"""

from dataclasses import replace

from mnc.model import NO_MESSAGE, Checkpoint, Snapshot


def resume_from(
    reached: Checkpoint | None, copy: Checkpoint | None, *, has_forgotten: bool = False
) -> Checkpoint | None:
    """Return where a collection continues, with the fence; None if it was never watched.

    `reached` is its position in the stream, and `copy` the token document; without one, that of
    another stream. The first line that fits counts:

    | in the stream | result |
    | --- | --- |
    | anything, and there is no copy | that: the copy was dropped with its database |
    | a position from before the collection began, as it was forgotten | where it began |
    | nothing, and it `has_forgotten` the collection | where it began |
    | nothing | the copy: the stream is new, or somebody has purged it |
    | a position between the copy's `quiet_since` and its token | the copy |
    | a snapshot or a rewind in progress | it goes on, unless the copy says that it ended there |
    | another position | that: the copy is older, or the stream has forgotten messages |

    If the stream has also forgotten the last snapshot of all documents, or the one in progress,
    that begins again.
    """
    if copy is None:
        return reached
    if reached is None:
        begun = copy.first if has_forgotten and copy.first else copy.position
        return replace(copy, position=begun, stream_seq=NO_MESSAGE)
    there, here, first = reached.position, copy.position, copy.first
    # With another id, the marker is from before all documents were dropped together.
    if first is not None and there.store == first.store and there.token < first.token:
        reached = replace(reached, position=first)
    if _continues(copy, reached):
        epoch = max(reached.position.epoch, here.epoch)
        reached = replace(reached, position=replace(here, epoch=epoch))
    position = reached.position.end_backfill()  # that of an earlier backfill ends here
    if copy.copied is not None and position.token < copy.copied:
        return replace(reached, position=position.begin(Snapshot(position.token)))
    if isinstance(here.backfill, Snapshot) and position.token < here.token:
        again = here.backfill._replace(since=position.token, documents=0, after="", skipped=0)
        return replace(reached, position=position.begin(again))
    return reached


def after_release(reached: Checkpoint | None, stored: Checkpoint) -> Checkpoint | None:
    """Return a collection's position in the stream in the form that `resume_from` needs.

    After a release, the stream may still have the expiring marker or the last event of a dropped
    collection. Nothing is left to publish between that position and the one at which discovery
    found the name again, and the oplog may no longer reach back to it. So the position gets the id
    of the checkpoint collection, which makes `resume_from` begin where the new collection began.
    """
    if reached is None or stored.first is None or reached.position.token >= stored.first.token:
        return reached
    # In a stream without markers, the last event is the fence, so only the checkpoint can tell.
    is_event = reached.position.store is None
    has_lost_marker = reached.stream_seq == NO_MESSAGE or stored.found_after is not None
    if not (reached.position.is_released or (is_event and has_lost_marker)):
        return reached
    return replace(reached, position=replace(reached.position, store=stored.first.store))


def _continues(copy: Checkpoint, reached: Checkpoint) -> bool:
    """Say whether a copy proves that there are no changes between the stream's position and it."""
    there, here = reached.position, copy.position
    if here.token <= there.token:
        return False
    if reached.is_least:
        return True
    if copy.is_for_marker:
        return copy.stream_seq == reached.stream_seq
    if there.backfill is not None:
        return here.quiet_from == there.token
    return here.quiet_from <= there.token
