"""The status, metrics and log events of a lane, which is one collection's pipeline."""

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
from mnc.telemetry.lane import DiscoveryTelemetry, LaneTelemetries, LaneTelemetry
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
async def test_a_collection_reports_why_it_is_not_ready(lane, lifecycle, state, shown, reason):
    """The reason includes the last error, its remedy, and the time until the next retry."""
    began_at = trio.current_time()
    if isinstance(state, Restarting):
        state = replace(state, retry_at=began_at + state.retry_at)
    lifecycle.enter(state)
    await trio.sleep(5)
    assert why_unready(lifecycle) == reason
    assert lane.status()["state"] == shown


@virtual_time
async def test_a_collection_is_not_ready_if_publishing_keeps_failing(lane, lifecycle):
    """Brief failures are tolerated. The duration is measured from the first failed attempt."""
    lifecycle.enter(Capturing())
    lifecycle.retrying(NatsUnavailableError("no connection"))
    await trio.sleep(STALLED_AFTER_S - 0.1)
    assert why_unready(lifecycle) is None
    lifecycle.retrying(OutcomeUnknownError("no answer"))
    await trio.sleep(2)
    assert why_unready(lifecycle) == "test.users has not been able to publish for 7 s: no answer"


@virtual_time
async def test_lag_grows_while_publishing_fails(lane, lifecycle):
    """Reporting the lag of the last published event would hide that events are waiting."""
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
async def test_an_idle_collection_reports_zero_lag_once_it_has_caught_up(
    lane, lifecycle, monkeypatch, read_s_ago, lag_s
):
    """Lag is normally the time that the latest event took from MongoDB to the stream.

    An idle collection would show that value indefinitely, so its lag becomes 0, unless events are
    waiting or its change stream is behind.
    """
    lifecycle.enter(Capturing())
    lane.published([event(1).replace(committed_at_s=time.time() - 120)], ack_s=0.1)
    assert lane.status()["lag_s"] == pytest.approx(120, abs=60)
    position = ResumeToken.before(int(time.time()) - (read_s_ago or 0))
    lifecycle.follow(lambda: position)
    lane.watch_inflight(lambda: 0 if read_s_ago else 900)
    assert lane.status()["lag_s"] >= 120  # it had events a moment ago
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now + 30)
    assert lane.status()["lag_s"] == pytest.approx(lag_s, abs=10)


@virtual_time
async def test_events_replayed_by_a_rewind_do_not_affect_the_lag(lane, lifecycle):
    """Replayed events are old, and would otherwise trigger the lag alert."""
    lifecycle.enter(Capturing())
    old = event(1).replace(committed_at_s=time.time() - 300)
    lane.published([old.replace(backfill=Rewind(token(9), token(1)))], ack_s=0.1)
    assert lane.status()["lag_s"] is None
    lane.published([old], ack_s=0.1)
    assert lane.status()["lag_s"] == pytest.approx(300, abs=60)


@virtual_time
async def test_a_repeated_error_is_logged_as_a_warning_only_once(lane, lifecycle):
    """An outage must not flood the log. A new warning needs a different error or a recovery."""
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
async def test_a_snapshot_reports_its_progress_in_the_status_and_the_log(lane, lifecycle):
    """The log records the snapshot's start, its end, and its progress every ten seconds."""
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
async def test_lossy_decoding_is_logged_at_most_once_a_minute_per_cause(lane):
    """BSON with duplicate field names or invalid UTF-8 can't be decoded exactly, so mnc warns.

    Each warning counts the affected events since the previous one. An event that merely lacks its
    `fullDocument` causes no warning.
    """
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
async def test_the_log_suggests_mnc_snapshot_for_a_collection_that_already_has_a_position(lane):
    """Turning on MONGO_SNAPSHOT takes no initial snapshot of a collection that was watched before.

    An operator might wait in vain for the existing documents. So when such a collection resumes,
    the log names the command that publishes them. Every handover logs it, hence the condition.
    """
    checkpoint = LaneProgress(position=Position(token=ResumeToken("82")), stream_seq=StreamSeq(1))
    with capture_logs() as logs:
        lane.acquired(checkpoint, takes_snapshots=True)
        lane.acquired(checkpoint, takes_snapshots=False)
    assert "if consumers lack its documents, run mnc snapshot test.users" in logs[0]["snapshot"]
    assert "snapshot" not in logs[1]


def _value(metrics, name):
    return exposed_value(metrics, name, database="test", collection="users")


def test_a_closed_collection_loses_its_gauges_but_keeps_its_counters_for_an_hour():
    """A collection is closed when an instance stops publishing it, as after a reassignment.

    If the collection returns to the instance within an hour, its Prometheus counters continue from
    their previous values.
    """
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


def test_a_late_state_change_does_not_recreate_the_metrics_of_a_removed_collection():
    """A lane may still report a state change after its dropped collection's metrics were removed.

    If that report recreated a gauge, the gauge would never be removed, and would show the
    collection as stopped.
    """
    lanes = LaneTelemetries(metrics := Metrics())
    lane = lanes.open(lifecycle := Lifecycle(NAMESPACE))
    lanes.close(NAMESPACE, is_retired=True)
    lifecycle.enter(Starting())
    lane.lifecycle.checkpointed()
    assert "collection=" not in exposed(metrics)


