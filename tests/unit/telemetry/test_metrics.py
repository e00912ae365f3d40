"""The metrics' names and labels, which dashboards and alerts rely on."""

import re

import prometheus_client as client
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from tests.fakes.values import NAMESPACE, event, events, ns, worker_status
from tests.support.exposed import exposed, exposed_value

from mnc.cluster.status import ClusterTelemetry
from mnc.encode.dead_letter import dead_letter
from mnc.errors import NatsUnavailableError, PayloadTooLargeError
from mnc.lifecycle import Capturing, Lifecycle, Lifecycles, Starting
from mnc.model import StreamSeq
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.problems import Kind
from mnc.telemetry.exposition import Family, ProcessHistogram, collection_labels
from mnc.telemetry.lane import LaneTelemetries, LaneTelemetry
from mnc.telemetry.metrics import Metrics

_LANE = {"database", "collection"}


_INTERFACE = {
    "mnc_build": ("gauge", {"version"}),
    "mnc_events_dropped_by_query": ("counter", _LANE),
    "mnc_lane_filters": ("gauge", {*_LANE, "setting"}),
    "mnc_events_captured": ("counter", _LANE),
    "mnc_events_published": ("counter", {*_LANE, "operation"}),
    "mnc_events_dead_lettered": ("counter", {*_LANE, "kind"}),
    "mnc_published_bytes": ("counter", _LANE),
    "mnc_events_recovered": ("counter", _LANE),
    "mnc_checkpoints_written": ("counter", _LANE),
    "mnc_events_checkpointed": ("counter", _LANE),
    "mnc_batch_events": ("histogram", set()),
    "mnc_batch_bytes": ("histogram", set()),
    "mnc_ack_seconds": ("histogram", _LANE),
    "mnc_lag_seconds": ("histogram", _LANE),
    "mnc_lane_restarts": ("counter", _LANE),
    "mnc_positions_renewed": ("counter", _LANE),
    "mnc_errors": ("counter", {*_LANE, "kind"}),
    "mnc_snapshot_documents": ("gauge", _LANE),
    "mnc_snapshot_estimated_documents": ("gauge", _LANE),
    "mnc_lane_capturing": ("gauge", _LANE),
    "mnc_lane_paused": ("gauge", _LANE),
    "mnc_lane_detachments": ("counter", _LANE),
    "mnc_lane_inflight_bytes": ("gauge", _LANE),
    "mnc_stalled_seconds": ("gauge", _LANE),
    "mnc_events_untold": ("counter", {*_LANE, "operation"}),
    "mnc_events_incomplete": ("counter", {*_LANE, "field", "reason"}),
    "mnc_capture_waits_seconds": ("counter", _LANE),
    "mnc_inflight_bytes": ("gauge", set()),
    "mnc_inflight_limit_bytes": ("gauge", set()),
    "mnc_publish_mode": ("gauge", {"stream", "mode"}),
    "mnc_stream_bytes": ("gauge", {"stream"}),
    "mnc_stream_payload_bytes": ("gauge", {"stream"}),
    "mnc_stream_subjects": ("gauge", {"stream"}),
    "mnc_consumer_backlog_messages": ("gauge", {"stream", "consumer"}),
    "mnc_consumer_time_left_seconds": ("gauge", {"stream", "consumer"}),
    "mnc_oplog_time_left_seconds": ("gauge", {"database", "collection"}),
    "mnc_problem_subjects": ("gauge", {"code", "severity", "subject"}),
    "mnc_worker_backlog_messages": ("gauge", {"stream", "worker"}),
    "mnc_worker_oldest_change_age_seconds": ("gauge", {"stream", "worker"}),
    "mnc_worker_failing_changes": ("gauge", {"stream", "worker"}),
    "mnc_worker_outage_suspected": ("gauge", {"stream", "worker"}),
    "mnc_worker_given_up_changes": ("gauge", {"stream", "worker"}),
    "mnc_worker_state": ("gauge", {"stream", "worker", "collections", "state"}),
    "mnc_problems": ("gauge", {"code", "severity"}),
    "mnc_stream_oldest_event_age_seconds": ("gauge", {"stream"}),
    "mnc_stream_full_in_seconds": ("gauge", {"stream"}),
    "mnc_event_loop_stall_seconds": ("histogram", set()),
    "mnc_raft_term": ("gauge", set()),
    "mnc_raft_commit_index": ("gauge", set()),
    "mnc_raft_role": ("gauge", {"role"}),
    "mnc_raft_is_leader": ("gauge", set()),
    "mnc_raft_elections": ("counter", set()),
    "mnc_cluster_members": ("gauge", {"kind"}),
    "mnc_cluster_owned_collections": ("gauge", set()),
    "mnc_cluster_moves": ("counter", {"direction"}),
}
"""A change here needs an entry in the changelog."""


