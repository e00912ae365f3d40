"""The state and the problems of a worker, which decide who gets paged."""

import pytest
from tests.unit.workers.listings import DAY_S, glance, watch

_SERIAL = {"window": 1, "pin": "", "held": 1}
_IDLE = {"pulls": 0, "floor": 1, "waiting": 5}

_STANDSTILLS = {
    "nothing waits": (900, [{}], "caught up"),
    "a stopped worker has no backlog": (900, [{"pulls": 0}], "not running"),
    "a deploy": (50, [_IDLE], "not running"),
    "a stopped worker": (70, [_IDLE], "not running, stopped"),
    "retention is near": (7 * DAY_S, [_IDLE], "not running, stopped, behind"),
    "a nightly consumer": (3 * DAY_S, [_IDLE | {"is_plain": True}], "not running"),
    "an abandoned consumer": (5 * DAY_S, [_IDLE | {"is_plain": True}], "not running, stopped"),
    "a change is held briefly": (50, [{"held": 1}], "working"),
    "a change is held for a minute": (70, [{"held": 1}], "stuck, stuck"),
    "a change is held within ack_wait": (500, [{"held": 1, "ack_wait_s": 600}], "working"),
    "a serial handler hangs": (90, [_SERIAL | {"pulls": 0}], "not running, stopped"),
    "one partition hangs": (90, [{}, _SERIAL | {"pulls": 0}], "stuck, stuck"),
}


def _verdict(worker):
    codes = [it.kind.code.removeprefix("consumer_") for it in worker.problems()]
    return ", ".join([worker.state, *codes])


@pytest.mark.parametrize(("at_s", "partitions", "verdict"), _STANDSTILLS.values(), ids=_STANDSTILLS)
def test_the_service_and_the_command_agree_on_a_worker_that_stands_still(at_s, partitions, verdict):
    """The service has watched all along, whereas `mnc workers` looks twice."""
    *_, watched = watch([0, 10, 20, at_s], *(lambda _, it=it: it for it in partitions))
    assert (_verdict(watched), _verdict(glance(at_s, *partitions))) == (verdict, verdict)


_REMOVALS = {
    "unread events are purged": ({"waiting": 5}, {"first_seq": 6}, True),
    "a held event is purged": ({"held": 1}, {"floor": 1, "first_seq": 2}, True),
    "a purge overtakes the worker": ({"waiting": 5}, {"floor": 1, "first_seq": 6}, True),
    "handled events are purged": ({"waiting": 5}, {"floor": 5, "first_seq": 6}, False),
    "a held event is handled": ({"held": 1}, {"floor": 1}, False),
}


@pytest.mark.parametrize(("before", "after", "is_lost"), _REMOVALS.values(), ids=_REMOVALS)
def test_only_an_event_that_was_removed_unacknowledged_is_a_loss(before, after, is_lost):
    *_, worker = watch([0, 10, 20, 30], lambda at_s: after if at_s == 30 else before)
    assert worker.partitions[0].has_lost == is_lost
