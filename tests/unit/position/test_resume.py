"""Where a lane starts."""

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
        # The stream alone.
        (checkpoint(3, stream_seq=9), None, checkpoint(3, stream_seq=9)),
        # The copy lags, or says the same.
        (checkpoint(3, stream_seq=9), checkpoint(2, stream_seq=7), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=9), checkpoint(3, stream_seq=9), checkpoint(3, stream_seq=9)),
        # Nothing has changed since, whatever numbers the stream has: it may be a restored one.
        (checkpoint(3, stream_seq=9), idle(3, 5, stream_seq=9), idle(3, 5, stream_seq=9)),
        (checkpoint(3, stream_seq=9), idle(2, 5, stream_seq=7), idle(2, 5, stream_seq=9)),
        (checkpoint(3, stream_seq=0), idle(3, 5, stream_seq=9), idle(3, 5, stream_seq=0)),
        # The stream lacks a change, even if it has the same number again.
        (checkpoint(3, stream_seq=9), idle(4, 5, stream_seq=9), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=9), checkpoint(5, stream_seq=9), checkpoint(3, stream_seq=9)),
        (checkpoint(3, stream_seq=0), checkpoint(5, stream_seq=9), checkpoint(3, stream_seq=0)),
    ],
)
def test_a_copy_counts_if_the_stream_has_the_last_change_before_it(reached, copy, expected):
    """Otherwise, changes that the stream has forgotten would never come back."""
    assert resume_from(reached and marked(reached), copy and saved(copy)) == expected


@pytest.mark.parametrize(("stream_seq", "expected"), [(9, 5), (7, 3)])
def test_a_copy_of_an_earlier_version_counts_for_the_marker_that_it_names(stream_seq, expected):
    """It doesn't say since when there are no changes."""
    copy = CheckpointWithoutRecord(position=Position(token=token(5)), stream_seq=stream_seq)
    reached = resume_from(marked(checkpoint(3, stream_seq=9)), copy)
    assert reached == checkpoint(expected, stream_seq=9)


def test_an_event_that_consumers_have_left_over_may_not_be_the_last():
    """They have removed later ones, which must not come again."""
    left_over = LowerBound(position=Position(token=token(3)), stream_seq=0)
    assert resume_from(left_over, saved(checkpoint(5, stream_seq=9))) == checkpoint(5, stream_seq=0)


def test_a_snapshot_in_progress_goes_on():
    """A second connector with the same checkpoints may have completed its own."""
    begun = checkpoint(3, stream_seq=9)
    begun = replace(begun, position=begun.position.begin(Snapshot(token(3))))
    assert resume_from(marked(begun), saved(idle(3, 5))) == begun


@given(_checkpoints, st.none() | _checkpoints)
def test_the_fence_is_the_markers(marker, stored):
    """Where there is a marker, its sequence is the fence, and no event before it is read again."""
    reached = resume_from(marked(marker), stored and saved(stored))
    assert reached.stream_seq == marker.stream_seq
    assert reached.position.token >= marker.position.token


@pytest.mark.parametrize(
    ("under_way", "policy", "after"),
    [
        (None, "now", None),
        (None, "snapshot", Snapshot(token(5))),
        # What a snapshot has read stays, unless all documents are wanted again.
        (Snapshot(token(3), 70, "key"), "now", Snapshot(token(5), 70, "key")),
        (Snapshot(token(3), 70, "key"), "snapshot", Snapshot(token(5))),
        # Documents that were inserted during the gap have no event, so the snapshot includes them.
        (Snapshot(token(3), 70, "key", until="last"), "now", Snapshot(token(5), 70, "key")),
        # What a rewind has published may be old versions of documents.
        (Rewind(token(3), token(1)), "now", None),
        (Rewind(token(3), token(1), events=7), "now", Snapshot(token(5))),
    ],
)
def test_a_lost_position_goes_on_from_now_or_with_a_snapshot(under_way, policy, after):
    """Its token is the fresh one; owner and fence aren't the position's to change."""
    lost = checkpoint(3, stream_seq=9, epoch=2).position
    fresh = replace(lost, token=token(5), quiet_since=token(3))
    if under_way:
        lost = lost.begin(under_way)
    assert renewed(lost, token(5), policy=policy) == (fresh.begin(after) if after else fresh)