def _batch():
    batch = [*events(1, 2), dead_letter(event(3), PayloadTooLargeError("large"), subject="")]
    return Batch(
        events=batch,
        collection="users",
        marker=Marker(position=Position(token=batch[-1].token)),
        expected_seq=StreamSeq(0),
    )


def _exercised():
    """Return metrics in which every labelled metric has at least one series."""
    metrics = Metrics()
    metrics.watch_budget(lambda: 5.0, limit_bytes=100)
    metrics.publish_mode.labels("cs", "atomic").set_function(lambda: False)
    metrics.publish_mode.labels("cs", "chained").set_function(lambda: True)
    usage = {"bytes": 9, "payload_bytes": 0, "oldest_event_age_s": None, "full_in_s": None}
    usage["consumers"] = [{"name": "mailer", "backlog": 1, "time_left_s": None}]
    reported = {"failing_changes": 1, "suspects_outage": False, "given_up_changes": 0}
    usage["workers"] = [worker_status("mailer", "users") | reported]
    metrics.problems.read_subjects = lambda: [(Kind.CONSUMER_STUCK, "mailer")]
    metrics.read_times_left = lambda: [(NAMESPACE, 60.0)]
    metrics.streams.read = lambda: [{"stream": "cs", **usage}]
    ClusterTelemetry(metrics.registry)
    lifecycle = Lifecycle(NAMESPACE)
    lane = LaneTelemetry(lifecycle, metrics)
    lifecycle.enter(Capturing())
    lane.show_filters({"MONGO_QUERY": "{}"})
    lane.captured(3)
    lane.waited(0.5)
    lane.lifecycle.untold("drop", 1)
    lane.incomplete("fullDocument", "missing", 2)
    lane.detached()
    lane.watch_inflight(lambda: 7.0)
    lane.published(_batch().events, ack_s=0.01)
    lane.lifecycle.checkpointed()
    lane.lifecycle.checkpoint_failed(NatsUnavailableError("away"))
    return metrics


def test_metric_names_types_and_labels_are_stable():
    """Users' dashboards and alerts would break if these changed."""
    shown = {}
    for family in text_string_to_metric_families(exposed(_exercised())):
        if family.name.startswith("mnc_") and not family.name.endswith("_created"):
            labels = {name for sample in family.samples for name in sample.labels} - {"le"}
            shown[family.name.removesuffix("_info")] = (family.type, labels)
    assert shown == _INTERFACE


def test_the_activity_of_a_collection_is_recorded_in_its_own_series():
    """Each series is labelled with the database and the collection."""
    metrics = _exercised()
    lane = {"database": "test", "collection": "users"}
    lack = {"field": "fullDocument", "reason": "missing"}
    expected = {
        "events_captured_total": 3,
        "published_bytes_total": _batch().size_bytes,
        "events_checkpointed_total": 3,
        "checkpoints_written_total": 1,
        "ack_seconds_count": 1,
        "lag_seconds_count": 1,
        "lane_capturing": 1,
        "capture_waits_seconds_total": 0.5,
        "lane_detachments_total": 1,
        "lane_inflight_bytes": 7,
    }
    assert {name: exposed_value(metrics, f"mnc_{name}", **lane) for name in expected} == expected
    for name, count, labels in (
        ("events_published_total", 3, {"operation": "insert"}),
        ("events_dead_lettered_total", 1, {"kind": "payload_too_large"}),
        ("events_incomplete_total", 2, lack),
        ("errors_total", 1, {"kind": "sink_unavailable"}),
    ):
        assert exposed_value(metrics, f"mnc_{name}", **labels, **lane) == count


