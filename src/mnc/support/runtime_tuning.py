"""Process-wide tuning of imports, the allocator, the garbage collector and thread switching.

Python's garbage collector stops all threads while it runs, so most of these functions make it run
less often.
"""

import gc
import importlib
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
"""Options of mallopt(3)."""

MMAP_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
"""glibc allocates larger blocks with mmap, and returns them to the system as soon as they are
freed.

Each page of a new mapping costs a page fault, so MongoDB's replies and batches of small events must
stay below this size. With a lower threshold, documents of 100 KB took twice the CPU.
"""

_TRIM_THRESHOLD_BYTES = 16 * 1024 * 1024
"""How much free memory glibc keeps at the top of the heap: enough for the next few replies."""

_FREEZE_THRESHOLD = 50_000
"""`collector_paused` freezes all objects if at least this many are new. Examining that many takes
the garbage collector a few milliseconds."""

_next_full_collection_at = 0.0


def configure_allocator() -> None:
    """Make glibc return freed memory, so that the byte budget also bounds the process's RSS.

    By default, glibc gives each thread its own arena, and doesn't reuse one arena's free memory in
    another. That wastes memory here, because payloads are allocated in one thread and freed in
    another. glibc also raises its mmap threshold once a large block is freed, and then keeps such
    blocks. With documents of 16 MB, the defaults took 196 MB instead of 120 MB.

    Call this before any thread starts. It does nothing with other C libraries.
    """
    import ctypes  # noqa: PLC0415 - few commands need it

    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)


def import_structlog_without_rich() -> None:
    """Import structlog as if rich weren't installed, which saves 3 MB and some start-up time.

    structlog imports rich and Pygments for coloured tracebacks, which mnc doesn't use. Commands
    that draw tables can still import rich afterwards.
    """
    if "rich" in sys.modules:
        return
    modules: dict[str, Any] = sys.modules
    modules["rich"] = None  # makes `import rich` raise ImportError
    try:
        importlib.import_module("structlog")
    finally:
        del modules["rich"]


def collect_less_often() -> None:
    """Collect garbage after about as many allocations as one MongoDB reply needs."""
    # Examining 10,000 objects takes 0.3 ms. With Python's default threshold of 700, draining a
    # backlog took 15 % more CPU.
    gc.set_threshold(10_000, 10, 10)


def skip_final_collection() -> None:
    """Skip the garbage collection at exit, which takes a quarter of `mnc check`'s run time."""
    gc.freeze()


@contextmanager
def collector_paused() -> Iterator[None]:
    """Disable the garbage collector while a large document is decoded.

    Decoding creates no reference cycles, but for a million values the collector would run several
    times, for 100 ms each. If the block created many objects, all live objects are frozen
    (`gc.freeze`) afterwards, so that the next collection doesn't examine them either. A later call
    unfreezes them and runs a full collection, at most once a minute.
    """
    global _next_full_collection_at  # noqa: PLW0603 - there is one collector in a process
    now = time.monotonic()
    if now >= _next_full_collection_at:
        _next_full_collection_at = now + 60.0  # a full collection takes 16 ms
        gc.unfreeze()
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if gc.get_count()[0] >= _FREEZE_THRESHOLD:
            gc.freeze()
        gc.enable()


def switch_threads_often() -> None:
    """Let a busy thread hold the GIL for 0.5 ms at a time instead of 5 ms.

    The event loop releases the GIL at each system call, and then has to wait for the threads that
    decode or encode. On a busy machine, the default delayed Raft heartbeats by half a second.
    """
    sys.setswitchinterval(0.0005)  # about one iteration of the event loop; shorter is too costly
