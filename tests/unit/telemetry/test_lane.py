"""A lane shows whether it advances, why not, and what it has done."""

import time
import tracemalloc
from dataclasses import replace

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.tokens import high_water_mark
from tests.fakes.values import NAMESPACE, event, ns, token, why_unready
from tests.fakes.virtual_time import virtual_time
from tests.support.exposed import exposed, exposed_value

from mnc.encode.dead_letter import dead_letter
from mnc.errors import (
    NatsUnavailableError,
    OutcomeUnknownError,
    PayloadTooLargeError,
    PositionLostError,
    SourceRefusedError,
    StreamFullError,
)
from mnc.lifecycle import (
    STALLED_AFTER_S,
    Capturing,
    Lifecycle,
    Lifecycles,
    Paused,
    Restarting,
    Starting,
    Stopped,
)
from mnc.model import ClusterTime, Namespace, ResumeToken, Rewind, Snapshot, StreamSeq
from mnc.position.model import LaneProgress, Position
from mnc.telemetry.event_rate import RecentEvents
from mnc.telemetry.lane import DiscoveryTelemetry, LaneTelemetries, LaneTelemetry, released_statuses
from mnc.telemetry.metrics import Metrics


@pytest.fixture
def lifecycle():
    return Lifecycle(NAMESPACE)


@pytest.fixture
def lane(lifecycle):
    return LaneTelemetry(lifecycle, Metrics())


_FULL = StreamFullError("stream cs is full", remedy="make room")


@pytest.mark.parametrize(
    ("state", "shown", "reason"),
    [
        (Starting(), "starting", "test.users is starting"),
        (
            Starting(after=_FULL),
            "starting",
            "test.users is starting again, after: stream cs is full; make room",
        ),
        (Capturing(), "capturing", None),
        (
            Restarting(error=_FULL, retry_at=20),
            "restarting",
            "test.users failed, next try in 15.0 s: stream cs is full; make room",
        ),
        (
            Restarting(error=_FULL, retry_at=1),
            "restarting",
            "test.users failed, next try in 0.0 s: stream cs is full; make room",
        ),
        (
            Stopped(error=PositionLostError("rolled over", remedy="decide")),
            "stopped",
            "test.users is stopped: rolled over; decide",
        ),
        (Stopped(error=None), "stopped", "test.users is stopped"),
    ],
)
@virtual_time
async def test_a_lane_says_why_it_does_not_advance(lane, lifecycle, state, shown, reason):
    """The reason has the last error with its remedy, and counts down to the next try."""
    began_at = trio.current_time()
    if isinstance(state, Restarting):
        state = replace(state, retry_at=began_at + state.retry_at)
    lifecycle.enter(state)
    await trio.sleep(5)
    assert why_unready(lifecycle) == reason
    assert lane.status()["state"] == shown


@virtual_time
async def test_a_lane_is_not_ready_if_publishing_keeps_failing(lane, lifecycle):
    """Short failures don't matter. The time counts from the first of several retries."""
    lifecycle.enter(Capturing())
    lifecycle.retrying(NatsUnavailableError("no connection"))
    await trio.sleep(STALLED_AFTER_S - 0.1)
    assert why_unready(lifecycle) is None
    lifecycle.retrying(OutcomeUnknownError("no answer"))
    await trio.sleep(2)
    assert why_unready(lifecycle) == "test.users has not been able to publish for 7 s: no answer"


@virtual_time
async def test_lag_grows_while_publishing_fails(lane, lifecycle):
    """The last good value would hide that events are waiting."""
    lifecycle.enter(Capturing())
    assert lane.status()["lag_s"] is None
    lifecycle.retrying(StreamFullError("stream cs is full"))
    await trio.sleep(60)
    lifecycle.enter(Restarting(error=StreamFullError("stream cs is full"), retry_at=0))
    await trio.sleep(60)
    assert lane.status()["lag_s"] == 120
    lifecycle.caught_up()
    assert lane.status()["lag_s"] is None


@pytest.mark.parametrize(
    ("read_s_ago", "lag_s"),
    [
        (11, 0),  # MongoDB is idle
        (300, 300),  # the reader is behind
        (None, 120),  # events wait
    ],
)
@virtual_time
async def test_a_quiet_collection_has_caught_up_if_nothing_waits(
    lane, lifecycle, monkeypatch, read_s_ago, lag_s
):
    """The lag of its last event, perhaps of last week, would look like trouble."""
    lifecycle.enter(Capturing())
    lane.published([event(1)._replace(committed_at_s=time.time() - 120)], ack_s=0.1)
    assert lane.status()["lag_s"] == pytest.approx(120, abs=60)
    position = ResumeToken.before(int(time.time()) - (read_s_ago or 0))
    lifecycle.follow(lambda: position)
    lane.watch_inflight(lambda: 0 if read_s_ago else 900)
    assert lane.status()["lag_s"] >= 120  # it had events a moment ago
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now + 30)
    assert lane.status()["lag_s"] == pytest.approx(lag_s, abs=10)


