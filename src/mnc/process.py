"""Settings of the process: its memory allocator, garbage collector and threads.

Python's collector stops all threads while it runs, so most of this keeps it from running.
"""

import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
"""Options of mallopt(3)."""

MMAP_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
"""Larger blocks are mapped separately, and returned to the system as soon as they are freed.

Each page of a new mapping costs a page fault, so replies and batches of small events must stay
below. Otherwise, a document of 100 KB took twice the CPU.
"""

_KEPT_BYTES = 16 * 1024 * 1024
"""How much free memory the heap keeps at its end: enough for the next replies of a backlog."""

_MANY_OBJECTS = 50_000
"""The collector needs a few milliseconds for these."""

_collect_at = 0.0


def configure_allocator() -> None:
    """Make glibc return freed memory, so that the byte budget also limits the process.

    By default, it has a separate heap for each thread, and doesn't reuse the free memory of one in
    another. But payloads are allocated in one thread and freed in another. It also keeps large
    blocks after some were freed. With documents of 16 MB, the process took 196 MB instead of 120.

    Call it before any thread starts. It ignores other C libraries.
    """
    import ctypes  # noqa: PLC0415 - few commands need it

    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def collect_less_often() -> None:
    """Run the collector only after as many new objects as a reply of MongoDB creates."""
    # Examining 10,000 takes 0.3 ms. With Python's default of 700, a backlog took 15 % more CPU.
    gc.set_threshold(10_000, 10, 10)


def skip_final_collection() -> None:
    """Exempt all objects from the collection at exit, a quarter of the time of `mnc check`."""
    gc.freeze()


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pause the collector while a large document is decoded, which creates no cycles.

    For a million values it would run several times, and take a tenth of a second each time. If many
    objects were created, all that exist at the end are exempt until a later call runs a full
    collection.
    """
    global _collect_at  # noqa: PLW0603 - there is one collector in a process
    now = time.monotonic()
    if now >= _collect_at:
        _collect_at = now + 60.0  # a full collection takes 16 ms, so at most one a minute
        gc.unfreeze()
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if gc.get_count()[0] >= _MANY_OBJECTS:
            gc.freeze()
        gc.enable()


def switch_threads_often() -> None:
    """Let a busy thread hold the interpreter for half a millisecond instead of five.

    The event loop releases the interpreter at each system call, and then has to wait for threads
    that decode or encode. On a busy machine, that delayed heartbeats by half a second.
    """
    sys.setswitchinterval(0.0005)  # about a turn of the loop; more switches would cost too much
