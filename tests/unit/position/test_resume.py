"""Where a collection resumes, given its position in the stream and its checkpoint."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import checkpoint, idle, marked, saved, token

from mnc.model import Rewind, Snapshot
from mnc.position.legacy import CheckpointWithoutRecord
from mnc.position.model import LowerBound, Position
from mnc.position.resume import resume_from
from mnc.position.start import renewed

_checkpoints = st.builds(
    lambda number, seq: checkpoint(number, stream_seq=seq), st.integers(1, 5), st.integers(1, 5)
)


@pytest.mark.parametrize(
    ("reached", "copy", "expected"),
    [
        (None, None, None),
        # The stream has nothing of the collection.
        (None, checkpoint(3, stream_seq=0), checkpoint(3, stream_seq=0)),
        (None, idle(2, 3, stream_seq=9), idle(2, 3, stream_seq=0)),
        # There is no checkpoint.
        (checkpoint(3, stream_seq=9), None, checkpoint(3, stream_seq=9)),
        # The checkpoint lags behind the marker, or equals it.
        (checkpoint(3, stream_seq=9), checkpoint(2, stream_seq=7), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=9), checkpoint(3, stream_seq=9), checkpoint(3, stream_seq=9)),
        # Nothing has changed since the marker. Sequence numbers may differ after a restore.
        (checkpoint(3, stream_seq=9), idle(3, 5, stream_seq=9), idle(3, 5, stream_seq=9)),
        (checkpoint(3, stream_seq=9), idle(2, 5, stream_seq=7), idle(2, 5, stream_seq=9)),
        (checkpoint(3, stream_seq=0), idle(3, 5, stream_seq=9), idle(3, 5, stream_seq=0)),
        # The stream lacks a change, even if it has the same number again.
        (checkpoint(3, stream_seq=9), idle(4, 5, stream_seq=9), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=9), checkpoint(5, stream_seq=9), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=0), checkpoint(5, stream_seq=9), checkpoint(3, stream_seq=0)),
    ],
)
def test_a_checkpoint_ahead_of_the_marker_is_used_only_if_no_change_lies_between_them(
    reached, copy, expected
):
    """A checkpoint may be ahead because the collection was idle, or because the stream lost events.

    In the first case, mnc resumes from the checkpoint. In the second, it resumes from the marker,
    so that the lost events are published again.
    """
    assert resume_from(reached and marked(reached), copy and saved(copy)) == expected


@pytest.mark.parametrize(("stream_seq", "expected"), [(9, 5), (7, 3)])
def test_a_legacy_checkpoint_is_used_only_if_it_has_the_markers_sequence_number(
    stream_seq, expected
):
    """A checkpoint that is ahead of the marker is safe to resume from if no change lies in between.

    Checkpoints from older versions of mnc don't record that, but they have the sequence number of
    the marker that was current when they were saved. If the stream's marker has that number,
    nothing was published in between, so the collection was merely idle. Otherwise the stream may
    have lost events, and mnc resumes from the marker so as not to skip them.
    """
    copy = CheckpointWithoutRecord(position=Position(token=token(5)), stream_seq=stream_seq)
    reached = resume_from(marked(checkpoint(3, stream_seq=9)), copy)
    assert reached == checkpoint(expected, stream_seq=9)


def test_the_checkpoint_takes_precedence_over_an_older_event_left_in_a_work_queue():
    """A work-queue stream deletes consumed messages, so the newest events may already be gone.

    If event 3 is left and the checkpoint is at event 5, resuming from event 3 would publish events
    4 and 5 twice.
    """
    left_over = LowerBound(position=Position(token=token(3)), stream_seq=0)
    assert resume_from(left_over, saved(checkpoint(5, stream_seq=9))) == checkpoint(5, stream_seq=0)


def test_a_snapshot_in_progress_continues_even_if_the_checkpoint_is_further_ahead():
    """The marker shows an unfinished snapshot, but the checkpoint has a later position without one.

    A second connector that shares the checkpoint collection may have written that checkpoint.
    Resuming from it would leave this stream without the snapshot's remaining documents.
    """
    begun = checkpoint(3, stream_seq=9)
    begun = replace(begun, position=begun.position.begin(Snapshot(token(3))))
    assert resume_from(marked(begun), saved(idle(3, 5))) == begun


@given(_checkpoints, st.none() | _checkpoints)
def test_resuming_uses_the_markers_sequence_number_and_never_starts_before_the_marker(
    marker, stored
):
    """Whatever the checkpoint contains, the marker sets the fence and no event is read twice."""
    reached = resume_from(marked(marker), stored and saved(stored))
    assert reached.stream_seq == marker.stream_seq
    assert reached.position.token >= marker.position.token


@pytest.mark.parametrize(
    ("under_way", "policy", "after"),
    [
        (None, "now", None),
        (None, "snapshot", Snapshot(token(5))),
        # A snapshot keeps its progress, unless the policy requires a new snapshot.
        (Snapshot(token(3), 70, "key"), "now", Snapshot(token(5), 70, "key")),
        (Snapshot(token(3), 70, "key"), "snapshot", Snapshot(token(5))),
        # Documents that were inserted during the gap have no event, so the snapshot includes them.
        (Snapshot(token(3), 70, "key", until="last"), "now", Snapshot(token(5), 70, "key")),
        # A rewind may have published outdated versions of documents.
        (Rewind(token(3), token(1)), "now", None),
        (Rewind(token(3), token(1), events=7), "now", Snapshot(token(5))),
    ],
)
def test_a_position_lost_from_the_oplog_restarts_from_now_with_a_snapshot_if_needed(
    under_way, policy, after
):
    """If a position has left the oplog, MONGO_ON_HISTORY_LOST can let mnc continue from now.

    The value `snapshot` always starts a new snapshot. With `now`, an unfinished snapshot continues,
    and an unfinished `mnc rewind` is replaced by a snapshot if it has republished any old changes.
    """
    lost = checkpoint(3, stream_seq=9, epoch=2).position
    fresh = replace(lost, token=token(5), quiet_since=token(3))
    if under_way:
        lost = lost.begin(under_way)
    assert renewed(lost, token(5), policy=policy) == (fresh.begin(after) if after else fresh)
