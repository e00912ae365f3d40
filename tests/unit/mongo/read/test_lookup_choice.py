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
def test_a_steady_workload_settles_on_the_faster_way_to_look_up_updated_documents(
    workload, is_bulk
):
    """The connector picks bulk lookups or MongoDB's `updateLookup`, whichever is faster.

    The result doesn't depend on which of the two was in use before.
    """
    assert _choices(LookupChoice(), 200 * [workload])[-1] == is_bulk
    if workload.updates:
        assert _choices(LookupChoice(), [_BACKLOG, *200 * [workload]])[-1] == is_bulk


def test_small_bursts_of_updates_do_not_switch_to_bulk_lookups():
    """Switching requires reopening the cursor, which costs more than a small burst would save."""
    assert not any(_choices(LookupChoice(), 20 * [Workload(events=50, updates=50), *20 * [_LONE]]))


def test_inserts_and_short_lulls_do_not_end_bulk_lookups():
    backlog = [_BACKLOG, *200 * [Workload(events=500)], *10 * [_LONE]]
    assert all(_choices(LookupChoice(), 3 * backlog))


def test_an_idle_change_stream_switches_bulk_lookups_off():
    """For a single update, MongoDB's own document lookup has lower latency."""
    choice = LookupChoice()
    choice.note(_BACKLOG)
    choice.note_idle()
    assert not choice.is_bulk
    assert _choices(choice, [_LONE]) == [False]


def test_failing_bulk_lookups_are_retried_rarely_but_never_abandoned():
    """Each failed attempt is expensive, because the events have to be read a second time."""
    choice, attempts = LookupChoice(), []
    for number in range(2000):
        if choice.is_bulk:
            attempts.append(number)
            choice.note_failure()
        choice.note(_BACKLOG)
    assert len(attempts) < 25
    assert attempts[-1] > 1750


def test_a_bulk_lookup_that_needs_many_slow_round_trips_is_considered_too_expensive():
    """Reading the events again with MongoDB's own document lookup is faster in that case."""
    assert Workload(events=500, updates=500, commands=50, round_trip_s=0.05).is_prohibitive
    assert not _LONE._replace(round_trip_s=0.05).is_prohibitive


@pytest.mark.parametrize("is_sharded", [False, True])
def test_cost_tracking_is_skipped_only_for_replies_that_cannot_affect_the_lookup_choice(is_sharded):
    """The connector tracks costs to choose between bulk lookups and `updateLookup`.

    Single updates must be tracked while bulk lookups are on, so that they can switch them off.
    After that, tracking single updates would only waste time.
    """
    choice, lone = LookupChoice(), _LONE._replace(is_sharded=is_sharded, round_trip_s=0.0005)
    skipped = []
    for workload in [lone, _BACKLOG, *200 * [lone]]:
        before = dict(vars(choice))
        skipped.append(choice.is_unaffected_by(workload.events))
        choice.note(workload)
        assert not skipped[-1] or vars(choice) == before
    assert skipped[0]
    assert skipped[-1]
