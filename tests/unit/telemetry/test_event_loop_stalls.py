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
    """Block the event loop with a busy wait."""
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


async def test_a_stall_is_attributed_to_the_task_that_blocked_the_event_loop():
    """A task that computes without awaiting anything causes the longest stall."""
    lateness = []
    with trio.fail_after(10):
        watch = await _watched(lateness)
    assert watch.longest.seconds >= _STALL_S
    assert watch.longest.during.endswith("_step_long")
    assert max(lateness) == watch.longest.seconds
    assert watch.status()["during"] == watch.longest.during


def test_a_late_wakeup_from_io_is_not_attributed_to_any_task():
    """If the event loop's wait for I/O returns late, a stall is recorded, but no task is blamed.

    No task was running at the time. The cause may be another thread that held the GIL.
    """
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


def test_only_the_longest_stall_of_each_time_window_is_recorded():
    """The metric of event loop delays gets one sample per time window, not one per iteration.

    A hundred iterations in 0.1 s produce two samples, one of which is the slowest iteration.
    """
    clock, lateness = _Clock(), []
    watch = EventLoopStallWatch(lateness.append, clock=clock)
    for turn in range(100):
        clock.now_s += 0.002 if turn == 30 else 0.001
        watch.after_io_wait(0)
    assert len(lateness) == 2
    assert 0.0019 < max(lateness) < 0.0021


async def test_stall_monitoring_never_wakes_an_idle_process():
    """The monitor schedules no timers of its own."""
    watch = EventLoopStallWatch(lambda _: None)
    with trio.fail_after(10):
        async with run_and_cancelling(watch.run):
            await wait_all_tasks_blocked()
            deadlines = trio.lowlevel.current_statistics().seconds_to_next_deadline
    assert deadlines > 5  # only the test's own timeout is pending
