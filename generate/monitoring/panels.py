"""The dashboard's panels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from generate.monitoring.queries import (
    INSTANCE,
    LANE,
    TABLE,
    Age,
    Increase,
    Level,
    Quantile,
    Query,
    Rate,
    Up,
)


@dataclass(frozen=True, slots=True)
class Panel:
    """A graph. Its description consists of the help texts of its metrics."""

    title: str
    unit: str
    """Grafana's name for the unit."""
    queries: Sequence[Query]


ROWS: Mapping[str, Sequence[Panel]] = {
    "Overview": (
        Panel("Instances up", "short", [Up(of="instances")]),
        Panel("Problems", "short", [Level(metric="mnc_problems", by=("code",), hides_zero=True)]),
        Panel(
            "Who has a problem",
            "short",
            [Level(metric="mnc_problem_subjects", by=("code", "subject"))],
        ),
        Panel(
            "Time left in the oplog",
            "s",
            [Level(metric="mnc_oplog_time_left_seconds", by=LANE, over="min")],
        ),
        Panel(
            "Instances by version",
            "short",
            [Level(metric="mnc_build", by=("version",), over="count")],
        ),
        Panel("Capturing", "short", [Level(metric="mnc_lane_capturing", by=LANE, over="sum")]),
        Panel("Paused", "short", [Level(metric="mnc_lane_paused", by=LANE, over="sum")]),
        Panel("Lag, p99", "s", [Quantile(metric="mnc_lag_seconds", by=LANE)]),
        Panel("Publishing stalled for", "s", [Level(metric="mnc_stalled_seconds", by=LANE)]),
        Panel("Publishing mode", "bool", [Level(metric="mnc_publish_mode", by=("stream", "mode"))]),
    ),
    "Events": (
        Panel("Events captured", "ops", [Rate(metric="mnc_events_captured", by=LANE)]),
        Panel(
            "Events published",
            "ops",
            [Rate(metric="mnc_events_published", by=(*LANE, "operation"))],
        ),
        Panel(
            "Events dropped by the query",
            "ops",
            [Rate(metric="mnc_events_dropped_by_query", by=LANE)],
        ),
        Panel(
            "Filters",
            "short",
            [Level(metric="mnc_lane_filters", by=(*LANE, "setting"), over="sum")],
        ),
        Panel("Events checkpointed", "ops", [Rate(metric="mnc_events_checkpointed", by=LANE)]),
        Panel("Checkpoint writes", "ops", [Rate(metric="mnc_checkpoints_written", by=LANE)]),
        Panel("Throughput", "Bps", [Rate(metric="mnc_published_bytes", by=LANE)]),
        Panel("Ack latency, p99", "s", [Quantile(metric="mnc_ack_seconds", by=LANE)]),
        Panel("Events per batch, p99", "short", [Quantile(metric="mnc_batch_events")]),
        Panel("Batch size, p99", "bytes", [Quantile(metric="mnc_batch_bytes")]),
    ),
    "Streams": (
        Panel(
            "Size",
            "bytes",
            [
                Level(metric="mnc_stream_bytes", by=("stream",), named="total"),
                Level(metric="mnc_stream_payload_bytes", by=("stream",), named="large payloads"),
            ],
        ),
        Panel(
            "Age of the oldest event",
            "s",
            [Level(metric="mnc_stream_oldest_event_age_seconds", by=("stream",))],
        ),
        Panel("Time until full", "s", [Level(metric="mnc_stream_full_in_seconds", by=("stream",))]),
        Panel("Subjects", "short", [Level(metric="mnc_stream_subjects", by=("stream",))]),
        Panel(
            "Consumers' backlog",
            "short",
            [Level(metric="mnc_consumer_backlog_messages", by=("stream", "consumer"))],
        ),
        Panel(
            "Consumers' time left",
            "s",
            [Level(metric="mnc_consumer_time_left_seconds", by=("stream", "consumer"), over="min")],
        ),
    ),
    "Workers": (
        Panel(
            "Workers' states", "short", [Level(metric="mnc_worker_state", by=("worker", "state"))]
        ),
        Panel(
            "Workers' backlog",
            "short",
            [Level(metric="mnc_worker_backlog_messages", by=("stream", "worker"))],
        ),
        Panel(
            "Oldest unhandled change",
            "s",
            [Level(metric="mnc_worker_oldest_change_age_seconds", by=("stream", "worker"))],
        ),
        Panel(
            "Failing changes",
            "short",
            [Level(metric="mnc_worker_failing_changes", by=("stream", "worker"))],
        ),
        Panel(
            "Suspected outages",
            "short",
            [Level(metric="mnc_worker_outage_suspected", by=("stream", "worker"))],
        ),
        Panel(
            "Given-up changes",
            "short",
            [Level(metric="mnc_worker_given_up_changes", by=("stream", "worker"))],
        ),
    ),
    "Snapshots": (
        Panel(
            "Documents read", "short", [Level(metric="mnc_snapshot_documents", by=LANE, over="sum")]
        ),
        Panel(
            "Estimated documents",
            "short",
            [Level(metric="mnc_snapshot_estimated_documents", by=LANE, over="sum")],
        ),
    ),
    "Errors": (
        Panel("Errors", "short", [Increase(metric="mnc_errors", by=(*LANE, "kind"))]),
        Panel(
            "Dead letters",
            "short",
            [Increase(metric="mnc_events_dead_lettered", by=(*LANE, "kind"))],
        ),
        Panel(
            "Incomplete events",
            "short",
            [Increase(metric="mnc_events_incomplete", by=(*LANE, "field", "reason"))],
        ),
        Panel(
            "Restarts after lost history",
            "short",
            [Increase(metric="mnc_positions_renewed", by=LANE)],
        ),
        Panel("Lane restarts", "short", [Increase(metric="mnc_lane_restarts", by=LANE)]),
        Panel(
            "Events stored despite a lost ack",
            "short",
            [Increase(metric="mnc_events_recovered", by=LANE)],
        ),
    ),
    "Resources": (
        Panel(
            "In-flight bytes",
            "bytes",
            [
                Level(metric="mnc_inflight_bytes", by=INSTANCE, named="used"),
                Level(metric="mnc_inflight_limit_bytes", by=INSTANCE, named="limit"),
            ],
        ),
        Panel(
            "In-flight bytes by collection",
            "bytes",
            [Level(metric="mnc_lane_inflight_bytes", by=LANE, over="sum")],
        ),
        Panel("Backpressure", "percentunit", [Rate(metric="mnc_capture_waits_seconds", by=LANE)]),
        Panel(
            "Lanes moved to a dedicated change stream",
            "short",
            [Increase(metric="mnc_lane_detachments", by=LANE)],
        ),
        Panel(
            "Event loop stalls, p99.9",
            "s",
            [Quantile(metric="mnc_event_loop_stall_seconds", by=INSTANCE, of=0.999)],
        ),
        Panel("Memory", "bytes", [Level(metric="process_resident_memory_bytes", by=INSTANCE)]),
        Panel("CPU cores", "short", [Rate(metric="process_cpu_seconds", by=INSTANCE)]),
        Panel("Uptime", "s", [Age(metric="process_start_time_seconds", by=INSTANCE)]),
        Panel("Open files", "short", [Level(metric="process_open_fds", by=INSTANCE)]),
    ),
    "Cluster": (
        Panel("Leader", "bool", [Level(metric="mnc_raft_is_leader", by=INSTANCE)]),
        Panel(
            "Instances by role", "short", [Level(metric="mnc_raft_role", by=("role",), over="sum")]
        ),
        Panel("Members", "short", [Level(metric="mnc_cluster_members", by=("kind",))]),
        Panel(
            "Owned collections",
            "short",
            [Level(metric="mnc_cluster_owned_collections", by=INSTANCE)],
        ),
        Panel(
            "Reassigned collections",
            "short",
            [Increase(metric="mnc_cluster_moves", by=(*INSTANCE, "direction"))],
        ),
        Panel("Elections", "short", [Increase(metric="mnc_raft_elections", by=INSTANCE)]),
        Panel("Term", "short", [Level(metric="mnc_raft_term", by=INSTANCE)]),
        Panel("Commit index", "short", [Level(metric="mnc_raft_commit_index", by=INSTANCE)]),
    ),
    "Postgres sink": (
        Panel("Sinks up", "short", [Up(of="sinks")]),
        Panel(
            "Tables' states",
            "short",
            [Level(metric="mnc_postgres_table_state", by=(*TABLE, "state"), hides_zero=True)],
        ),
        Panel("Lag behind the stream", "s", [Level(metric="mnc_postgres_lag_seconds", by=TABLE)]),
        Panel(
            "Lag behind MongoDB", "s", [Level(metric="mnc_postgres_source_lag_seconds", by=TABLE)]
        ),
        Panel("Changes applied", "ops", [Rate(metric="mnc_postgres_changes_applied", by=TABLE)]),
        Panel(
            "Complete tables",
            "bool",
            [Level(metric="mnc_postgres_table_complete", by=TABLE, over="min")],
        ),
        Panel("Lag of the views", "s", [Level(metric="mnc_postgres_views_lag_seconds", by=TABLE)]),
        Panel("Rows set aside", "short", [Level(metric="mnc_postgres_rows_set_aside", by=TABLE)]),
    ),
}

LEFT_OUT: Mapping[str, str] = {
    "process_max_fds": "a system limit, far above what an instance needs",
    "process_virtual_memory_bytes": "mostly address space that uses no memory",
}
"""Metrics that aren't on the dashboard, with the reason."""
