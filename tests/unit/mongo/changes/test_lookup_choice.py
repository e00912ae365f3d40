"""Bulk lookups are chosen where they are quicker, and the choice doesn't flap."""

import pytest

from mnc.mongo.changes.lookup_choice import LookupChoice, Workload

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
    """An update's full document can be fetched by MongoDB (`updateLookup`), or by mnc in bulk.

    One query for many updates is faster for a backlog, but its extra round trip slows down a single
    update. mnc ends up with the faster method, whichever was in use before.
    """
    assert _choices(LookupChoice(), 200 * [workload])[-1] == is_bulk
    if workload.updates:
        assert _choices(LookupChoice(), [_BACKLOG, *200 * [workload]])[-1] == is_bulk


def test_small_bursts_of_updates_do_not_switch_to_bulk_lookups():
    """Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

    Switching means reopening the change stream, which costs more than it saves on 50 updates.
    """
    assert not any(_choices(LookupChoice(), 20 * [Workload(events=50, updates=50), *20 * [_LONE]]))


def test_inserts_and_short_lulls_do_not_end_bulk_lookups():
    """Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

    Switching back means reopening the change stream, so a run of inserts or a few single updates
    between two backlogs must not cause a switch.
    """
    backlog = [_BACKLOG, *200 * [Workload(events=500)], *10 * [_LONE]]
    assert all(_choices(LookupChoice(), 3 * backlog))


def test_an_idle_change_stream_switches_bulk_lookups_off():
    """Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

    Once no events arrive, mnc returns to `updateLookup`, which has lower latency for a single
    update.
    """
    choice = LookupChoice()
    choice.note(_BACKLOG)
    choice.note_idle()
    assert not choice.is_bulk
    assert _choices(choice, [_LONE]) == [False]


def test_failing_bulk_lookups_are_retried_rarely_but_never_abandoned():
    """Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

    If a bulk query fails, the events must be read again with `updateLookup`. That is expensive, so
    mnc backs off: it makes fewer than 25 attempts in 2,000 batches, but keeps trying.
    """
    choice, attempts = LookupChoice(), []
    for number in range(2000):
        if choice.is_bulk:
            attempts.append(number)
            choice.note_failure()
        choice.note(_BACKLOG)
    assert len(attempts) < 25
    assert attempts[-1] > 1750


def test_a_bulk_lookup_that_needs_many_slow_round_trips_is_considered_too_expensive():
    """Under load, mnc fetches updated documents in bulk instead of using MongoDB's `updateLookup`.

    If a batch of 500 updates would need 50 queries of 50 ms each, reading the events again with
    `updateLookup` is faster.
    """
    assert Workload(events=500, updates=500, commands=50, round_trip_s=0.05).is_prohibitive
    assert not _LONE._replace(round_trip_s=0.05).is_prohibitive


@pytest.mark.parametrize("is_sharded", [False, True])
def test_cost_tracking_is_skipped_only_for_replies_that_cannot_affect_the_lookup_choice(is_sharded):
    """For each batch of events, mnc estimates whether to fetch updated documents in bulk.

    The alternative is MongoDB's `updateLookup`. To save CPU, mnc skips the estimate where it would
    change nothing, as for a single update while `updateLookup` is already in use.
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
