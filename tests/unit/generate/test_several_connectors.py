"""One Prometheus has the shipped alerts, and scrapes several connectors."""

import pytest
from generate.monitoring.alerts import groups
from tests.support.alert_cases import (
    FIRES,
    HEALTHY,
    READY,
    SILENT,
    WANTED_SINKS,
    Connector,
    assert_each_alert_fires,
    with_labels,
)
from tests.support.promtool import alert_test, evaluate

_PRODUCTION, _COPIES = Connector("production", "mnc"), Connector("production", "copies")
_STAGING = Connector("staging", "mnc")

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "connectors",
    [(_PRODUCTION, _COPIES, _STAGING), (Connector("", "mnc"), Connector("", "copies"))],
    ids=["in its namespace and in another", "outside Kubernetes"],
)
def test_every_alert_names_its_connector_beside_healthy_ones(connectors, tmp_path):
    """Connectors with the same collections, streams, workers and tables hide nothing."""
    subject, *healthy = connectors
    assert_each_alert_fires(subject, healthy, groups(), tmp_path)


def test_a_connectors_alert_hides_no_alert_of_another(tmp_path):
    """The subjects of one connector's problem, or its pause, say nothing about another's."""
    problem, lane = 'code="any", severity="critical"', 'database="shop", collection="users"'
    first = with_labels(f'{problem}, subject="users"', problem_subjects="1x40")
    first |= with_labels(lane, lane_capturing="0x40", lane_paused="1x40")
    second = with_labels(problem, problems="1x40") | with_labels(lane, lane_capturing="0x40")
    series = _PRODUCTION.exports(first) | _COPIES.exports(second)
    problems = alert_test("MncCriticalProblem", FIRES, "both have it", "5m", series)
    problems["promql_expr_test"][0]["exp_samples"][0]["value"] = 2
    stopped = alert_test("MncCollectionStopped", FIRES, "only one is paused", "5m", series)
    evaluate([problems, stopped], tmp_path)


def test_outages_fire_with_any_scrape_configuration(tmp_path):
    """Targets may have no labels at all, and a connector may have any name."""
    staging = _STAGING.exports(HEALTHY)
    plain, unready = 'up{job="mnc", instance="a"}', {READY % "mnc-0": "0x40"}
    leaders = {'mnc_raft_is_leader{job="mnc"}': "1x40", 'mnc_raft_is_leader{job="audit"}': "0x40"}
    down = "MncAllInstancesDown"
    cases = [
        (down, "nothing was ever scraped", "5m", {'up{job="other"}': "1x40"}),
        (down, "the only connector vanished long ago", "70m", {plain: "1x4 stale"}),
        (down, "one without labels is down", "5m", staging | {plain: "0x40"}),
        (down, "one without labels has vanished", "5m", staging | {plain: "1x4 stale"}),
        ("MncNoLeader", "each has its own job", "5m", leaders),
        ("MncInstanceNotReady", "another name", "8m", _COPIES.exports(HEALTHY | unready)),
    ]
    evaluate([alert_test(alert, FIRES, *case) for alert, *case in cases], tmp_path)


def test_healthy_connectors_fire_nothing_with_any_scrape_configuration(tmp_path):
    """Nor does a connector that isn't scraped, or that was removed more than an hour ago."""
    staging, production = _STAGING.exports(HEALTHY), _PRODUCTION.exports(HEALTHY)
    stateful_set = {name: values for name, values in production.items() if "statefulset" in name}
    without_service = {
        'up{job="mnc", namespace="production", pod="mnc-0"}': "1x40",
        'up{job="mnc-postgres-sink", namespace="production", instance="a"}': "1x40",
    } | _PRODUCTION.exports({WANTED_SINKS % "mnc-postgres-sink": "1x40"})
    labelled_later = {}
    for job in ("mnc", "mnc-postgres-sink"):
        labelled_later[f'up{{job="{job}", instance="a"}}'] = "1x4 stale"
        labelled_later[f'up{{job="{job}", instance="a", service="shop"}}'] = "_x5 1x40"
    removed = _PRODUCTION.exports({'up{job="mnc", pod="mnc-0"}': "1x4 stale"})
    cases = [
        ("all are healthy", "40m", staging | production | _COPIES.exports(HEALTHY)),
        ("one isn't scraped", "5m", staging | stateful_set),
        ("pods are scraped without their Service", "5m", without_service | stateful_set),
        ("the label `service` is added", "5m", labelled_later),
        ("one was removed", "65m", staging | removed),
    ]
    evaluate([alert_test(".+", SILENT, *case) for case in cases], tmp_path)
