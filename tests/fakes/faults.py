"""Scripted faults and latency for fakes, with at most one fault per call."""

from collections import deque

import trio


class Script:
    """The faults of the next calls, in order. A call succeeds on None or after the script ends."""

    def __init__(self, *faults):
        self._faults = deque(faults)

    def __call__(self):
        return self._faults.popleft() if self._faults else None


def one_millisecond():
    """Return the latency of a server on the local network."""
    return 0.001


async def in_thread(latency):
    """Take time like a blocking call in a thread.

    Cancellation: takes effect only before the call starts, as with a thread that isn't abandoned.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    with trio.CancelScope(shield=True):
        await trio.sleep(latency())
