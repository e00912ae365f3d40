"""Each incident of a collection causes one notice, whichever instance owns the collection."""

import pytest
import trio
from tests.fakes.values import NAMESPACE
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.errors import (
    NatsUnavailableError,
    RewindLostError,
    SourceUnavailableError,
    StreamFullError,
)
from mnc.lifecycle import Capturing, Lifecycle, Lifecycles, Restarting, Starting
from mnc.model import ResumeToken, Rewind, Snapshot
from mnc.problems import Kind, Problem
from mnc.service.health.problem_tracker import ProblemTracker
from mnc.service.notice_stream import Notice
from mnc.service.notices import Notices

_FULL = StreamFullError("stream cs is full", remedy="make room")
_AWAY = SourceUnavailableError("no primary")


class _Stream:
    """A fake notice stream that all instances share."""

    def __init__(self):
        self.notices = []
        self.connected_at = -1000.0
        self.fault = None

    @property
    def reachable_for_s(self):
        return trio.current_time() - self.connected_at

    @property
    def told(self):
        return [notice.event for _, notice in self.notices]

    async def prepare(self):
        await trio.lowlevel.checkpoint()

    async def last_seq(self):
        return len(self.notices)

    def subject(self, namespace, topic):
        return f"{namespace}.{topic}"

    async def subjects_of(self, topic):
        return {self.subject(name, it.topic) for name, it in self.notices if it.topic == topic}

    async def publish(self, namespace, notice, *, after=None):
        await trio.lowlevel.checkpoint()
        if self.fault is not None:
            raise self.fault
        last = [it.id for name, it in self.notices if (name, it.topic) == (namespace, notice.topic)]
        if notice.id not in last[-1:] and after in (None, *last[-1:]):
            self.notices.append((namespace, notice))


@pytest.fixture
def stream():
    return _Stream()


class _Instance:
    """A newly started instance that owns one collection."""

    def __init__(self, nursery, stream, *, endangered=tuple):
        lanes = Lifecycles()
        self.lane = lanes.open(NAMESPACE)
        self.lane.enter(Capturing())
        self._scope = trio.CancelScope()
        notices = Notices(lanes, ProblemTracker((), lanes), stream=stream, endangered=endangered)
        nursery.start_soon(self._run, notices)

    async def _run(self, notices):
        with self._scope:
            async with run_and_cancelling(notices.tracker.run):
                await notices.run()

    def end(self):
        self._scope.cancel()

    async def fail(self):
        """Fail repeatedly, and appear healthy for two seconds after each restart."""
        until = trio.current_time() + 1000
        while trio.current_time() < until:
            self.lane.enter(Restarting(error=_FULL, retry_at=trio.current_time() + 20))
            await trio.sleep(20)
            self.lane.enter(Starting(after=_FULL))
            self.lane.enter(Capturing())
            await trio.sleep(2)


@virtual_time
async def test_a_collection_that_keeps_failing_causes_one_stopped_notice(stream):
    """Operators get one `stopped` message on the notice stream, and later one `recovered` message.

    Neither the lane's retries nor a move to another instance repeats the message.
    """
    async with trio.open_nursery() as nursery:
        first = _Instance(nursery, stream)
        await first.fail()
        assert stream.told == ["stopped"]
        [(_, notice)] = stream.notices
        assert (notice.reason, notice.remedy) == ("stream cs is full", "make room")
        first.end()
        second = _Instance(nursery, stream)
        await second.fail()
        assert stream.told == ["stopped"]
        second.end()
        _Instance(nursery, stream)
        await trio.sleep(50)
        assert stream.told == ["stopped"]
        await trio.sleep(1000)
        assert stream.told == ["stopped", "recovered"]
        nursery.cancel_scope.cancel()


@virtual_time
async def test_a_failure_shorter_than_a_minute_causes_no_notice(stream):
    """Operators aren't notified of brief failures, such as an election or a server restart."""
    async with trio.open_nursery() as nursery:
        instance = _Instance(nursery, stream)
        instance.lane.enter(Restarting(error=_AWAY, retry_at=trio.current_time() + 1))
        await trio.sleep(50)
        instance.lane.enter(Capturing())
        await trio.sleep(1000)
        assert stream.told == []
        instance.lane.enter(Restarting(error=_AWAY, retry_at=trio.current_time() + 1))
        await trio.sleep(70)
        assert stream.told == ["stopped"]
        nursery.cancel_scope.cancel()


