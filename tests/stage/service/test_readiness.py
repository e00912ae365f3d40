"""The cost of a readiness probe doesn't depend on the number of healthy collections."""

import random
from unittest.mock import Mock

import pytest
import trio
from tests.fakes.values import ns, why_unready
from tests.fakes.virtual_time import virtual_time

from mnc.errors import NatsUnavailableError, SourceRefusedError
from mnc.lifecycle import Draining, Lifecycle, Lifecycles, Paused, Restarting, Starting, Stopped
from mnc.model import Snapshot
from mnc.service.health.problem_list import ProblemList

_AWAY, _REFUSED = NatsUnavailableError("away"), SourceRefusedError("denied")


@pytest.mark.parametrize("failing", [0, 1, 1000])
@virtual_time
async def test_a_readiness_probe_inspects_only_the_failing_collections_and_lists_them_all(
    failing, monkeypatch
):
    """A probe must be cheap, because Kubernetes sends one every few seconds, even in an outage."""
    lanes, problem, calls = Lifecycles(), Lifecycle.problem, []
    for number in range(1000):
        (lane := lanes.open(ns(f"tenant_{number}"))).opened()
        if number < failing:
            lane.capture_stalled(_AWAY)
    monkeypatch.setattr(Lifecycle, "problem", lambda it: calls.append(it) or problem(it))
    reasons = ProblemList(lanes).unready_because()
    assert (len(calls), len(reasons)) == (failing, failing)


@virtual_time
async def test_readiness_matches_the_state_of_a_lane_after_any_sequence_of_transitions():
    """Probes inspect only the lanes tracked as unhealthy, so that set must never be out of date."""
    snapshot = Mock(Snapshot, documents=1)
    states = Starting(), Paused(), Draining(), Stopped(error=None)
    reports = [
        *(lambda it, state=state: it.enter(state) for state in states),
        lambda it: it.enter(Restarting(error=_AWAY, retry_at=0)),
        lambda it: it.capture_stalled(_AWAY),
        lambda it: it.capture_stalled(None),
        lambda it: it.retrying(_AWAY),
        lambda it: it.snapshot_refused(_REFUSED),
        lambda it: it.backfill_began(snapshot, estimated=9),
        lambda it: it.backfill_progressed(snapshot),
        lambda it: it.backfill_completed(snapshot),
        Lifecycle.current,
        Lifecycle.caught_up,
    ]
    lanes = Lifecycles()
    lane, problems = lanes.open(ns("users")), ProblemList(lanes)
    for report in random.Random(0).choices(reports, k=1000):
        report(lane)
        await trio.sleep(6)
        reason = why_unready(lane)
        assert [it.sentence for it in problems.unready_because()] == ([reason] if reason else [])
        assert list(lanes.unhealthy()) == ([lane] if reason else [])
    lanes.close(ns("users"))
    lane.capture_stalled(_AWAY)
    assert [it.sentence for it in problems.unready_because()] == []
