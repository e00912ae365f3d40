"""Metrics with a series for each label, which a running connector never shows all at once."""

from tests.fakes.values import NAMESPACE, event, events, worker_status

from mnc.cluster.status import ClusterTelemetry
from mnc.encode.dead_letter import dead_letter
from mnc.errors import NatsUnavailableError, PayloadTooLargeError
from mnc.lifecycle import Capturing, Lifecycle
from mnc.model import StreamSeq
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.problems import Kind
from mnc.telemetry.lane import LaneTelemetry
from mnc.telemetry.metrics import Metrics


def sample_batch():
    batch = [*events(1, 2), dead_letter(event(3), PayloadTooLargeError("large"), subject="")]
    return Batch(
        events=batch,
        collection="users",
        marker=Marker(position=Position(token=batch[-1].token)),
        expected_seq=StreamSeq(0),
    )


def exercised_metrics():
    """Return metrics in which every labelled metric has at least one series."""
    metrics = Metrics()
    metrics.watch_budget(lambda: 5.0, limit_bytes=100)
    metrics.publish_mode.labels("cs", "atomic").set_function(lambda: False)
    metrics.publish_mode.labels("cs", "chained").set_function(lambda: True)
    usage = {"bytes": 9, "payload_bytes": 0, "oldest_event_age_s": None, "full_in_s": None}
    usage["consumers"] = [{"name": "mailer", "backlog": 1, "time_left_s": None}]
    reported = {"failing_changes": 1, "suspects_outage": False, "given_up_changes": 0}
    usage["workers"] = [worker_status("mailer", "users") | reported]
    metrics.problems.read_subjects = lambda: [(Kind.CONSUMER_STUCK, "mailer")]
    metrics.read_times_left = lambda: [(NAMESPACE, 60.0)]
    metrics.streams.read = lambda: [{"stream": "cs", "subjects": 0, **usage}]
    ClusterTelemetry(metrics.registry)
    lifecycle = Lifecycle(NAMESPACE)
    lane = LaneTelemetry(lifecycle, metrics)
    lifecycle.enter(Capturing())
    lane.show_filters({"MONGO_QUERY": "{}"})
    lane.captured(3)
    lane.waited(0.5)
    lane.incomplete("fullDocument", "missing", 2)
    lane.detached()
    lane.watch_inflight(lambda: 7.0)
    lane.published(sample_batch().events, ack_s=0.01)
    lane.lifecycle.checkpointed()
    lane.lifecycle.checkpoint_failed(NatsUnavailableError("away"))
    return metrics
