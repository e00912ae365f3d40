"""After a stream is restored, a collection skips quiet intervals, but no change or snapshot.

A quiet interval is a period in which the collection is known to have had no changes.
"""

from dataclasses import replace

import pytest
from bson import Timestamp
from tests.fakes.tokens import event_token
from tests.fakes.values import checkpoint

from mnc.model import ClusterTime, ResumeToken, Snapshot
from mnc.position.format import read_checkpoint, write_checkpoint, write_quiet_intervals
from mnc.position.model import LaneProgress, PartialSnapshot, Position, SavedCheckpoint
from mnc.position.questions import StreamReachesBack
from mnc.position.quiet_intervals import (
    after_expired_events,
    known_to,
    remember,
    skip_quiet_interval,
)
from mnc.position.resume import reconcile


def _at(second):
    return event_token(ClusterTime(second, 1))


def _reached(second):
    return LaneProgress(position=Position(token=_at(second)), stream_seq=6, last_event_seq=5)


_QUIET = remember((), _reached(100), _at(9000))


def _saved(second=20_000, intervals=_QUIET, **history):
    position = Position(token=_at(second))
    return SavedCheckpoint(position=position, stream_seq=7, quiet_intervals=intervals, **history)


def _continues_at(token, saved):
    return skip_quiet_interval(Position(token=token), saved).token


@pytest.mark.parametrize(("marked", "expected"), [(99, 99), (100, 8999), (500, 8999), (9000, 9000)])
def test_only_a_position_inside_a_quiet_interval_skips_to_the_end_of_that_interval(
    marked, expected
):
    """A quiet interval is a period without changes, so resuming at its end loses nothing."""
    assert _continues_at(_at(marked), _saved()).cluster_time.seconds == expected


def test_an_idle_period_is_not_skipped_if_the_change_before_it_is_still_unread():
    """The resume position precedes that change, although both have the same cluster time."""
    earlier = ResumeToken.before(100, 1)
    assert _continues_at(earlier, _saved()) == earlier


def test_a_snapshot_started_after_a_skipped_idle_period_sorts_before_the_next_change():
    """The snapshot's tokens must not move the position past a change that is still unread."""
    assert Snapshot(_continues_at(_at(100), _saved())).end < _at(9000)


@pytest.mark.parametrize("field", ["copied", "rewound"])
def test_skipping_an_idle_period_stops_before_a_snapshot_or_rewind_that_the_stream_lost(field):
    """A restored stream lacks those events, so mnc must resume early enough to notice the loss."""
    assert _continues_at(_at(100), _saved(**{field: _at(500)})) < _at(500)


def test_an_idle_period_is_not_skipped_while_a_snapshot_is_in_progress():
    position = Position(token=_at(500)).begin(Snapshot(_at(500)))
    assert skip_quiet_interval(position, _saved()) == position


def test_a_checkpoint_that_was_moved_back_discards_idle_periods_that_end_after_it():
    assert known_to(_saved(500)) == ()


def test_a_checkpoint_keeps_a_long_idle_period_when_many_short_ones_follow():
    """A checkpoint records at most 16 idle periods, and prefers to evict short ones."""
    known = _QUIET
    for second in range(9000, 19_000, 20):
        known = remember(known, _reached(second), _at(second + 20))
    assert (len(known), known[:1]) == (16, _QUIET)


def test_a_gap_of_a_few_seconds_between_changes_is_not_recorded_as_a_quiet_interval():
    assert remember((), _reached(100), _at(109)) == ()


def test_quiet_intervals_round_trip_through_a_checkpoint_and_invalid_values_are_ignored():
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    stored = document | write_quiet_intervals(_QUIET, Timestamp)
    assert read_checkpoint(stored, None).quiet_intervals == _QUIET
    assert read_checkpoint(document | {"quietIntervals": "night"}, None).quiet_intervals == ()


def test_a_collection_missing_from_a_restored_stream_skips_its_initial_idle_period():
    """The collection restarts just before its first change, instead of at its first position."""
    first = LaneProgress(position=Position(token=_at(100)), stream_seq=0)
    reached = reconcile(None, _saved(first=first), was_lost=True)
    assert reached.position.token.cluster_time.seconds == 8999


def test_the_idle_periods_known_to_a_checkpoint_include_the_ongoing_one():
    """A crash right after the next change may prevent that period from being saved as ended."""
    position = Position(token=_at(100)).advance(_at(9000))
    assert known_to(SavedCheckpoint(position=position, stream_seq=7, last_event_seq=5)) == _QUIET


def test_a_stored_quiet_interval_without_a_sequence_number_can_still_be_parsed():
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    document["quietIntervals"] = [[Timestamp(100, 1), "digest", Timestamp(9000, 1)]]
    assert [it.event_seq for it in read_checkpoint(document, None).quiet_intervals] == [None]


def test_skipping_an_idle_period_stops_before_a_filtered_snapshot_that_the_stream_lost():
    """A restored stream lacks the snapshot, so mnc must resume early enough to repeat it."""
    saved = _saved(partial_snapshots=(PartialSnapshot(_at(500), 1, "{}"),))
    assert _continues_at(_at(100), saved) < _at(500)


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_idle_period_after_a_snapshot_event_is_skipped_only_if_the_snapshot_had_ended(
    has_ended,
):
    snapshot = Snapshot(_at(100))
    at_event = Position(token=snapshot.token, backfill=snapshot)
    reached = replace(_reached(100), position=at_event.end_backfill() if has_ended else at_event)
    found = skip_quiet_interval(at_event, _saved(intervals=remember((), reached, _at(9000))))
    expected = (8999, None) if has_ended else (100, snapshot)
    assert (found.token.cluster_time.seconds, found.backfill) == expected


@pytest.mark.parametrize(
    ("reaches_back", "has_removed", "expected"),
    [(False, True, 101), (False, False, 1), (True, True, 1)],
)
def test_events_missing_from_a_restored_stream_are_skipped_only_if_they_had_expired(
    reaches_back, has_removed, expected
):
    def ask(question):
        return reaches_back if isinstance(question, StreamReachesBack) else has_removed

    reached = after_expired_events(_saved(first=_reached(1)), ask)
    assert reached.position.token.cluster_time.seconds == expected
