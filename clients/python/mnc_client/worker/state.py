"""What an application can find out about its replica of a worker."""

from dataclasses import dataclass
from typing import Literal


@dataclass
class WorkerState:
    """Pass one to `work`, which keeps it up to date, and read it in a readiness probe."""

    phase: Literal["starting", "running", "disconnected", "stopped", "failed"] = "starting"
    """A worker is `starting` until it has found the stream."""
    error: BaseException | None = None
    """Why the worker has `failed`."""
    failures: int = 0
    """How many attempts have failed on this replica since the last one succeeded."""
    losses: int = 0
    """How often this replica has noticed missed changes."""

    @property
    def is_ready(self) -> bool:
        """Whether this replica handles changes, or is prepared to."""
        return self.phase == "running"
