"""Situations in which each alert fires or stays silent, as series for promtool."""

import re
from dataclasses import dataclass

from tests.support.promtool import alert_test, evaluate

_LANE = 'database="shop", collection="users", namespace="mnc", job="mnc", pod="mnc-0"'
INSTANCE = 'namespace="mnc", job="mnc", pod="mnc-0", instance="10.0.0.1:3000"'
READY = 'kube_pod_status_ready{condition="true", pod="%s"}'
FIRES, SILENT = True, False


def with_labels(labels, **values):
    """Return the values of metrics that all have the same labels."""
    return {f"mnc_{name}{{{labels}}}": value for name, value in values.items()}


def _late(within_300_s, **others):
    """Return a collection's lag histogram, as cumulative bucket counts."""
    counts = {"60.0": "0x100", "300.0": within_300_s, "+Inf": "0+9x100", **others}
    return {f'mnc_lag_seconds_bucket{{le="{le}", {_LANE}}}': count for le, count in counts.items()}


def _stalls(short):
    """Return 300 stalls in 15 seconds, of which some are short."""
    bucket = {f'mnc_event_loop_stall_seconds_bucket{{le="0.5", {INSTANCE}}}': short}
    return bucket | with_labels(INSTANCE, event_loop_stall_seconds_count="0+300x100")


def _leaders(*values):
    return {f'mnc_raft_is_leader{{pod="mnc-{n}"}}': value for n, value in enumerate(values)}


def _stateful_set(*, wanted, ready):
    labels = 'namespace="mnc", statefulset="mnc"'
    return {
        f"kube_statefulset_replicas{{{labels}}}": f"{wanted}x400",
        f"kube_statefulset_status_replicas_ready{{{labels}}}": f"{ready}x400",
    }


_SINK = 'namespace="mnc", job="mnc-postgres-sink", instance="%s"'
WANTED_SINKS = 'kube_deployment_spec_replicas{namespace="mnc", deployment="%s"}'


def sinks(**up):
    return {f"up{{{_SINK % instance}}}": value for instance, value in up.items()}


def _table(state, instance="a", table="users", **values):
    """Return what a sink exports about a table that stays in one state."""
    labels = f'{_SINK % instance}, collection="{table}", table="{table}"'
    states = {
        f'mnc_postgres_table_state{{{labels}, state="{each}"}}': f"{int(each == state)}x400"
        for each in ("replicating", "standby", "waiting", "stopped")
    }
    return states | {f"mnc_postgres_{name}{{{labels}}}": value for name, value in values.items()}


def _problem(severity, values):
    return {f'mnc_problems{{code="any", severity="{severity}", {INSTANCE}}}': values}


