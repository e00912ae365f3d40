"""Run large encoding jobs in a worker thread, so that they don't stall the event loop."""

from collections.abc import Callable
from typing import Final, TypeVar

import trio

_Result = TypeVar("_Result")


_INLINE_BYTES: Final = 32 * 1024
"""Up to this size, events are encoded on the event loop, which takes about a millisecond.

A thread would add a third of a millisecond, a noticeable latency for a single event.
"""


async def run_encoding(encode: Callable[[], _Result], *, size_bytes: int) -> _Result:
    """Call `encode`: inline if its input of `size_bytes` is small, and otherwise in a thread."""
    if size_bytes <= _INLINE_BYTES:
        return encode()
    # A separate limiter, so that encoding never queues behind other threads' work.
    return await trio.to_thread.run_sync(encode, limiter=trio.CapacityLimiter(1))
