"""Alerts use existing metrics, and each has a runbook."""

import re
import subprocess
from pathlib import Path

import promql_parser
import pytest
import trio
import yaml
from generate.monitoring.alerts import ALERTS, RUNBOOKS, groups
from generate.monitoring.dashboard import dashboard
from generate.monitoring.files import FOLDER
from tests.fakes.reporting import Instance
from tests.fakes.virtual_time import virtual_time
from tests.support.exposed import exposed
from tests.support.missing import require_program

from mnc.cluster.status import ClusterTelemetry
from mnc.telemetry.metrics import Metrics

_ROOT = Path(__file__).parents[3]
_PAGE = (_ROOT / RUNBOOKS).read_text()

_OF_OTHERS = {"kube_deployment_spec_replicas", "kube_pod_status_ready", "up"}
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
    used = re.findall(r"\b(?:mnc|kube|up)(?:_\w+)?\b(?!\"|-)", alert.expr)
    assert used
    used = [name for name in used if not name.startswith("mnc_postgres_")]
    assert {re.sub(r"_(bucket|count)$", "", name) for name in used} <= names
    for bound in re.findall(r"(le=\"[^\"]+\")", alert.expr):
        assert bound in shown


@_each
def test_an_alert_has_a_runbook(alert):
    """The runbook is a section of docs/operations.md with the alert's name and severity."""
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
        assert rule["annotations"]["runbook_url"] == f"docs/operations.md#{rule['alert'].lower()}"


_LANE = 'database="shop", collection="users", namespace="mnc", job="mnc", pod="mnc-0"'
_INSTANCE = 'namespace="mnc", job="mnc", pod="mnc-0", instance="10.0.0.1:3000"'
_READY = 'kube_pod_status_ready{condition="true", pod="%s"}'
_FIRES, _SILENT = True, False


def _series(labels, **values):
    """Return the values of metrics that all have the same labels."""
    return {f"mnc_{name}{{{labels}}}": it for name, it in values.items()}


def _late(within_300_s, **others):
    """Return a collection's lag histogram, as cumulative bucket counts."""
    counts = {"60.0": "0x100", "300.0": within_300_s, "+Inf": "0+9x100", **others}
    return {f'mnc_lag_seconds_bucket{{le="{le}", {_LANE}}}': it for le, it in counts.items()}


def _stalls(short):
    """Return 300 stalls in 15 seconds, of which some are short."""
    bucket = {f'mnc_event_loop_stall_seconds_bucket{{le="0.5", {_INSTANCE}}}': short}
    return bucket | _series(_INSTANCE, event_loop_stall_seconds_count="0+300x100")


def _leaders(*values):
    return {f'mnc_raft_is_leader{{pod="mnc-{n}"}}': it for n, it in enumerate(values)}


_SINK = 'namespace="mnc", job="mnc-postgres-sink", instance="%s"'
_WANTED_SINKS = 'kube_deployment_spec_replicas{namespace="mnc", deployment="%s"}'


def _sinks(**up):
    return {f"up{{{_SINK % instance}}}": it for instance, it in up.items()}


def _table(state, instance="a", table="users", **values):
    """Return what a sink exports about a table that stays in one state."""
    labels = f'{_SINK % instance}, collection="{table}", table="{table}"'
    states = {
        f'mnc_postgres_table_state{{{labels}, state="{each}"}}': f"{int(each == state)}x400"
        for each in ("replicating", "standby", "waiting", "stopped")
    }
    return states | {f"mnc_postgres_{name}{{{labels}}}": it for name, it in values.items()}


def _problem(severity, values):
    return {f'mnc_problems{{code="any", severity="{severity}", {_INSTANCE}}}': values}


