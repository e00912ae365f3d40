"""The alerts of several Helm releases, in one Prometheus."""

import pytest
from tests.deploy.charts import templated
from tests.support.alert_cases import (
    FIRES,
    HEALTHY,
    SILENT,
    WANTED_SINKS,
    Connector,
    assert_each_alert_fires,
    sinks,
)
from tests.support.promtool import alert_test, evaluate

pytestmark = pytest.mark.slow


def _installed(folder, namespace, release, **values):
    """Return a release's connector, as the Prometheus operator labels it, and its rules."""
    values["monitoring"] = {"enabled": True}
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


def test_a_release_covers_sinks_that_it_did_not_deploy_and_its_own_with_a_long_name(tmp_path):
    """Kubernetes shortens the names of pods, which must not look like a sink without pods."""
    long, rules = _installed(tmp_path, "production", "x" * 48)
    pod = f"{long.service}-postgres-sink"[:58] + "abcde"
    shortened = {f'up{{job="mnc-postgres-sink", namespace="production", pod="{pod}"}}': "1x40"}
    shortened |= long.exports({WANTED_SINKS % "mnc-postgres-sink": "1x40"})
    outside = Connector("", "").exports(sinks(a="0x40"))
    kustomized = Connector("analytics", "mnc").exports(sinks(a="0x40"))
    tests = [
        alert_test("MncPostgresAllSinksDown", FIRES, "Kustomize's sink is down", "5m", kustomized),
        alert_test("MncPostgresAllSinksDown", SILENT, "its pod answers", "5m", shortened),
        alert_test("MncPostgresAllSinksDown", FIRES, "a systemd service is down", "5m", outside),
    ]
    evaluate(tests, tmp_path, rules)
