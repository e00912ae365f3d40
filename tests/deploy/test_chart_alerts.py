"""The alerts of several Helm releases, in one Prometheus."""

import pytest
from tests.deploy.charts import templated
from tests.support.alert_cases import (
    CASES,
    FIRES,
    HEALTHY,
    INSTANCE,
    SILENT,
    WANTED_SINKS,
    Connector,
    assert_each_alert_fires,
)
from tests.support.promtool import alert_test, evaluate

pytestmark = pytest.mark.slow

_SINK = {"enabled": True, "collections": ["users"]}


def _installed(folder, namespace, release, **values):
    """Return a release's connector, as the Prometheus operator labels it, and its rules."""
    values = {"monitoring": {"enabled": True}, "postgresSink": _SINK} | values
    manifests = templated(values, folder, "--namespace", namespace, release=release)
    by_kind = {manifest["kind"]: manifest for manifest in manifests if manifest}
    connector = Connector(namespace, by_kind["Service"]["metadata"]["name"])
    return connector, by_kind["PrometheusRule"]["spec"]["groups"]


def test_each_alert_of_a_release_fires_beside_healthy_releases(tmp_path):
    """One of them is in the same namespace, and one has the same name in another."""
    shop, rules = _installed(tmp_path, "production", "app", fullnameOverride="shop")
    others = [Connector("production", "copies"), Connector("staging", "shop")]
    assert_each_alert_fires(shop, others, rules, tmp_path)


@pytest.mark.parametrize("values", [{}, {"nameOverride": "cdc"}], ids=str)
def test_a_release_that_is_never_scraped_fires_beside_a_healthy_one(values, tmp_path):
    """The release's rules know that their connector exists, without any target or pod."""
    shop, rules = _installed(tmp_path, "production", "shop", **values)
    other = Connector("production", "copies").exports(HEALTHY)
    named = f'{{alertname="MncAllInstancesDown", namespace="production", service="{shop.service}"}}'
    missing = alert_test("MncAllInstancesDown", FIRES, "it has no targets", "5m", other)
    missing["promql_expr_test"][0] |= {
        "expr": 'count by (alertname, namespace, service) (ALERTS{alertstate="firing"})',
        "exp_samples": [{"labels": named, "value": 1}],
    }
    healthy = alert_test(".+", SILENT, "it is scraped", "5m", other | shop.exports(HEALTHY))
    evaluate([missing, healthy], tmp_path, rules)


@pytest.mark.nightly
def test_no_alert_of_a_release_fires_for_another_connector(tmp_path):
    """That includes a release that is uninstalled, whose targets vanish."""
    shop, rules = _installed(tmp_path, "production", "shop")
    others = [Connector("preview", "shop"), Connector("production", "shop-eu")]
    for alert, cases in CASES.items():
        tests = [
            alert_test(alert, SILENT, about, at, shop.exports(HEALTHY) | other.exports(series))
            for fires, about, at, series in cases
            for other in others
            if fires
        ]
        own = [rule for rule in rules[0]["rules"] if rule["alert"] == alert]
        evaluate(tests, tmp_path, [{"name": alert, "rules": own}])


@pytest.mark.parametrize(
    ("values", "alert"),
    [
        ({"replicas": 0}, "MncAllInstancesDown"),
        ({"postgresSink": _SINK | {"replicas": 0}}, "MncPostgresAllSinksDown"),
        ({"postgresSink": {"enabled": False}}, "MncPostgresAllSinksDown"),
    ],
)
def test_a_workload_that_the_values_stop_pages_nobody(values, alert, tmp_path):
    _, rules = _installed(tmp_path, "production", "shop", **values)
    both = {"MncAllInstancesDown", "MncPostgresAllSinksDown"}
    assert both - {rule["alert"] for rule in rules[0]["rules"]} == {alert}


def test_a_working_sink_pages_nobody_if_it_is_not_scraped_or_has_a_long_name(tmp_path):
    """Kubernetes shortens the names of pods, which must not look like a sink without pods."""
    long, rules = _installed(tmp_path, "production", "x" * 48)
    wanted = WANTED_SINKS % "mnc-postgres-sink"
    available = wanted.replace("spec_replicas", "status_replicas_available")
    pod = f"{long.service}-postgres-sink"[:58] + "abcde"
    shortened = {f'up{{job="mnc-postgres-sink", namespace="production", pod="{pod}"}}': "1x40"}
    cases = [
        (SILENT, "its pod answers", shortened | long.exports({wanted: "1x40"})),
        (SILENT, "it isn't scraped", long.exports({wanted: "2x40", available: "2x40"})),
        (FIRES, "no pod works", long.exports({wanted: "2x40", available: "0x40"})),
    ]
    alert = "MncPostgresAllSinksDown"
    evaluate([alert_test(alert, *it[:2], "5m", it[2]) for it in cases], tmp_path, rules)


@pytest.mark.nightly
def test_dead_letters_are_announced_once_whatever_scrapes_are_missed(tmp_path):
    """Each case has the samples of `up` and of the counter. A gap begins in minute 30."""
    shop, rules = _installed(tmp_path, "production", "shop")
    cases = [
        (SILENT, "a scrape failed", "40m", "1x119 0 1x99", "3x119 stale 3x99"),
        (SILENT, "Prometheus was down", "155m", "1x119 _x480 1x99", "3x119 _x480 3x99"),
        (FIRES, "one came meanwhile", "155m", "1x119 _x480 1x99", "3x119 _x480 4x99"),
        (FIRES, "the first came meanwhile", "40m", "1x119 0 1x99", "_x121 1x99"),
        (FIRES, "as many after a restart", "55m", "1x119 0 1x199", "1x119 stale _x80 1x99"),
    ]
    names = (f"up{{{INSTANCE}}}", f"mnc_events_dead_lettered_total{{{INSTANCE}}}")
    tests = [
        alert_test("MncDeadLetters", *it[:3], shop.exports(dict(zip(names, it[3:], strict=True))))
        for it in cases
    ]
    evaluate(tests, tmp_path, rules)
