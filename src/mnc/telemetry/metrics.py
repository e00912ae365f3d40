"""The names, labels and buckets of all metrics, on which users' dashboards and alerts rely.

With a thousand collections, the Prometheus client would block the event loop for a second at each
scrape. So the metrics that every collection has are series of a `Family`, which writes the same
text, but a few hundred lines at a time. They have no locks, so only use them in the thread of the
event loop.
"""

import math
import os
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from functools import lru_cache, partial
from itertools import accumulate, chain, islice, takewhile

from prometheus_client import (
    CollectorRegistry,
    Gauge,
    Histogram,
    Info,
    ProcessCollector,
    generate_latest,
)

from mnc import __version__
from mnc.telemetry.stream_metrics import StreamMetrics

_LATENCY_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
_LAG_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800, 7200)
_STALL_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.5, 1)
_BATCH_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 999)
_BYTES_BUCKETS = tuple(4**exponent for exponent in range(4, 13))  # 256 B to 16 MiB

_KEPT_S = 3600.0
"""How long counters remain after a collection has moved to another instance.

Prometheus has to read their last values, and alerts look back at them.
"""

_FORGOTTEN_AT_ONCE = 100

MAX_LINES = 400
"""Writing this many lines takes less than half a millisecond."""

_HIDES_CREATED = os.getenv("PROMETHEUS_DISABLE_CREATED_SERIES", "").lower() in ("true", "1", "t")
"""The Prometheus client's variable for the series with the creation time of counters."""


