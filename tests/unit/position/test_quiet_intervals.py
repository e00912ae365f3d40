"""A restored collection skips what is known to be quiet, and never a change or a snapshot."""

import pytest
from bson import Timestamp
from tests.fakes.tokens import event_token
from tests.fakes.values import checkpoint

from mnc.model import ClusterTime, ResumeToken, Snapshot
from mnc.position.format import read_checkpoint, write_checkpoint, write_quiet_intervals
from mnc.position.model import LaneProgress, Position, SavedCheckpoint
from mnc.position.quiet_intervals import known_to, remember, skip_quiet_interval
from mnc.position.resume import reconcile


def _at(second):
    return event_token(ClusterTime(second, 1))


_QUIET = remember((), _at(100), _at(9000))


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
        known = remember(known, _at(second), _at(second + 20))
    assert (len(known), known[:1]) == (16, _QUIET)


def test_a_busy_collection_has_no_intervals():
    assert remember((), _at(100), _at(109)) == ()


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
    assert known_to(SavedCheckpoint(position=position, stream_seq=7)) == _QUIET
