"""The metrics that have a series per collection. Users' dashboards and alerts rely on them."""

from functools import partial

from mnc.telemetry.exposition import (
    CollectionLabels,
    Family,
)

_LATENCY_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
_LAG_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800, 7200)


class CollectionMetrics:
    """The names, labels and buckets of each collection's metrics."""

    def __init__(self) -> None:
        self.owned: dict[CollectionLabels, int] = {}
        """The collections that have gauges, each with the Unix time at which it was opened."""
        self._counting: dict[CollectionLabels, int] = {}
        """The collections that have counters: the owned ones, and those that moved away lately."""
        lane_counter = partial(Family, "counter", zero_for=self._counting)
        lane_histogram = partial(Family, "histogram", zero_for=self._counting)
        lane_gauge = partial(Family, "gauge", zero_for=self.owned)
        self.captured = lane_counter("mnc_events_captured", "Change events read from MongoDB.")
        self.dropped_by_query = Family(
            "counter",
            "mnc_events_dropped_by_query",
            "Change events that MONGO_QUERY has dropped; they don't count as captured.",
        )
        self.filters = lane_gauge(
            "mnc_lane_filters", "1 for each setting that filters the collection.", "setting"
        )
        self.incomplete = lane_counter(
            "mnc_events_incomplete",
            "Incomplete events, by `reason`. The label `field` names the missing document, such as "
            "fullDocument. An empty `field` means that JSON can't represent the event exactly.",
            "field",
            "reason",
        )
        self.published = lane_counter(
            "mnc_events_published",
            "Change events published to the stream, by operation.",
            "operation",
        )
        self.published_bytes = lane_counter(
            "mnc_published_bytes", "Payload bytes published to the stream."
        )
        self.recovered = lane_counter(
            "mnc_events_recovered",
            "Events that were found in the stream after their acknowledgement was lost.",
        )
        self.dead_lettered = lane_counter(
            "mnc_events_dead_lettered", "Events that became dead letters, by cause.", "kind"
        )
        self.checkpoints = lane_counter(
            "mnc_checkpoints_written", "Checkpoints written to MongoDB."
        )
        self.checkpointed = lane_counter(
            "mnc_events_checkpointed", "Published events that a checkpoint covers."
        )
        self.ack_seconds = lane_histogram(
            "mnc_ack_seconds",
            "Time until NATS acknowledges a batch, including the wait behind other batches.",
            bounds=_LATENCY_BUCKETS_S,
        )
        self.lag_seconds = lane_histogram(
            "mnc_lag_seconds",
            "End-to-end latency of a batch's oldest event, from its commit in MongoDB to the ack.",
            bounds=_LAG_BUCKETS_S,
        )
        self.restarts = lane_counter("mnc_lane_restarts", "Restarts of a collection's lane.")
        self.errors = lane_counter(
            "mnc_errors", "Errors by kind, including transient ones that a retry fixed.", "kind"
        )
        self.positions_renewed = lane_counter(
            "mnc_positions_renewed",
            "Times that a collection skipped changes missing from the oplog "
            "(MONGO_ON_HISTORY_LOST).",
        )
        self.snapshot_documents = lane_gauge(
            "mnc_snapshot_documents",
            "Documents that the current snapshot has read; 0 if there is none.",
        )
        self.snapshot_estimated_documents = lane_gauge(
            "mnc_snapshot_estimated_documents",
            "The estimated number of documents in the current snapshot; 0 if there is none.",
        )
        self.paused = lane_gauge("mnc_lane_paused", "1 while the collection is paused.")
        self.capturing = lane_gauge(
            "mnc_lane_capturing", "1 while the collection's changes are being captured."
        )
        self.capture_waits = lane_counter(
            "mnc_capture_waits_seconds",
            "Backpressure: time that capture waited because of PUBLISH_MAX_INFLIGHT_BYTES.",
        )
        self.detachments = lane_counter(
            "mnc_lane_detachments",
            "Times that the collection moved to a dedicated change stream because it delayed "
            "others.",
        )
        self.lane_inflight_bytes = Family(
            "gauge", "mnc_lane_inflight_bytes", "The collection's share of mnc_inflight_bytes."
        )
        self.stalled_seconds = lane_gauge(
            "mnc_stalled_seconds", "How long publishing has been failing; 0 while it is healthy."
        )
        self.by_collection = [each for each in vars(self).values() if isinstance(each, Family)]
        """The metrics that each collection has."""
        self.alarms = (self.dead_lettered, self.incomplete, self.positions_renewed)
        """The counters which show that consumers lack something, even after a drop."""
