"""Alerts use existing metrics, and each has a runbook."""

import re
from pathlib import Path

import promql_parser
import pytest
import trio
import yaml
from generate.monitoring.alerts import ALERTS, RUNBOOKS, groups
from generate.monitoring.dashboard import dashboard
from tests.fakes.reporting import Instance
from tests.fakes.virtual_time import virtual_time
from tests.support.alert_cases import (
    CASES,
    INSTANCE,
    READY,
    SILENT,
    WANTED_SINKS,
    sinks,
    with_labels,
)
from tests.support.exposed import exposed
from tests.support.manual import code_blocks
from tests.support.promtool import alert_test, evaluate

from mnc.cluster.status import ClusterTelemetry
from mnc.telemetry.metrics import Metrics

_ROOT = Path(__file__).parents[3]
_PAGE = (_ROOT / RUNBOOKS).read_text()

_OF_OTHERS = {
    "kube_deployment_spec_replicas",
    "kube_deployment_status_replicas_available",
    "kube_pod_status_ready",
    "kube_statefulset_replicas",
    "kube_statefulset_status_replicas_ready",
    "up",
}
"""Metrics that alerts use from kube-state-metrics and from Prometheus itself."""

_each = pytest.mark.parametrize("alert", ALERTS, ids=lambda alert: alert.name)


@_each
def test_each_alert_expression_is_valid_promql(alert):
    """One wrong rule would keep Prometheus from loading the file."""
    promql_parser.parse(alert.expr)


@_each
def test_an_alert_uses_existing_metrics(alert):
    """An alert on an unknown metric would never fire.

    The metrics of the Postgres sink are checked in tests/deploy.
    """
    metrics = Metrics()
    ClusterTelemetry(metrics.registry)
    shown = exposed(metrics)
    names = set(re.findall(r"^# TYPE (\w+) ", shown, re.MULTILINE)) | _OF_OTHERS
    used = re.findall(r"\b(?:mnc|kube|up)(?:_\w+)?\b(?![\"|-])", alert.expr)
    assert used
    used = [name for name in used if not name.startswith("mnc_postgres_")]
    assert {re.sub(r"_(bucket|count)$", "", name) for name in used} <= names
    for bound in re.findall(r"(le=\"[^\"]+\")", alert.expr):
        assert bound in shown


@_each
def test_an_alert_has_a_runbook(alert):
    """The runbook is a section of docs/runbooks.md with the alert's name and severity."""
    assert alert.summary
    assert alert.description.endswith(".")
    assert _section(alert.name).strip().startswith(f"*{alert.severity.capitalize()}.*")


def test_runbooks_and_alerts_correspond_one_to_one():
    """Alert names are unique, each alert links to its runbook, and no runbook is orphaned."""
    names = [alert.name for alert in ALERTS]
    assert re.findall(r"^### (Mnc\w+)$", _PAGE, re.MULTILINE) == names
    assert len(set(names)) == len(names)
    (group,) = groups()
    for rule in yaml.safe_load(yaml.safe_dump(group["rules"])):
        assert rule["annotations"]["runbook_url"] == f"docs/runbooks.md#{rule['alert'].lower()}"


@_each
def test_each_alert_has_a_firing_and_a_non_firing_test_case(alert):
    """A new alert can't be added without scenarios for promtool to evaluate."""
    assert {fires for fires, *_ in CASES[alert.name]} == {True, False}


def test_alerts_fire_when_they_should(tmp_path):
    """`promtool` evaluates the rules against firing and non-firing scenarios for each alert."""
    cases = [alert_test(alert, *case) for alert, cases in CASES.items() for case in cases]
    evaluate(cases, tmp_path)


