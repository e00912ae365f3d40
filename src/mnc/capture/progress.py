"""Decide whether a reader has stalled, whatever the cause. Pure.

MongoDB can hold back events without reporting an error: when a shard is frozen, when a replica set
has lost its majority, or when the member being read stops replicating. No list of causes would be
complete, so this module detects their common effect. Every reply has a resume token, even an empty
reply, and in a healthy cluster that token follows the cluster time. A reader has *stalled* if its
position stays the same for too long while the cluster time is ahead of it.

Lag is not a stall: a reader that works off a backlog, or reads a lagging secondary, is far behind,
but its position advances. Neither is idleness, because the cluster time then doesn't pass the
position. A reader under backpressure doesn't ask MongoDB at all, so what has to advance then is the
lane that it waits for.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Self

from mnc.capture.route import Route
from mnc.errors import MncError
from mnc.model import ClusterTime, ResumeToken

STALL_S: Final = 30.0
"""How long a position may stay the same. An idle member writes a no-op every 10 seconds, but skips
the one that follows another write. So a healthy reader's position can stay the same for 20 seconds,
plus the time until MongoDB's next empty reply."""

_CONFIRMED_STALL_S: Final = 10.0
"""The limit if MongoDB itself reports that its writes reach no majority. It must exceed the 8
seconds between two empty replies."""

BACKPRESSURE_STALL_S: Final = 300.0
"""The limit while a reader waits for a lane that stores nothing. On a slow link, one event of
16 MiB takes minutes. A lane reports its own errors after seconds, so this is a last resort."""


class ReaderProgress(NamedTuple):
    """A reader's progress. A change of either field means that the reader has advanced."""

    position: ResumeToken
    """The token up to which MongoDB has replied."""
    backpressure: tuple[ResumeToken, int] | None = None
    """The frontier and the held bytes of the route that the reader waits for; otherwise None."""

    @classmethod
    def of(cls, position: ResumeToken, *, waits_for: Route | None) -> Self:
        """Return the progress of a reader, which may be waiting for room in a route."""
        if waits_for is None:
            return cls(position)
        return cls(position, (waits_for.frontier, waits_for.account.held_bytes))


Report = Callable[[MncError | None], None]
"""Called with the cause when a reader stalls, and with None when it advances again."""


class Reading(NamedTuple):
    """The state of a change stream's reader at one moment."""

    progress: ReaderProgress
    reports: Callable[[], Iterable[Report]]
    """Returns the callbacks to notify of a stall, such as those of the reader's collections."""


class Standstill(NamedTuple):
    """How long a reader has made no progress although there was more to read."""

    progress: ReaderProgress
    lasted_s: float = 0.0

    def after(self, elapsed_s: float, progress: ReaderProgress, *, now: ClusterTime | None) -> Self:
        """Return the standstill `elapsed_s` later, when the cluster time is `now`.

        `now` is None if the primary doesn't answer. The reader then isn't considered caught up,
        because the primary may have later writes.
        """
        has_caught_up = now is not None and now <= progress.position.cluster_time
        if progress != self.progress or (has_caught_up and progress.backpressure is None):
            return type(self)(progress)
        return type(self)(progress, self.lasted_s + elapsed_s)

    def is_stall(self, *, is_majority_missing: bool) -> bool:
        """Return whether the standstill has lasted too long."""
        if self.progress.backpressure is not None:
            return self.lasted_s >= BACKPRESSURE_STALL_S
        if is_majority_missing:
            return self.lasted_s >= _CONFIRMED_STALL_S
        return self.lasted_s >= STALL_S
