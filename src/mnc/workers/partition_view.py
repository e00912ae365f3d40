"""Describe each partition of a worker, from its consumer's info and its oldest change. Pure.

Replicas don't announce themselves. They show only as waiting pulls, of which a replica has one for
each partition, and as the pin of a partition with a window.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from mnc.workers.progress import ConsumerProgress, Worker


class PartitionView(NamedTuple):
    """One partition. All but the first two fields are None if its consumer doesn't answer."""

    partition: int
    consumer: str
    backlog: int | None = None
    unacknowledged: int | None = None
    window: int | None = None
    is_window_full: bool | None = None
    is_held: bool | None = None
    """Whether a replica has the pin, or without a window, is handling a change."""
    waiting_replicas: int | None = None


def partition_views(worker: Worker) -> Sequence[PartitionView]:
    """Return a worker's partitions in the order of their numbers."""

    def number(name: str) -> int:
        suffix = name.removeprefix(f"{worker.name}-")
        return int(suffix) if name != worker.name and suffix.isdecimal() else 0

    views = [PartitionView(number(it), it) for it in worker.silent]
    for name, progress in answering(worker).items():
        consumer = progress.consumer
        views.append(
            PartitionView(
                partition=number(name),
                consumer=name,
                backlog=consumer.backlog,
                unacknowledged=consumer.unacknowledged,
                window=consumer.window,
                is_window_full=0 < consumer.window <= consumer.unacknowledged,
                is_held=bool(consumer.pin) or _is_in_call(progress),
                waiting_replicas=consumer.waiting_pulls,
            )
        )
    return sorted(views, key=lambda it: it.partition)


def answering(worker: Worker) -> Mapping[str, ConsumerProgress]:
    """Return the partitions whose state is known, by their consumers' names."""
    return {
        it.consumer.name: it for it in worker.partitions if it.consumer.name not in worker.silent
    }


def estimate_replicas(worker: Worker) -> int | None:
    """Return how many replicas show at the partition with the most; None if none answers.

    A replica is missed while it is between two pulls, or rests so that others get a turn.
    """
    counts = (
        max(it.consumer.waiting_pulls + _is_in_call(it), bool(it.consumer.pin))
        for it in answering(worker).values()
    )
    return max(counts, default=None)


def _is_in_call(progress: ConsumerProgress) -> bool:
    """Return whether a replica without a window is in a call, during which it doesn't pull.

    During a failed change's backoff, the change is unacknowledged too, but the replica pulls.
    """
    consumer = progress.consumer
    has_failed = consumer.redelivered or progress.report.failing
    is_delivered = consumer.window == 1 and consumer.unacknowledged > 0 and progress.is_present
    return is_delivered and not (has_failed and consumer.waiting_pulls)
