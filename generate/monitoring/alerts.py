"""The alerts. docs/runbooks.md explains what to do about each.

Every aggregation and every match keeps the labels of `CONNECTOR`. Without them, a healthy connector
would hide the outage of another.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from generate.monitoring.queries import growth
from generate.monitoring.targets import CONNECTOR, JOB, SINK_JOB, with_service
from mnc.nats.config.stream_usage import WARN_BEFORE_S

RUNBOOKS = "docs/runbooks.md"

_LANE = f"{CONNECTOR}, database, collection"
_COLLECTION = (
    "{{ if $labels.collection }}{{ $labels.database }}.{{ $labels.collection }}"
    "{{ else }}some other collection{{ end }}"
)
"""With HTTP_METRICS=problems, the total of the collections that aren't named has empty labels.
`mnc.telemetry.reduced_metrics` mirrors the windows and thresholds of the per-collection alerts."""

_WORKER = f"{CONNECTOR}, stream, worker"

_UP = f'up{{job="{JOB}"}}'
_SINK_UP = f'up{{job="{SINK_JOB}"}}'


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """A Prometheus alerting rule."""

    name: str
    severity: Literal["critical", "warning"]
    """`critical` if changes aren't arriving or soon won't be. A `warning` can wait for a day."""
    expr: str
    """PromQL."""
    lasting: str = ""
    """How long the condition must hold, in Prometheus's format; may be empty."""
    summary: str
    description: str


def _problems(severity: str) -> str:
    """Return PromQL with a series for each subject, or one for a code that has no subjects."""
    selected = f'{{severity="{severity}"}}'
    return (
        f"max by ({CONNECTOR}, code, subject) (mnc_problem_subjects{selected}) "
        f"or on ({CONNECTOR}, code) max by ({CONNECTOR}, code) (mnc_problems{selected}) > 0"
    )


def _warnings() -> str:
    """Like `_problems`, but a worker keeps its recent codes for as long as it has any of them.

    A crash loop alternates between the codes, with restarts up to five minutes apart in Kubernetes.
    Each gap would restart the alert's `for`.
    """
    reported = 'mnc_problem_subjects{code=~"consumer_(stuck|stopped|slow)"}'
    recent = f"max by ({CONNECTOR}, code, subject) (max_over_time({reported}[7m]))"
    lasting = f"{recent} and on ({CONNECTOR}, subject) max_over_time({reported}[2m])"
    return f"({lasting}) or ({_problems('warning')})"


def _recent_targets(up: str) -> str:
    """Return PromQL with a series for each scrape target, and for those that vanished lately.

    A target that is still scraped counts only with its present labels, so that adding `service` to
    a scrape configuration doesn't look like the loss of a connector.
    """
    return f"{up} or (count_over_time({up}[1h]) unless on (namespace, pod, instance) {up})"


def _connectors_down() -> str:
    """Return PromQL for the connectors that should run, but have no instance that answers.

    A connector should run if it had targets lately, or if its StatefulSet asks for pods. A
    StatefulSet with a ready pod is merely not scraped, which may be intended. If there is no trace
    of any connector, the alert has no labels to name one.
    """
    without_pods = (
        'kube_statefulset_replicas{statefulset="mnc"} > 0 unless on (namespace) '
        '(kube_statefulset_status_replicas_ready{statefulset="mnc"} > 0 '
        f'or up{{job="{JOB}", service=~"mnc|"}})'
    )
    named = f'label_replace({without_pods}, "service", "$1", "statefulset", "(.+)")'
    return (
        f"(count by (namespace, service) ({_recent_targets(_UP)} or {named}) "
        f"unless on (namespace, service) {_UP} == 1) "
        f"or on () count by (namespace, service) (absent({_UP}))"
    )


