"""The names, labels and buckets of the metrics. Users' dashboards and alerts rely on them.

Metrics with a series per collection use `exposition.Family`; the others use prometheus-client.
Raft's metrics are in `mnc.cluster`, and the metrics of stream sizes are in `stream_metrics.py`.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice

from prometheus_client import (
    CollectorRegistry,
    Gauge,
    Histogram,
    Info,
    ProcessCollector,
    generate_latest,
)

from mnc import __version__
from mnc.model import Namespace
from mnc.telemetry.exposition import (
    MAX_LINES,
    CollectionLabels,
    Family,
    collection_labels,
    in_chunks,
)
from mnc.telemetry.problem_metrics import ProblemMetrics
from mnc.telemetry.reduced_metrics import ReducedMetrics
from mnc.telemetry.stream_metrics import StreamMetrics

_LATENCY_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
_LAG_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800, 7200)
_STALL_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.5, 1)
_BATCH_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 999)
_BYTES_BUCKETS = tuple(4**exponent for exponent in range(4, 13))  # 256 B to 16 MiB

KEPT_S = 3600.0
"""How long counters remain after a collection has moved to another instance, or was released.

Prometheus still has to scrape their final values, and alerts evaluate them over a window.
"""

_MAX_KEPT = 10_000
"""The most collections whose counters outlast a release. Each takes about a kilobyte."""

_MAX_REMOVALS_PER_CALL = 100

OPLOG_TIME_LEFT = Family(
    "gauge",
    "mnc_oplog_time_left_seconds",
    "Time until the position of a collection or of discovery leaves the oplog, unless it advances; "
    "+Inf until the oplog is first truncated.",
)


class Metrics:
    """All metrics of a process."""

    def __init__(  # noqa: PLR0915 - one statement for each metric
        self, *, is_reduced: bool = False, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """If `is_reduced`, only totals and the collections that have a problem are exported."""
        self._clock = clock
        self.owned: dict[CollectionLabels, int] = {}
        """The collections that have gauges, each with the Unix time at which it was opened."""
        self._counting: dict[CollectionLabels, int] = {}
        """The collections that have counters: the owned ones, and those that moved away lately."""
        self._left_at: dict[CollectionLabels, float] = {}
        """When each collection moved to another instance or was released, earliest first."""
        self.registry = registry = CollectorRegistry()
        """The metrics that aren't per collection. Other modules may register more."""
        ProcessCollector(registry=registry)
        build = Info("mnc_build", "The running version of mnc.", registry=registry)
        build.info({"version": __version__})
        histogram, gauge = partial(Histogram, registry=registry), partial(Gauge, registry=registry)
        lane_counter = partial(Family, "counter", zero_for=self._counting)
        lane_histogram = partial(Family, "histogram", zero_for=self._counting)
        lane_gauge = partial(Family, "gauge", zero_for=self.owned)
        self.captured = lane_counter("mnc_events_captured", "Change events read from MongoDB.")
        self.incomplete = lane_counter(
            "mnc_events_incomplete",
            "Change events whose document is missing or not exact, by field and reason.",
            "field",
            "reason",
        )
        self.untold = lane_counter(
            "mnc_events_untold",
            "Drops and renames that were not published because MONGO_WATCH_OPERATIONS omits them.",
            "operation",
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
        self.batch_events = histogram(
            "mnc_batch_events", "Events per published batch.", buckets=_BATCH_BUCKETS
        )
        self.batch_bytes = histogram(
            "mnc_batch_bytes", "Payload bytes per published batch.", buckets=_BYTES_BUCKETS
        )
        self.ack_seconds = lane_histogram(
            "mnc_ack_seconds",
            "Time from submitting a batch to its acknowledgement, including the wait for its turn.",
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
        self.inflight_bytes = gauge(
            "mnc_inflight_bytes", "Bytes read from MongoDB and not yet acknowledged by NATS."
        )
        self.inflight_limit_bytes = gauge(
            "mnc_inflight_limit_bytes",
            "The limit of mnc_inflight_bytes: PUBLISH_MAX_INFLIGHT_BYTES.",
        )
        self.stall_seconds = histogram(
            "mnc_event_loop_stall_seconds",
            "The longest stall of the event loop, measured twenty times a second.",
            buckets=_STALL_BUCKETS_S,
        )

        self.publish_mode = gauge(
            "mnc_publish_mode",
            "1 for the stream's current publishing mode; /status lists the guarantees that it "
            "lacks.",
            ("stream", "mode"),
        )
        self.streams = StreamMetrics()
        registry.register(self.streams)
        self.problems = ProblemMetrics()
        registry.register(self.problems)
        self.read_times_left: Callable[[], Iterable[tuple[Namespace, float]]] = tuple
        """Returns the values of OPLOG_TIME_LEFT. It is called at each scrape."""
        self.by_collection = [each for each in vars(self).values() if isinstance(each, Family)]
        """The metrics that each collection has."""
        self.alarms = (self.untold, self.dead_lettered, self.incomplete, self.positions_renewed)
        """The counters which show that consumers lack something, even after a drop."""
        self._reduced = ReducedMetrics(self, clock) if is_reduced else None

    def watch_budget(self, used_bytes: Callable[[], float], *, limit_bytes: int) -> None:
        """Export the usage of the byte budget. `used_bytes` is called at each scrape."""
        self.inflight_bytes.set_function(used_bytes)
        self.inflight_limit_bytes.set(limit_bytes)

    def open(self, collection: CollectionLabels) -> None:
        """Export a collection's series. Its counters continue if it has left only recently."""
        self._left_at.pop(collection, None)
        self.owned[collection] = now_s = int(time.time())
        self._counting.setdefault(collection, now_s)

    def evict_later(self, collection: CollectionLabels) -> None:
        """Remove the gauges of a collection that has moved away, and its counters after a while."""
        del self.owned[collection]
        self._remove(collection, (it for it in self.by_collection if it.kind == "gauge"))
        self._note_left(collection)

    def keep_only_alarms(self, collection: CollectionLabels) -> None:
        """Remove the series of a released collection, but its alarms only after a while."""
        del self.owned[collection], self._counting[collection]
        raised = [it for it in self.alarms if self._has_counted(it, collection)]
        self._remove(collection, (it for it in self.by_collection if it not in raised))
        if raised:
            self._note_left(collection)
            if len(self._left_at) > _MAX_KEPT:
                self._evict(next(iter(self._left_at)))

    def _has_counted(self, family: Family, collection: CollectionLabels) -> bool:
        if self._reduced is not None and self._reduced.has_counted(family, collection):
            return True
        return family.value_of(collection) > 0

    def _note_left(self, collection: CollectionLabels) -> None:
        self._left_at[collection] = self._clock()
        self._remove_expired()

    def _evict(self, collection: CollectionLabels) -> None:
        """Remove all series of a collection that has left."""
        del self._left_at[collection]
        self._counting.pop(collection, None)
        self._remove(collection, self.by_collection)

    def _remove(self, collection: CollectionLabels, families: Iterable[Family]) -> None:
        for family in families:
            if self._reduced is not None:
                self._reduced.remove(family, collection)
            family.remove(collection)

    def exposition(self) -> Iterator[bytes]:
        """Yield all metrics as Prometheus's text, in small chunks so that other tasks can run.

        Finish or abandon one exposition before you begin the next.
        """
        self._remove_expired()
        yield generate_latest(self.registry)
        full = chain.from_iterable(family.text() for family in self.by_collection)
        yield from map(str.encode, full if self._reduced is None else self._reduced.text())
        times_left = OPLOG_TIME_LEFT.empty_copy()
        for chunk in in_chunks(self.read_times_left(), MAX_LINES):
            for namespace, left_s in chunk:
                times_left.of(collection_labels(*namespace)).set(left_s)
            yield b""
        yield from map(str.encode, times_left.text())

    def _remove_expired(self) -> None:
        """Remove the series of some collections that left more than `KEPT_S` ago."""
        before = self._clock() - KEPT_S
        for collection, left_at in list(islice(self._left_at.items(), _MAX_REMOVALS_PER_CALL)):
            if left_at >= before:
                break
            self._evict(collection)
