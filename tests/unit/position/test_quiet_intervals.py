"""A restored collection skips what is known to be quiet, and never a change or a snapshot."""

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
def test_only_a_position_within_an_interval_advances(marked, expected):
    assert _continues_at(_at(marked), _saved()).cluster_time.seconds == expected


def test_an_earlier_position_at_the_same_cluster_time_does_not_advance():
    earlier = ResumeToken.before(100, 1)
    assert _continues_at(earlier, _saved()) == earlier


def test_a_snapshot_at_the_end_of_an_interval_precedes_the_lost_change():
    assert Snapshot(_continues_at(_at(100), _saved())).end < _at(9000)


@pytest.mark.parametrize("field", ["copied", "rewound"])
def test_a_lost_backfill_is_not_skipped(field):
    assert _continues_at(_at(100), _saved(**{field: _at(500)})) < _at(500)


def test_a_snapshot_in_progress_is_not_skipped():
    position = Position(token=_at(500)).begin(Snapshot(_at(500)))
    assert skip_quiet_interval(position, _saved()) == position


def test_a_checkpoint_that_was_moved_back_drops_later_intervals():
    assert known_to(_saved(500)) == ()


def test_a_long_interval_outlasts_many_short_ones():
    known = _QUIET
    for second in range(9000, 19_000, 20):
        known = remember(known, _reached(second), _at(second + 20))
    assert (len(known), known[:1]) == (16, _QUIET)


def test_a_busy_collection_has_no_intervals():
    assert remember((), _reached(100), _at(109)) == ()


def test_intervals_are_stored_and_an_applications_value_is_ignored():
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    stored = document | write_quiet_intervals(_QUIET, Timestamp)
    assert read_checkpoint(stored, None).quiet_intervals == _QUIET
    assert read_checkpoint(document | {"quietIntervals": "night"}, None).quiet_intervals == ()


def test_a_backup_without_the_collection_skips_the_interval_after_its_first_position():
    first = LaneProgress(position=Position(token=_at(100)), stream_seq=0)
    reached = reconcile(None, _saved(first=first), was_lost=True)
    assert reached.position.token.cluster_time.seconds == 8999


def test_the_present_interval_is_kept_if_a_crash_prevented_the_save_after_a_change():
    position = Position(token=_at(100)).advance(_at(9000))
    assert known_to(SavedCheckpoint(position=position, stream_seq=7, last_event_seq=5)) == _QUIET


def test_an_interval_without_a_sequence_number_is_read():
    document = write_checkpoint(checkpoint(1, stream_seq=2), Timestamp)
    document["quietIntervals"] = [[Timestamp(100, 1), "digest", Timestamp(9000, 1)]]
    assert [it.event_seq for it in read_checkpoint(document, None).quiet_intervals] == [None]


def test_a_lost_snapshot_with_a_query_is_not_skipped():
    saved = _saved(partial_snapshots=(PartialSnapshot(_at(500), 1, "{}"),))
    assert _continues_at(_at(100), saved) < _at(500)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_snapshots_last_event_begins_an_interval_only_if_the_snapshot_has_ended(has_ended):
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
def test_missing_events_are_passed_only_if_they_have_expired(reaches_back, has_removed, expected):
    def ask(question):
        return reaches_back if isinstance(question, StreamReachesBack) else has_removed

    reached = after_expired_events(_saved(first=_reached(1)), ask)
    assert reached.position.token.cluster_time.seconds == expected
