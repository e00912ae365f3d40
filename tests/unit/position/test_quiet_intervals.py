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
    """A checkpoint records quiet intervals: periods in which the collection had no changes.

    After the stream is restored from a backup, its marker may be too old for the oplog. If the
    marker lies in such a period, mnc can resume at the period's end without missing a change.
    """
    assert _continues_at(_at(marked), _saved()).cluster_time.seconds == expected


def test_an_idle_period_is_not_skipped_if_the_change_before_it_is_still_unread():
    """When resuming from an old marker, mnc skips periods in which the collection had no changes.

    Here the marker has the same cluster time as the last change before such a period, but precedes
    that change. Skipping ahead would lose the change.
    """
    earlier = ResumeToken.before(100, 1)
    assert _continues_at(earlier, _saved()) == earlier


def test_a_snapshot_started_after_a_skipped_idle_period_sorts_before_the_next_change():
    """When resuming from an old marker, mnc skips an idle period up to just before the next change.

    A snapshot that starts there gives its messages synthetic resume tokens, which advance the
    position. Those must all be lower than the next change's token, or that change would be skipped.
    """
    assert Snapshot(_continues_at(_at(100), _saved())).end < _at(9000)


@pytest.mark.parametrize("field", ["copied", "rewound"])
def test_skipping_an_idle_period_stops_before_a_snapshot_or_rewind_that_the_stream_lost(field):
    """After a stream is restored from a backup, mnc skips periods without changes in MongoDB.

    A snapshot or `mnc rewind` may have published messages during such a period, which the restore
    has lost. mnc must resume before that point, or it wouldn't notice that they are missing.
    """
    assert _continues_at(_at(100), _saved(**{field: _at(500)})) < _at(500)


def test_an_idle_period_is_not_skipped_while_a_snapshot_is_in_progress():
    """When resuming from an old marker, mnc skips periods in which the collection had no changes.

    If the marker is in the middle of a snapshot, skipping would abandon the remaining documents.
    """
    position = Position(token=_at(500)).begin(Snapshot(_at(500)))
    assert skip_quiet_interval(position, _saved()) == position


def test_a_checkpoint_that_was_moved_back_discards_idle_periods_that_end_after_it():
    """A checkpoint lists past periods without changes, which mnc may skip when it resumes.

    If the checkpoint's position is reset to second 500, a listed period from second 100 to 9000 no
    longer applies.
    """
    assert known_to(_saved(500)) == ()


def test_a_checkpoint_keeps_a_long_idle_period_when_many_short_ones_follow():
    """A checkpoint lists up to 16 periods without changes, which mnc may skip when it resumes.

    When the list is full, short periods are evicted first, because skipping them gains the least.
    """
    known = _QUIET
    for second in range(9000, 19_000, 20):
        known = remember(known, _reached(second), _at(second + 20))
    assert (len(known), known[:1]) == (16, _QUIET)


def test_a_gap_of_a_few_seconds_between_changes_is_not_recorded_as_a_quiet_interval():
    """A checkpoint lists periods without changes, but only those of at least ten seconds.

    Shorter ones would only enlarge the checkpoint writes of a busy collection.
    """
    assert remember((), _reached(100), _at(109)) == ()


def test_quiet_intervals_round_trip_through_a_checkpoint_and_invalid_values_are_ignored():
    """A checkpoint's list of idle periods is read back as written, or as empty if it is corrupt."""
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    stored = document | write_quiet_intervals(_QUIET, Timestamp)
    assert read_checkpoint(stored, None).quiet_intervals == _QUIET
    assert read_checkpoint(document | {"quietIntervals": "night"}, None).quiet_intervals == ()


def test_a_collection_missing_from_a_restored_stream_skips_its_initial_idle_period():
    """A stream is restored from a backup that has none of a collection's messages.

    mnc must publish all of the collection's changes again. It resumes just before the first change,
    rather than at the time when it began to watch the collection, which may have left the oplog.
    """
    first = LaneProgress(position=Position(token=_at(100)), stream_seq=0)
    reached = reconcile(None, _saved(first=first), was_lost=True)
    assert reached.position.token.cluster_time.seconds == 8999


def test_the_idle_periods_known_to_a_checkpoint_include_the_ongoing_one():
    """The time from a collection's last change to its checkpoint's position counts as idle.

    Here the checkpoint lists no past idle periods, but its last change is at second 100 and its
    position at second 9000, so `known_to` returns that period. If the stream is later restored from
    a backup, mnc can skip the period instead of resuming at second 100, which may have left the
    oplog.
    """
    position = Position(token=_at(100)).advance(_at(9000))
    assert known_to(SavedCheckpoint(position=position, stream_seq=7, last_event_seq=5)) == _QUIET


def test_a_stored_quiet_interval_without_a_sequence_number_can_still_be_parsed():
    """A checkpoint lists idle periods, each with the sequence number of the event before it.

    That number is optional, and is read as None if the entry lacks it.
    """
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    document["quietIntervals"] = [[Timestamp(100, 1), "digest", Timestamp(9000, 1)]]
    assert [it.event_seq for it in read_checkpoint(document, None).quiet_intervals] == [None]


def test_skipping_an_idle_period_stops_before_a_filtered_snapshot_that_the_stream_lost():
    """After a stream is restored from a backup, mnc skips periods without changes in MongoDB.

    If `mnc snapshot --where` ran during such a period, the restore has lost its messages. mnc must
    resume before that point, so that it repeats the snapshot.
    """
    saved = _saved(partial_snapshots=(PartialSnapshot(_at(500), 1, "{}"),))
    assert _continues_at(_at(100), saved) < _at(500)


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_idle_period_after_a_snapshot_event_is_skipped_only_if_the_snapshot_had_ended(
    has_ended,
):
    """A collection's last message in a restored stream is from a snapshot, before an idle period.

    If the checkpoint shows that this message completed the snapshot, mnc skips ahead to the next
    change. Otherwise mnc continues the snapshot from that message.
    """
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
    """A stream that was restored from a backup has none of a collection's events.

    If retention had already removed them, mnc resumes after them. Otherwise the restore has lost
    them, and mnc publishes them again from the collection's first position.
    """

    def ask(question):
        return reaches_back if isinstance(question, StreamReachesBack) else has_removed

    reached = after_expired_events(_saved(first=_reached(1)), ask)
    assert reached.position.token.cluster_time.seconds == expected