def test_the_publishing_mode_and_the_byte_budget_are_exported():
    """Metrics show how each stream is written, and how much memory unpublished events take.

    `mnc_publish_mode` has a series for each way of writing, such as atomic batches, and is 1 only
    for the one in use. `mnc_inflight_bytes` is exported together with its limit.
    """
    shown = exposed(_exercised())
    assert 'mnc_publish_mode{mode="chained",stream="cs"} 1.0' in shown
    assert 'mnc_publish_mode{mode="atomic",stream="cs"} 0.0' in shown
    assert "mnc_inflight_bytes 5.0" in shown
    assert "mnc_inflight_limit_bytes 100.0" in shown


def test_a_large_scrape_is_rendered_in_small_pieces():
    """The metrics of 1,000 collections are rendered 500 lines at a time, so other tasks can run."""
    metrics = Metrics()
    lanes, telemetries = Lifecycles(), LaneTelemetries(metrics)
    for number in range(1000):
        telemetries.open(lifecycle := lanes.open(ns(f"collection_{number}")))
        lifecycle.enter(Starting())
    lines = [piece.count(b"\n") for piece in metrics.exposition()]
    assert sum(lines) > 50_000
    assert max(lines) <= 500


_NAMES = [("shop", "users"), ("shop", 'a "quoted" \\ name\nof two lines'), ("crm", "größen")]


_VALUES = (0, 0.0005, 0.1, 1, 3, 12_345_678, 1e22, 0.1 + 0.2)


def _text(family):
    return "".join(family.text())


def _without_times(text):
    return re.sub(r"(_created\{.*\}) \S+", r"\1", text)


def test_the_custom_histogram_renders_the_same_text_as_prometheus_client():
    theirs, ours, bounds = CollectorRegistry(), CollectorRegistry(), (0.001, 1, 4**12)
    histogram = ProcessHistogram("mnc_a", "Spreads.", bounds)
    ours.register(histogram)
    for it in histogram, client.Histogram("mnc_a", "Spreads.", buckets=bounds, registry=theirs):
        for value in _VALUES:
            it.observe(value)
    texts = [
        re.sub(rb"(?m)^(mnc_a_created) .*", rb"\1", generate_latest(it)) for it in (ours, theirs)
    ]
    assert texts[0] == texts[1]


def test_per_collection_metrics_render_the_same_text_as_prometheus_client():
    """The output of mnc's own metric classes differs only in the `_created` timestamps."""
    registry = CollectorRegistry()
    labels, bounds = ("database", "collection"), (0.001, 0.1, 1, 7200)
    theirs = (
        client.Counter("mnc_a", "Counts.", (*labels, "kind"), registry=registry),
        client.Gauge("mnc_b", "Is.", labels, registry=registry),
        client.Gauge("mnc_c", "Is asked.", labels, registry=registry),
        client.Histogram("mnc_d", "Spreads.", labels, buckets=bounds, registry=registry),
        client.Counter("mnc_e", "Has no series.", labels, registry=registry),
    )
    ours = (
        Family("counter", "mnc_a", "Counts.", "kind"),
        Family("gauge", "mnc_b", "Is."),
        Family("gauge", "mnc_c", "Is asked."),
        Family("histogram", "mnc_d", "Spreads.", bounds=bounds),
        Family("counter", "mnc_e", "Has no series."),
    )

    def series_of(metric, database, collection, *more):
        if isinstance(metric, Family):
            return metric.of(collection_labels(database, collection), *more)
        return metric.labels(database, collection, *more)

    for counter, gauge, asked, histogram, _ in (theirs, ours):
        for name in _NAMES:
            series_of(asked, *name).set_function(lambda: 7)
            for value in _VALUES:
                series_of(counter, *name, str(value)).inc(value)
                series_of(gauge, *name).set(value)
                series_of(histogram, *name).observe(value)
    text = "".join(map(_text, ours))
    assert _without_times(text) == _without_times(generate_latest(registry).decode())
    assert len(re.findall(r"_created\{.*\} 1\.\d+e\+09\n", text)) == 27
