"""What the test kit can't learn from NATS about the workers in its own process.

The workers only write here, and `mnc_client.pytest_plugin` reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from nats.js import JetStreamContext

from .causes import describe


@dataclass(frozen=True, eq=False)
class RunningWorker:
    """A call of `work` that hasn't returned."""

    name: str
    jetstream: JetStreamContext
    stop: asyncio.Event
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    @property
    def is_suspended(self) -> bool:
        """Whether the worker will continue with its event loop, which doesn't run now."""
        return not (self.loop.is_running() or self.loop.is_closed() or self.stop.is_set())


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