def _sinks_down() -> str:
    """Like `_connectors_down`, but without `absent`, which would fire for users without a sink."""
    without_pods = (
        'kube_deployment_spec_replicas{deployment="mnc-postgres-sink"} > 0 unless on (namespace) '
        '(kube_deployment_status_replicas_available{deployment="mnc-postgres-sink"} > 0 '
        f'or up{{job="{SINK_JOB}", pod=~"mnc-postgres-sink-.+|"}})'
    )
    named = f'label_replace({without_pods}, "service", "$1", "deployment", "(.+)-postgres-sink")'
    return (
        f"count by (namespace, service) ({with_service(_recent_targets(_SINK_UP))} or {named}) "
        f"unless on (namespace, service) {with_service(_SINK_UP)} == 1"
    )


def _per_table(aggregation: Literal["max", "min"], series: str) -> str:
    """Return PromQL that combines what a sink and its standbys export about each table."""
    return f"{aggregation} by ({CONNECTOR}, collection, table) ({with_service(series)})"


_STOPPED_TABLES = _per_table("max", 'mnc_postgres_table_state{state="stopped"}') + " == 1"
_CURRENT_TABLES = _per_table("max", "mnc_postgres_lag_seconds") + " <= 120"
_INCOMPLETE_TABLES = _per_table("min", "mnc_postgres_table_complete") + " == 0"

_NEW_DEAD_LETTERS = growth("mnc_events_dead_lettered_total", "10m", up=_UP, longest_gap="1d")

_PROBLEM = "{{ $labels.code }}{{ if $labels.subject }} of {{ $labels.subject }}{{ end }}"
_SEE_STATUS = "`mnc status` and the web UI show what is affected, the cause and the remedy."