def test_mnc_and_the_sink_do_not_fire_each_others_alerts(tmp_path):
    """Users without the Postgres sink get no sink alerts, and a failed sink fires no mnc alert."""
    of_mnc = "|".join(alert.name for alert in ALERTS if not alert.name.startswith("MncPostgres"))
    mnc = {f"up{{{INSTANCE}}}": "1x400"}
    database = {WANTED_SINKS % "mnc-postgres": "1x400", 'up{job="mnc-postgres"}': "0x400"}
    broken_sink = sinks(a="0x400") | {READY % "mnc-postgres-sink-5d9c7-24567": "0x400"}
    cases = [
        alert_test("MncPostgres.*", SILENT, "there is no sink", "40m", database),
        alert_test(of_mnc, SILENT, "the sink is down", "40m", mnc | broken_sink),
    ]
    evaluate(cases, tmp_path)


def _stopped(lane, minute):
    if minute == 3:
        lane.fail()


def _paused(lane, minute):
    if minute == 3:
        lane.pause()


def _unstored(lane, minute):
    """Publish for three minutes, hold an event for twelve, and then recover."""
    lane.held_bytes = 900 if 3 <= minute < 15 else 0
    if not lane.held_bytes:
        lane.publish()


def _briefly_unstored(lane, minute):
    lane.held_bytes = 900 if 3 <= minute < 9 else 0
    if minute in (0, 2.75, 9):
        lane.publish()


def _busy(lane, _):
    lane.held_bytes = 900
    lane.publish()


def _lagging(lane, minute):
    lane.publish(lag_s=200 if 3 <= minute < 16 else 0)


def _rarely_active_and_lagging(lane, minute):
    if minute % 3 == 0:
        lane.publish(lag_s=200 if minute else 0)


def _recurring_errors(lane, minute):
    if minute >= 3 and minute % 1 == 0:
        lane.fail_checkpoint()


def _few_errors(lane, minute):
    if minute in (1, 2, 3):
        lane.fail_checkpoint()


def _rare_errors(lane, minute):
    if minute % 3 == 0:
        lane.fail_checkpoint()


def _dead_letters(lane, minute):
    if minute in (3, 20):
        lane.publish_dead_letter()


def _dead_letter_and_drop(lane, minute):
    if minute == 3:
        lane.publish_dead_letter()
        lane.close(is_retired=True)


_BEHAVIOURS = {
    _stopped: "MncCollectionStopped",
    _unstored: "MncNothingStored",
    _lagging: "MncCollectionLags",
    _rarely_active_and_lagging: "MncCollectionLags",
    _recurring_errors: "MncErrors",
    _dead_letters: "MncDeadLetters",
    _dead_letter_and_drop: "MncDeadLetters",
    **dict.fromkeys([_paused, _briefly_unstored, _busy, _few_errors]),
}
"""What a collection does at each scrape, and the alert that it causes."""

_MINUTES = 28


async def _scraped(behaviours, *, is_reduced):
    """Simulate each named collection with its behaviour; return the series for promtool."""
    instance, samples = Instance(is_reduced=is_reduced), {}
    lanes = {name: instance.open(name) for name in behaviours}
    for scrape in range(_MINUTES * 4 + 1):
        for name, behave in behaviours.items():
            behave(lanes[name], scrape / 4)
        for line in exposed(instance.metrics).splitlines():
            series, _, value = line.rpartition(" ")
            if "collection=" in series and not re.match(r"mnc_ack|\w+_created", series):
                samples.setdefault(series, {})[scrape] = value
        await trio.sleep(15)
    return {
        series: " ".join(
            values.get(it, "stale" if it - 1 in values else "_") for it in range(_MINUTES * 4 + 1)
        )
        for series, values in samples.items()
    }


def _firing_test(about, series, expected):
    """Return a test that exactly the `expected` pairs of alert and collection ever fire."""
    ever = f'max_over_time(ALERTS{{alertstate="firing", collection!=""}}[{_MINUTES}m])'
    test = alert_test("", SILENT, about, f"{_MINUTES}m", series)
    test["promql_expr_test"][0] |= {
        "expr": f"max by (alertname, collection) ({ever})",
        "exp_samples": [
            {"labels": f'{{alertname="{alert}", collection="{name}"}}', "value": 1}
            for alert, name in expected
        ],
    }
    return test


