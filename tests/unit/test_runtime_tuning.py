"""How the interpreter is set up, and how calls share commands."""

import gc
import subprocess
import sys
import time
import weakref

import pytest

from mnc import runtime_tuning
from mnc.runtime_tuning import (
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
from mnc.runtime_tuning import configure_allocator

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
def test_freed_payloads_do_not_stay(work):
    """By default, tens of megabytes of freed memory would stay resident."""
    assert _printed(work, "bounded") < _printed(work, "left alone") / 1.5


def test_a_reply_reuses_the_memory_of_the_last_one():
    """A megabyte of new memory would cost 256 page faults each time."""
    assert _printed(_AGAIN, "bounded") < 1000


_TURNS = """
import sys, threading, time
from mnc.runtime_tuning import switch_threads_often

if sys.argv[1] == "often":
    switch_threads_often()

ended = threading.Event()
steps = 0

def work():
    global steps
    while not ended.is_set():
        sum(range(1000))
        steps += 1

threading.Thread(target=work).start()
for _ in range(100):
    before = steps
    while steps == before:
        time.sleep(0)  # lets go of the interpreter, as each system call of a loop does
print(steps)
ended.set()
"""


@pytest.mark.slow
def test_a_busy_thread_does_not_hold_up_the_event_loop():
    """It gets less than half as much done between two turns of the loop as by default.

    Steps are counted, because times depend on the load of the machine.
    """

    def steps(how):
        command = [sys.executable, "-c", _TURNS, how]
        return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)

    assert steps("often") < steps("default") / 2


class _Link:
    """A cycle of one."""

    def __init__(self):
        self.other = self


def _many():
    return [[] for _ in range(100_000)]  # the collector never looks at an empty dict


def _is_seen(found):
    return any(seen is found for seen in gc.get_objects())


def test_many_new_objects_are_exempt_from_collection():
    """Objects that are created later are collected as usual."""
    with collector_paused():
        hidden = _many()
    gone = weakref.ref(_Link())
    gc.collect()
    assert gone() is None
    assert not _is_seen(hidden[0])


def test_exempt_objects_are_collected_later(monkeypatch):
    """The first call after a minute collects cycles that were exempt."""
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


def test_the_objects_of_a_reply_are_collected_once():
    """Nine thousand objects, as many as a reply creates, start one collection at most."""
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


def test_there_is_no_collection_at_the_end():
    """All remaining objects are exempt."""
    held = [[]]
    assert _is_seen(held[0])
    try:
        skip_final_collection()
        assert not _is_seen(held[0])
    finally:
        gc.unfreeze()
