"""With HTTP_METRICS=problems, /metrics has totals, and the collections that have a problem.

`tests/unit/generate/test_alerts.py` evaluates the alerts on these metrics.
"""

import random
from itertools import islice

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families
from tests.fakes.reporting import Instance
from tests.fakes.virtual_time import virtual_time
from tests.support.exposed import exposed

from mnc.telemetry.lane import DiscoveryTelemetry
from mnc.telemetry.metrics import KEPT_S


def _scrape(instance):
    """Return the values of the per-collection metrics, by metric and collection."""
    found = {}
    for family in text_string_to_metric_families(exposed(instance.metrics)):
        for it in family.samples:
            if "collection" in it.labels and "le" not in it.labels:
                found.setdefault(it.name, {})[it.labels["collection"]] = it.value
    return found


def _named(scrape):
    return {name for values in scrape.values() for name in values} - {""}


@virtual_time
async def test_healthy_collections_only_appear_in_totals():
    """With HTTP_METRICS=problems, neither healthy collections nor their databases add series."""
    instance = Instance(is_reduced=True)
    for number in range(30):
        DiscoveryTelemetry(f"tenant_{number}", instance.metrics)
        lane = instance.open(f"users_{number}")
        lane.publish()
        lane.held_bytes = 10
    scrape = _scrape(instance)
    assert "tenant_" not in exposed(instance.metrics)
    assert _named(scrape) == set()
    for name in ("events_published_total", "lag_seconds_count", "lane_capturing"):
        assert scrape[f"mnc_{name}"] == {"": 30}
    assert scrape["mnc_lane_inflight_bytes"] == {"": 300}


@virtual_time
async def test_a_collection_has_its_own_series_only_while_it_has_a_problem():
    """With HTTP_METRICS=problems, a lagging or paused collection gets its own Prometheus series.

    A counter in such a new series is first exported as 0, because Prometheus' `rate()` would
    otherwise miss its first increase.
    """
    instance = Instance(is_reduced=True)
    late, paused, _ = map(instance.open, ["late", "paused", "healthy"])
    late.publish()
    assert _scrape(instance)["mnc_lag_seconds_count"] == {"": 1}
    late.publish(lag_s=100)
    paused.pause()
    assert _scrape(instance)["mnc_lag_seconds_count"] == {"": 1, "late": 0}
    scrape = _scrape(instance)
    assert scrape["mnc_lag_seconds_count"] == {"": 1, "late": 1}
    assert scrape["mnc_lane_paused"] == {"": 0, "paused": 1}
    assert scrape["mnc_lane_capturing"] == {"": 2, "paused": 0}
    paused.close(is_retired=False)
    await trio.sleep(301)
    assert _named(_scrape(instance)) == set()


@virtual_time
async def test_the_output_is_bounded_if_every_collection_has_every_problem(monkeypatch):
    """With HTTP_METRICS=problems, the number of collections with their own series is capped.

    Otherwise a NATS outage, which affects every collection, would flood Prometheus just when it is
    needed.
    """
    monkeypatch.setattr("mnc.telemetry.reduced_metrics.MAX_NAMED", 5)
    lines = []
    for collections in (10, 500):
        instance = Instance(is_reduced=True)
        lanes = [instance.open(f"tenant_{number}") for number in range(collections)]
        for lane in lanes:
            lane.publish(lag_s=100)
            lane.publish_dead_letter()
            lane.fail()
            lane.held_bytes = 900
        for _ in range(4):
            scrape = _scrape(instance)
            await trio.sleep(60)
        assert len(_named(scrape)) == 5
        assert scrape["mnc_stalled_seconds"][""] == 180
        assert sum(scrape["mnc_errors_total"].values()) == collections
        lines.append(exposed(instance.metrics).count("\n"))
    assert lines[0] == lines[1]


@pytest.mark.parametrize("is_scraped_first", [False, True])
@virtual_time
async def test_the_dead_letter_counter_of_a_dropped_collection_is_kept_for_an_hour(
    is_scraped_first,
):
    """The dead letter alert must still be able to fire and to name the dropped collection."""
    instance = Instance(is_reduced=True)
    lane = instance.open("users")
    lane.publish_dead_letter()
    if is_scraped_first:
        _scrape(instance)
    lane.close(is_retired=True)
    await trio.sleep(KEPT_S - 1)
    assert _scrape(instance)["mnc_events_dead_lettered_total"] == {"users": 1}
    await trio.sleep(2)
    assert _named(_scrape(instance)) == set()


@pytest.mark.parametrize("seed", range(3))
@virtual_time
async def test_every_published_batch_is_counted_in_exactly_one_series(seed, monkeypatch):
    """A batch is counted either in its collection's own series or in a shared total, never in both.

    With HTTP_METRICS=problems, only collections with a problem get their own Prometheus series, and
    the others are summed. No count is lost or duplicated when a collection moves between the two,
    is reassigned or dropped, or when a scrape is aborted.
    """
    monkeypatch.setattr("mnc.telemetry.reduced_metrics.MAX_NAMED", 2)
    choose, instance = random.Random(seed), Instance(is_reduced=True)
    lanes, batches, increase, before = {}, 0, 0, {}

    def scrape():
        nonlocal increase, before
        counts = _scrape(instance)["mnc_lag_seconds_count"]
        for name, count in counts.items():
            assert count >= before.get(name, 0)
            increase += count - before.get(name, 0)
        before = counts

    for _ in range(40):
        for name in choose.sample("abcdef", 3):
            if name not in lanes:
                lanes[name] = instance.open(name)
            lanes[name].publish(lag_s=choose.choice([0, 0, 0, 0, 100]))
            batches += 1
            if choose.random() < 0.2:
                lanes.pop(name).close(is_retired=choose.random() < 0.5)
        if choose.random() < 0.3:
            list(islice(instance.metrics.exposition(), choose.randrange(30)))
        scrape()
        await trio.sleep(choose.choice([15, 200]))
    scrape()
    assert increase == batches


@virtual_time
async def test_filters_are_totals_of_the_present_collections():
    instance = Instance(is_reduced=True)
    for name in ("users", "orders"):
        instance.open(name)
    for lane in instance.telemetries.current():
        lane.show_filters({"MONGO_QUERY": "{}"})
        lane.dropped(3)
    assert _scrape(instance)["mnc_lane_filters"] == {"": 2}
    instance.telemetries.close(lane.lifecycle.namespace)
    assert _scrape(instance)["mnc_lane_filters"] == {"": 1}
    assert _scrape(instance)["mnc_events_dropped_by_query_total"] == {"": 6}
