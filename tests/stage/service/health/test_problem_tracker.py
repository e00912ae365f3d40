"""A persistent problem is logged and announced once, however often it flaps."""

import math

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.documents import FakeDocuments
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running
from tests.support.exposed import exposed
from trio_util import run_and_cancelling

from mnc.errors import SourceUnavailableError
from mnc.lifecycle import Lifecycles
from mnc.problems import Kind, Problem
from mnc.service.health.problem_tracker import ProblemTracker
from mnc.service.problem_notices import ProblemNotices


def _lost(*names):
    return [Problem(Kind.STREAM_LOST, collection=ns(name)) for name in names]


@pytest.mark.parametrize(("retries", "levels"), [(1, []), (20, ["error", "info"])])
@virtual_time
async def test_a_flapping_problem_neither_resets_its_metric_nor_floods_the_log(retries, levels):
    """A problem that vanishes for five seconds at each retry counts as one continuous problem.

    Its metric stays up in between, or a Prometheus alert's `for` period would never elapse. The log
    gets one error and one recovery. A problem that occurs once for 20 seconds logs nothing.
    """
    problems = []
    with capture_logs() as logs:
        async with run_and_cancelling((tracker := ProblemTracker(problems, Lifecycles())).run):
            for _ in range(retries):
                problems += _lost(*map(str, range(10)))
                await trio.sleep(20)
                problems.clear()
                await trio.sleep(5)
                assert tracker.counts() == {Kind.STREAM_LOST: 10}
            await trio.sleep(15)
    assert tracker.counts() == {}
    assert [it["log_level"] for it in logs] == levels


class _Notices:
    def __init__(self):
        self.sent = []

    def subject_of_kind(self, kind):
        return kind.code

    async def subjects_of(self, _):
        return {code for code, _ in self.sent}

    async def publish_for_kind(self, kind, notice):
        self.sent.append((kind.code, notice.event))


@virtual_time
async def test_a_problem_is_announced_when_it_starts_spreads_and_is_resolved():
    """Operators get a notice in NATS when a problem appears, reaches another collection, or ends.

    The `resolved` notice waits until no instance has the problem, and any instance may send it.
    """
    problems, elsewhere, stream = [], _lost("orders"), _Notices()
    tracker = ProblemTracker(problems, Lifecycles())
    notices = ProblemNotices(stream, tracker, lambda: elsewhere)
    async with run_and_cancelling(tracker.run):
        for names in (["users"], ["users"], ["users", "movies"], ["movies"], []):
            problems[:] = _lost(*names)
            await trio.sleep(60)
            await notices.announce()
    assert stream.sent == [("stream_lost", "problem")] * 2
    successor = ProblemNotices(stream, ProblemTracker([], Lifecycles()), list)
    await successor.announce()
    assert len(stream.sent) == 2
    await trio.sleep(120)
    await successor.announce()
    assert stream.sent[2:] == [("stream_lost", "resolved")]


async def _announce_for(seconds, notices):
    for _ in range(seconds // 5):
        await trio.sleep(5)
        await notices.announce()


@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.code)
@virtual_time
async def test_no_kind_is_resolved_while_its_next_owner_may_not_have_reported_it(kind):
    """Another instance has announced the problem and exited. A later recovery is announced."""
    elsewhere, stream, handovers = [Problem(kind)], _Notices(), [-math.inf]
    stream.sent.append((kind.code, "problem"))
    tracker = ProblemTracker([], Lifecycles())
    notices = ProblemNotices(stream, tracker, lambda: elsewhere, lambda: handovers[-1])
    await _announce_for(130, notices)
    handovers.append(trio.current_time())
    elsewhere.clear()
    await _announce_for(110, notices)
    is_seen_by_all = kind in {Kind.NATS_UNREACHABLE, Kind.NO_QUORUM, Kind.INSTANCE_SILENT}
    assert len(stream.sent) == 1 + is_seen_by_all
    elsewhere.append(Problem(kind))
    await _announce_for(20, notices)
    assert len(stream.sent) == 1 + is_seen_by_all
    elsewhere.clear()
    await _announce_for(5, notices)
    assert stream.sent[1 + is_seen_by_all :] == [(kind.code, "resolved")]


@virtual_time
async def test_a_restart_without_mongodb_resolves_nothing():
    """The report of a leak is in MongoDB, so the new process doesn't know about it yet."""
    problems, stream = [Problem(Kind.MONGO_UNAVAILABLE, collection=ns("users"))], _Notices()
    stream.sent.append(("filter_ineffective", "problem"))
    notices = ProblemNotices(stream, tracker := ProblemTracker(problems, Lifecycles()), list)
    async with run_and_cancelling(tracker.run):
        await _announce_for(300, notices)
        problems.clear()
        await _announce_for(100, notices)
        assert len(stream.sent) == 1
        await _announce_for(50, notices)
    assert stream.sent[1:] == [("filter_ineffective", "resolved")]


@pytest.mark.parametrize("query", ["read", "estimate"])
@virtual_time
async def test_an_instance_stays_unready_while_its_snapshot_queries_time_out(query, monkeypatch):
    """An instance doesn't look healthy while it retries a snapshot query that keeps timing out.

    Each attempt takes a minute to fail. If starting an attempt cleared the problem
    `snapshot_blocked`, readiness would hide the failure most of the time. Only a successful query
    clears it.
    """

    async def time_out(*_, **__):
        await trio.sleep(60)
        raise SourceUnavailableError("timed out")

    monkeypatch.setattr(FakeDocuments, query, time_out)
    async with running(World(), mongo_snapshot="initial") as instance:
        await trio.sleep(30 if query == "read" else 60)
        for _ in range(30):
            assert instance.service.probes.readiness()
            assert 'capturing{collection="users",database="test"} 0' in exposed(instance.metrics)
            await trio.sleep(7)
        assert codes(instance) == ["snapshot_blocked"]
        monkeypatch.undo()
        await trio.sleep(70)
        assert codes(instance) == []


@virtual_time
async def test_a_new_data_loss_gets_a_metric_series_despite_the_limit_on_series():
    """A collection that newly loses data shows up in the metrics, even if 500 others already have.

    To limit cardinality, only 20 of the affected collections get their own Prometheus series.
    """
    problems = _lost(*map(str, range(500)))
    async with run_and_cancelling((tracker := ProblemTracker(problems, Lifecycles())).run):
        await trio.sleep(60)
        before = {*tracker.subjects()}
        problems[250:250] = _lost("orders")
        await trio.sleep(60)
    assert len(before) == 20
    assert {*tracker.subjects()} - before == {(Kind.STREAM_LOST, "test.orders")}


@virtual_time
async def test_a_second_data_loss_in_a_collection_is_announced_again():
    """Operators get a new notice if a collection loses data, is repaired, and loses data again.

    Another collection has the same problem throughout, which must not suppress the notice.
    """
    problems, stream = [], _Notices()
    notices = ProblemNotices(stream, tracker := ProblemTracker(problems, Lifecycles()), list)
    async with run_and_cancelling(tracker.run):
        for names in (["old", "users"], ["old"], ["old", "users"], ["old", "users"]):
            problems[:] = _lost(*names)
            await trio.sleep(60)
            await notices.announce()
    assert len(stream.sent) == 2
