"""A replica's tasks, as generators that yield for one tick of the virtual clock."""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Literal

from generate.worker_model.consumer import Consumer, Pull
from generate.worker_model.core import Core, Settings, examine

_SLOW_S: Final = 5

Outcome = Literal["handled", "failed", "rate limited", "permanent", "given up", "kills"]


@dataclass(eq=False)
class Attempt:
    """A call of the handler, which fills in its duration and its outcome."""

    replica: "Replica"
    seqs: Sequence[int]
    number: int
    """The first change's `attempt`."""
    began_at_s: float
    takes_s: float = 0.0625
    outcome: Outcome = "handled"
    retry_after_s: float = 0
    """The time of a rate limit; 0 if it has none."""


class Replica:
    """Requests reach the consumer at once. Answers take a tick, and deliveries may take longer."""

    def __init__(
        self,
        settings: Settings,
        consumer: Consumer,
        random: Random,
        handle: Callable[[Attempt], None],
    ) -> None:
        self._settings, self._consumer, self._random = settings, consumer, random
        self._handle, self.core = handle, Core(settings)
        self._window = self.core.window
        self.is_alive, self.is_stopping = True, False
        self.frozen_until_s = self.late_until_s = self._cut_off_until_s = self._rests_until_s = 0.0
        self.running: dict[int, Attempt] = {}
        self._inbox = deque[Sequence[Any]]()
        self._reported_at_s, self._missing = -math.inf, 0
        self._has_pulled = False
        _, self._generation = examine(consumer.info())
        self._recalled: Sequence[int] = ()
        self._tasks = [self._pull(), self._receive(), self._call(), self._acknowledge()]

    def tick(self) -> None:
        """Let each task take a step, in any order."""
        if self._now_s >= self.frozen_until_s:
            self._random.shuffle(self._tasks)
            for task in self._tasks:
                if self.is_alive:
                    next(task, None)

    def disconnect(self, for_s: float) -> None:
        """Lose the deliveries in transit, and those of the waiting pull."""
        self._inbox.clear()
        self._cut_off_until_s = self._now_s + for_s

    @property
    def _now_s(self) -> float:
        return self._consumer.now_s

    @property
    def _is_connected(self) -> bool:
        return self._now_s >= self._cut_off_until_s

    def _step(self, name: str, argument: object = None) -> Any:
        return self.core.step(self._now_s, name, argument)

    def _send(self, delivery: Sequence[Any]) -> None:
        if self._is_connected:
            self._inbox.append(delivery)

    def _receive(self) -> Iterator[None]:
        while True:
            arrived = len(self._inbox)
            yield
            if self._now_s >= self.late_until_s:
                for _ in range(min(arrived, len(self._inbox))):
                    self._step("receive", self._inbox.popleft())

    def _pull(self) -> Iterator[None]:
        window = self._window
        while not self.is_stopping or window.entries or self.running or self._has_pulled:
            if not self._is_connected:
                self._step("interrupt")
            while not self._is_connected:
                yield
            if self._needs_sync():
                yield from self._sync()
            if self.is_stopping and window.mode != "draining":
                self._step("drain")
            is_busy = self.running or self.is_stopping or self._now_s < self._rests_until_s
            if window.entries and window.mode == "draining":
                self._drain()
            elif window.is_pinned if window.entries else not is_busy:
                yield from self._request_messages()
            yield
        self.is_alive = False

    def _request_messages(self) -> Iterator[None]:
        window = self._window
        batch = max(self._missing, 1) if window.mode == "collecting" else self._settings.window
        self._step("pull")
        self._has_pulled = True
        pull = Pull(self._send, window.pin, batch if window.pin else 1, self._now_s + 1)
        self._consumer.pull(pull)
        while not pull.status:
            if window.mode == "reclaiming" and pull.expires_at_s - self._now_s in {0.75, 0.5}:
                self._recall()
            yield
        if pull.status == "interrupted":
            self._step("interrupt")
        yield

    def _needs_renewal(self) -> bool:
        is_due = self._now_s >= self._reported_at_s + self._settings.ack_wait_s / 5
        return is_due or not self._window.is_leased(self._now_s)

    def _needs_sync(self) -> bool:
        window = self._window
        if self._needs_renewal():
            return True
        if self.is_stopping or (window.entries and window.mode == "draining"):
            return self._has_pulled
        has_lost_pin = window.is_pinned and not window.pin
        return bool(window.entries) and (has_lost_pin or not window.may_start(self._now_s))

    def _sync(self) -> Iterator[None]:
        window, consumer, consumer_seq = self._window, self._consumer, None
        if self._needs_renewal():
            self._reported_at_s = self._now_s
            for seq in window.entries:
                consumer.report_progress(seq)
        while consumer_seq != window.consumer_seq:
            consumer_seq = window.consumer_seq
            self._missing = len(consumer.pending) - len(window.entries)
            reading = {
                "state": consumer.state(),
                "metadata": {**consumer.metadata},
                "missing": self._missing,
                "asked": self._now_s,
                "reported": self._reported_at_s,
            }
            info = consumer.info()
            yield
        self._has_pulled = False
        if examine(info) != [False, self._generation]:  # the world starts the replica that rejoins
            is_restarting, generation = self._step("examine", info)
            self.is_stopping |= is_restarting
            self.is_alive = generation == self._generation
        while not self.is_alive:
            yield
        self._recalled = self._step("confirm", reading)["recalled"]
        if window.mode != "reclaiming":
            self._recall()

    def _recall(self) -> None:
        for seq in self._recalled:
            self._consumer.reject(seq, 0)

    def _drain(self) -> None:
        window, consumer, now_s = self._window, self._consumer, self._now_s
        if self.running:
            is_slow = any(now_s > it.began_at_s + _SLOW_S for it in self.running.values())
            if is_slow and not self.is_stopping and now_s >= self._rests_until_s:
                self._step("reclaim")
        elif window.is_leased(now_s) and not window.next_acknowledgements(now_s):
            due = {
                seq: 0 if window.is_pinned else it.retry_at_s for seq, it in window.entries.items()
            }
            known = {"metadata": {**consumer.metadata}, "floor": consumer.floor_seq}
            note = self._step("hand_over", known | {"stops": self.is_stopping})
            if not any(due.values()):
                consumer.metadata["mnc.handover"] = note
            for seq in sorted(due):
                consumer.reject(seq, due[seq] - now_s)

    def _call(self) -> Iterator[None]:
        while True:
            for number, attempt in [*self.running.items()]:
                if self._now_s >= attempt.began_at_s + attempt.takes_s:
                    self._end(number, self.running.pop(number))
            if self._window.entries and not self.is_stopping:
                first = len(self.core.calls)
                for number, (seqs, _, used, suspicion) in enumerate(self._step("start")[0], first):
                    attempt = self.running[number] = Attempt(self, seqs, used + 1, self._now_s)
                    if suspicion:
                        self._consumer.metadata["mnc.suspect"] = f"{seqs[0]} 0"
                    if suspicion == "culprit":
                        attempt.outcome = "given up"
                    self._handle(attempt)
            yield

    def _end(self, number: int, attempt: Attempt) -> None:
        if attempt.outcome == "kills":
            self.is_alive = False
            return
        if self.core.calls[number].batch[0].suspicion:
            self._consumer.metadata.pop("mnc.suspect", None)
        match attempt.outcome:
            case "failed":
                self._fail(number, attempt)
            case "rate limited":
                self._step("limit_rate", {"call": number, "wait_s": attempt.retry_after_s})
            case "permanent":
                if self._step("fail_permanently", number):
                    attempt.outcome = "given up"
            case _:
                self._step("succeed", number)

    def _fail(self, number: int, attempt: Attempt) -> None:
        window, entry = self._window, self.core.calls[number].batch[0]
        has_standby = any(it.send != self._send for it in self._consumer.pulls)
        verdict = self._step("fail", {"call": number, "standby": has_standby})
        if verdict["gives_up"]:
            attempt.outcome = "given up"
        if window.holds(entry) and (verdict["rest_s"] or not window.is_pinned):
            self._step("drain")
            self._rests_until_s = max(self._rests_until_s, self._now_s + verdict["rest_s"])

    def _acknowledge(self) -> Iterator[None]:
        window = self._window
        while True:
            entries = (
                [window.entries[it] for it in self._step("acknowledge")] if window.entries else []
            )
            is_sent = self._is_connected
            for entry in entries if is_sent else entries[: len(entries) // 2]:
                self._consumer.acknowledge(entry.delivery.seq)
            yield
            if entries and is_sent:
                self._step("remove", [it.delivery.seq for it in entries if window.holds(it)])
            elif entries:
                self._step("interrupt")
