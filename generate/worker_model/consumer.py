"""The parts of a durable JetStream consumer that affect order and progress."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from generate.worker_model.core import Settings

_PIN_S: Final = 3


@dataclass(eq=False)
class Pull:
    """A request for messages, which waits until it has a `status`."""

    send: Callable[[Sequence[Any]], None]
    pin: str
    batch: int
    expires_at_s: float
    status: str = ""


class Consumer:
    """Message n of the stream has the key `keys[n - 1]`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.keys: list[str] = []
        self.now_s = self._pinned_until_s = 0.0
        self._pins = 0
        self.pulls: list[Pull] = []
        self.create(1)

    def create(self, start_seq: int) -> None:
        """Replace the consumer. Late acknowledgements reach the new one, which has its name."""
        for pull in self.pulls:
            pull.status = "interrupted"
        self.start_seq, self.consumer_seq, self.delivered_seq = start_seq, 0, start_seq - 1
        self.pending: dict[int, float] = {}
        """When each unacknowledged message is due again."""
        self.metadata: dict[str, str] = {}
        self._pin = ""
        self._queue: dict[int, None] = {}
        self._reported: set[int] = set()
        self._deliveries = Counter[int]()

    @property
    def floor_seq(self) -> int:
        """No message up to this one is unacknowledged."""
        return min(self.pending, default=self.delivered_seq + 1) - 1

    def state(self) -> list[Any]:
        """Return the answer to CONSUMER.INFO."""
        return [self.consumer_seq, self.delivered_seq, self.floor_seq, len(self.pending), self._pin]

    def info(self) -> dict[str, Any]:
        """Return the rest of that answer."""
        config = {"opt_start_seq": self.start_seq, "metadata": {**self.metadata}}
        return {"config": config, "ts": datetime.fromtimestamp(self.now_s, UTC).isoformat()}

    def pull(self, pull: Pull) -> None:
        """Queue a pull, which renews the pin if it has the right id."""
        self.pulls.append(pull)
        if pull.pin and pull.pin == self._pin:
            self._pinned_until_s = self.now_s + _PIN_S

    def acknowledge(self, seq: int) -> None:
        """Remove a message, whoever holds it."""
        self.pending.pop(seq, None)
        self._queue.pop(seq, None)

    def report_progress(self, seq: int) -> None:
        """Postpone a redelivery, unless that is already queued."""
        if seq in self.pending:
            self.pending[seq] = self.now_s + self._settings.ack_wait_s
            self._reported.add(seq)

    def reject(self, seq: int, delay_s: float) -> None:
        """Deliver a message again, whoever holds it."""
        if seq in self.pending and delay_s > 0:
            self.pending[seq] = self.now_s + delay_s
            self._queue.pop(seq, None)
        elif seq in self.pending:
            self._queue[seq] = None

    def change_leader(self) -> None:
        """Forget the pin and the queues. A backlog's messages are soon due, unless reported on."""
        for pull in self.pulls:
            pull.status = "interrupted"
        self._pin, self._queue, self.pulls = "", {}, []
        if self._settings.window > 1:
            self.pending |= dict.fromkeys(self.pending.keys() - self._reported, self.now_s + 0.5)

    def advance(self, now_s: float) -> None:
        """Serve the waiting pulls in turn."""
        self.now_s = now_s
        if now_s >= self._pinned_until_s:
            self._pin = ""
        self._queue |= {seq: None for seq, at_s in self.pending.items() if at_s <= now_s}
        while (seq := self._next_seq()) and (pull := self._next_pull()):
            self._queue.pop(seq, None)
            self._reported.discard(seq)
            self.pending[seq] = now_s + self._settings.ack_wait_s
            self.consumer_seq += 1
            self.delivered_seq = max(self.delivered_seq, seq)
            self._deliveries[seq] += 1
            pull.send([seq, self.consumer_seq, self._deliveries[seq], self.keys[seq - 1], pull.pin])
            pull.batch -= 1
            pull.status = "" if pull.batch else "ended"
            self.pulls.remove(pull)
            self.pulls.append(pull)
        for pull in self.pulls:
            if now_s >= pull.expires_at_s:
                pull.status = pull.status or "ended"
        self.pulls = [it for it in self.pulls if not it.status]

    def _next_seq(self) -> int:
        has_new = len(self.pending) < self._settings.window and self.delivered_seq < len(self.keys)
        return next(iter(self._queue), self.delivered_seq + 1 if has_new else 0)

    def _next_pull(self) -> Pull | None:
        for pull in (it for it in self.pulls if not it.status):
            if self._settings.window > 1 and not (self._pin or pull.pin):
                self._pins += 1
                pull.pin = self._pin = f"p{self._pins}"
                self._pinned_until_s = self.now_s + _PIN_S
            if pull.pin == self._pin:
                return pull
            if pull.pin:
                pull.status = "interrupted"
        return None
