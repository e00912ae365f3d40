"""Export all metrics, and define those of the process. Users' dashboards and alerts rely on them.

Metrics with a series per collection are in `collection_metrics.py`, and use `exposition.Family`;
the others are in prometheus-client's registry.
Raft's metrics are in `mnc.cluster`, and the metrics of stream sizes are in `stream_metrics.py`.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice

from prometheus_client import (
    CollectorRegistry,
    Gauge,
    Info,
    ProcessCollector,
    generate_latest,
)

from mnc import __version__
from mnc.model import Namespace
from mnc.telemetry.collection_metrics import CollectionMetrics
from mnc.telemetry.exposition import (
    MAX_LINES,
    CollectionLabels,
    Family,
    ProcessHistogram,
    collection_labels,
    in_chunks,
)
from mnc.telemetry.problem_metrics import ProblemMetrics
from mnc.telemetry.reduced_metrics import ReducedMetrics
from mnc.telemetry.stream_metrics import StreamMetrics

_STALL_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.5, 1)
_BATCH_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 999)
_BYTES_BUCKETS = tuple(4**exponent for exponent in range(4, 13))  # 256 B to 16 MiB

KEPT_S = 3600.0
"""How long counters remain after a collection has moved to another instance, or was retired.

Prometheus still has to scrape their final values, and alerts evaluate them over a window.
"""

_MAX_KEPT = 10_000
"""The most collections whose counters outlast a retirement. Each takes about a kilobyte."""

_MAX_REMOVALS_PER_CALL = 100

OPLOG_TIME_LEFT = Family(
    "gauge",
    "mnc_oplog_time_left_seconds",
    "Time until the oplog would overwrite unread changes, if a collection or discovery stopped "
    "now. +Inf if the oplog hasn't overwritten anything yet, and mnc can't forecast when it will.",
)


class Metrics(CollectionMetrics):
    """All metrics of a process."""

    def __init__(
        self, *, is_reduced: bool = False, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """If `is_reduced`, only totals and the collections that have a problem are exported."""
        super().__init__()
        self._clock = clock
        self._left_at: dict[CollectionLabels, float] = {}
        """When each collection moved to another instance or was retired, earliest first."""
        self.registry = registry = CollectorRegistry()
        """The metrics that aren't per collection. Other modules may register more."""
        ProcessCollector(registry=registry)
        build = Info("mnc_build", "The running version of mnc.", registry=registry)
        build.info({"version": __version__})
        gauge = partial(Gauge, registry=registry)

        def histogram(name: str, help_text: str, *, buckets: Sequence[float]) -> ProcessHistogram:
            registry.register(made := ProcessHistogram(name, help_text, buckets))
            return made

        self.batch_events = histogram(
            "mnc_batch_events", "Events per published batch.", buckets=_BATCH_BUCKETS
        )
        self.batch_bytes = histogram(
            "mnc_batch_bytes", "Payload bytes per published batch.", buckets=_BYTES_BUCKETS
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
            "A histogram of the event loop's longest stall in each 50 milliseconds.",
            buckets=_STALL_BUCKETS_S,
        )

        self.publish_mode = gauge(
            "mnc_publish_mode",
            "1 for the stream's publishing mode, which is in the label `mode`, such as `atomic`. "
            "/status lists the guarantees that this mode lacks.",
            ("stream", "mode"),
        )
        self.streams = StreamMetrics()
        registry.register(self.streams)
        self.problems = ProblemMetrics()
        registry.register(self.problems)
        self.read_times_left: Callable[[], Iterable[tuple[Namespace, float]]] = tuple
        """Returns the values of OPLOG_TIME_LEFT. It is called at each scrape."""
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
        """Remove the series of a retired collection, but its alarms only after a while."""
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
