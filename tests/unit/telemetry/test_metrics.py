"""The metrics' names and labels, which dashboards and alerts rely on."""

import re

import prometheus_client as client
from prometheus_client import CollectorRegistry, generate_latest
from tests.fakes.values import ns
from tests.support.exercised_metrics import exercised_metrics, sample_batch
from tests.support.exposed import exposed, exposed_value

from mnc.lifecycle import Lifecycles, Starting
from mnc.telemetry.exposition import Family, ProcessHistogram, collection_labels
from mnc.telemetry.lane import LaneTelemetries
from mnc.telemetry.metrics import Metrics


def test_the_activity_of_a_collection_is_recorded_in_its_own_series():
    """Each series is labelled with the database and the collection."""
    metrics = exercised_metrics()
    lane = {"database": "test", "collection": "users"}
    lack = {"field": "fullDocument", "reason": "missing"}
    expected = {
        "events_captured_total": 3,
        "published_bytes_total": sample_batch().size_bytes,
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
    shown = exposed(exercised_metrics())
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
