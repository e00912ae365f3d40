"""The marker `short_timers`, with which a test on real servers avoids waiting for a timer.

    @pytest.mark.short_timers("retries", "retirements")
    def test_a_tenant_is_retired(deploy): ...

The fixture `deploy` passes the values to `tests.support.forked`, which sets these constants in each
`mnc` that it starts. The tests in virtual time use the production values.
"""

import json

from tests.support.forked import CONSTANTS

TIMERS = {
    "buckets": {
        "nats.buckets.kv_bucket._STALLED_S": 20,
        "service.kv_buckets._CHECK_S": 3,
        "service.kv_buckets._PAUSED_S": 1,
    },
    "denials": {
        "nats.connection.optional_requests._RETRY.max_s": 1,
        "nats.connection.optional_requests._DENIED_WITHIN_S": 0.5,
    },
    "fields": {
        "mongo.filters.drift._PATIENCE_S": 1,
        "service.health.field_watch._POLL_S": 0.5,
        "service.health.field_watch._PROBE_S": 0.5,
        "service.health.field_watch._REST_S": 0.2,
    },
    "freshness": {"service.freshness._INTERVAL_S": 0.3, "service.freshness._NO_RESPONDERS_S": 0.2},
    "latest events": {"service.http.latest_events._REREAD_S": 0.5},
    "lingering incidents": {"service.health.problem_tracker._ENDED_AFTER_S": 3600},
    "leftover notices": {"service.problem_notices._SETTLED_S": 10},
    "no retirements": {"service.retirement_loop._RETIRE_AFTER_S": 3600},
    "notices": {
        "service.notices._INTERVAL_S": 0.5,
        "service.notices._LASTING_S": 6,
        "service.notices._LASTING_PERMANENT_S": 3,
    },
    "problems": {
        "service.health.problem_tracker._INTERVAL_S": 0.5,
        "service.health.problem_tracker._LASTING_S": 2,
        "service.health.problem_tracker._ENDED_AFTER_S": 3,
        "service.notices._CHECK_HISTORY_S": 2,
        "service.problem_notices._WARNING_LASTS_S": 2,
    },
    "quiet checkpoints": {"lane.idle_lanes.ROUND_S": 3, "lane.idle_lanes._CHECK_S": 1},
    "retirements": {
        "nats.markers.retired_markers._RETIRED_TTL": "2s",
        "service.retirement_loop._RETIRE_AFTER_S": 2,
        "service.retirement_loop._RETIRE_INTERVAL_S": 1,
    },
    "replicas": {"service.stream_monitor._RESTART_S": 2},
    "requests": {"service.request_polling._INTERVAL_S": 0.5},
    "retries": {"support.backoff.RESTART.max_s": 4, "service.kv_buckets._RETRY_PERMANENT_S": 4},
    "markers": {
        "nats.markers.rollup_guard._REST_S": 4,
        "nats.markers.marker_placement._MIN_BUDGET": 9,
    },
    "rollups": {
        "nats.markers.rollup_guard._REST_S": 4,
        "nats.markers.marker_placement._MIN_BUDGET": 19,
    },
    "silences": {
        "mongo.pymongo_internals.liveness._SILENCE_S": 0.5,
        "mongo.pymongo_internals.liveness._LOGIN_S": 2,
    },
    "stalls": {"capture.progress.STALL_S": 12},
    "workers": {"workers.progress._PATIENCE_S": 3, "workers.progress._ABSENT_S": 3},
    "watches": {
        "service.health.cut_off_watch._INTERVAL_S": 1,
        "service.health.dead_letter_watch._INTERVAL_S": 1,
        "service.health.loss_watch._INTERVAL_S": 0.5,
        "service.health.oplog_watch._INTERVAL_S": 1,
        "service.health.oplog_watch._MEASURE_BEHIND_S": 2,
        "service.health.peer_watch._INTERVAL_S": 0.5,
        "service.stream_monitor._INTERVAL_S": 1,
        "service.stream_upkeep._CHECK_EVERY_S": 1,
    },
}
"""The short values of each group of timers, by their paths below the package `mnc`."""


def short_timers(item):
    """Return the environment that shortens the timers which a test's markers name."""
    groups = [name for marker in item.iter_markers("short_timers") for name in marker.args]
    assert TIMERS.keys() >= {*groups}, f"short_timers knows only these groups: {[*TIMERS]}"
    values = {path: value for name in groups for path, value in TIMERS[name].items()}
    return {CONSTANTS: json.dumps(values)} if values else {}
