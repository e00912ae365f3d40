"""Judge a worker by the calls of its handler: its speed, its pauses, and each document's order.

Delivery is at least once, so only a change's first success is progress: a worker that repeats old
changes is pausing. All times are on the monotonic clock, which processes share.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

Outcome = Literal["handled", "failed", "given up"]


class Write(NamedTuple):
    """Identifies a change. Each document's versions are 1, 2, 3 and so on."""

    document: int
    version: int


class Call(NamedTuple):
    """A finished call of the handler, or of `on_give_up`."""

    outcome: Outcome
    began_at: float
    ended_at: float
    writes: Sequence[Write]
    has_backlog: bool = True
    """Whether the stream had further changes when it delivered these."""


class History:
    """The calls of all replicas up to some moment."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self._calls = sorted(calls, key=lambda call: call.ended_at)
        handled_at: dict[Write, float] = {}
        self._given_up: set[Write] = set()
        for call in self._calls:
            if call.outcome == "handled":
                for write in call.writes:
                    handled_at.setdefault(write, call.ended_at)
            elif call.outcome == "given up":
                self._given_up.update(call.writes)
        self._progress = list(handled_at.values())
        """The time of each change's first success, in ascending order."""

    def calls(self, outcome: Outcome, start: float, end: float) -> list[Call]:
        """Return the calls that ended with `outcome` in a period."""
        return [it for it in self._calls if it.outcome == outcome and start < it.ended_at <= end]

    def per_second(self, start: float, end: float) -> float:
        """Return the throughput in a period."""
        changes = bisect_right(self._progress, end) - bisect_right(self._progress, start)
        return changes / (end - start)

    def longest_pause_s(self, start: float, end: float) -> float:
        """Return the longest time without progress in a period, including both of its ends."""
        times = [start, *(at for at in self._progress if start < at < end), end]
        return max(later - earlier for earlier, later in pairwise(times))

    def time_to_reach_s(
        self, per_second: float, *, for_s: float, start: float, end: float
    ) -> float | None:
        """Return the time from `start` to the first success that `for_s` at this throughput follow.

        Returns None if no such stretch is complete by `end`.
        """
        for call in self.calls("handled", start, end - for_s):
            if self.per_second(call.ended_at, call.ended_at + for_s) >= per_second:
                return call.ended_at - start
        return None

    def order_violations(self) -> list[str]:
        """Describe where successful calls broke a document's order, once the worker has finished.

        A redelivery may go back to an earlier version, but all later versions must then follow
        again. Only given-up versions may be skipped, and calls with one document must not overlap.
        """
        violations = []
        latest: dict[int, tuple[int, Call]] = {}
        highest: dict[int, int] = {}
        for call in (it for it in self._calls if it.outcome == "handled"):
            for document, version in call.writes:
                previous, previous_call = latest.get(document, (0, call))
                if previous_call is not call and call.began_at < previous_call.ended_at:
                    violations.append(f"document {document}: version {version} overlaps {previous}")
                elif not self._are_given_up(document, range(previous + 1, version)):
                    violations.append(f"document {document}: version {version} follows {previous}")
                latest[document] = version, call
                highest[document] = max(version, highest.get(document, 0))
        return violations + [
            f"document {document}: ends with version {version} instead of {highest[document]}"
            for document, (version, _) in latest.items()
            if not self._are_given_up(document, range(version + 1, highest[document] + 1))
        ]

    def _are_given_up(self, document: int, versions: range) -> bool:
        return all(Write(document, version) in self._given_up for version in versions)
