"""Freeze all tasks of a simulated process, as SIGSTOP does.

A frozen task stays at whichever `await` it has reached. Time goes on, so its timeouts have expired
when it wakes up.
"""

from contextvars import ContextVar

import trio
from trio._core._run import GLOBAL_RUN_CONTEXT  # trio has no public way to hold back a task

PROCESS = ContextVar("process", default=None)
"""The process of the current task. A task inherits it from the task that starts it."""


class Freezer(trio.abc.Instrument):
    """Keeps the tasks of frozen processes out of trio's run queue."""

    def __init__(self):
        self._queue = GLOBAL_RUN_CONTEXT.runner.runq
        self._held = {}
        """The tasks that could run, for each frozen process."""
        trio.lowlevel.add_instrument(self)

    def freeze(self, process):
        """Freeze a process. A task that is already scheduled still runs up to its next `await`."""
        self._held.setdefault(process, [])

    def thaw(self, process):
        self._queue.extend(self._held.pop(process, ()))

    def thaw_all(self):
        for process in list(self._held):
            self.thaw(process)

    def task_scheduled(self, task):
        if (held := self._held.get(task.context.get(PROCESS))) is not None:
            self._queue.remove(task)
            held.append(task)
