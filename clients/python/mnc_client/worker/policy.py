"""Decide what follows a failed call of the handler. Pure.

1. A change that fails alone has used an attempt. It is retried after a backoff, or given up at
   `max_attempts`.
2. A failed batch is halved.
3. Three failed calls in a row open the *circuit breaker*. The replica then works on its oldest
   change as a serial worker would, and *probes* with other documents. Any success closes it.
4. If that success shows that the destination was at fault, the failed changes are due at once and
   their batches are joined again. Failed batches are then retried for a while before any split.
5. A replica at which nothing succeeds leaves the changes to one that is waiting.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from .entry import Entry
from .window import Window

MIN_REST_S: Final = 4
"""Longer than a pin lasts, so that another replica gets it."""
_MAX_REST_S: Final = 64
_MAX_DOUBLINGS: Final = 6
_FAILURES_TO_OPEN: Final = 3
_MAX_BATCH_RETRIES: Final = 7
"""Their pauses add up to four times `retry_delay_s`."""
_FAILURES_PER_TURN: Final = 5
"""A change that fails everywhere changes replicas this rarely, as each handover takes seconds."""


@dataclass(slots=True, eq=False)
class Call:
    """One attempt at a change or a batch."""

    window: Window
    batch: list[Entry]
    began_at_s: float
    role: Literal["regular", "oldest", "probe"]
    """Calls are `regular` while the circuit breaker is closed."""
    is_at_barrier: bool
    """Whether it waits for other partitions, and therefore takes up none of the concurrency."""


@dataclass(slots=True)
class _Probes:
    failed: int = 0
    next_at_s: float = -math.inf


@dataclass(slots=True)
class _Streak:
    """What has failed since the last success."""

    began_at_s: float
    is_open: bool = False
    calls: int = 0
    attempts: int = 0
    oldest_failed_at_s: float = -math.inf
    all_probes: _Probes = field(default_factory=_Probes)
    untried_probes: _Probes = field(default_factory=_Probes)
    """These have their own backoff, so that known bad changes never delay a new one."""


class Policy:
    """What one replica concludes from the calls of all its partitions."""

    def __init__(self, retry_delay_s: float, max_attempts: int) -> None:
        self._retry_delay_s, self._max_attempts = retry_delay_s, max_attempts or math.inf
        self.max_calls = math.inf
        """After an outage, each success allows one more concurrent call."""
        self._streak: _Streak | None = None
        self._has_succeeded = False
        self._retries_batches = False

    def backoff_s(self, failures: int) -> float:
        return self._retry_delay_s * (1 << min(max(failures - 1, 0), _MAX_DOUBLINGS))

    def _pause_s(self, failures: int) -> float:
        """Start lower and grow more slowly than the backoff, to find the end of a rate limit."""
        return self._retry_delay_s * min(1.5 ** min(failures - 1, 16) / 8, 1 << _MAX_DOUBLINGS)

    # --- results ---------------------------------------------------------------------------------

    def succeed(self, call: Call, windows: Iterable[Window], running: int) -> None:
        """Close the breaker. `running` counts the replica's calls, including this one."""
        streak, first = self._streak, call.batch[0]
        self.max_calls = (running if self.is_open else self.max_calls) + 1
        self._streak, self._has_succeeded = None, True
        for entry in call.batch:
            entry.state = "done"
        if streak and streak.untried_probes.failed > 1:  # unrelated documents have failed too
            self._excuse(windows, math.inf)
        elif first.failures and first.batch_limit < first.max_batch:  # it was isolated in vain
            self._excuse(windows, first.failures)

    def _excuse(self, windows: Iterable[Window], max_failures: float) -> None:
        """Blame the destination, except for changes that have failed more often than that."""
        self._retries_batches = True
        for entry in (it for window in windows for it in window.entries.values()):
            if entry.failures <= max_failures:
                entry.retry_at_s = entry.split_size = entry.batch_retries = 0

    def fail(self, call: Call, now_s: float) -> None:
        """Count a failure. For a single change, ask `may_be_broken` and `gives_up` next."""
        streak = self._streak = self._streak or _Streak(call.began_at_s, oldest_failed_at_s=now_s)
        streak.calls += 1
        # Without a window, JetStream's redeliveries already make each partition a serial worker.
        streak.is_open |= streak.calls >= _FAILURES_TO_OPEN and call.window.is_pinned
        if len(call.batch) > 1:
            self._fail_batch(call.batch, now_s)
            return
        entry = call.batch[0]
        if call.role == "oldest":
            streak.oldest_failed_at_s = now_s
        elif call.role == "probe":
            untried = [] if entry.has_failed else [streak.untried_probes]
            for probes in [streak.all_probes, *untried]:
                probes.failed += 1
                probes.next_at_s = now_s + self._pause_s(probes.failed)
        streak.attempts += 1
        entry.failures += 1
        entry.state, entry.split_size = "failed", 1
        entry.retry_at_s = now_s + self.backoff_s(entry.failures)

    def _fail_batch(self, batch: Sequence[Entry], now_s: float) -> None:
        retries = max(it.batch_retries for it in batch) + 1
        self._retries_batches &= retries <= _MAX_BATCH_RETRIES
        retry_at_s = now_s + self._pause_s(retries)
        for entry in batch:
            if self._retries_batches:
                entry.batch_retries, entry.retry_at_s = retries, retry_at_s
            else:
                entry.split_size = (len(batch) + 1) // 2

    def may_be_broken(self, entry: Entry, now_s: float) -> bool:
        """Return whether to leave the changes to a waiting replica, after `entry` has failed."""
        if not (streak := self._streak):
            return False
        is_last = entry.failures >= self._max_attempts
        is_serious = is_last or now_s >= streak.began_at_s + self._retry_delay_s
        is_persistent = streak.attempts > _FAILURES_PER_TURN  # not just a few invalid documents
        ends_turn = is_persistent and entry.failures % _FAILURES_PER_TURN == 1
        return not self._has_succeeded or (is_serious and ends_turn)

    def rest_s(self, now_s: float) -> float:
        """Return how long to leave the changes to the others: as long as nothing has succeeded."""
        failing_s = now_s - self._streak.began_at_s if self._streak else 0
        return min(max(failing_s, MIN_REST_S), _MAX_REST_S)

    def gives_up(self, entry: Entry, *, is_leaving: bool) -> bool:
        """Return whether a change that has just failed has had its last attempt."""
        # Otherwise a replica with a wrong password would skip every change at `max_attempts=1`.
        is_spared = is_leaving and not self._has_succeeded and entry.attempts == 1
        return entry.failures >= self._max_attempts and not is_spared

    # --- the circuit breaker ---------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._streak is not None and self._streak.is_open

    def take_over(self, window: Window, now_s: float) -> None:
        """Stay cautious if another replica's changes have failed: its outage may continue."""
        if window.is_pinned and any(it.failures for it in window.entries.values()):
            self._streak = self._streak or _Streak(now_s)
            self._streak.is_open = True

    def next_trial(
        self, heads: Sequence[Entry], running: Sequence[Call], now_s: float
    ) -> tuple[Entry, float]:
        """Return the change that an open breaker lets through next, and from when on.

        `heads` are the changes that order allows, the oldest first. The time is infinite if a
        running call has to end first.
        """
        streak, oldest = self._streak or _Streak(now_s), heads[0]
        trials = [it.batch[0] for it in running if it.role != "regular"]
        oldest_at_s = math.inf if trials else oldest.retry_at_s
        if not (oldest.failures and oldest.batch_limit == 1):
            return oldest, oldest_at_s
        oldest_at_s = max(oldest_at_s, streak.oldest_failed_at_s + self.backoff_s(oldest.failures))
        # The newest change is the least likely to belong to the same run of invalid documents.
        others = (it for it in reversed(heads[1:]) if it.failures + 1 < self._max_attempts)
        probe = min(others, key=lambda it: it.failures, default=None)
        if probe is None or oldest_at_s <= now_s:
            return oldest, oldest_at_s
        probes = streak.all_probes if probe.has_failed else streak.untried_probes
        # The first new change doesn't wait for a bad one that takes long to fail.
        is_first = not (probe.has_failed or probes.failed) and all(it.has_failed for it in trials)
        probe_at_s = max(probes.next_at_s, probe.retry_at_s) if is_first or not trials else math.inf
        return (probe, probe_at_s) if probe_at_s < oldest_at_s else (oldest, oldest_at_s)