@virtual_time
async def test_a_nats_outage_causes_no_notices_after_it_has_ended(stream):
    """Operators aren't notified afterwards of lanes that failed only because NATS was down.

    Notices are NATS messages, so none can be sent during the outage. Afterwards, every collection
    would send one about a problem that is already over.
    """
    async with trio.open_nursery() as nursery:
        instance = _Instance(nursery, stream)
        stream.connected_at = float("inf")
        instance.lane.enter(Restarting(error=NatsUnavailableError("down"), retry_at=0))
        await trio.sleep(1000)
        stream.connected_at = trio.current_time()
        await trio.sleep(3)
        instance.lane.enter(Capturing())
        instance.lane.caught_up()
        await trio.sleep(1000)
        assert stream.told == []
        nursery.cancel_scope.cancel()


@virtual_time
async def test_the_end_of_each_snapshot_or_rewind_causes_a_notice(stream):
    """Operators are notified by a NATS message when a snapshot or `mnc rewind` ends.

    The message is retried if NATS is unavailable. For an aborted rewind, it includes the error.
    """
    async with trio.open_nursery() as nursery:
        lane = _Instance(nursery, stream).lane
        stream.fault = NatsUnavailableError("no leader")
        for _ in range(2):
            lane.backfill_completed(Snapshot(ResumeToken("82"), documents=1234))
            await trio.sleep(10)
            stream.fault = None
            await trio.sleep(10)
        lane.backfill_began(Rewind(ResumeToken("82"), ResumeToken("81"), events=5), estimated=0)
        lane.enter(Restarting(error=RewindLostError("the oplog has rolled over"), retry_at=0))
        lane.enter(Capturing())
        await trio.sleep(10)
        assert stream.told == ["snapshot_ended", "snapshot_ended", "rewind_ended"]
        assert "1,234 documents" in stream.notices[0][1].text
        assert "the oplog has rolled over" in stream.notices[2][1].text
        nursery.cancel_scope.cancel()


@virtual_time
async def test_a_position_that_is_about_to_leave_the_oplog_causes_one_notice(stream):
    """A restart doesn't repeat the notice, but a later position at risk gets a new one."""
    problem = Problem(Kind.OPLOG_ENDING, collection=NAMESPACE)
    async with trio.open_nursery() as nursery:
        for since_s in (1, 1, 2):
            found = [(problem, ResumeToken.before(since_s))]
            instance = _Instance(nursery, stream, endangered=found.copy)
            await trio.sleep(200)
            assert stream.told == ["history_ending"] * since_s
            instance.end()


@virtual_time
async def test_the_owner_of_a_collection_corrects_stale_notices_from_a_former_owner(stream):
    """If a former owner sends operators an outdated status message, the owner sends the true one.

    A late `stopped` notice would otherwise remain as a false alarm, and a late `recovered` notice
    would hide an outage.
    """
    async with trio.open_nursery() as nursery:
        owner = _Instance(nursery, stream)
        await trio.sleep(200)
        await stream.publish(NAMESPACE, Notice("stopped", "state", "", id="stopped"))
        await trio.sleep(200)
        assert stream.told == ["stopped", "recovered"]
        await owner.fail()
        await stream.publish(NAMESPACE, Notice("recovered", "state", "", id="recovered"))
        await owner.fail()
        assert stream.told[2:] == ["stopped", "recovered", "stopped"]
        nursery.cancel_scope.cancel()


@virtual_time
async def test_healthy_collections_are_not_polled_for_errors_to_announce(stream, monkeypatch):
    """The task that notifies operators of failures doesn't periodically check healthy collections.

    That would be expensive, because an instance may own tens of thousands of collections.
    """
    async with trio.open_nursery() as nursery:
        _Instance(nursery, stream)
        await trio.sleep(200)
        looks = []
        monkeypatch.setattr(Lifecycle, "error", property(looks.append))
        await trio.sleep(200)
        assert not looks
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("happen", "told"),
    [
        (lambda lane: lane.enter(Restarting(error=_FULL, retry_at=0)), "stopped"),
        (lambda lane: lane.retrying(_FULL), "stopped"),
        (lambda lane: lane.capture_stalled(_AWAY), "stopped"),
        (lambda lane: lane.snapshot_refused(_FULL), "stopped"),
        (lambda lane: lane.backfill_completed(Snapshot(ResumeToken("82"))), "snapshot_ended"),
    ],
    ids=["restart", "retry", "stall", "blocked snapshot", "end of a snapshot"],
)
@virtual_time
async def test_an_incident_after_a_long_healthy_period_causes_a_notice(stream, happen, told):
    """A failure or a finished snapshot wakes up the task that notifies operators.

    That task doesn't poll healthy collections, so it would otherwise miss the incident.
    """
    async with trio.open_nursery() as nursery:
        instance = _Instance(nursery, stream)
        await trio.sleep(1000)
        happen(instance.lane)
        await trio.sleep(70)
        assert stream.told == [told]
        nursery.cancel_scope.cancel()