class Metrics:
    """All metrics of a process."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._left_at: dict[tuple[str, str], float] = {}
        """When collections moved away, the earliest first."""
        self.registry = registry = CollectorRegistry()
        """The metrics without a collection. Other modules may add some."""
        ProcessCollector(registry=registry)
        build = Info("mnc_build", "The version that runs.", registry=registry)
        build.info({"version": __version__})
        histogram, gauge = partial(Histogram, registry=registry), partial(Gauge, registry=registry)
        self.captured = _counter("mnc_events_captured", "Change events read from MongoDB.")
        self.incomplete = _counter(
            "mnc_events_incomplete",
            "Change events without a document, or with an inexact one, by field and reason.",
            "field",
            "reason",
        )
        self.untold = _counter(
            "mnc_events_untold",
            "Drops and renames of collections without an event, because of MONGO_WATCH_OPERATIONS.",
            "operation",
        )
        self.published = _counter(
            "mnc_events_published", "Change events stored in the stream, by operation.", "operation"
        )
        self.published_bytes = _counter(
            "mnc_published_bytes", "Payload bytes stored in the stream."
        )
        self.recovered = _counter(
            "mnc_events_recovered",
            "Events that were stored although their acknowledgement never came.",
        )
        self.dead_lettered = _counter(
            "mnc_events_dead_lettered", "Events that became dead letters, by cause.", "kind"
        )
        self.checkpoints = _counter(
            "mnc_checkpoints_written", "Token documents written to MongoDB."
        )
        self.checkpointed = _counter(
            "mnc_events_checkpointed", "Stored events that a token document covers."
        )
        self.batch_events = histogram(
            "mnc_batch_events", "Events in a published batch.", buckets=_BATCH_BUCKETS
        )
        self.batch_bytes = histogram(
            "mnc_batch_bytes", "Payload bytes in a published batch.", buckets=_BYTES_BUCKETS
        )
        self.ack_seconds = _histogram(
            "mnc_ack_seconds",
            "Time from submitting a batch to its acknowledgement, including the wait for its turn.",
            bounds=_LATENCY_BUCKETS_S,
        )
        self.lag_seconds = _histogram(
            "mnc_lag_seconds",
            "Time from the commit in MongoDB to the acknowledgement, for a batch's oldest event.",
            bounds=_LAG_BUCKETS_S,
        )
        self.restarts = _counter("mnc_lane_restarts", "Restarts of a collection's lane.")
        self.errors = _counter(
            "mnc_errors", "Errors by kind, including those that a retry solved.", "kind"
        )
        self.positions_renewed = _counter(
            "mnc_positions_renewed",
            "How often lost changes were skipped, as MONGO_ON_HISTORY_LOST allows.",
        )
        self.snapshot_documents = _gauge(
            "mnc_snapshot_documents",
            "Documents that the current snapshot has read; 0 if there is none.",
        )
        self.snapshot_estimated_documents = _gauge(
            "mnc_snapshot_estimated_documents",
            "The approximate number of documents in the current snapshot; 0 if there is none.",
        )
        self.paused = _gauge("mnc_lane_paused", "1 while the collection is paused.")
        self.capturing = _gauge(
            "mnc_lane_capturing", "1 while the collection's changes are being captured."
        )
        self.capture_waits = _counter(
            "mnc_capture_waits_seconds",
            "Time that captured events waited for room in the byte budget.",
        )
        self.detachments = _counter(
            "mnc_lane_detachments",
            "How often the collection got a change stream of its own, because it delayed others.",
        )
        self.lane_inflight_bytes = _gauge(
            "mnc_lane_inflight_bytes", "The collection's part of mnc_inflight_bytes."
        )
        self.stalled_seconds = _gauge(
            "mnc_stalled_seconds", "How long publishing has been failing; 0 if it works."
        )
        self.inflight_bytes = gauge(
            "mnc_inflight_bytes", "Bytes held between MongoDB and the acknowledgement."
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
            "1 for the mode in which a stream's events are published; /status has its guarantees.",
            ("stream", "mode"),
        )
        self.streams = StreamMetrics()
        registry.register(self.streams)
        self.by_collection = [each for each in vars(self).values() if isinstance(each, Family)]
        """The metrics that each collection has."""

    def watch_budget(self, used_bytes: Callable[[], float], *, limit_bytes: int) -> None:
        """Show how full the byte budget is. `used_bytes` is called at each scrape."""
        self.inflight_bytes.set_function(used_bytes)
        self.inflight_limit_bytes.set(limit_bytes)

    def keep(self, database: str, collection: str) -> None:
        """Keep the counters of a collection that has come, or come back."""
        self._left_at.pop((database, collection), None)

    def forget_later(self, database: str, collection: str) -> None:
        """Remove the gauges of a collection that has moved away, and its counters after a while."""
        for family in self.by_collection:
            if family.kind == "gauge":
                family.remove(database, collection)
        self.keep(database, collection)
        self._left_at[database, collection] = self._clock()
        self._forget()

    def forget(self, database: str, collection: str) -> None:
        """Remove all series of a collection."""
        self._left_at.pop((database, collection), None)
        for family in self.by_collection:
            family.remove(database, collection)

    def exposition(self) -> Iterator[bytes]:
        """Yield all metrics as Prometheus's text, in small chunks so that other tasks can run."""
        self._forget()
        yield generate_latest(self.registry)
        for family in self.by_collection:
            yield from map(str.encode, family.text())

    def _forget(self) -> None:
        before = self._clock() - _KEPT_S
        left = takewhile(lambda item: item[1] < before, self._left_at.items())
        for name, _ in tuple(islice(left, _FORGOTTEN_AT_ONCE)):
            self.forget(*name)


class Series:
    """One collection's value of a metric. That of a histogram is the sum of its observations."""

    __slots__ = ("_bounds", "_counts", "_labels", "_read", "created_at_s", "value")

    def __init__(self, labels: str, bounds: Sequence[float]) -> None:
        self._labels = labels
        self._bounds = bounds
        if bounds:
            self._counts = [0] * (len(bounds) + 1)
        self._read: Callable[[], float] | None = None
        self.value = 0.0
        # Whole seconds, so that the series of a start have few different ones to write.
        self.created_at_s = int(time.time())

    def inc(self, amount: float = 1) -> None:
        """Add to a counter. `amount` must not be negative."""
        self.value += amount

    def set(self, value: float) -> None:
        """Set a gauge."""
        self.value = value

    def set_function(self, read: Callable[[], float]) -> None:
        """Call `read` for the value of a gauge at each scrape."""
        self._read = read

    def observe(self, value: float) -> None:
        """Count a value in a histogram."""
        self._counts[bisect_left(self._bounds, value)] += 1
        self.value += value

    def text(self, name: str) -> str:
        """Return the lines of the metric `name`, with line breaks."""
        labels = self._labels
        value = _number(self.value if self._read is None else self._read())
        if not self._bounds:
            return f"{name}{{{labels}}} {value}\n"
        counts = [_number(count) for count in accumulate(self._counts)]
        bucket = f'{name}_bucket{{{labels},le="'
        lines = [
            f'{bucket}{bound}"}} {count}\n'
            for bound, count in zip(_bound_labels(self._bounds), counts, strict=True)
        ]
        lines.append(f"{name}_count{{{labels}}} {counts[-1]}\n")
        lines.append(f"{name}_sum{{{labels}}} {value}\n")
        return "".join(lines)

    def created(self, name: str) -> str:
        """Return the line with the creation time."""
        return f"{name}{{{self._labels}}} {_number(self.created_at_s)}\n"