def _expect(test, alert, minute, *, count):
    """Add the expectation that `count` instances of an alert are firing at a given minute."""
    test["promql_expr_test"] += [
        {
            "expr": f'count(ALERTS{{alertname="{alert}", alertstate="firing"}}) or vector(0)',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": "{}", "value": count}],
        }
    ]


@pytest.mark.parametrize("is_reduced", [False, True], ids=["all", "problems"])
@virtual_time
async def test_the_same_alerts_fire_with_full_and_reduced_metrics(is_reduced, tmp_path):
    """`promtool` evaluates the alert rules on an instance's metrics, in both HTTP_METRICS modes.

    With HTTP_METRICS=problems, only collections with a problem get their own Prometheus series, and
    the others are summed. The same alerts must fire as when every collection has its own series.
    """
    behaviours = {it.__name__: it for it in _BEHAVIOURS}
    expected = [(alert, it.__name__) for it, alert in _BEHAVIOURS.items() if alert]
    test = _firing_test("one of each", await _scraped(behaviours, is_reduced=is_reduced), expected)
    for alert, counts in {
        "MncCollectionStopped": {4: 0, 5: 1, 28: 1},
        "MncNothingStored": {9: 0, 10: 1, 14: 1, 16: 0},
        "MncCollectionLags": {12: 0, 15: 2, 20: 2, 22: 1},
        "MncErrors": {17: 0, 20: 1},
        "MncDeadLetters": {2: 0, 3: 2, 12: 2, 14: 0, 20: 1},
    }.items():
        for minute, count in counts.items():
            _expect(test, alert, minute, count=count)
    evaluate([test], tmp_path)


@pytest.mark.slow
@virtual_time
async def test_alerts_still_fire_when_failing_collections_exceed_the_series_limit(
    monkeypatch, tmp_path
):
    """If only some failing collections can have their own Prometheus series, those still alert.

    HTTP_METRICS=problems limits the number of such collections. A serious problem (stopped) alerts
    even if minor ones (paused) have used up the limit. Rare errors in several collections don't add
    up to an alert.
    """
    monkeypatch.setattr("mnc.telemetry.reduced_metrics.MAX_NAMED", 2)
    tests = []
    for behave, alert in _BEHAVIOURS.items():
        series = await _scraped(dict.fromkeys("abcde", behave), is_reduced=True)
        tests.append(_firing_test(behave.__name__, series, [(alert, it) for it in "ab" if alert]))
        for other in {*_BEHAVIOURS.values()} - {alert, None}:
            _expect(tests[-1], other, 12, count=0)
    for harmless, behave in {_paused: _stopped, _few_errors: _recurring_errors}.items():
        series = await _scraped(dict.fromkeys("abcde", harmless) | {"z": behave}, is_reduced=True)
        tests.append(_firing_test(harmless.__name__, series, [(_BEHAVIOURS[behave], "z")]))
    series = await _scraped(dict.fromkeys("abcde", _rare_errors), is_reduced=True)
    tests.append(_firing_test("errors that only add up in the total", series, []))
    _expect(tests[-1], "MncErrors", _MINUTES, count=0)
    evaluate(tests, tmp_path)


@virtual_time
async def test_the_dashboard_shows_the_totals_of_all_instances(tmp_path):
    """The Grafana dashboard's queries sum the metrics of two instances.

    With HTTP_METRICS=problems, healthy collections have no series of their own, and appear as one
    line labelled `all others`.
    """
    scraped = await _scraped({"a": _busy, "b": _busy, "c": _stopped}, is_reduced=True)
    series = {
        name.replace("{", f'{{pod="{pod}",'): values
        for name, values in scraped.items()
        for pod in ("mnc-0", "mnc-1")
    }
    panels = {it["title"]: it for it in dashboard()["panels"]}
    others, stopped = '{collection="all others"}', '{collection="c", database="shop"}'
    test = alert_test("", SILENT, "two instances", "10m", series)
    test["promql_expr_test"] = []
    for title, factor, lines in (
        ("Capturing", 1, {others: 4, stopped: 0}),
        ("Events captured", 15, {others: 4}),
    ):
        query = panels[title]["targets"][0]["expr"].replace("$__rate_interval", "5m")
        query = query.replace("$collection", ".*")
        test["promql_expr_test"].append(
            {
                "expr": re.sub(r"\$\w+", "", f"round({query} * {factor})"),
                "eval_time": "10m",
                "exp_samples": [{"labels": labels, "value": it} for labels, it in lines.items()],
            }
        )
    evaluate([test], tmp_path)


