"""The metrics of each stream's size, retention and consumers."""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from mnc.telemetry.status import ConsumerStatus, StreamStatus, WorkerStatus, known_backlog

_GAUGES: Final[Sequence[tuple[str, str, Callable[[StreamStatus], float]]]] = (
    (
        "mnc_stream_bytes",
        "The size of one replica of a stream, including its large payloads.",
        lambda usage: usage["bytes"],
    ),
    (
        "mnc_stream_payload_bytes",
        "The part of mnc_stream_bytes that large payloads take in the object store.",
        lambda usage: usage["payload_bytes"],
    ),
    (
        "mnc_stream_subjects",
        "The number of subjects in a stream. nats-server keeps all of them in memory.",
        lambda usage: usage["subjects"],
    ),
    (
        "mnc_stream_oldest_event_age_seconds",
        "The age of a stream's oldest event; 0 if it has none.",
        lambda usage: usage["oldest_event_age_s"] or 0,
    ),
    (
        "mnc_stream_full_in_seconds",
        "Time until a stream rejects events at the current rate; +Inf if it won't fill up.",
        lambda usage: math.inf if usage["full_in_s"] is None else usage["full_in_s"],
    ),
)

_CONSUMER_GAUGES: Final[Sequence[tuple[str, str, Callable[[ConsumerStatus], float]]]] = (
    (
        "mnc_consumer_backlog_messages",
        "The undelivered and unacknowledged messages of a durable consumer.",
        lambda consumer: consumer["backlog"],
    ),
    (
        "mnc_consumer_time_left_seconds",
        "Time until retention removes a durable consumer's oldest pending event; +Inf for never.",
        lambda consumer: math.inf if consumer["time_left_s"] is None else consumer["time_left_s"],
    ),
)

_WORKER_GAUGES: Final[Sequence[tuple[str, str, Callable[[WorkerStatus], float | None]]]] = (
    (
        "mnc_worker_backlog_messages",
        "The unhandled messages of a worker (all partitions together), or of a NATS consumer.",
        known_backlog,
    ),
    (
        "mnc_worker_oldest_change_age_seconds",
        "How long a worker's oldest unhandled change has waited; 0 if it has none.",
        lambda it: it["oldest_change_age_s"] or (None if it["state"] == "unknown" else 0),
    ),
    (
        "mnc_worker_failing_changes",
        "The number of changes that keep failing in a worker; absent if unknown.",
        lambda worker: worker.get("failing_changes"),
    ),
    (
        "mnc_worker_outage_suspected",
        "1 if all calls of a worker fail, or one fails with a network error; absent if unknown.",
        lambda worker: worker.get("suspects_outage"),
    ),
    (
        "mnc_worker_given_up_changes",
        "The number of changes that a worker has stopped retrying, and passed to on_give_up.",
        lambda worker: worker.get("given_up_changes"),
    ),
)


class StreamMetrics(Collector):
    """Reports the streams whose usage is known. An unknown size has no series, instead of 0."""

    def __init__(self) -> None:
        self.read: Callable[[], Sequence[StreamStatus]] = tuple
        """Returns the usage of the streams. It is called at each scrape."""

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield each gauge with a series for each stream or consumer."""
        streams = self.read()
        for name, help_text, value_of in _GAUGES:
            gauge = GaugeMetricFamily(name, help_text, labels=["stream"])
            for usage in streams:
                gauge.add_metric([usage["stream"]], value_of(usage))
            yield gauge
        for name, help_text, read in _CONSUMER_GAUGES:
            gauge = GaugeMetricFamily(name, help_text, labels=["stream", "consumer"])
            for usage in streams:
                for consumer in usage.get("consumers", ()):
                    gauge.add_metric([usage["stream"], consumer["name"]], read(consumer))
            yield gauge
        workers = [(usage["stream"], it) for usage in streams for it in usage.get("workers", ())]
        for name, help_text, measure in _WORKER_GAUGES:
            gauge = GaugeMetricFamily(name, help_text, labels=["stream", "worker"])
            for stream, worker in workers:
                if (value := measure(worker)) is not None:
                    gauge.add_metric([stream, worker["name"]], value)
            yield gauge
        gauge = GaugeMetricFamily(
            "mnc_worker_state",
            "1 for a worker's present state: caught up, working, stuck, not running or unknown.",
            labels=["stream", "worker", "collections", "state"],
        )
        for stream, it in workers:
            gauge.add_metric([stream, it["name"], ",".join(it["collections"]), it["state"]], 1)
        yield gauge
