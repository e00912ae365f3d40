"""`mnc workers restart`, by the steps that `mnc.workers.takeover` describes."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from generate.worker_model.consumer import Consumer, Pull

_NOTED_FOR_S, _LAST_PULL_S = 20, 2
_PULL_S: Final = 0.25


def take_over(consumer: Consumer, ack_wait_s: float) -> Iterator[None]:
    """Yield for each tick, until the consumer may be replaced."""
    held: set[int] = set()
    pull = Pull(lambda _: None, "", 0, 0, "ended")

    def receive(delivery: Sequence[Any]) -> None:
        held.add(delivery[0])

    noticed_at_s = consumer.now_s + ack_wait_s / 5 + _LAST_PULL_S
    while consumer.now_s < noticed_at_s or consumer.pending.keys() - held:
        consumer.metadata["mnc.restart"] = str(int(consumer.now_s) + _NOTED_FOR_S)
        if consumer.now_s >= noticed_at_s and pull.status:
            pin = pull.pin if pull.status == "ended" else ""
            pull = Pull(receive, pin, len(consumer.pending.keys() - held), consumer.now_s + _PULL_S)
            consumer.pull(pull)
        yield