def test_a_worker_that_does_not_keep_up_fires_under_each_of_its_codes(tmp_path):
    """A crash loop changes the code every few minutes, and a silence covers only some codes."""

    def problem(code, values, worker="mailer", pod="a"):
        labels = f'code="consumer_{code}", severity="warning", pod="{pod}"'
        named = with_labels(f'{labels}, subject="{worker}"', problem_subjects=values)
        return named | with_labels(labels, problems=values)

    loop = problem("stopped", "1x13 stale _x5 " * 8) | problem("stuck", "_x14 1x1 stale _x3 " * 8)
    change = problem("stopped", "1x80 stale") | problem("stuck", "_x81 1x200")
    tests = []
    for about, series, counts in (
        ("a crash loop", loop, {14: 0, 16: 1, **dict.fromkeys(range(20, 39), 2), 43: 0}),
        ("a nightly worker gets stuck", change, {16: 1, 25: 1, 50: 1}),
        ("two views", problem("slow", "1x99") | problem("stuck", "1x99", pod="b"), {20: 2}),
        ("two workers", problem("slow", "1x99") | problem("slow", "1x99", "other"), {20: 2}),
        ("a long deploy", problem("stopped", "1x40 stale"), {15: 0, 16: 0}),
    ):
        tests.append(alert_test("MncProblem", SILENT, about, "1m", series))
        for minute, count in counts.items():
            _expect(tests[-1], "MncProblem", minute, count=count)
    stuck = 'count(ALERTS{alertstate="firing", code="consumer_stuck"})'
    expected = {"expr": stuck, "eval_time": "40m", "exp_samples": [{"labels": "{}", "value": 1}]}
    tests[1]["promql_expr_test"].append(expected)
    evaluate(tests, tmp_path)


def test_the_manuals_rule_fires_if_a_query_passes_nothing_for_a_day(tmp_path):
    """Deletes pass even a misspelt query, and a counter only appears with its first event."""
    (rules,) = code_blocks("monitoring.md", "Alert on a query that passes nothing")
    orders = 'namespace="mnc", service="%s", database="shop", collection="orders"'

    def connector(service, capturing="1x600", **published):
        return with_labels(orders % service, lane_capturing=capturing) | {
            f'mnc_events_published_total{{{orders % service}, operation="{operation}"}}': values
            for operation, values in published.items()
        }

    # A scrape comes every five minutes, so a day has 288.
    series = (
        connector("never")
        | connector("no-longer", insert="1+1x12 13x588")
        | connector("only-deletes", delete="1+1x600")
        | connector("restarted", "1x100 stale 1x500")
        | connector("busy", insert="1+9x600")
        | connector("daily", update="1x270 2x270 3x60")
        | connector("first-event", replace="_x200 1x400")
        | connector("first-after-a-restart", insert="1x100 stale _x100 1x400")
    )
    failing = ("never", "no-longer", "only-deletes", "restarted")
    test = alert_test(".+", SILENT, "the first day", "23h", series) | {"interval": "5m"}
    test["promql_expr_test"].append(
        {
            "expr": 'max by (service) (max_over_time(ALERTS{alertstate="firing"}[2d]))',
            "eval_time": "30h",
            "exp_samples": [{"labels": f'{{service="{name}"}}', "value": 1} for name in failing],
        }
    )
    evaluate([test], tmp_path, yaml.safe_load(rules)["groups"])


def _section(name):
    _, _, after = _PAGE.partition(f"\n### {name}\n")
    return re.split(r"^#{2,3} ", after, maxsplit=1, flags=re.MULTILINE)[0]
