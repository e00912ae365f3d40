"""Choose the next calls of the handler, within one replica's concurrency. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

from .entry import Entry
from .policy import Call, Policy
from .window import Window


class Scheduler:
    """The running calls of all partitions."""

    def __init__(
        self, policy: Policy, concurrency: int, batch_wait_s: float, ack_wait_s: float
    ) -> None:
        self._policy, self._concurrency = policy, concurrency
        self._batch_wait_s, self._ack_wait_s = batch_wait_s, ack_wait_s
        self.running: set[Call] = set()
        self.wake_at_s = math.inf
        """When a batch or a trial that `start` has held back is due."""

    def start(self, windows: Sequence[Window], now_s: float) -> list[Call]:
        """Return as many new calls as the order and the policy allow, the oldest first."""
        self.wake_at_s = math.inf
        if not (windows := [it for it in windows if it.may_start(now_s)]):
            return []
        calls = [it for it in self.running if not it.is_at_barrier]
        # A call that has lasted this long neither kills the process nor tests the destination.
        recent = [it for it in calls if now_s < it.began_at_s + self._ack_wait_s]
        if len(calls) >= self._concurrency or any(it.batch[0].suspicion for it in recent):
            return []
        if self._policy.is_open:
            return self._start_trial(windows, recent, now_s)
        free = min(self._concurrency - len(calls), self._policy.max_calls - len(recent))
        ready = {it: batch for it in windows if (batch := self._next_batch(it, now_s))}
        started: list[Call] = []
        while ready and len(started) < free:
            window = min(ready, key=lambda it: ready[it][0].delivery.seq)
            batch = ready.pop(window)
            if batch[0].suspicion:
                return started if recent or started else [self._begin(window, batch, now_s)]
            started.append(self._begin(window, batch, now_s))
            if len(started) < free and (batch := self._next_batch(window, now_s)):
                ready[window] = batch
        return started

    def end(self, call: Call) -> None:
        self.running.remove(call)
        for entry in call.batch:
            if entry.state != "done":
                entry.state = "waiting"

    def _start_trial(
        self, windows: Sequence[Window], recent: Sequence[Call], now_s: float
    ) -> list[Call]:
        owners = {entry: window for window in windows for entry in window.heads()}
        if not (heads := sorted(owners, key=lambda it: it.delivery.seq)):
            return []
        entry, at_s = self._policy.next_trial(heads, recent, now_s)
        if at_s > now_s:
            self.wake_at_s = at_s
            return []
        is_oldest, window = entry is heads[0], owners[entry]
        batch = self._next_batch(window, now_s) if is_oldest else [entry]
        if not batch or (entry.suspicion and recent):
            return []
        self.wake_at_s = now_s  # the first probe may run beside this call
        return [self._begin(window, batch, now_s, "oldest" if is_oldest else "probe")]

    def _next_batch(self, window: Window, now_s: float) -> list[Entry]:
        batch = window.next_batch(now_s)
        if window.is_pinned and batch and len(batch) < batch[0].batch_limit:
            due_at_s = batch[0].received_at_s + self._batch_wait_s
            if due_at_s > now_s:
                self.wake_at_s = min(self.wake_at_s, due_at_s)
                return []
        return batch

    def _begin(
        self,
        window: Window,
        batch: list[Entry],
        now_s: float,
        role: Literal["regular", "oldest", "probe"] = "regular",
    ) -> Call:
        for entry in batch:
            entry.state = "running"
        self.running.add(call := Call(window, batch, now_s, role, batch[0].is_shared))
        return call