CASES = {
    "MncCriticalProblem": [
        (FIRES, "it lasts", "3m", _problem("critical", "1x40")),
        (SILENT, "it is a warning", "3m", _problem("warning", "1x40")),
    ],
    "MncProblem": [
        (FIRES, "it lasts", "16m", _problem("warning", "1x80")),
        (SILENT, "a rolling restart takes a while", "14m", _problem("warning", "1x80")),
        (SILENT, "it may be intended", "16m", _problem("info", "1x80")),
    ],
    "MncAllInstancesDown": [
        (FIRES, "nobody answers", "5m", {f"up{{{INSTANCE}}}": "0x40"}),
        (FIRES, "the targets are gone", "59m", {f"up{{{INSTANCE}}}": "1x4 stale"}),
        (FIRES, "no pod was ever scheduled", "5m", _stateful_set(wanted=3, ready=0)),
        (
            FIRES,
            "the pods have been gone for long",
            "70m",
            {f"up{{{INSTANCE}}}": "1x4 stale"} | _stateful_set(wanted=3, ready=0),
        ),
        (
            SILENT,
            "a rollout replaced them",
            "5m",
            {'up{job="mnc", pod="mnc-0"}': "1x4 stale", 'up{job="mnc", pod="mnc-1"}': "_x6 1x40"},
        ),
        (
            SILENT,
            "one of two answers",
            "5m",
            {'up{job="mnc", pod="mnc-0"}': "0x40", 'up{job="mnc", pod="mnc-1"}': "1x40"},
        ),
    ],
    "MncInstanceDown": [
        (FIRES, "it is away", "5m", {f"up{{{INSTANCE}}}": "1x4 0x40"}),
        (SILENT, "it has restarted", "5m", {f"up{{{INSTANCE}}}": "1 0x4 1x40"}),
    ],
    "MncInstanceNotReady": [
        (FIRES, "the pod isn't ready", "8m", {READY % "mnc-2": "0x40"}),
        (SILENT, "another's pod isn't", "8m", {READY % "mnc-mongodb-0": "0x40"}),
    ],
    "MncWorkerGivesUp": [
        (fires, about, at, with_labels('worker="mailer"', worker_given_up_changes=values))
        for fires, about, at, values in (
            (FIRES, "one change", "10m", "0x9 1x99"),
            (FIRES, "again after a restart", "10m", "50x9 0x9 2x99"),
            (SILENT, "a change long ago", "40m", "0x9 1x199"),
            (SILENT, "a restart", "10m", "50x9 0x99"),
        )
    ],
    "MncNoLeader": [
        (FIRES, "no majority", "5m", _leaders("0x40", "0x40", "0x40")),
        (SILENT, "it has moved", "5m", _leaders("1x9 0x40", "0x10 1x40")),
    ],
    "MncLeaderChanges": [
        (FIRES, "one a minute", "20m", with_labels(INSTANCE, raft_elections_total="1+0.25x100")),
        (
            SILENT,
            "three of an upgrade",
            "20m",
            with_labels(INSTANCE, raft_elections_total="1x20 2x4 3x4 4x100"),
        ),
    ],
    "MncInstanceStalls": [
        (FIRES, "one a minute", "20m", _stalls("0+299x100")),
        (SILENT, "shorter ones", "20m", _stalls("0+300x100")),
    ],
    "MncCollectionStopped": [
        (FIRES, "it is", "5m", with_labels(_LANE, lane_capturing="0x40")),
        (
            SILENT,
            "it is paused",
            "5m",
            with_labels(_LANE, lane_capturing="0x40", lane_paused="1x40"),
        ),
        (
            FIRES,
            "it stops during a snapshot",
            "5m",
            with_labels(_LANE, lane_capturing="0x40", snapshot_estimated_documents="9x40"),
        ),
        (
            SILENT,
            "another instance captures it",
            "5m",
            with_labels(_LANE, lane_capturing="0x40")
            | with_labels(_LANE.replace("mnc-0", "mnc-1"), lane_capturing="1x40"),
        ),
    ],
    "MncNothingStored": [
        (
            FIRES,
            "nothing since the start",
            "10m",
            with_labels(_LANE, lane_inflight_bytes="0 900x40"),
        ),
        (
            FIRES,
            "nothing for a while, and the collection keeps restarting",
            "20m",
            with_labels(
                _LANE,
                lane_inflight_bytes="0x20 " + "0 0 900 0 900 " * 14,
                events_published_total="7x100",
            ),
        ),
        (
            SILENT,
            "the first event",
            "10m",
            with_labels(
                _LANE, lane_inflight_bytes="0x10 900 0x40", events_published_total="_x11 1x40"
            ),
        ),
        (
            SILENT,
            "a busy collection",
            "10m",
            with_labels(_LANE, lane_inflight_bytes="900x60", events_published_total="0+10x60"),
        ),
    ],
    "MncCollectionLags": [
        (FIRES, "five minutes late", "20m", _late("0+9x100")),
        (SILENT, "in time", "20m", _late("0+9x100", **{"60.0": "0+9x100"})),
    ],
    "MncStreamFillingUp": [
        (
            FIRES,
            "in two days",
            "20m",
            with_labels('stream="cs"', stream_full_in_seconds="172800x100"),
        ),
        (
            SILENT,
            "in a week",
            "20m",
            with_labels('stream="cs"', stream_full_in_seconds="604800x100"),
        ),
    ],
    "MncErrors": [
        (FIRES, "one a minute", "25m", with_labels(_LANE, errors_total="0+0.25x120")),
        (SILENT, "a few at once", "25m", with_labels(_LANE, errors_total="0x40 4x80")),
    ],
    "MncDeadLetters": [
        (FIRES, "the first", "6m", with_labels(_LANE, events_dead_lettered_total="_x19 1x100")),
        (FIRES, "one more", "16m", with_labels(_LANE, events_dead_lettered_total="1x60 2x100")),
        (SILENT, "one of long ago", "25m", with_labels(_LANE, events_dead_lettered_total="1x100")),
    ],
    "MncPostgresAllSinksDown": [
        (FIRES, "none answers", "5m", sinks(a="0x40", b="0x40")),
        (FIRES, "the pod is gone", "30m", sinks(a="1x4 stale")),
        (FIRES, "no pod was ever scheduled", "5m", {WANTED_SINKS % "mnc-postgres-sink": "2x40"}),
        (SILENT, "the standby answers", "5m", sinks(a="0x40", b="1x40")),
        (SILENT, "a rollout replaced it", "5m", sinks(a="1x4 stale", b="_x6 1x40")),
        (SILENT, "it was removed long ago", "70m", sinks(a="1x4 stale")),
        (SILENT, "it is scaled to 0", "5m", {WANTED_SINKS % "mnc-postgres-sink": "0x40"}),
    ],
    "MncPostgresSinkDown": [
        (FIRES, "one of two is away", "8m", sinks(a="0x40", b="1x40")),
        (SILENT, "it has restarted", "8m", sinks(a="1 0x4 1x40")),
    ],
    "MncPostgresNoTables": [
        (FIRES, "it has none", "12m", sinks(a="1x60")),
        (SILENT, "it is a standby", "12m", sinks(a="1x60") | _table("standby")),
    ],
    "MncPostgresTableStopped": [
        (FIRES, "one of two", "5m", _table("stopped") | _table("replicating", table="movies")),
        (SILENT, "it waits for Postgres", "5m", _table("waiting")),
    ],
    "MncPostgresTableBehind": [
        (FIRES, "an outage", "15m", _table("waiting", lag_seconds="0+15x100")),
        (FIRES, "an outage since the start", "15m", _table("waiting")),
        (FIRES, "only a standby is left", "15m", _table("standby")),
        (
            FIRES,
            "a restart during an outage",
            "15m",
            _table("waiting", lag_seconds="0+15x30 stale"),
        ),
        (
            SILENT,
            "a quiet table with a standby",
            "15m",
            _table("replicating", lag_seconds="35x100") | _table("standby", "b"),
        ),
        (SILENT, "a short outage", "15m", _table("replicating", lag_seconds="0+15x30 5x60")),
        (SILENT, "it has stopped", "15m", _table("stopped", lag_seconds="0+15x100")),
    ],
    "MncPostgresTableStale": [
        (outcome, case, "15m", _table("replicating", lag_seconds=lag, source_lag_seconds=source))
        for outcome, case, lag, source in (
            (FIRES, "mnc is down", "35x100", "30+15x100"),
            (SILENT, "the collection is quiet", "35x100", "75x100"),
            (SILENT, "the sink is behind", "0+15x100", "30+15x100"),
        )
    ],
    "MncPostgresTableIncomplete": [
        (FIRES, "it is", "35m", _table("replicating", table_complete="0x200")),
        (SILENT, "its snapshot ended", "35m", _table("replicating", table_complete="0x80 1x120")),
    ],
    "MncPostgresRowsSetAside": [
        (FIRES, "one stays", "20m", _table("replicating", rows_set_aside="1x100")),
        (SILENT, "it fits later", "20m", _table("replicating", rows_set_aside="1x20 0x80")),
    ],
}
"""For each alert: whether it fires, in which case, when that is checked, and the series.

Values are those of promtool: `1+2x9` begins with 1 and grows by 2, nine times; `_` is a scrape
without a value, and a scrape comes every 15 seconds.
"""