ALERTS: Sequence[Alert] = (
    Alert(
        name="MncCriticalProblem",
        severity="critical",
        expr=_problems("critical"),
        lasting="2m",
        summary=f"mnc reports the critical problem {_PROBLEM}",
        description=f"Changes don't arrive, are lost, or soon will be. {_SEE_STATUS}",
    ),
    Alert(
        name="MncProblem",
        severity="warning",
        expr=_warnings(),
        lasting="15m",  # longer than a rolling restart
        summary=f"mnc reports the problem {_PROBLEM}",
        description=_SEE_STATUS,
    ),
    Alert(
        name="MncWorkerGivesUp",
        severity="warning",
        # The count is a gauge, which `mnc workers restart` resets.
        expr=(
            f"max by ({_WORKER}) (mnc_worker_given_up_changes) > "
            f"min by ({_WORKER}) (min_over_time(mnc_worker_given_up_changes[30m]))"
        ),
        summary="The worker {{ $labels.worker }} gives up changes",
        description=(
            "Changes have used up `max_attempts` or failed with `PermanentError` in the last 30 "
            "minutes. The worker's log has their errors."
        ),
    ),
    Alert(
        name="MncAllInstancesDown",
        severity="critical",
        expr=_connectors_down(),
        lasting="1m",
        summary="All mnc instances are down",
        description=(
            "Prometheus can't scrape any instance of this connector. Publishing resumes without "
            "loss when one is back, provided that the oplog still covers the outage."
        ),
    ),
    Alert(
        name="MncInstanceDown",
        severity="warning",
        expr=f"{_UP} == 0",
        lasting="2m",
        summary="{{ $labels.pod }} {{ $labels.instance }} is down",
        description=(
            "Prometheus can't scrape this instance. The others take over its collections only "
            "while a majority of the instances is running."
        ),
    ),
    Alert(
        name="MncInstanceNotReady",
        severity="warning",
        expr=(
            'kube_pod_status_ready{condition="true", pod=~"mnc-[0-9]+"} == 0 or '
            f'(kube_pod_status_ready{{condition="true"}} == 0 and on (namespace, pod) {_UP})'
        ),
        lasting="5m",
        summary="{{ $labels.pod }} isn't ready",
        description="The instance's /readyz endpoint gives the reason.",
    ),
    Alert(
        name="MncNoLeader",
        severity="critical",
        expr=f"sum by ({CONNECTOR}) (mnc_raft_is_leader) == 0",
        lasting="1m",
        summary="The mnc cluster has no leader",
        description=(
            "The cluster has lost its quorum: fewer than a majority of RAFT_CLUSTER_SIZE "
            "instances can communicate through NATS. The collections of the missing instances "
            "aren't published."
        ),
    ),
    Alert(
        name="MncLeaderChanges",
        severity="warning",
        expr=f"max by ({CONNECTOR}) (increase(mnc_raft_elections_total[15m])) > 3",
        lasting="5m",
        summary="The mnc cluster keeps electing new leaders",
        description="Instances are stalling or losing their connection to NATS.",
    ),
    Alert(
        name="MncInstanceStalls",
        severity="warning",
        expr=(
            f"sum by ({CONNECTOR}, pod, instance) "
            "(increase(mnc_event_loop_stall_seconds_count[10m])) - "
            f"sum by ({CONNECTOR}, pod, instance) "
            '(increase(mnc_event_loop_stall_seconds_bucket{le="0.5"}[10m])) > 3'
        ),
        lasting="5m",
        summary="{{ $labels.pod }} {{ $labels.instance }} stalls for more than half a second",
        description=(
            "The event loop is blocked, so the instance misses heartbeats, which can trigger a "
            "failover. Check its CPU limit and the load of the node."
        ),
    ),
    Alert(
        name="MncCollectionStopped",
        severity="critical",
        expr=(
            f"max by ({_LANE}) (mnc_lane_capturing) == 0 "
            f"unless max by ({_LANE}) (mnc_lane_paused) > 0"
        ),
        lasting="2m",
        summary=f"Changes of {_COLLECTION} are not being captured",
        description="Run `mnc status` or open the web UI to see the error and its remedy.",
    ),
    Alert(
        name="MncNothingStored",
        severity="critical",
        # `unless`, because a collection has no counter before its first event.
        expr=(
            f"max by ({_LANE}) (max_over_time(mnc_lane_inflight_bytes[2m])) > 0 unless "
            f"sum by ({_LANE}) (increase(mnc_events_published_total[2m])) > 0"
        ),
        lasting="5m",
        summary=f"Changes of {_COLLECTION} are captured, but not published",
        description=(
            "The stream isn't acknowledging events, or they wait for a stalled snapshot. "
            "`mnc status` gives the reason."
        ),
    ),
    Alert(
        name="MncCollectionLags",
        severity="warning",
        expr=(
            f"histogram_quantile(0.9, sum by ({_LANE}, le) (rate(mnc_lag_seconds_bucket[5m]))) > 60"
        ),
        lasting="10m",
        summary=f"The p90 lag of {_COLLECTION} is above one minute",
        description=(
            "If mnc_ack_seconds is high, NATS is slow to acknowledge. If "
            "mnc_capture_waits_seconds_total grows, capture is under backpressure: MongoDB "
            "produces events faster than the stream stores them."
        ),
    ),
    Alert(
        name="MncStreamFillingUp",
        severity="warning",
        expr=f"min by ({CONNECTOR}, stream) (mnc_stream_full_in_seconds) < {WARN_BEFORE_S}",
        lasting="15m",
        summary="Stream {{ $labels.stream }} will be full within three days",
        description=(
            "Publishing stalls while the stream is full. Raise NATS_STREAM_MAX_BYTES or the "
            "account's storage, or shorten NATS_STREAM_MAX_AGE."
        ),
    ),
    Alert(
        name="MncErrors",
        severity="warning",
        # Not the total of HTTP_METRICS=problems, in which single errors of many collections add up.
        expr=f'sum by ({_LANE}, kind) (increase(mnc_errors_total{{collection!=""}}[10m])) > 5',
        lasting="10m",
        summary=f"{_COLLECTION} has recurring errors of kind {{{{ $labels.kind }}}}",
        description="Search the log for this kind to find the cause and the remedy.",
    ),
    Alert(
        name="MncDeadLetters",
        severity="warning",
        expr=f"sum by ({_LANE}, kind) ({_NEW_DEAD_LETTERS}) > 0",
        summary=f"Events of {_COLLECTION} were dead-lettered ({{{{ $labels.kind }}}})",
        description=(
            "These events could not be published. Run `mnc dead-letters` to see why, and to "
            "retry or discard them."
        ),
    ),
    Alert(
        name="MncPostgresAllSinksDown",
        severity="critical",
        expr=_sinks_down(),
        lasting="2m",
        summary="All Postgres sinks are down",
        description=(
            "Prometheus can't scrape any sink of this connector. The tables catch up when one is "
            "back, provided that the stream's retention covers the outage."
        ),
    ),
    Alert(
        name="MncPostgresSinkDown",
        severity="warning",
        expr=f"{_SINK_UP} == 0",
        lasting="5m",
        summary="The Postgres sink {{ $labels.pod }} {{ $labels.instance }} is down",
        description="Prometheus can't scrape this sink. Without a standby, its tables are stale.",
    ),
    Alert(
        name="MncPostgresNoTables",
        severity="warning",
        expr=f"{_SINK_UP} == 1 unless on ({CONNECTOR}, instance) mnc_postgres_table_state",
        lasting="10m",
        summary="The Postgres sink {{ $labels.pod }} {{ $labels.instance }} has no tables",
        description="Its globs match no collection, or it hasn't reached NATS since it started.",
    ),
    Alert(
        name="MncPostgresTableStopped",
        severity="critical",
        expr=_STOPPED_TABLES,
        lasting="2m",
        summary="The Postgres table {{ $labels.table }} has stopped",
        description="An operator has to act. The sink's log has the cause and the remedy.",
    ),
    Alert(
        name="MncPostgresTableBehind",
        severity="critical",
        # Only a table's owner exports its lag, so a table without a lag has no working sink.
        # Comparing with `<=` covers both cases, and a change between them doesn't reset `for`.
        expr=(
            f"{_per_table('max', 'mnc_postgres_table_state')} "
            f"unless {_CURRENT_TABLES} unless {_STOPPED_TABLES}"
        ),
        lasting="10m",
        summary="The Postgres table {{ $labels.table }} is more than two minutes behind",
        description=(
            "Queries return stale rows. Postgres or NATS is unavailable, the table is "
            "locked, or the sink has a backlog. The sink's /readyz endpoint gives the reason."
        ),
    ),
    Alert(
        name="MncPostgresTableStale",
        severity="critical",
        # A table that is behind the stream or incomplete has its own alert.
        expr=(
            f"{_per_table('min', 'mnc_postgres_source_lag_seconds')} > 120 "
            f"and {_CURRENT_TABLES} unless {_INCOMPLETE_TABLES}"
        ),
        lasting="10m",
        summary="The Postgres table {{ $labels.table }} is more than two minutes behind MongoDB",
        description=(
            "The sink works, but mnc doesn't confirm that the stream has the changes of "
            "{{ $labels.collection }}. Run `mnc status`."
        ),
    ),
    Alert(
        name="MncPostgresTableIncomplete",
        severity="warning",
        expr=_INCOMPLETE_TABLES,
        lasting="30m",  # a new table is incomplete until its snapshot ends
        summary="The Postgres table {{ $labels.table }} is incomplete",
        description=(
            "The table may lack documents, or keep deleted ones. Unless a snapshot of "
            "{{ $labels.collection }} is running, request one with `mnc snapshot`."
        ),
    ),
    Alert(
        name="MncPostgresRowsSetAside",
        severity="warning",
        expr=_per_table("max", "mnc_postgres_rows_set_aside") + " > 0",
        lasting="15m",  # a conflict in a unique index usually resolves itself
        summary="Postgres rejects {{ $value }} documents of the table {{ $labels.table }}",
        description=(
            "Their rows are missing or stale until the documents fit. The sink's log names the "
            "constraint."
        ),
    ),
)


def groups(alerts: Iterable[Alert] = ALERTS) -> Sequence[Mapping[str, object]]:
    """Return the alerts in Prometheus's format."""
    return [{"name": "mnc", "rules": [_rule(alert) for alert in alerts]}]


def _rule(alert: Alert) -> Mapping[str, object]:
    return {
        "alert": alert.name,
        "expr": alert.expr,
        **({"for": alert.lasting} if alert.lasting else {}),
        "labels": {"severity": alert.severity},
        "annotations": {
            "summary": alert.summary,
            "description": alert.description,
            "runbook_url": f"{RUNBOOKS}#{alert.name.lower()}",
        },
    }
