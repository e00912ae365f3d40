"""What each kind of failure costs each kind of worker, on the model.

`python -m generate.worker_model.failure_table` prints the table, and the tests assert the workers'
promises in each cell. A failure lasts for a minute, but invalid documents stay invalid.
"""

import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import Final, NamedTuple

from generate.worker_model.core import Settings
from generate.worker_model.replica import Attempt, Outcome
from generate.worker_model.world import World

FAILURE_S: Final = 60
TIMEOUT_S: Final = 2
CALLS_PER_S: Final = 2
_AFTERWARDS_S: Final = 70
_TRICKLE_PER_S, _BACKLOG = 4, 600

WORKERS: Final = {
    "serial": Settings(max_attempts=5),
    "concurrent": Settings(window=200, concurrency=16, max_attempts=5),
    "batch": Settings(window=320, concurrency=4, batch_size=20, max_attempts=5),
}


class Failure(NamedTuple):
    """A row of the table."""

    affects: Callable[[int], bool] = lambda _: False
    """Whether the change with this sequence number fails. The others are *healthy*."""
    rejects: Callable[["Cell", Attempt], bool] = lambda *_: False
    """Whether a call fails, whatever its changes."""
    is_permanent: bool = False
    takes_s: float = 0.0625
    outcome: Outcome = "failed"
    """What the handler says about a call that fails."""
    has_time: bool = False
    """Whether a rate limit says when the next call is allowed."""


def _is_over_limit(cell: "Cell", attempt: Attempt) -> bool:
    return cell.calls[int(attempt.began_at_s)] > CALLS_PER_S


def _is_of_few(seq: int) -> bool:
    return seq in {10, 50, 51}


def _is_of_run(seq: int) -> bool:
    return 10 <= seq < 110


FAILURES: Final[Mapping[str, Failure]] = {
    "full outage": Failure(rejects=lambda *_: True),
    "tenant fails": Failure(lambda seq: seq % 5 == 0),
    "tenant times out": Failure(lambda seq: seq % 5 == 0, takes_s=TIMEOUT_S),
    "rate limit": Failure(rejects=_is_over_limit),
    "5 % at random": Failure(rejects=lambda cell, _: cell.world.random.random() < 0.05),
    "30 % at random": Failure(rejects=lambda cell, _: cell.world.random.random() < 0.3),
    "few invalid": Failure(_is_of_few, is_permanent=True),
    "run of invalid": Failure(_is_of_run, is_permanent=True),
    "broken replica": Failure(rejects=lambda cell, it: it.replica is cell.first_owner),
    "RateLimitError": Failure(rejects=_is_over_limit, outcome="rate limited", has_time=True),
    "RateLimitError without a time": Failure(rejects=_is_over_limit, outcome="rate limited"),
    "few PermanentErrors": Failure(_is_of_few, is_permanent=True, outcome="permanent"),
    "run of PermanentErrors": Failure(_is_of_run, is_permanent=True, outcome="permanent"),
}

CELLS: Final = [*product(FAILURES, WORKERS, ("trickle", "backlog"), ("alone", "standby"))]


class Cell:
    """One finished run, in which each change has its own document."""

    def __init__(self, failure: str, worker: str, load: str, replicas: str, seed: int = 0) -> None:
        self.failure, self.calls = FAILURES[failure], Counter[int]()
        self.world = world = World(WORKERS[worker], 1 if replicas == "alone" else 2, seed)
        world.publish(["first"])
        world.run(2)
        self.first_owner, self.ends_at_s = world.owner, world.now_s + FAILURE_S
        self.published_at_s: dict[int, float] = {}
        world.attempts.clear()
        world.handler = self._handle
        self._publish(_BACKLOG if load == "backlog" else 0)
        while world.now_s < self.ends_at_s:
            self._publish(1 if load == "trickle" else 0)
            world.run(1 / _TRICKLE_PER_S)
        world.run(_AFTERWARDS_S)

    def _publish(self, count: int) -> None:
        seqs = range(first := len(self.world.consumer.keys) + 1, first + count)
        self.published_at_s |= dict.fromkeys(seqs, self.world.now_s)
        self.world.publish(seqs)

    def _handle(self, attempt: Attempt) -> None:
        failure = self.failure
        self.calls[int(attempt.began_at_s)] += 1
        applies = failure.is_permanent or attempt.began_at_s < self.ends_at_s
        if applies and (any(map(failure.affects, attempt.seqs)) or failure.rejects(self, attempt)):
            attempt.outcome, attempt.takes_s = failure.outcome, failure.takes_s
            if failure.has_time:
                attempt.retry_after_s = 1 - attempt.began_at_s % 1

    @property
    def delay_s(self) -> float:
        """The healthy changes' p90 latency. An unhandled change counts until the run's end."""
        handled = (it for it in self.world.attempts if it.outcome == "handled")
        ends = {seq: it.began_at_s for it in handled for seq in it.seqs}
        delays = sorted(
            ends.get(seq, self.world.now_s) - at_s
            for seq, at_s in self.published_at_s.items()
            if not self.failure.affects(seq)
        )
        return delays[len(delays) * 9 // 10]

    @property
    def failed_calls(self) -> Sequence[Attempt]:
        """In the order of their starts."""
        return [it for it in self.world.attempts if it.outcome != "handled"]

    @property
    def given_up(self) -> int:
        """The number of changes, healthy or not."""
        return len(self.world.seqs("given up"))


if __name__ == "__main__":
    sys.stdout.write("failure\tworker\tload\treplicas\tp90 delay (s)\tfailed calls\tgiven up\n")
    for names in CELLS:
        cell = Cell(*names)
        figures = f"{cell.delay_s:.1f}", len(cell.failed_calls), cell.given_up
        sys.stdout.write("\t".join(map(str, (*names, *figures))) + "\n")
