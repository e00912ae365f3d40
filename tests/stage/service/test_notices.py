"""People are told once of what happens to a collection, whoever owns it."""

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.source import FakeSource
from tests.fakes.tokens import event_token
from tests.fakes.values import NAMESPACE
from tests.fakes.virtual_time import virtual_time

from mnc.errors import (
    RewindLostError,
    SinkUnavailableError,
    SourceUnavailableError,
    StreamFullError,
)
from mnc.lifecycle import Capturing, Lifecycle, Lifecycles, Paused, Restarting, Starting
from mnc.model import ClusterTime, ResumeToken, Rewind, Snapshot, StreamSeq
from mnc.position.model import Position, SavedCheckpoint
from mnc.position.requests import Requests
from mnc.service.notices import Notice, Notices
from mnc.service.request_polling import watch_requests

_FULL = StreamFullError("stream cs is full", remedy="make room")
_AWAY = SourceUnavailableError("no primary")
_HOUR = 3600


class _Stream:
    """Has all notices, for every instance."""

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


class _Store:
    def __init__(self, since):
        self._checkpoint = SavedCheckpoint(
            position=Position(token=event_token(since)), stream_seq=StreamSeq(1)
        )

    async def load_all(self, namespaces):
        return dict.fromkeys(namespaces, self._checkpoint)

    async def all_requests(self, *, also):
        return {NAMESPACE: Requests(pause="pause")}


@pytest.fixture
def stream():
    return _Stream()


class _Instance:
    """An owner of one collection, from its start on."""

    def __init__(self, nursery, stream, *, source=None, since=None):
        lanes = Lifecycles()
        self.lane = lanes.open(NAMESPACE)
        self.lane.enter(Capturing())
        if source is None:
            source = FakeSource()
            source.oldest = ClusterTime(0, 0)
        positions = _Store(since or source.now)
        self._scope = trio.CancelScope()
        notices = Notices(lanes, stream=stream, positions=positions, source=source)
        nursery.start_soon(self._run, notices)

    async def _run(self, notices):
        with self._scope:
            await notices.run()

    def end(self):
        self._scope.cancel()

    async def fail(self):
        """Fail again and again, and look well for a moment each time."""
        until = trio.current_time() + 1000
        while trio.current_time() < until:
            self.lane.enter(Restarting(error=_FULL, retry_at=trio.current_time() + 20))
            await trio.sleep(20)
            self.lane.enter(Starting(after=_FULL))
            self.lane.enter(Capturing())
            await trio.sleep(2)


@virtual_time
async def test_a_collection_that_keeps_failing_is_told_once(stream):
    """Not for each retry, nor again by the next owner; and then that it has recovered."""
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
async def test_short_failures_are_not_told(stream):
    """An election or a restart of a server heals by itself."""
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
async def test_an_outage_of_nats_is_not_told_afterwards(stream):
    """Nobody could hear of it, and all collections would tell it at once."""
    async with trio.open_nursery() as nursery:
        instance = _Instance(nursery, stream)
        stream.connected_at = float("inf")
        instance.lane.enter(Restarting(error=SinkUnavailableError("down"), retry_at=0))
        await trio.sleep(1000)
        stream.connected_at = trio.current_time()
        await trio.sleep(3)
        instance.lane.enter(Capturing())
        instance.lane.caught_up()
        await trio.sleep(1000)
        assert stream.told == []
        nursery.cancel_scope.cancel()


@virtual_time
async def test_the_end_of_a_backfill_is_told(stream):
    """Of each one, even if NATS refuses the notice at first; a rewind says if it ended early."""
    async with trio.open_nursery() as nursery:
        lane = _Instance(nursery, stream).lane
        stream.fault = SinkUnavailableError("no leader")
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


@pytest.mark.parametrize(
    ("state", "remedy"), [("paused", "resume"), ("failing", "fix the collection")]
)
@virtual_time
async def test_a_position_that_the_oplog_soon_loses_is_told_once(stream, state, remedy):
    """In time, so that somebody can resume the collection or enlarge the oplog."""
    source = FakeSource()
    now = source.now.seconds
    source.oldest = ClusterTime(now - 48 * _HOUR, 0)
    async with trio.open_nursery() as nursery:
        for waits_h in (30, 36, 36):
            since = ClusterTime(now - waits_h * _HOUR, 1)
            instance = _Instance(nursery, stream, source=source, since=since)
            instance.lane.enter(
                Paused() if state == "paused" else Restarting(error=_FULL, retry_at=0)
            )
            await trio.sleep(200)
            endings = [it for _, it in stream.notices if it.event == "history_ending"]
            assert len(endings) == (waits_h == 36)
            instance.end()
        assert endings[0].remedy.startswith(remedy)
        nursery.cancel_scope.cancel()


class _Lanes:
    def paused(self):
        return ()

    def apply_requests(self, requests):
        return list(requests)


@pytest.mark.parametrize(
    ("paused_h", "oplog_h", "warns"),
    [(1, 48, False), (30, 48, False), (36, 48, True), (1, 1.5, True)],
)
@virtual_time
async def test_a_long_pause_is_warned_of(paused_h, oplog_h, warns):
    """While half as much time is left as it has lasted, and at least an hour."""
    source = FakeSource()
    now = source.now.seconds
    source.oldest = ClusterTime(int(now - oplog_h * _HOUR), 0)
    store = _Store(ClusterTime(now - paused_h * _HOUR, 1))
    with capture_logs() as logs, trio.move_on_after(90):
        await watch_requests(store, _Lanes(), source)
    assert [it["event"] for it in logs] == ["pause.too_long"] * 2 * warns


@virtual_time
async def test_the_owner_corrects_what_a_former_owner_announces(stream):
    """A false alarm would otherwise stay, and a false recovery would hide an outage."""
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
async def test_healthy_collections_cost_nothing(stream, monkeypatch):
    """An instance may own tens of thousands."""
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
async def test_what_happens_after_a_long_quiet_time_is_announced(stream, happen, told):
    """By then, the collection is only looked at if its lifecycle reports a change."""
    async with trio.open_nursery() as nursery:
        instance = _Instance(nursery, stream)
        await trio.sleep(1000)
        happen(instance.lane)
        await trio.sleep(70)
        assert stream.told == [told]
        nursery.cancel_scope.cancel()