@virtual_time
async def test_what_is_published_again_is_not_late(lane, lifecycle):
    """A rewind would raise the alert about late events."""
    lifecycle.enter(Capturing())
    old = event(1)._replace(committed_at_s=time.time() - 300)
    lane.published([old._replace(backfill=Rewind(token(9), token(1)))], ack_s=0.1)
    assert lane.status()["lag_s"] is None
    lane.published([old], ack_s=0.1)
    assert lane.status()["lag_s"] == pytest.approx(300, abs=60)


@virtual_time
async def test_each_error_is_logged_once(lane, lifecycle):
    """A server that is down for a day doesn't fill the log."""
    away, full = NatsUnavailableError("away"), StreamFullError("full")
    retry_at = trio.current_time()
    with capture_logs() as lines:
        for error in (away, away, away, full, full, away):
            lifecycle.enter(Restarting(error=error, retry_at=retry_at))
            lifecycle.enter(Starting(after=error))
        for _ in range(2):
            lifecycle.enter(Capturing())
            lifecycle.enter(Restarting(error=away, retry_at=retry_at))
        lifecycle.enter(Capturing())
        lifecycle.stored([event(1)])
        lifecycle.enter(Restarting(error=away, retry_at=retry_at))
    failures = [line for line in lines if line["event"] == "lane.failed"]
    assert [line["error"] for line in failures if line["log_level"] == "warning"] == [
        "away",
        "full",
        "away",
        "away",
    ]
    assert len(failures) == 9


@virtual_time
async def test_a_snapshot_shows_its_progress(lane, lifecycle):
    """The log has its beginning, its end, and its progress every ten seconds."""
    snapshot = Snapshot(since=token(1))
    with capture_logs() as lines:
        lifecycle.backfill_began(snapshot, estimated=250)
        for second in range(25):
            await trio.sleep(1)
            lifecycle.backfill_progressed(snapshot._replace(documents=10 * second))
        assert why_unready(lifecycle) is None
        assert lane.status()["snapshot"] == {"documents": 240, "estimated": 250}
        lifecycle.backfill_completed(snapshot._replace(documents=251))
    assert "snapshot" not in lane.status()
    assert lifecycle.state == Capturing()
    assert [(line["event"], line.get("documents")) for line in lines] == [
        ("snapshot.began", 0),
        ("snapshot.progressed", 90),
        ("snapshot.progressed", 190),
        ("snapshot.completed", 251),
        ("capture.opened", None),
    ]


@virtual_time
async def test_inexact_values_are_logged_once_a_minute(lane):
    """Each line has the events since the last one. Missing documents only have a metric."""
    with capture_logs() as logs:
        for _ in range(100):
            lane.incomplete("", "repeated_field", 2)
            lane.incomplete("fullDocument", "missing", 1)
            await trio.sleep(1)
        lane.incomplete("", "not_utf8", 3)
    assert [(line["event"], line["log_level"]) for line in logs] == [
        ("capture.inexact", "warning")
    ] * 3
    assert [line["events"] for line in logs] == [2, 120, 3]
    assert "twice" in logs[0]["reason"]
    assert "UTF-8" in logs[2]["reason"]


@virtual_time
async def test_a_known_collection_shows_how_to_get_a_snapshot(lane):
    """MONGO_SNAPSHOT only affects new collections."""
    checkpoint = LaneProgress(position=Position(token=ResumeToken("82")), stream_seq=StreamSeq(1))
    with capture_logs() as logs:
        lane.acquired(checkpoint, takes_snapshots=True)
        lane.acquired(checkpoint, takes_snapshots=False)
    assert "mnc snapshot test.users" in logs[0]["snapshot"]
    assert "snapshot" not in logs[1]


def _value(metrics, name):
    return exposed_value(metrics, name, database="test", collection="users")


