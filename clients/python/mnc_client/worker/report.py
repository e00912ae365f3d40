"""Decide what a replica reports to operators, in the note `mnc.report`. Pure.

A consumer's counters don't say which change of a window fails, or whether the change is to blame.
`mnc workers skip` trusts this note, so it follows three rules:

1. A change is *failing* once it has failed alone for 15 seconds, or has ended the worker.
2. Another call's success excuses a change, because an outage may have ended. If the change then
   fails again, it is *blamed*, and only the end of an outage excuses it.
3. *All calls fail* if two documents that aren't blamed have failed since the last success.

docs/worker-design.md has the format.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

NOTE: Final = "mnc.report"
_RENEW_S: Final = 30
_MIN_LIMIT_S: Final = 30
"""`mnc` waits for a minute anyway, so a shorter time limit isn't worth a write."""
_MAX_LISTED, _MAX_TYPE_LENGTH = 50, 40


class View(NamedTuple):
    """One partition, as its consumer and this replica see it."""

    partition: int
    note: str
    server_time: str
    deliveries: int
    floor_seq: int
    unacknowledged: int
    pin: str
    own_delivery: int
    """The number of the last delivery to this replica."""
    own_pin: str
    held: Container[int] | None
    """The unacknowledged messages, if this replica has them all."""
    slow: tuple[int, int] | None
    """The first message and the size of the oldest call that has outlasted `Report.slow_s`."""


@dataclass(slots=True)
class _Failure:
    partition: int
    due_at_s: float
    successes: int
    """The replica's successes before the change's latest failure."""
    error_type: str = ""
    is_blamed: bool = False


class Report:
    """What one replica knows about the calls of all its partitions."""

    def __init__(self, ack_wait_s: float, limit_s: float) -> None:
        """`limit_s` is how long a change may wait for its batch and for its call."""
        self.interval_s = min(ack_wait_s, _RENEW_S) / 6
        self.slow_s = max(ack_wait_s, limit_s)
        self._limit_s = math.ceil(limit_s) if _MIN_LIMIT_S < limit_s < math.inf else 0
        self._failures: dict[int, _Failure] = {}
        self._successes = 0
        self._failed_keys: set[str] = set()
        self._given_up = Counter[int]()
        """By partition, since its last note."""
        self._written_at_s: dict[int, float] = {}

    @property
    def _all_fail(self) -> bool:
        return len(self._failed_keys) > 1

    def succeed(self, seqs: Iterable[int]) -> None:
        for seq in seqs if self._failures else ():
            self._failures.pop(seq, None)
        for failure in self._failures.values() if self._all_fail else ():
            failure.is_blamed = False
        self._successes += 1
        self._failed_keys.clear()

    def fail(self, partition: int, seq: int, key: str, error_type: str, now_s: float) -> None:
        """Count the failure of a change that has run alone."""
        first = _Failure(partition, now_s + 3 * self.interval_s, self._successes)
        failure = self._failures.setdefault(seq, first)
        failure.is_blamed |= failure.successes < self._successes
        failure.successes = self._successes
        failure.error_type = re.sub("[^A-Za-z0-9_.]", "", error_type)[:_MAX_TYPE_LENGTH] or "Error"
        if not (failure.is_blamed or self._all_fail):
            self._failed_keys.add(key)

    def give_up(self, partition: int, seq: int) -> None:
        self._failures.pop(seq, None)
        self._given_up[partition] += 1

    def end_with(self, seq: int) -> None:
        """Report a failed change at once, because it ends the worker."""
        if failure := self._failures.get(seq):
            failure.due_at_s = -math.inf

    def renew(self, partition: int) -> None:
        """Make the next note count the deliveries again, so that it outlasts this replica."""
        self._written_at_s.pop(partition, None)

    def is_due(self, view: View, now_s: float) -> bool:
        return self._compose(view, now_s) != view.note

    def take_note(self, view: View, now_s: float) -> str:
        """Return the note to store. If the write fails, its given-up changes stay uncounted."""
        if (note := self._compose(view, now_s)) != view.note:
            self._given_up[view.partition], self._written_at_s[view.partition] = 0, now_s
        return note

    def _compose(self, view: View, now_s: float) -> str:
        self._forget_settled(view)
        given_up = self._given_up[view.partition]
        # An update replaces all notes, so stay out of the way of the replica that has the changes.
        is_owner = view.own_delivery >= view.deliveries or "" != view.pin == view.own_pin
        if not (is_owner or (given_up and not view.unacknowledged)):
            return view.note
        if earlier := re.search("given_up=([0-9]{1,15})", view.note):
            given_up += int(earlier[1])
        words = [f"limit={self._limit_s}"] if self._limit_s else []
        words += [f"given_up={given_up}"] if given_up else []
        if not (trouble := self._trouble(view, now_s)):
            return " ".join(words)
        text = " ".join([*words, *trouble, f"pin={view.pin}", "at="])
        is_recent = now_s < self._written_at_s.get(view.partition, -math.inf) + _RENEW_S
        if is_recent and view.note.startswith(text):
            return view.note
        return f"{text}{view.server_time} deliveries={view.deliveries}"

    def _forget_settled(self, view: View) -> None:
        for seq, failure in list(self._failures.items()):
            is_settled = seq <= view.floor_seq or (view.held is not None and seq not in view.held)
            if failure.partition == view.partition and is_settled:
                del self._failures[seq]

    def _trouble(self, view: View, now_s: float) -> list[str]:
        failing = [
            (seq, it)
            for seq, it in sorted(self._failures.items())
            if it.partition == view.partition
            and it.due_at_s <= now_s
            and (it.is_blamed or it.successes == self._successes)
        ]
        words = [f"{seq}={it.error_type}" for seq, it in failing[:_MAX_LISTED]]
        if len(failing) > _MAX_LISTED:
            words.append(f"more={len(failing) - _MAX_LISTED}")
        if failing and self._all_fail:
            words.append("all_fail=1")
        else:
            words += [f"unsure={seq}" for seq, it in failing if not it.is_blamed][-1:]
        if view.slow:
            words.append(f"slow={view.slow[0]} batch={view.slow[1]}")
        return words
