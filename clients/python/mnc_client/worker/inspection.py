"""What the test kit can't learn from NATS about the workers in its own process.

The workers only write here, and `mnc_client.pytest_plugin` reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from nats.js import JetStreamContext

from .causes import describe


class RunningWorker:
    """A call of `work` that hasn't returned."""

    def __init__(self, name: str, jetstream: JetStreamContext, stop: asyncio.Event) -> None:
        self.name = name
        self.jetstream = jetstream
        self._stop = stop
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._earlier_cancellations = self._task.cancelling()
        """Those that the task has caught before this call, and that don't stop this worker."""

    @property
    def is_suspended(self) -> bool:
        """Whether the worker will continue with its event loop, which doesn't run now."""
        loop = self._task.get_loop()
        return not (loop.is_running() or loop.is_closed() or self._is_stopping)

    @property
    def _is_stopping(self) -> bool:
        """Whether the worker will only shut down, and so never receive a later test's events."""
        is_cancelled = self._task.cancelling() > self._earlier_cancellations
        return is_cancelled or self._stop.is_set()


running_workers: Final = set[RunningWorker]()

last_errors: Final[dict[str, str]] = {}
"""By the worker's name. Its report in NATS has only types, because a message may quote data."""


@contextmanager
def listed(worker: RunningWorker) -> Iterator[None]:
    """Keep a worker in `running_workers` during the block."""
    running_workers.add(worker)
    try:
        yield
    finally:
        running_workers.remove(worker)


def note_error(name: str, error: BaseException) -> None:
    """Remember an error of a worker's handler, or the error that has ended the worker."""
    last_errors[name] = describe(error)