def test_gauges_go_and_counters_stay_for_an_hour():
    """A counter continues if the collection comes back in time."""
    now = 0.0
    metrics = Metrics(clock=lambda: now)
    lanes = LaneTelemetries(metrics)
    for captured in (3, 7):
        lane = lanes.open(lifecycle := Lifecycle(NAMESPACE))
        lifecycle.enter(Capturing())
        lane.watch_inflight(lambda: 5.0)
        lane.captured(captured)
        assert _value(metrics, "mnc_lane_capturing") == 1
        assert _value(metrics, "mnc_lane_inflight_bytes") == 5
        lanes.close(NAMESPACE)
        assert _value(metrics, "mnc_lane_capturing") is None
        assert _value(metrics, "mnc_lane_inflight_bytes") is None
    assert _value(metrics, "mnc_events_captured_total") == 10
    now = 3599
    assert _value(metrics, "mnc_events_captured_total") == 10
    lanes.open(Lifecycle(NAMESPACE))
    now = 9000
    assert _value(metrics, "mnc_events_captured_total") == 10
    lanes.close(NAMESPACE)
    now = 12601
    assert _value(metrics, "mnc_events_captured_total") is None
    assert 'collection="users"' not in exposed(metrics)
    lanes.open(lifecycle := Lifecycle(NAMESPACE))
    lifecycle.enter(Starting())
    assert _value(metrics, "mnc_events_captured_total") == 0


def test_a_late_report_does_not_recreate_a_removed_series():
    """A gauge that nothing removes again would report the collection as stopped for good."""
    lanes = LaneTelemetries(metrics := Metrics())
    lane = lanes.open(lifecycle := Lifecycle(NAMESPACE))
    lanes.close(NAMESPACE, is_released=True)
    lifecycle.enter(Starting())
    lane.lifecycle.checkpointed()
    assert "collection=" not in exposed(metrics)


def test_a_quiet_collection_takes_less_than_4_kb():
    """An instance with 20,000 collections has 25 KB for each, most of it for the lane itself."""
    lifecycles, lanes = Lifecycles(), LaneTelemetries(Metrics())
    with capture_logs() as lines:
        tracemalloc.start()
        try:
            for number in range(500):
                lane = lanes.open(lifecycle := lifecycles.open(ns(f"tenant_{number}")))
                lifecycle.enter(Starting())
                lane.watch_inflight(float)
                lifecycle.opened()
                lane.lifecycle.checkpointed()
                lines.clear()
            used_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert used_bytes / 500 < 4000


def test_old_counters_are_removed_without_scrapes():
    """Only those of the last hour remain."""
    now = 0.0
    metrics = Metrics(clock=lambda: now)
    lanes = LaneTelemetries(metrics)
    for number in range(500):
        now += 60
        lifecycle = Lifecycle(Namespace(database="test", collection=f"upload_{number}"))
        lanes.open(lifecycle)
        lifecycle.enter(Starting())
        lanes.close(lifecycle.namespace)
    assert exposed(metrics).count("mnc_events_captured_total{") <= 61


@pytest.fixture
def lifecycles():
    return Lifecycles()


def _drop_untold(lifecycles, lanes, name):
    lifecycle = lifecycles.open(ns(name))
    lane = lanes.open(lifecycle)
    lane.captured(1)
    lane.lifecycle.untold("drop", 1)
    lifecycles.close(lifecycle.namespace, is_released=True)
    lanes.close(lifecycle.namespace, is_released=True)


@virtual_time
async def test_the_alarms_of_a_released_collection_stay_for_an_hour(lifecycles):
    """A release follows within seconds, before Prometheus or an operator has seen them."""
    metrics = Metrics(clock=trio.current_time)
    lanes = LaneTelemetries(metrics)
    lane = lanes.open(lifecycles.open(NAMESPACE))
    lane.position_renewed(lost=Position(token=_LOST), found=Position(token=_FOUND))
    lane.recovered([dead_letter(event(1), PayloadTooLargeError("large"), subject="")])
    lane.incomplete("fullDocument", "missing", 1)
    _drop_untold(lifecycles, lanes, "users")
    await trio.sleep(3599)
    lines = (it for it in exposed(metrics).splitlines() if 'collection="users"' in it)
    assert {it.partition("{")[0] for it in lines if "_created" not in it} == {
        "mnc_events_dead_lettered_total",
        "mnc_events_incomplete_total",
        "mnc_events_untold_total",
        "mnc_positions_renewed_total",
    }
    assert [(it["collection"], it["untold"]["drop"]) for it in released_statuses(lifecycles)] == [
        ("test.users", 1)
    ]
    await trio.sleep(2)
    assert 'collection="users"' not in exposed(metrics)
    assert released_statuses(lifecycles) == []