HEALTHY = (
    {f"up{{{INSTANCE}}}": "1x400", READY % "mnc-0": "1x400"}
    | _stateful_set(wanted=1, ready=1)
    | _problem("critical", "0x400")
    | _problem("warning", "0x400")
    | _leaders("1x400")
    | with_labels(INSTANCE, raft_elections_total="1x400")
    | _stalls("0+300x100")
    | with_labels(
        _LANE,
        lane_capturing="1x400",
        lane_paused="0x400",
        lane_inflight_bytes="900x400",
        events_published_total="0+10x400",
        errors_total="0x400",
    )
    | _late("0+9x100", **{"60.0": "0+9x100"})
    | with_labels('stream="cs"', stream_full_in_seconds="604800x400")
    | with_labels('worker="mailer"', worker_given_up_changes="0x400")
    | sinks(a="1x400")
    | {WANTED_SINKS % "mnc-postgres-sink": "1x400"}
    | _table(
        "replicating",
        lag_seconds="5x400",
        source_lag_seconds="5x400",
        table_complete="1x400",
        rows_set_aside="0x400",
    )
)
"""A healthy connector and its sink, with the same collection, stream, worker and table as CASES."""


@dataclass(frozen=True)
class Connector:
    """A connector's place in Prometheus. Without a namespace, it runs outside Kubernetes."""

    namespace: str
    service: str

    def exports(self, series):
        """Return the series with the labels that they have if they are this connector's."""
        moved = {}
        for name, values in series.items():
            metric, labels = name.partition("{")[0], dict(re.findall(r'(\w+)="(.*?)"', name))
            if self.namespace or not metric.startswith("kube_"):
                pairs = self._relabel(metric, labels).items()
                moved[metric + "{" + ",".join(f'{k}="{v}"' for k, v in pairs if v) + "}"] = values
        return moved

    def _relabel(self, metric, labels):
        for name in labels.keys() & {"pod", "statefulset", "deployment"}:
            labels[name] = labels[name].replace("mnc", self.service, 1)
        labels["namespace"] = self.namespace
        if metric.startswith("kube_"):
            return labels
        process = labels.get("pod") or labels.get("instance", "")
        labels = {"job": "mnc", "service": self.service} | labels
        labels["instance"] = f"{process}.{self.service}.{self.namespace}:3000"
        if not self.namespace:
            return labels | {"pod": ""}
        if labels["job"] == "mnc-postgres-sink":  # a PodMonitor sets no `service`
            return labels | {"service": "", "pod": f"{self.service}-postgres-sink-5d9c7-{process}"}
        return labels


def assert_each_alert_fires(subject, healthy, groups, folder):
    """Evaluate the rule `groups` on each firing case in `subject`, beside `healthy` connectors.

    The alert must fire once, and name `subject` in its `namespace`, and `service` or `pod`.
    """
    beside = {name: values for other in healthy for name, values in other.exports(HEALTHY).items()}
    named = 'label_replace(ALERTS{alertstate="firing"}, "service", "$1", "pod", "([a-z]+)-.+")'
    labels = f'namespace="{subject.namespace}", ' * bool(subject.namespace)
    expected = {
        "expr": f"count by (namespace, service) ({named})",
        "exp_samples": [{"labels": f'{{{labels}service="{subject.service}"}}', "value": 1}],
    }
    for alert, cases in CASES.items():
        tests = []
        for fires, about, at, series in cases:
            own = subject.exports(series)
            needs_kubernetes = len(own) < len(series)
            if fires and not needs_kubernetes:
                tests.append(alert_test(alert, fires, about, at, own | beside))
                tests[-1]["promql_expr_test"][0] |= expected
        rules = [rule for group in groups for rule in group["rules"] if rule["alert"] == alert]
        if tests:
            evaluate(tests, folder, [{"name": alert, "rules": rules}])
