"""Stalls of the event loop are measured, and a long step is attributed to its task."""

import time

import trio
from trio.testing import wait_all_tasks_blocked
from trio_util import run_and_cancelling

from mnc.telemetry.event_loop_stalls import NO_STEP, EventLoopStallWatch

_STALL_S = 0.3


class _Clock:
    def __init__(self):
        self.now_s = 0.0

    def __call__(self):
        return self.now_s


def _work(seconds):
    """Keep the processor, as work does that awaits nothing."""
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


async def _step_long():
    _work(_STALL_S)
    await trio.lowlevel.checkpoint()


async def _watched(lateness):
    watch = EventLoopStallWatch(lateness.append)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await wait_all_tasks_blocked()
        nursery.start_soon(_step_long)
        await trio.sleep(_STALL_S)
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    return watch


async def test_a_long_step_is_attributed_to_its_task():
    """A task that computes without awaiting anything causes the longest stall."""
    lateness = []
    with trio.fail_after(10):
        watch = await _watched(lateness)
    assert watch.longest.seconds >= _STALL_S
    assert watch.longest.during.endswith("_step_long")
    assert max(lateness) == watch.longest.seconds
    assert watch.status()["during"] == watch.longest.during


def test_a_late_loop_is_no_tasks_fault():
    """A thread that held the interpreter's lock may have delayed it."""
    clock, lateness = _Clock(), []
    watch = EventLoopStallWatch(lateness.append, clock=clock)
    clock.now_s = 9
    watch.after_io_wait(10)
    assert watch.longest.seconds == 0
    clock.now_s = 15
    watch.after_io_wait(1)
    assert watch.longest.seconds == 5
    assert watch.longest.during == NO_STEP
    assert lateness == [0, 5]


def test_only_the_longest_stall_of_a_window_is_observed():
    """However often the loop turns."""
    clock, lateness = _Clock(), []
    watch = EventLoopStallWatch(lateness.append, clock=clock)
    for turn in range(100):
        clock.now_s += 0.002 if turn == 30 else 0.001
        watch.after_io_wait(0)
    assert len(lateness) == 2
    assert 0.0019 < max(lateness) < 0.0021


async def test_measuring_never_wakes_an_idle_process():
    """It has no deadlines of its own."""
    watch = EventLoopStallWatch(lambda _: None)
    with trio.fail_after(10):
        async with run_and_cancelling(watch.run):
            await wait_all_tasks_blocked()
            deadlines = trio.lowlevel.current_statistics().seconds_to_next_deadline
    assert deadlines > 5  # the test's own