@virtual_time
async def test_a_recreated_collection_keeps_the_warning_about_its_drop(lifecycles):
    """Consumers still have the documents of the dropped one."""
    lanes = LaneTelemetries(Metrics())
    _drop_untold(lifecycles, lanes, "users")
    assert lanes.open(lifecycles.open(NAMESPACE)).status()["untold"]["drop"] == 1
    assert released_statuses(lifecycles) == []


@virtual_time
async def test_only_the_latest_alarms_of_released_collections_are_kept(lifecycles, monkeypatch):
    """Memory must stay bounded, however many tenants come and go within the hour."""
    monkeypatch.setattr("mnc.telemetry.metrics._MAX_KEPT", 120)
    lanes = LaneTelemetries(metrics := Metrics())
    with capture_logs():
        for number in range(150):
            _drop_untold(lifecycles, lanes, f"tenant_{number}")
    assert exposed(metrics).count("mnc_events_untold_total{") == 120
    assert '"tenant_149"' in exposed(metrics)
    assert [it["collection"] for it in released_statuses(lifecycles)] == [
        f"test.tenant_{number}" for number in range(50, 150)
    ]


_LOST = high_water_mark(ClusterTime(1_700_000_000, 1))
_FOUND = high_water_mark(ClusterTime(1_700_000_090, 1))


def _count(metrics, collection):
    name = "mnc_positions_renewed_total"
    return exposed_value(metrics, name, database="shop", collection=collection)


@pytest.mark.parametrize("by", ["lane", "discovery"])
def test_a_collection_with_skipped_changes_is_named(by):
    """Lanes and discovery report it in the same way."""
    metrics, users = Metrics(), Namespace(database="shop", collection="users")
    with capture_logs() as lines:
        if by == "lane":
            lane = LaneTelemetry(Lifecycle(users), metrics)
            lane.position_renewed(lost=Position(token=_LOST), found=Position(token=_FOUND))
        else:
            DiscoveryTelemetry("shop", metrics).found_late(users, lost=_LOST, found=_FOUND)
    (line,) = lines
    assert line["event"] == "position.renewed"
    assert line["collection"] == "shop.users"
    assert line["since"] == "2023-11-14T22:13:20+00:00"
    assert line["skipped_s"] == 90
    assert _count(metrics, "users") == 1


def test_discovery_reports_what_it_may_have_missed():
    """Its position counts without a collection."""
    metrics = Metrics()
    discovery = DiscoveryTelemetry("shop", metrics)
    assert _count(metrics, "") == 0
    with capture_logs() as lines:
        discovery.renewed(lost=_LOST, found=_FOUND)
    (line,) = lines
    assert line["event"] == "discovery.renewed"
    assert line["database"] == "shop"
    assert line["skipped_s"] == 90
    assert _count(metrics, "") == 1


def test_events_are_counted_in_intervals():
    """Each ten seconds have a count, and the rate follows the newest events."""
    recent = RecentEvents()
    for second in range(1000, 1020):
        recent.add(3, second)
    seen = recent.at(1020)
    assert list(seen.counts) == [0] * 28 + [30, 30]
    assert seen.per_s == 3


def test_old_events_are_forgotten():
    """After five quiet minutes the chart is empty, and a busy collection keeps little."""
    recent = RecentEvents()
    for second in range(0, 100_000, 5):
        recent.add(1, second)
    assert len(recent._counts) <= 31
    assert sum(recent.at(100_000).counts) == 60
    assert sum(recent.at(100_400).counts) == 0


@pytest.mark.parametrize(
    "state", [Paused(), Restarting(error=SourceRefusedError("no"), retry_at=0)]
)
@virtual_time
async def test_lag_grows_while_a_collection_is_not_read(lane, lifecycle, state):
    """The latency of its last event would look healthy."""
    lane.published([event(1)._replace(committed_at_s=time.time())], ack_s=0.1)
    lifecycle.stays_at(ResumeToken.before(int(time.time()) - 15))
    lifecycle.enter(state)
    assert lane.status()["lag_s"] >= 15


@virtual_time
async def test_a_failing_checkpoint_shows_its_latest_error(lane):
    lane.lifecycle.checkpoint_failed(NatsUnavailableError("timed out"))
    lane.lifecycle.checkpoint_failed(SourceRefusedError("denied"))
    assert lane.status()["checkpoint_error"] == "denied"


@virtual_time
async def test_lag_is_measured_by_the_clock_of_mongodb(lane, lifecycle):
    """Otherwise, a skewed local clock would contradict the problem `lag_high`."""
    lifecycle.stays_at(ResumeToken.before(1000))
    lifecycle.enter(Paused())
    assert lane.status(mongo_now_s=1090)["lag_s"] == pytest.approx(90, abs=1)
