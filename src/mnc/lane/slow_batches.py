"""Save a lane's deferred checkpoint at once if its next batch takes long.

The stream may then be losing its markers, or a shutdown may cancel the lane before the batch is
acknowledged. Nearly every batch is quick, so all lanes share one timer instead of setting their own
for each batch.
"""

from typing import Final

import trio

from mnc.lane.checkpoint_writer import CheckpointKeeper

_SLOW_S: Final = 1.0


class SlowBatches:
    """Watches the batches of a process's lanes, of which each has at most one in flight."""

    def __init__(self) -> None:
        self._slow_at: dict[CheckpointKeeper, float] = {}
        """When each lane's batch counts as slow, on trio's clock; the earliest first."""
        self._has_begun = trio.Event()

    def begin(self, keeper: CheckpointKeeper) -> None:
        """Note that the lane of `keeper` begins to store a batch."""
        self._slow_at[keeper] = trio.current_time() + _SLOW_S
        self._has_begun.set()

    def end(self, keeper: CheckpointKeeper) -> None:
        """Note that the batch is stored, or has failed."""
        self._slow_at.pop(keeper, None)

    async def run(self) -> None:
        """Run until cancelled. Wakes up about once a second, and never while all lanes are idle."""
        while True:
            await self._has_begun.wait()
            self._has_begun = trio.Event()
            slow_at = next(iter(self._slow_at.values()), trio.current_time() + _SLOW_S)
            await trio.sleep_until(slow_at)
            slow = [keeper for keeper, at in self._slow_at.items() if at <= trio.current_time()]
            for keeper in slow:
                self.end(keeper)
                keeper.hurry()
            if self._slow_at:
                self._has_begun.set()
