"""Run replicas beside a consumer, inject faults, and check the order of every call."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from random import Random
from typing import Final

from generate.programs import GeneratorError
from generate.worker_model.command import take_over
from generate.worker_model.consumer import Consumer
from generate.worker_model.core import Settings
from generate.worker_model.replica import Attempt, Replica

_TICK_S: Final = 1 / 32
"""Exact in binary, in milliseconds and in nanoseconds, so that no client rounds differently."""

WITH_ORDER_KEYS: Final = [it + key for it in "abcdef" * 3 for key in ("", "/X", "/Y", "/Z")]
"""Documents whose order keys change, or are missing."""

WITH_SNAPSHOTS: Final = [*"abcdef" * 4, *"<>" * 2]


class World:
    """A replica that ends is replaced. Raises GeneratorError if a call breaks the order."""

    def __init__(self, settings: Settings, replicas: int = 1, seed: int = 0) -> None:
        self.settings, self.consumer = settings, Consumer(settings)
        self.random = Random(seed)  # noqa: S311 - a simulation
        self.handler: Callable[[Attempt], None] = lambda _: None
        self.attempts: list[Attempt] = []
        self.replicas: list[Replica] = []
        """Including those that have ended."""
        self.size = replicas
        self.command: Iterator[None] | None = None
        """The running `mnc workers restart`. Set it to None for a kill."""
        self.restarted_at_s = 0.0

    @property
    def now_s(self) -> float:
        """The virtual time."""
        return self.consumer.now_s

    @property
    def owner(self) -> Replica:
        """The replica that has made the latest call."""
        return self.attempts[-1].replica

    def publish(self, keys: Iterable[object]) -> None:
        """Add a change for each key.

        An empty key is a barrier, `<` and `>` are a snapshot's boundaries, and `a/X` has the order
        key X.
        """
        self.consumer.keys += map(str, keys)

    def fail_if(self, condition: Callable[[Attempt], bool]) -> None:
        """Let these calls fail from now on, and all others succeed."""

        def handler(attempt: Attempt) -> None:
            attempt.outcome = "failed" if condition(attempt) else "handled"

        self.handler = handler

    def restart(self, start_seq: int) -> None:
        """Start a command that moves the worker, while the replicas keep running."""

        def command() -> Iterator[None]:
            yield from take_over(self.consumer, self.settings.ack_wait_s)
            if any(it.is_alive and it.running for it in self.replicas):
                raise GeneratorError(f"a call runs during the restart at {self.now_s} s")
            self.consumer.create(start_seq)
            self.consumer.metadata["mnc.floor"] = str(len(self.consumer.keys))
            self.command, self.restarted_at_s = None, self.now_s

        self.command = command()

    def lose_stream(self) -> None:
        """Replace the stream by an empty one, in which `mnc` has restored the consumer."""
        self.consumer.keys.clear()
        self.consumer.create(1)
        self.consumer.metadata |= {"mnc.floor": "0", "mnc.restored": str(self.now_s)}

    def run(self, seconds: float) -> None:
        """Advance the clock."""
        for _ in range(round(seconds / _TICK_S)):
            alive = [it for it in self.replicas if it.is_alive]
            may_join = self.now_s >= int(self.consumer.metadata.get("mnc.restart", 0))
            if may_join and sum(not it.is_stopping for it in alive) < self.size:
                self.replicas.append(Replica(self.settings, self.consumer, self.random, self._call))
            for replica in alive:
                replica.tick()
            if self.command:
                next(self.command, None)
            self.consumer.advance(self.now_s + _TICK_S)

    def finish(self, within_s: float = 300) -> float:
        """Return how long it takes until all changes are acknowledged."""
        began_at_s = self.now_s
        while self.command or self.consumer.floor_seq < len(self.consumer.keys):
            if self.now_s > began_at_s + within_s:
                raise GeneratorError(f"message {self.consumer.floor_seq + 1} is still waiting")
            self.run(_TICK_S)
        return self.now_s - began_at_s

    def run_with_faults(
        self, seconds: int, keys: Sequence[str] = "abcdef" * 12, *, names_causes: bool = False
    ) -> None:
        """Publish to a few documents, while handlers fail or hang and the replicas suffer."""
        random = self.random

        def handler(attempt: Attempt) -> None:
            attempt.takes_s = random.choices([0.0625, 0.5, 12], [50, 10, 1])[0]
            attempt.outcome = "failed" if random.random() < 0.15 else "handled"
            if names_causes and attempt.outcome == "failed":
                attempt.outcome = random.choice(["failed", "rate limited", "permanent"])
                attempt.retry_after_s = random.choice([0, 0.25, 4])

        self.handler = handler
        for _ in range(4 * seconds):
            self.publish(random.choices(["", *keys], k=random.choice([0, 0, 0, 1, 2])))
            self.run(0.25)
            if random.random() < 0.08:
                self._inject(random.choice([it for it in self.replicas if it.is_alive]))
        self.fail_if(lambda _: False)

    def _inject(self, replica: Replica) -> None:
        long_s = self.random.uniform(0, 2 * self.settings.ack_wait_s)
        match self.random.choice(["kill", "stop", "freeze", "late", "disconnect", "leader"]):
            case "kill":
                replica.is_alive = False
            case "stop":
                replica.is_stopping = True
            case "freeze":
                replica.frozen_until_s = self.now_s + long_s
            case "late":
                replica.late_until_s = self.now_s + long_s
            case "disconnect":
                replica.disconnect(self.random.uniform(1, 4))
            case "leader":
                self.consumer.change_leader()

    def seqs(self, outcome: str) -> list[int]:
        """Return the changes of all calls with this outcome, in the order of their starts."""
        return [seq for it in self.attempts if it.outcome == outcome for seq in it.seqs]

    def longest_pause_s(self, since_s: float) -> float:
        """Return the longest time without the start of a successful call."""
        times = [it.began_at_s for it in self.attempts if it.outcome == "handled"]
        times = [since_s, *(it for it in times if it > since_s), self.now_s]
        return max(later - earlier for earlier, later in pairwise(times))

    def _call(self, attempt: Attempt) -> None:
        keys, pending, seqs = self.consumer.keys, self.consumer.pending, {*attempt.seqs}
        passed: set[str] = set()
        for seq in sorted({*pending, *seqs}):
            key = keys[seq - 1] if self.settings.concurrency > 1 else ""
            if seq not in seqs:
                passed.update(key.split("/"))
            elif seq not in pending or not _may_pass(key, passed):
                raise GeneratorError(f"message {seq} is out of order at {self.now_s} s")
        if self.settings.concurrency > 1:
            self._check_ends(attempt)
        self.attempts.append(attempt)
        if attempt.outcome != "given up":
            self.handler(attempt)

    def _check_ends(self, attempt: Attempt) -> None:
        """Check that no call runs beside an end, and that only a failure lets one pass it."""
        keys, entries = self.consumer.keys, attempt.replica.core.window.entries
        running = [seq for it in attempt.replica.running.values() for seq in it.seqs]
        # The calls of a window that the replica has lost continue.
        running = [it for it in running if it in entries and entries[it].state == "running"]
        if running[1:] and any(keys[it - 1] == ">" for it in running):
            raise GeneratorError(f"a call runs beside a snapshot's end at {self.now_s} s")
        failing = [seq for seq, it in entries.items() if it.failures and it.state != "done"]
        for seq in range(min(entries), min([*failing, attempt.seqs[-1] - 1]) + 1):
            if seq in entries and keys[seq - 1] == ">":
                raise GeneratorError(f"the end {seq} is passed without a failure at {self.now_s} s")


def _may_pass(key: str, earlier: set[str]) -> bool:
    """Return whether a change may start while changes with the `earlier` keys are unhandled."""
    if key in {"", ">"}:
        return not earlier
    return earlier.isdisjoint({"", "<", *(">" if key == "<" else key.split("/"))})