_CASES = {
    "MncCriticalProblem": [
        (_FIRES, "it lasts", "3m", _problem("critical", "1x40")),
        (_SILENT, "it is a warning", "3m", _problem("warning", "1x40")),
    ],
    "MncProblem": [
        (_FIRES, "it lasts", "16m", _problem("warning", "1x80")),
        (_SILENT, "a rolling restart takes a while", "14m", _problem("warning", "1x80")),
        (_SILENT, "it may be intended", "16m", _problem("info", "1x80")),
    ],
    "MncAllInstancesDown": [
        (_FIRES, "nobody answers", "5m", {f"up{{{_INSTANCE}}}": "0x40"}),
        (_FIRES, "there is none", "5m", {"up{job='other'}": "1x40"}),
        (
            _SILENT,
            "one of two answers",
            "5m",
            {'up{job="mnc", pod="mnc-0"}': "0x40", 'up{job="mnc", pod="mnc-1"}': "1x40"},
        ),
    ],
    "MncInstanceDown": [
        (_FIRES, "it is away", "5m", {f"up{{{_INSTANCE}}}": "1x4 0x40"}),
        (_SILENT, "it has restarted", "5m", {f"up{{{_INSTANCE}}}": "1 0x4 1x40"}),
    ],
    "MncInstanceNotReady": [
        (_FIRES, "the pod isn't ready", "8m", {_READY % "mnc-2": "0x40"}),
        (_SILENT, "another's pod isn't", "8m", {_READY % "mnc-mongodb-0": "0x40"}),
    ],
    "MncWorkerGivesUp": [
        (fires, about, at, _series('worker="mailer"', worker_given_up_changes=values))
        for fires, about, at, values in (
            (_FIRES, "one change", "10m", "0x9 1x99"),
            (_FIRES, "again after a restart", "10m", "50x9 0x9 2x99"),
            (_SILENT, "a change long ago", "40m", "0x9 1x199"),
            (_SILENT, "a restart", "10m", "50x9 0x99"),
        )
    ],
    "MncNoLeader": [
        (_FIRES, "no majority", "5m", _leaders("0x40", "0x40", "0x40")),
        (_SILENT, "it has moved", "5m", _leaders("1x9 0x40", "0x10 1x40")),
    ],
    "MncLeaderChanges": [
        (_FIRES, "one a minute", "20m", _series(_INSTANCE, raft_elections_total="1+0.25x100")),
        (
            _SILENT,
            "three of an upgrade",
            "20m",
            _series(_INSTANCE, raft_elections_total="1x20 2x4 3x4 4x100"),
        ),
    ],
    "MncInstanceStalls": [
        (_FIRES, "one a minute", "20m", _stalls("0+299x100")),
        (_SILENT, "shorter ones", "20m", _stalls("0+300x100")),
    ],
    "MncCollectionStopped": [
        (_FIRES, "it is", "5m", _series(_LANE, lane_capturing="0x40")),
        (_SILENT, "it is paused", "5m", _series(_LANE, lane_capturing="0x40", lane_paused="1x40")),
        (
            _FIRES,
            "it stops during a snapshot",
            "5m",
            _series(_LANE, lane_capturing="0x40", snapshot_estimated_documents="9x40"),
        ),
        (
            _SILENT,
            "another instance captures it",
            "5m",
            _series(_LANE, lane_capturing="0x40")
            | _series(_LANE.replace("mnc-0", "mnc-1"), lane_capturing="1x40"),
        ),
    ],
    "MncNothingStored": [
        (_FIRES, "nothing since the start", "10m", _series(_LANE, lane_inflight_bytes="0 900x40")),
        (
            _FIRES,
            "nothing for a while, and the collection keeps restarting",
            "20m",
            _series(
                _LANE,
                lane_inflight_bytes="0x20 " + "0 0 900 0 900 " * 14,
                events_published_total="7x100",
            ),
        ),
        (
            _SILENT,
            "the first event",
            "10m",
            _series(_LANE, lane_inflight_bytes="0x10 900 0x40", events_published_total="_x11 1x40"),
        ),
        (
            _SILENT,
            "a busy collection",
            "10m",
            _series(_LANE, lane_inflight_bytes="900x60", events_published_total="0+10x60"),
        ),
    ],
    "MncCollectionLags": [
        (_FIRES, "five minutes late", "20m", _late("0+9x100")),
        (_SILENT, "in time", "20m", _late("0+9x100", **{"60.0": "0+9x100"})),
    ],
    "MncStreamFillingUp": [
        (_FIRES, "in two days", "20m", _series('stream="cs"', stream_full_in_seconds="172800x100")),
        (_SILENT, "in a week", "20m", _series('stream="cs"', stream_full_in_seconds="604800x100")),
    ],
    "MncErrors": [
        (_FIRES, "one a minute", "25m", _series(_LANE, errors_total="0+0.25x120")),
        (_SILENT, "a few at once", "25m", _series(_LANE, errors_total="0x40 4x80")),
    ],
    "MncDeadLetters": [
        (_FIRES, "the first", "6m", _series(_LANE, events_dead_lettered_total="_x19 1x100")),
        (_FIRES, "one more", "16m", _series(_LANE, events_dead_lettered_total="1x60 2x100")),
        (_SILENT, "one of long ago", "25m", _series(_LANE, events_dead_lettered_total="1x100")),
    ],
    "MncPostgresAllSinksDown": [
        (_FIRES, "none answers", "5m", _sinks(a="0x40", b="0x40")),
        (_FIRES, "the pod is gone", "30m", _sinks(a="1x4 stale")),
        (_FIRES, "no pod was ever scheduled", "5m", {_WANTED_SINKS % "mnc-postgres-sink": "2x40"}),
        (_SILENT, "the standby answers", "5m", _sinks(a="0x40", b="1x40")),
        (_SILENT, "a rollout replaced it", "5m", _sinks(a="1x4 stale", b="_x6 1x40")),
        (_SILENT, "it was removed long ago", "70m", _sinks(a="1x4 stale")),
        (_SILENT, "it is scaled to 0", "5m", {_WANTED_SINKS % "mnc-postgres-sink": "0x40"}),
    ],
    "MncPostgresSinkDown": [
        (_FIRES, "one of two is away", "8m", _sinks(a="0x40", b="1x40")),
        (_SILENT, "it has restarted", "8m", _sinks(a="1 0x4 1x40")),
    ],
    "MncPostgresNoTables": [
        (_FIRES, "it has none", "12m", _sinks(a="1x60")),
        (_SILENT, "it is a standby", "12m", _sinks(a="1x60") | _table("standby")),
    ],
    "MncPostgresTableStopped": [
        (_FIRES, "one of two", "5m", _table("stopped") | _table("replicating", table="movies")),
        (_SILENT, "it waits for Postgres", "5m", _table("waiting")),
    ],
    "MncPostgresTableBehind": [
        (_FIRES, "an outage", "15m", _table("waiting", lag_seconds="0+15x100")),
        (_FIRES, "an outage since the start", "15m", _table("waiting")),
        (_FIRES, "only a standby is left", "15m", _table("standby")),
        (
            _FIRES,
            "a restart during an outage",
            "15m",
            _table("waiting", lag_seconds="0+15x30 stale"),
        ),
        (
            _SILENT,
            "a quiet table with a standby",
            "15m",
            _table("replicating", lag_seconds="35x100") | _table("standby", "b"),
        ),
        (_SILENT, "a short outage", "15m", _table("replicating", lag_seconds="0+15x30 5x60")),
        (_SILENT, "it has stopped", "15m", _table("stopped", lag_seconds="0+15x100")),
    ],
    "MncPostgresTableStale": [
        (outcome, case, "15m", _table("replicating", lag_seconds=lag, source_lag_seconds=source))
        for outcome, case, lag, source in (
            (_FIRES, "mnc is down", "35x100", "30+15x100"),
            (_SILENT, "the collection is quiet", "35x100", "75x100"),
            (_SILENT, "the sink is behind", "0+15x100", "30+15x100"),
        )
    ],
    "MncPostgresTableIncomplete": [
        (_FIRES, "it is", "35m", _table("replicating", table_complete="0x200")),
        (_SILENT, "its snapshot ended", "35m", _table("replicating", table_complete="0x80 1x120")),
    ],
    "MncPostgresRowsSetAside": [
        (_FIRES, "one stays", "20m", _table("replicating", rows_set_aside="1x100")),
        (_SILENT, "it fits later", "20m", _table("replicating", rows_set_aside="1x20 0x80")),
    ],
}
"""For each alert: whether it fires, in which case, when that is checked, and the series.

Values are those of promtool: `1+2x9` begins with 1 and grows by 2, nine times; `_` is a scrape
without a value, and a scrape comes every 15 seconds.
"""