def test_the_telemetry_of_an_idle_collection_takes_less_than_4_kb():
    """To support 20,000 collections, mnc may use about 25 KB of memory for each.

    The lane needs most of that amount, which leaves little for metrics and status.
    """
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


def test_counters_of_closed_collections_expire_even_without_scrapes():
    """An instance keeps a collection's counters for an hour after it stops publishing it.

    Older counters must be freed even if Prometheus never scrapes the instance.
    """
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


def _retire_with_an_alarm(lifecycles, lanes, name):
    lifecycle = lifecycles.open(ns(name))
    lane = lanes.open(lifecycle)
    lane.captured(1)
    lane.incomplete("fullDocument", "missing", 1)
    lifecycles.close(lifecycle.namespace)
    lanes.close(lifecycle.namespace, is_retired=True)


@virtual_time
async def test_the_alerting_counters_of_a_dropped_collection_are_kept_for_an_hour(lifecycles):
    """Counters that trigger alerts, such as the number of dead letters, outlive their collection.

    The other metrics of a dropped collection are removed within seconds. If these counters were
    too, Prometheus could miss their last increase, and no alert would fire.
    """
    metrics = Metrics(clock=trio.current_time)
    lanes = LaneTelemetries(metrics)
    lane = lanes.open(lifecycles.open(NAMESPACE))
    lane.position_renewed(lost=Position(token=_LOST), found=Position(token=_FOUND))
    lane.recovered([dead_letter(event(1), PayloadTooLargeError("large"), subject="")])
    _retire_with_an_alarm(lifecycles, lanes, "users")
    await trio.sleep(3599)
    lines = (it for it in exposed(metrics).splitlines() if 'collection="users"' in it)
    assert {it.partition("{")[0] for it in lines if "_created" not in it} == {
        "mnc_events_dead_lettered_total",
        "mnc_events_incomplete_total",
        "mnc_positions_renewed_total",
    }
    await trio.sleep(2)
    assert 'collection="users"' not in exposed(metrics)


@virtual_time
async def test_counters_are_kept_only_for_the_most_recently_dropped_collections(
    lifecycles, monkeypatch
):
    """The alerting counters of a dropped collection stay for an hour.

    The number of such entries is limited, so that memory stays bounded however many collections are
    dropped.
    """
    monkeypatch.setattr("mnc.telemetry.metrics._MAX_KEPT", 120)
    lanes = LaneTelemetries(metrics := Metrics())
    with capture_logs():
        for number in range(150):
            _retire_with_an_alarm(lifecycles, lanes, f"tenant_{number}")
    assert exposed(metrics).count("mnc_events_incomplete_total{") == 120
    assert '"tenant_149"' in exposed(metrics)


_LOST = high_water_mark(ClusterTime(1_700_000_000, 1))
_FOUND = high_water_mark(ClusterTime(1_700_000_090, 1))


def _count(metrics, collection):
    name = "mnc_positions_renewed_total"
    return exposed_value(metrics, name, database="shop", collection=collection)


@pytest.mark.parametrize("by", ["lane", "discovery"])
def test_skipping_lost_changes_is_logged_and_counted_per_collection(by):
    """When mnc skips changes that have left the oplog, it logs the period and counts the gap.

    The report is the same for a lane whose position was lost, and for a new collection that was
    found by a glob only after its first changes had left the oplog.
    """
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


def test_a_gap_in_collection_discovery_is_logged_and_counted():
    """The change stream that finds new collections for globs has fallen out of the oplog window.

    Collections that were created and dropped in the skipped period are missed. The gap concerns the
    whole database, so the metric's `collection` label is empty.
    """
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


def test_recent_events_are_counted_in_ten_second_intervals():
    """A collection's event history has one count per ten seconds, and gives its rate per second."""
    recent = RecentEvents()
    for second in range(1000, 1020):
        recent.add(3, second)
    seen = recent.at(1020)
    assert list(seen.counts) == [0] * 28 + [30, 30]
    assert seen.per_s == 3


def test_recent_event_counts_expire_after_five_minutes():
    """Memory stays bounded for a busy collection, and an idle collection's counts drop to zero."""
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
async def test_lag_grows_while_a_collection_is_paused_or_restarting(lane, lifecycle, state):
    """Reporting the latency of the last event would make the collection look healthy."""
    lane.published([event(1).replace(committed_at_s=time.time())], ack_s=0.1)
    lifecycle.stays_at(ResumeToken.before(int(time.time()) - 15))
    lifecycle.enter(state)
    assert lane.status()["lag_s"] >= 15


@virtual_time
async def test_the_status_shows_the_latest_checkpoint_error(lane):
    lane.lifecycle.checkpoint_failed(NatsUnavailableError("timed out"))
    lane.lifecycle.checkpoint_failed(SourceRefusedError("denied"))
    assert lane.status()["checkpoint_error"] == "denied"


@virtual_time
async def test_lag_is_measured_by_the_clock_of_mongodb(lane, lifecycle):
    """A paused collection's lag is MongoDB's current time minus the time of its position.

    The local clock may be skewed, and would give a lag that contradicts the health check for high
    lag.
    """
    lifecycle.stays_at(ResumeToken.before(1000))
    lifecycle.enter(Paused())
    assert lane.status(mongo_now_s=1090)["lag_s"] == pytest.approx(90, abs=1)
