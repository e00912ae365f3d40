"""What `RateLimitError` and `PermanentError` do, on a model of JetStream in virtual time."""

import math
import socket
from decimal import Decimal
from itertools import pairwise

import pytest
from generate.worker_model.core import Settings
from generate.worker_model.world import World
from mnc_client import PermanentError, RateLimitError
from mnc_client.worker.causes import describe, is_permanent, requested_wait_s, type_of
from tests.support.soak import seeds

_ALL = {
    "serial": Settings(max_attempts=1),
    "concurrency": Settings(window=40, concurrency=4, max_attempts=1),
    "batches": Settings(window=40, concurrency=2, batch_size=8, max_attempts=1),
}


@pytest.mark.parametrize(
    ("given", "wait_s"),
    [
        *((it, 1.5) for it in (1.5, "1.5", Decimal("1.5"))),
        *((it, 0) for it in (None, 0, -1, math.nan, "", "Fri, 31 Dec 1999 23:59:59 GMT", [3])),
        *((it, math.inf) for it in (math.inf, 10**400)),
    ],
    ids=lambda it: repr(it)[:12],
)
def test_any_value_is_a_safe_time(given, wait_s):
    assert requested_wait_s(RateLimitError(retry_after_s=given)) == wait_s


def test_causes_are_found_in_a_task_groups_errors_but_not_behind_another_error():
    limits = [RateLimitError(retry_after_s=it) for it in (5, 7)]
    group = ExceptionGroup("", [limits[0], ExceptionGroup("", [limits[1], PermanentError()])])
    assert (requested_wait_s(group), is_permanent(group)) == (7, True)
    converted = RuntimeError()
    converted.__cause__ = group
    assert (requested_wait_s(converted), is_permanent(converted)) == (None, False)


def _caused(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (_caused(KeyError(), ValueError()), "KeyError"),
        (_caused(KeyError(), ConnectionRefusedError()), "ConnectionRefusedError"),
        (ExceptionGroup("", [ExceptionGroup("", [KeyError()]), ValueError()]), "KeyError"),
        (ExceptionGroup("", [KeyError(), socket.gaierror()]), "gaierror"),
    ],
)
def test_the_reported_type_is_that_of_a_connection_problem_or_the_first_member(error, name):
    assert type_of(error) == name


def test_a_description_has_the_members_and_causes_but_no_other_properties():
    class RequestError(Exception):
        def __repr__(self):
            return "RequestError(headers={'Authorization': 'secret'})"

    class BrokenError(Exception):
        def __str__(self):
            raise AttributeError

    request = RequestError("failed")
    request.__context__ = _caused(OSError("refused"), request)
    assert describe(ExceptionGroup("both", [request, BrokenError()])) == (
        "ExceptionGroup: both (2 sub-exceptions); caused by RequestError: failed; "
        "caused by OSError: refused; caused by BrokenError"
    )


def _limit_while(world, condition, retry_after_s=0):
    def handler(attempt):
        if condition(attempt):
            attempt.outcome, attempt.retry_after_s = "rate limited", retry_after_s

    world.handler = handler


@pytest.mark.parametrize("settings", _ALL.values(), ids=_ALL)
def test_a_pause_outlasts_ack_wait_and_ends_with_the_oldest_change(settings):
    world = World(settings._replace(ack_wait_s=10), replicas=2)
    _limit_while(world, lambda it: it.began_at_s < 1, retry_after_s=25)
    world.publish(range(30))
    world.finish()
    limited = [it for it in world.attempts if it.outcome == "rate limited"]
    resumed = world.attempts[len(limited)]
    assert 25 < resumed.began_at_s - limited[-1].began_at_s < 25.25
    assert (resumed.seqs, resumed.replica) == (limited[0].seqs, limited[0].replica)
    assert world.seqs("handled") == [*range(1, 31)]
    assert {it.number for it in world.attempts} == {1}
    assert world.consumer.consumer_seq == 30


@pytest.mark.parametrize("settings", _ALL.values(), ids=_ALL)
def test_a_pause_without_a_time_doubles_until_a_success(settings):
    """The calls that are refused together count once."""
    world = World(settings)
    _limit_while(world, lambda it: it.began_at_s < 12 or 20 < it.began_at_s < 22.5)
    world.publish(range(16))
    world.run(20.5)
    world.publish(["later"])
    world.finish()
    starts_s = [it.began_at_s for it in world.attempts if it.seqs[0] in {1, 17}]
    pauses_s = [round(later - earlier) for earlier, later in pairwise(starts_s)]
    assert (pauses_s[:4], pauses_s[5:]) == ([1, 2, 4, 8], [1, 2])


def test_a_batch_is_halved_without_pauses_also_after_a_failure_that_has_passed():
    """Ordinary failures then retry batches whole, and a short batch would wait to be filled."""
    world = World(Settings(window=100, batch_size=25, batch_wait_s=60))
    world.fail_if(lambda it: it.began_at_s < 1)
    world.publish(range(25))
    world.finish()

    def handler(attempt):
        attempt.outcome = "permanent" if {30, 31, 50} & {*attempt.seqs} else "handled"

    world.handler = handler
    world.publish(range(25))
    assert world.finish() < 3
    assert world.seqs("given up") == [30, 31, 50]


@pytest.mark.parametrize("seed", seeds(2, soak=300))
@pytest.mark.parametrize("settings", _ALL.values(), ids=_ALL)
def test_changes_stay_in_order_despite_both_errors_and_random_faults(settings, seed):
    world = World(settings._replace(ack_wait_s=10, max_attempts=0), replicas=3, seed=seed)
    world.run_with_faults(100, names_causes=True)
    world.finish()
    assert {*world.seqs("handled"), *world.seqs("given up")} == {
        *range(1, len(world.consumer.keys) + 1)
    }