@_each
def test_each_alert_has_a_firing_and_a_non_firing_test_case(alert):
    """A new alert can't be added without scenarios for promtool to evaluate."""
    assert {fires for fires, *_ in _CASES[alert.name]} == {True, False}


def test_alerts_fire_when_they_should(tmp_path):
    """`promtool` evaluates the rules against firing and non-firing scenarios for each alert."""
    cases = [_promtool_test(alert, *case) for alert, cases in _CASES.items() for case in cases]
    _evaluate(cases, tmp_path)


def test_mnc_and_the_sink_do_not_fire_each_others_alerts(tmp_path):
    """Users without the Postgres sink get no sink alerts, and a failed sink fires no mnc alert."""
    of_mnc = "|".join(alert.name for alert in ALERTS if not alert.name.startswith("MncPostgres"))
    mnc = {f"up{{{_INSTANCE}}}": "1x400"}
    database = {_WANTED_SINKS % "mnc-postgres": "1x400", 'up{job="mnc-postgres"}': "0x400"}
    broken_sink = _sinks(a="0x400") | {_READY % "mnc-postgres-sink-5d9c7-24567": "0x400"}
    cases = [
        _promtool_test("MncPostgres.*", _SILENT, "there is no sink", "40m", database),
        _promtool_test(of_mnc, _SILENT, "the sink is down", "40m", mnc | broken_sink),
    ]
    _evaluate(cases, tmp_path)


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
        lane.close(is_released=True)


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
    test = _promtool_test("", _SILENT, about, f"{_MINUTES}m", series)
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
    _evaluate([test], tmp_path)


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
    _evaluate(tests, tmp_path)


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
    test = _promtool_test("", _SILENT, "two instances", "10m", series)
    test["promql_expr_test"] = []
    for title, factor, lines in (
        ("Capturing", 1, {others: 4, stopped: 0}),
        ("Events captured", 15, {others: 4}),
    ):
        query = panels[title]["targets"][0]["expr"].replace("$__rate_interval", "5m")
        test["promql_expr_test"].append(
            {
                "expr": re.sub(r"\$\w+", ".*", f"round({query} * {factor})"),
                "eval_time": "10m",
                "exp_samples": [{"labels": labels, "value": it} for labels, it in lines.items()],
            }
        )
    _evaluate([test], tmp_path)


