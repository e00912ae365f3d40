"""A worker keeps its three promises in each cell of the table of failures."""

from collections import defaultdict
from itertools import pairwise

import pytest
from generate.worker_model.core import Settings
from generate.worker_model.failure_table import CALLS_PER_S, CELLS, FAILURE_S, TIMEOUT_S, Cell
from generate.worker_model.world import World
from tests.support.soak import variants

_QUICK = {"full outage", "tenant times out"}


def _param(names):
    is_quick = names[0] in _QUICK and names[1:] == ("concurrent", "trickle", "standby")
    if "Error" in names[0] and names[2:] != ("backlog", "standby"):
        return variants(names)[0]
    if names[0] != "broken replica" and names[3] == "alone":
        return variants(names)[0]
    return pytest.param(*names, marks=() if is_quick else pytest.mark.slow)


def _assert_attempts_mean_time(world):
    alone = defaultdict(list)
    for attempt in world.attempts:
        if len(attempt.seqs) == 1 and attempt.outcome != "rate limited":
            alone[attempt.seqs[0]].append(attempt)
    for attempts in alone.values():
        assert len(attempts) <= world.settings.max_attempts
        for number, (earlier, later) in enumerate(pairwise(attempts)):
            assert later.began_at_s >= earlier.began_at_s + earlier.takes_s + 2 ** min(number, 6)


def _first_calls(cell):
    return {seq: it for it in reversed(cell.world.attempts) for seq in it.seqs}


def _assert_outage_is_cheap(cell):
    first = _first_calls(cell)
    repeats = [it for it in cell.failed_calls if first[it.seqs[0]] is not it and it.number > 1]
    assert all(b.began_at_s >= a.began_at_s + a.takes_s for a, b in pairwise(repeats))
    waiting = {seq for it in cell.failed_calls for seq in it.seqs}
    assert len(cell.failed_calls) <= len(waiting) + FAILURE_S + 10
    assert cell.given_up <= FAILURE_S / 15  # as many as in a serial worker
    handled = [it for it in cell.world.attempts if it.outcome == "handled"]
    assert len(handled) <= len(cell.published_at_s) / cell.world.settings.batch_size + 15


def _assert_only_invalid_changes_are_given_up(cell):
    world, invalid = cell.world, [*filter(cell.failure.affects, cell.published_at_s)]
    world.finish()  # a serial worker needs longer for the backlog
    assert sorted(world.seqs("given up")) == invalid
    assert len(world.seqs("handled")) == len(cell.published_at_s) - len(invalid)
    assert {it.number for it in world.attempts} == {1}
    assert world.consumer.consumer_seq == len(world.consumer.keys)  # so there was no handover


@pytest.mark.parametrize(("failure", "worker", "load", "replicas"), [*map(_param, CELLS)])
def test_the_promises_hold(failure, worker, load, replicas):
    cell = Cell(failure, worker, load, replicas)
    _assert_attempts_mean_time(cell.world)
    if cell.failure.outcome != "failed":
        _assert_only_invalid_changes_are_given_up(cell)
    elif failure == "full outage" or (failure, replicas) == ("broken replica", "alone"):
        _assert_outage_is_cheap(cell)
    elif failure == "broken replica":
        assert not cell.given_up
    elif (failure, worker) == ("rate limit", "batch"):
        least_s = len(cell.published_at_s) / CALLS_PER_S / cell.world.settings.batch_size
        assert cell.delay_s < (5 if load == "trickle" else 1.2 * least_s)
        assert not cell.given_up
    elif worker != "serial" and load == "trickle":
        first = _first_calls(cell)
        wait_s = max(first[seq].began_at_s - at_s for seq, at_s in cell.published_at_s.items())
        # A run of failures looks like a broken replica, and the handover takes a pin's lifetime.
        hands_over = (failure, replicas) == ("run of invalid", "standby")
        assert wait_s < (6 if hands_over else TIMEOUT_S if worker == "batch" else 0.25)
    elif worker == "concurrent" and failure != "rate limit":  # which fills the window
        busy_s = sum(it.takes_s for it in _first_calls(cell).values())
        assert cell.delay_s < 1.5 * busy_s / cell.world.settings.concurrency + 2


def test_ten_attempts_last_four_minutes_beside_other_changes():
    world = World(Settings(window=200, concurrency=16, max_attempts=10))
    world.fail_if(lambda it: it.seqs[0] <= 6)
    while not world.seqs("given up"):
        world.publish([world.now_s])
        world.run(0.5)
    assert 255 < world.now_s < 265


def test_a_backlog_does_not_starve_a_retry():
    world = World(Settings(window=200, concurrency=2))
    world.fail_if(lambda it: it.seqs == [1] and it.number == 1)
    world.publish(range(1000))
    world.run(2)
    assert 1 in world.seqs("handled")


def test_a_change_of_the_leader_shortens_no_backoff():
    world = World(Settings(window=8, concurrency=4, max_attempts=7), replicas=2)
    world.fail_if(lambda it: it.seqs == [2])
    for number in range(12):
        world.publish([number])
        world.run(8)
        world.consumer.change_leader()
        world.owner.disconnect(0.5)
    assert len({it.replica for it in world.attempts if it.seqs == [2]}) == 2
    _assert_attempts_mean_time(world)


def test_the_oldest_changes_go_first_after_an_outage():
    """The outage fails the whole window once, and those retries must not wait for the backlog."""
    world = World(Settings(window=200, concurrency=16))
    world.fail_if(lambda it: 0.5 <= it.began_at_s < 3)
    world.publish(range(1200))
    world.finish()
    failed, handled = {*world.seqs("failed")}, world.seqs("handled")
    assert len(failed) > 150
    assert max(map(handled.index, failed)) < 2 * max(failed)
