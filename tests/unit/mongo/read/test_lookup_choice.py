"""Bulk lookups are chosen where they are quicker, and the choice doesn't flap."""

import pytest

from mnc.mongo.read.lookup_choice import LookupChoice, Workload

_BACKLOG = Workload(events=500, updates=500)
_LONE = Workload(events=1, updates=1)


def _choices(choice, workloads):
    found = []
    for workload in workloads:
        choice.note(workload)
        found.append(choice.is_bulk)
    return found


@pytest.mark.parametrize(
    ("workload", "is_bulk"),
    [
        (_BACKLOG, True),
        (_BACKLOG._replace(collections=50), True),
        (Workload(events=3000, updates=3000, round_trip_s=0.05), True),
        (Workload(events=5, updates=5, is_sharded=True), True),
        (_LONE, False),
        (_LONE._replace(is_sharded=True, round_trip_s=0.0005), False),
        (Workload(events=500), False),
        (Workload(events=100, updates=100, round_trip_s=0.05), False),
        (_BACKLOG._replace(collections=500), False),
        (_BACKLOG._replace(collections=50, commands=50, round_trip_s=0.002), False),
    ],
)
def test_a_steady_workload_gets_the_quicker_lookup(workload, is_bulk):
    """Whichever lookup was chosen before."""
    assert _choices(LookupChoice(), 200 * [workload])[-1] == is_bulk
    if workload.updates:
        assert _choices(LookupChoice(), [_BACKLOG, *200 * [workload]])[-1] == is_bulk


def test_small_bursts_reopen_no_cursor():
    assert not any(_choices(LookupChoice(), 20 * [Workload(events=50, updates=50), *20 * [_LONE]]))


def test_inserts_and_short_lulls_do_not_end_bulk_lookups():
    backlog = [_BACKLOG, *200 * [Workload(events=500)], *10 * [_LONE]]
    assert all(_choices(LookupChoice(), 3 * backlog))


def test_an_idle_stream_is_ready_for_a_lone_event():
    choice = LookupChoice()
    choice.note(_BACKLOG)
    choice.note_idle()
    assert not choice.is_bulk
    assert _choices(choice, [_LONE]) == [False]


def test_a_lookup_that_keeps_failing_is_rarely_tried_but_never_given_up():
    """Each attempt reads a reply twice."""
    choice, attempts = LookupChoice(), []
    for number in range(2000):
        if choice.is_bulk:
            attempts.append(number)
            choice.note_failure()
        choice.note(_BACKLOG)
    assert len(attempts) < 25
    assert attempts[-1] > 1750


def test_many_round_trips_are_worse_than_reading_again():
    assert Workload(events=500, updates=500, commands=50, round_trip_s=0.05).is_prohibitive
    assert not _LONE._replace(round_trip_s=0.05).is_prohibitive


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_reply_is_only_skipped_if_it_changes_nothing(is_sharded):
    """Lone updates have to end bulk lookups, and cost nothing afterwards."""
    choice, lone = LookupChoice(), _LONE._replace(is_sharded=is_sharded, round_trip_s=0.0005)
    skipped = []
    for workload in [lone, _BACKLOG, *200 * [lone]]:
        before = dict(vars(choice))
        skipped.append(choice.is_unaffected_by(workload.events))
        choice.note(workload)
        assert not skipped[-1] or vars(choice) == before
    assert skipped[0]
    assert skipped[-1]