def test_a_worker_that_does_not_keep_up_fires_under_each_of_its_codes(tmp_path):
    """A crash loop changes the code every few minutes, and a silence covers only some codes."""

    def problem(code, values, worker="mailer", pod="a"):
        labels = f'code="consumer_{code}", severity="warning", pod="{pod}"'
        named = _series(f'{labels}, subject="{worker}"', problem_subjects=values)
        return named | _series(labels, problems=values)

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
        tests.append(_promtool_test("MncProblem", _SILENT, about, "1m", series))
        for minute, count in counts.items():
            _expect(tests[-1], "MncProblem", minute, count=count)
    stuck = 'count(ALERTS{alertstate="firing", code="consumer_stuck"})'
    expected = {"expr": stuck, "eval_time": "40m", "exp_samples": [{"labels": "{}", "value": 1}]}
    tests[1]["promql_expr_test"].append(expected)
    _evaluate(tests, tmp_path)


def _evaluate(cases, tmp_path):
    promtool = require_program("promtool")
    (tmp_path / "rules.yaml").write_text((FOLDER / "rules.yaml").read_text())
    tests = {"rule_files": ["rules.yaml"], "tests": cases}
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump(tests))
    command = [promtool, "test", "rules", "tests.yaml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def _section(name):
    _, _, after = _PAGE.partition(f"\n### {name}\n")
    return re.split(r"^#{2,3} ", after, maxsplit=1, flags=re.MULTILINE)[0]


def _promtool_test(alert, fires, about, at, series):
    expected = {
        "expr": f'count(ALERTS{{alertname=~"{alert}", alertstate="firing"}})',
        "eval_time": at,
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    return {
        "name": f"{alert}: {about}",
        "interval": "15s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [expected],
    }
