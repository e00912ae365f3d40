"""Tracks a collection's event rate over the last five minutes, for the web UI's charts."""

from collections.abc import Sequence
from dataclasses import dataclass

INTERVAL_S = 10
_INTERVALS = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Recent:
    """A collection's recent throughput."""

    per_s: float
    """The rate in the last ten to twenty seconds."""
    counts: Sequence[int]
    """The number of events in each of the last 30 complete intervals, oldest first."""


def rate_in(recent: object) -> float:
    """Return the rate in a `Recent` or in its JSON form; 0 for anything else."""
    match recent:
        case Recent(per_s=per_s) | {"per_s": int(per_s) | float(per_s)}:
            return per_s
    return 0


class RecentEvents:
    """Counts events in ten-second intervals for five minutes, without a background task."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        """The number of events, by interval number. Intervals without events are omitted."""

    def add(self, events: int, now: float) -> None:
        """Count events at `now`, in seconds on a monotonic clock."""
        interval = int(now // INTERVAL_S)
        if interval not in self._counts:
            oldest = interval - _INTERVALS
            self._counts = {each: n for each, n in self._counts.items() if each >= oldest}
        self._counts[interval] = self._counts.get(interval, 0) + events

    def at(self, now: float) -> Recent:
        """Return the counts as of `now`."""
        oldest = int(now // INTERVAL_S) - _INTERVALS
        counts = [0] * (_INTERVALS + 1)
        for interval, events in self._counts.items():
            if interval >= oldest:
                counts[interval - oldest] = events
        seconds = INTERVAL_S + now % INTERVAL_S
        return Recent(per_s=round(sum(counts[-2:]) / seconds, 1), counts=counts[:-1])