class Family:
    """The series of one metric, by database, collection, and other labels if it has any."""

    def __init__(
        self, kind: str, name: str, help_text: str, *labels: str, bounds: Sequence[float] = ()
    ) -> None:
        """`kind` is the type in Prometheus, and `bounds` are the buckets of a histogram."""
        self.kind = kind
        self.name = name
        self.help_text = help_text
        self.label_names = ("database", "collection", *labels)
        self._bounds = tuple(bounds)
        self._series: dict[tuple[str, str], dict[tuple[str, ...], Series]] = {}

    def labels(self, database: str, collection: str, *more: str) -> Series:
        """Return the series with these labels, and create it if it is missing."""
        of_collection = self._series.setdefault((database, collection), {})
        series = of_collection.get(more)
        if series is None:
            labels = _label_text(self.label_names, (database, collection, *more))
            series = of_collection[more] = Series(labels, self._bounds)
        return series

    def remove(self, database: str, collection: str) -> None:
        """Remove all series of a collection."""
        self._series.pop((database, collection), None)

    def text(self) -> Iterator[str]:
        """Yield Prometheus's text in chunks of at most `MAX_LINES` lines."""
        kind = self.kind
        name = f"{self.name}_total" if kind == "counter" else self.name
        yield f"# HELP {name} {self.help_text}\n# TYPE {name} {kind}\n"
        lines_each = len(self._bounds) + 3 if kind == "histogram" else 1
        for chunk in self._chunks(MAX_LINES // lines_each):
            yield "".join([each.text(name) for each in chunk])
        if self._series and kind != "gauge" and not _HIDES_CREATED:
            name = f"{self.name}_created"
            yield f"# HELP {name} {self.help_text}\n# TYPE {name} gauge\n"
            for chunk in self._chunks(MAX_LINES):
                yield "".join([each.created(name) for each in chunk])

    def _chunks(self, size: int) -> Iterator[Sequence[Series]]:
        """Yield all series. Others may come between two chunks."""
        # To look at each of thousands of collections at once would take milliseconds.
        of_collections = (tuple(each.values()) for each in tuple(self._series.values()))
        series = chain.from_iterable(of_collections)
        while chunk := tuple(islice(series, size)):
            yield chunk


_EXPONENT_FROM = 1e6
"""From this number on, Prometheus writes an exponent, as in 1.048576e+06."""

_counter = partial(Family, "counter")
_gauge = partial(Family, "gauge")
_histogram = partial(Family, "histogram")


@lru_cache(maxsize=1024)  # it takes ten times as long as the rest of a line
def _number(value: float) -> str:
    """Format a number as the Prometheus client does. In a label such as `le`, the text matters."""
    text = repr(float(value))
    if not math.isfinite(value):
        return {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}[text]
    if value < _EXPONENT_FROM:
        return text
    digits = Decimal(text).normalize().as_tuple().digits
    return f"{value:.{len(digits) - 1}e}"


@lru_cache(maxsize=32)  # the metrics of a collection are created together, and have the same labels
def _label_text(names: Sequence[str], values: Sequence[str]) -> str:
    labels = sorted(zip(names, values, strict=True))
    escaped = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})
    return ",".join(f'{name}="{value.translate(escaped)}"' for name, value in labels)


@lru_cache
def _bound_labels(bounds: Sequence[float]) -> Sequence[str]:
    return [_number(bound) for bound in (*bounds, float("inf"))]
