"""Tell a worker that is losing ground from one that is catching up. Pure.

The age of the oldest change can't tell: it grows for as long as a worker drains a bulk insert. So a
worker loses ground while its backlog is at a peak. Between bursts of writes, or after each restart
in a crash loop, the backlog shrinks for a while, which only counts once it is below its last dip.
"""

from collections import deque
from typing import Final, NamedTuple

_KEPT_S: Final = 1800.0


class _Look(NamedTuple):
    at_s: float
    backlog: int
    is_dip: bool


class Pace:
    """A consumer's backlog in the last half hour, since the consumer was last caught up."""

    def __init__(self) -> None:
        self._looks = deque[_Look]()

    def add(self, at_s: float, backlog: int, *, is_dip: bool) -> None:
        """`is_dip` says that a consumer with overdue changes has just reduced its backlog."""
        self._looks.append(_Look(at_s, backlog, is_dip))
        while self._looks[0].at_s < at_s - _KEPT_S:
            self._looks.popleft()

    def is_losing_ground(self, *, observed_s: float) -> bool:
        """Return False until the looks span `observed_s`, or a quarter of an hour."""
        looks = self._looks
        if not looks or looks[-1].at_s - looks[0].at_s < min(observed_s, _KEPT_S / 2):
            return False
        peak = max(reversed(looks), key=lambda it: it.backlog)
        dips = (it for it in reversed(looks) if it.is_dip and it.at_s < peak.at_s)
        return looks[-1].backlog >= next(dips, peak).backlog
