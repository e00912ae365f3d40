"""The alerts. docs/operations.md explains what to do about each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from mnc.nats.stream_usage import WARN_BEFORE_S
from monitoring.queries import growth

RUNBOOKS = "docs/operations.md"

_LANE = "namespace, database, collection"
_COLLECTION = "{{ $labels.database }}.{{ $labels.collection }}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """An alert of Prometheus."""

    name: str
    severity: Literal["critical", "warning"]
    """critical: events don't arrive, or soon won't. warning: it can wait for working hours."""
    expr: str
    """PromQL."""
    lasting: str = ""
    """How long the condition must hold, in Prometheus's format; may be empty."""
    summary: str
    description: str


ALERTS: Sequence[Alert] = (
    Alert(
        name="MncAllInstancesDown",
        severity="critical",
        expr='absent(up{job="mnc"} == 1)',
        lasting="1m",
        summary="No instance answers Prometheus",
        description="No events are published until an instance is back. None are lost.",
    ),
    Alert(
        name="MncInstanceDown",
        severity="warning",
        expr='up{job="mnc"} == 0',
        lasting="2m",
        summary="{{ $labels.pod }} {{ $labels.instance }} doesn't answer Prometheus",
        description="Other instances have taken over, but another failure may stop all of them.",
    ),
    Alert(
        name="MncInstanceNotReady",
        severity="warning",
        expr='kube_pod_status_ready{condition="true", pod=~"mnc-[0-9]+"} == 0',
        lasting="5m",
        summary="{{ $labels.pod }} isn't ready",
        description="Its /readyz shows why.",
    ),
    Alert(
        name="MncNoLeader",
        severity="critical",
        expr="sum by (namespace) (mnc_raft_is_leader) == 0",
        lasting="1m",
        summary="No instance is the leader",
        description=(
            "No majority of RAFT_CLUSTER_SIZE instances can communicate through NATS. Collections "
            "are still published, but if an instance fails, nobody takes over."
        ),
    ),
    Alert(
        name="MncLeaderChanges",
        severity="warning",
        expr="max by (namespace) (increase(mnc_raft_elections_total[15m])) > 3",
        lasting="5m",
        summary="The leader keeps changing",
        description="Instances stall or lose their connection to NATS.",
    ),
    Alert(
        name="MncInstanceStalls",
        severity="warning",
        expr=(
            "sum by (namespace, pod, instance) "
            "(increase(mnc_event_loop_stall_seconds_count[10m])) - "
            "sum by (namespace, pod, instance) "
            '(increase(mnc_event_loop_stall_seconds_bucket{le="0.5"}[10m])) > 3'
        ),
        lasting="5m",
        summary="{{ $labels.pod }} {{ $labels.instance }} stalls for more than half a second",
        description="It can't answer during this time, and other instances may take over.",
    ),
    Alert(
        name="MncCollectionStopped",
        severity="critical",
        # During a snapshot, changes wait as they should.
        expr=(
            f"max by ({_LANE}) (mnc_lane_capturing) == 0 "
            f"unless max by ({_LANE}) (mnc_lane_paused) == 1 "
            f"unless max by ({_LANE}) (mnc_snapshot_estimated_documents) > 0"
        ),
        lasting="2m",
        summary=f"Changes of {_COLLECTION} are not captured",
        description="/status of the instances shows why.",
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
        summary=f"Changes of {_COLLECTION} are captured, but none is stored",
        description="/readyz of the collection's owner shows why.",
    ),
    Alert(
        name="MncCollectionLags",
        severity="warning",
        expr=(
            f"histogram_quantile(0.9, sum by ({_LANE}, le) (rate(mnc_lag_seconds_bucket[5m]))) > 60"
        ),
        lasting="10m",
        summary=f"Events of {_COLLECTION} are stored more than a minute late",
        description=(
            "If mnc_ack_seconds is high, the stream is slow. If mnc_capture_waits_seconds_total "
            "grows, there are more events than it can store."
        ),
    ),
    Alert(
        name="MncStreamFillingUp",
        severity="warning",
        expr=f"min by (namespace, stream) (mnc_stream_full_in_seconds) < {WARN_BEFORE_S}",
        lasting="15m",
        summary="Stream {{ $labels.stream }} will be full within three days",
        description=(
            "Publishing waits while it is full. Raise NATS_STREAM_MAX_BYTES or the account's "
            "storage, or shorten NATS_STREAM_MAX_AGE."
        ),
    ),
    Alert(
        name="MncErrors",
        severity="warning",
        expr=f"sum by ({_LANE}, kind) (increase(mnc_errors_total[10m])) > 5",
        lasting="10m",
        summary=f"{_COLLECTION} keeps having errors of kind {{{{ $labels.kind }}}}",
        description="The log shows the errors of this kind with their causes.",
    ),
    Alert(
        name="MncDeadLetters",
        severity="warning",
        expr=(f"sum by ({_LANE}, kind) ({growth('mnc_events_dead_lettered_total', '10m')}) > 0"),
        summary=f"Events of {_COLLECTION} have become dead letters ({{{{ $labels.kind }}}})",
        description="They are in the stream, under its subject for dead letters.",
    ),
)


def groups() -> Sequence[Mapping[str, object]]:
    """Return the alerts in Prometheus's format."""
    return [{"name": "mnc", "rules": [_rule(alert) for alert in ALERTS]}]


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
