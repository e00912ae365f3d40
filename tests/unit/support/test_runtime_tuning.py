"""Tuning of the memory allocator, thread switching and the garbage collector."""

import gc
import subprocess
import sys
import time
import weakref

import pytest

from mnc.support import runtime_tuning
from mnc.support.runtime_tuning import (
    collect_less_often,
    collector_paused,
    skip_final_collection,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator is Linux's")

_SET_UP = """
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier, Lock
from mnc.support.runtime_tuning import configure_allocator

if sys.argv[1] == "bounded":
    configure_allocator()

def text(megabytes):
    return b"x" * int(megabytes * 1024**2)

def resident_mb():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 // 1024**2
"""

_LARGE = """
# After the first large block is freed, glibc puts the next ones in its heap, which can't shrink
# while some of them are alive.
text(30)
blocks = [text(5) for _ in range(20)]
kept = blocks[::5]
del blocks
print(resident_mb())
"""

_IN_THREADS = """
together, in_turn = Barrier(4), Lock()

def work(_):
    together.wait()  # so that each has a thread of its own
    with in_turn:
        blocks = [text(0.1) for _ in range(200)]
        return blocks[-1]

with ThreadPoolExecutor(4) as pool:
    kept = list(pool.map(work, range(4)))
    print(resident_mb())
"""

_AGAIN = """
from resource import RUSAGE_SELF, getrusage

text(1)
before = getrusage(RUSAGE_SELF).ru_minflt
for _ in range(100):
    text(1)
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


def _printed(work, how):
    command = [sys.executable, "-c", _SET_UP + work, how]
    return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


@pytest.mark.parametrize("work", [_LARGE, _IN_THREADS], ids=["large", "in_threads"])
@pytest.mark.slow
def test_the_tuned_allocator_keeps_less_freed_memory_resident(work):
    """With glibc's defaults, tens of megabytes of freed memory would stay resident."""
    assert _printed(work, "bounded") < _printed(work, "left alone") / 1.5


def test_the_tuned_allocator_reuses_memory_for_repeated_1_mb_buffers():
    """Mapping a new megabyte for each MongoDB reply would cost 256 page faults."""
    assert _printed(_AGAIN, "bounded") < 1000


_SERVE = """
import sys
from mnc.__main__ import main

sys.argv = ["mnc", "serve"]
try:
    main()
finally:
    print(sys.getswitchinterval())
"""


@pytest.mark.slow
def test_mnc_serve_lets_a_busy_thread_hold_the_gil_for_less_than_a_millisecond():
    """With Python's default of 5 ms, threads that decode events would delay Raft's heartbeats.

    The test reads the interval from an `mnc serve` that exits for lack of settings. It doesn't
    measure the effect, which depends on how soon the operating system runs a waiting thread.
    """
    done = subprocess.run(
        [sys.executable, "-c", _SERVE], env={}, check=False, capture_output=True, text=True
    )
    assert "MONGO_URI" in done.stderr
    assert float(done.stdout) < 0.001


class _Link:
    """An object that refers to itself, so that only the garbage collector can free it."""

    def __init__(self):
        self.other = self


def _many():
    return [[] for _ in range(100_000)]  # the collector never looks at an empty dict


def _is_seen(found):
    return any(seen is found for seen in gc.get_objects())


def test_objects_created_in_bulk_while_gc_is_paused_are_frozen():
    """`mnc` pauses garbage collection to decode a large document, and then calls `gc.freeze()`.

    Later garbage collections don't spend time scanning the many decoded objects, but still free
    newer garbage.
    """
    with collector_paused():
        hidden = _many()
    gone = weakref.ref(_Link())
    gc.collect()
    assert gone() is None
    assert not _is_seen(hidden[0])


def test_frozen_objects_are_eventually_garbage_collected(monkeypatch):
    """After decoding a large document, mnc exempts all objects from GC with `gc.freeze()`.

    Reference cycles among those objects would leak. So at most once a minute, the next such
    decoding first unfreezes them and runs a full garbage collection.
    """
    link = _Link()
    gone = weakref.ref(link)
    with collector_paused():
        _kept = _many()
    del link
    gc.collect()
    assert gone() is not None
    monkeypatch.setattr(runtime_tuning, "_next_full_collection_at", time.monotonic())
    with collector_paused():
        pass
    assert gone() is None


def test_allocating_9000_objects_triggers_at_most_one_garbage_collection():
    """Decoding one MongoDB reply creates about 9,000 objects."""
    thresholds = gc.get_threshold()
    collections = 0

    def count(phase, _):
        nonlocal collections
        collections += phase == "start"

    gc.callbacks.append(count)
    try:
        collect_less_often()
        made = [[number] for number in range(9_000)]
    finally:
        gc.callbacks.remove(count)
        gc.set_threshold(*thresholds)
    assert len(made) == 9_000
    assert collections <= 1


def test_garbage_collection_at_exit_skips_all_existing_objects():
    """`skip_final_collection()` freezes the objects, so the garbage collector doesn't scan them."""
    held = [[]]
    assert _is_seen(held[0])
    try:
        skip_final_collection()
        assert not _is_seen(held[0])
    finally:
        gc.unfreeze()
