"""`mnc` says that a worker is rate limited, and alerts as for any worker that is held up."""

import pytest
from tests.unit.workers.listings import glance, reported

_SERIAL = {"window": 1, "pin": "", "held": 1, "pulls": 0}


@pytest.mark.parametrize("facts", [{"held": 5}, _SERIAL], ids=["window", "serial"])
def test_a_worker_that_stays_rate_limited_is_stuck_and_says_why(facts):
    """A serial replica doesn't pull during its pause, yet it is running."""
    worker = glance(200, facts | reported("limit=300 rate_limited=1", at_s=190))
    (problem,) = worker.problems()
    assert (worker.state, problem.kind.code) == ("stuck", "consumer_stuck")
    assert worker.diagnosis.startswith("rate limited")
    assert "rate limited" in problem.message
    assert "rate limit" in problem.remedy
    assert "skip" not in problem.remedy
    assert (worker.status()["failing_changes"], worker.status()["suspects_outage"]) == (0, False)


@pytest.mark.parametrize(
    ("facts", "at_s"),
    [(_SERIAL, 100), ({"held": 5, "pin": "other"}, 190), ({}, 190)],
    ids=["the replica has died", "another has taken over", "the worker has caught up"],
)
def test_an_outdated_rate_limit_is_not_reported(facts, at_s):
    assert "rate" not in glance(200, facts | reported("rate_limited=1", at_s=at_s)).diagnosis
