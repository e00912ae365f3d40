"""The register of Raft groups, in memory.

A write takes effect even if its sender is cancelled meanwhile, because the real driver abandons
the writing thread. Writes that are due are applied on the next access.
"""

from dataclasses import dataclass

import trio
from tests.fakes.faults import one_millisecond

from mnc.model import GroupRecord


@dataclass(eq=False)
class _Write:
    """A write in flight, and the newest record after it was applied."""

    lands_at: float
    record: GroupRecord
    stored: GroupRecord | None = None


class FakeGroupRegister:
    """The records of one cluster."""

    def __init__(self, checkpoints=None):
        """`newest_epoch` needs `checkpoints`, a `FakeCheckpointCollection`."""
        self._checkpoints = checkpoints
        self._records = []
        self._sent = []

    async def read(self):
        await trio.sleep(one_millisecond())
        return self.records[-1] if self.records else None

    async def newest_epoch(self):
        await trio.sleep(one_millisecond())
        return max((it.position.epoch for it in self._checkpoints.saved().values()), default=0)

    async def store(self, record):
        """Store a record if its generation is the highest so far; return the newest record."""
        await trio.lowlevel.checkpoint_if_cancelled()
        latency_s = one_millisecond()
        write = _Write(trio.current_time() + latency_s / 2, record)
        self._sent.append(write)
        await trio.sleep(latency_s)
        self._land()
        return write.stored

    @property
    def records(self):
        """Every record that was stored, the newest last."""
        self._land()
        return self._records

    def _land(self):
        now = trio.current_time()
        landing = [write for write in self._sent if write.lands_at <= now]
        self._sent = [write for write in self._sent if write.lands_at > now]
        for write in sorted(landing, key=lambda write: write.lands_at):
            stored = self._records
            if not stored or stored[-1].generation < write.record.generation:
                stored.append(write.record)
            write.stored = stored[-1]
