"""The pure parts of one replica, behind steps whose arguments and answers are JSON.

A recorded step is `[time_s, name, argument, answer, [mode, pin, is_leased, may_start]]`.
Each client's replay has the counterpart of every method of `Core`.
"""

import math
import sys
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).parents[2] / "clients" / "python"))
from mnc_client import make_change
from mnc_client.delivery import NS, Delivery, StreamState
from mnc_client.worker import handover
from mnc_client.worker.consumer import PINNING, ConsumerState
from mnc_client.worker.entry import Entry
from mnc_client.worker.look import Look
from mnc_client.worker.policy import Call, Policy
from mnc_client.worker.scheduler import Scheduler
from mnc_client.worker.window import Reading, Window

Json = Mapping[str, Any]

_CHANGE = make_change("insert", {"_id": 1})
_BEGIN, _END = make_change("snapshotBegin"), make_change("snapshotEnd")
_BOUNDARIES = {"<": _BEGIN, ">": _END, "]": _END}
"""`]` is an end that all partitions share."""


class Settings(NamedTuple):
    """A worker's options."""

    window: int = 1
    concurrency: int = 1
    batch_size: int = 1
    max_attempts: int = 0
    ack_wait_s: float = 30
    retry_delay_s: float = 1
    batch_wait_s: float = 0.125


class Core:
    """Calls are numbered from 0, in the order of their starts."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._now_s = settings, 0.0
        self.window = Window(settings.ack_wait_s, is_keyed=settings.concurrency > 1)
        self._policy = Policy(settings.retry_delay_s, settings.max_attempts)
        self.scheduler = Scheduler(
            self._policy, settings.concurrency, settings.batch_wait_s, settings.ack_wait_s
        )
        self.calls: list[Call] = []
        self.steps: list[tuple[Any, ...]] = []

    def step(self, now_s: float, name: str, argument: object = None) -> Any:
        """Take a step, record it, and return its answer."""
        self._now_s, window = now_s, self.window
        answer = getattr(self, f"_{name}")(*([] if argument is None else [argument]))
        after = [window.mode, window.pin, window.is_leased(now_s), window.may_start(now_s)]
        self.steps.append((now_s, name, argument, answer, after))
        return answer

    def _pull(self) -> None:
        self.window.note_pull(self._now_s)

    def _receive(self, delivery: Sequence[Any]) -> None:
        seq, consumer_seq, count, keys, pin = delivery
        key, _, order_key = keys.partition("/")
        message: Any = SimpleNamespace(
            reply=f"$JS.ACK.cs.w.{count}.{seq}.{consumer_seq}.0.0",
            headers={"Nats-Pin-Id": pin} if pin else {},
            data=b"x",
        )
        change, key = (_BOUNDARIES[key], "") if key in _BOUNDARIES else (_CHANGE, key)
        size = self._settings.batch_size if key else 1
        entry = Entry(Delivery.of(message), change, "users", key, self._now_s, count - 1, size)
        entry.order_key, entry.is_shared = order_key, keys == "]"
        self.window.receive(entry)

    def _confirm(self, read: Json) -> Json:
        window, settings, metadata = self.window, self._settings, read["metadata"]
        consumer_seq, delivered_seq, floor_seq, unacknowledged, pin = read["state"]
        config = {**PINNING} if settings.window > 1 else {}
        state = ConsumerState(
            config, consumer_seq, delivered_seq, floor_seq, unacknowledged, 0, 0, pin
        )
        reading = Reading(state, read["missing"], read["asked"], read["reported"])
        lacks, was_collecting = window.lacks_deliveries(reading), window.mode == "collecting"
        disowned, recalled = window.confirm(reading, self._now_s)
        if was_collecting:
            handover.inherit(window, metadata)
        if was_collecting and window.mode == "complete":
            at_once = settings.concurrency * settings.batch_size
            handover.mark_suspects(window, metadata, settings.max_attempts, at_once)
        return {"lacks": lacks, "disowned": sorted(_seqs(disowned)), "recalled": recalled}

    def _examine(self, info: Json) -> list[Any]:
        return examine(info)

    def _compare_streams(self, streams: Json) -> str:
        """`former` and `now` are answers to STREAM.INFO, and `seen` is a later time of `former`."""
        seen_s = int(datetime.fromisoformat(streams["seen"]).timestamp())
        look = Look.at(StreamState.of(streams["former"])).until(seen_s * NS)
        return look.compare(StreamState.of(streams["now"]))

    def _agree_to_pass(self, agreement: Sequence[Any]) -> list[bool]:
        """Set `is_passed` of a shared end, and answer what a barrier asks the window about it."""
        window, end = self.window, self.window.entries[agreement[0]]
        end.is_passed = agreement[1]
        return [window.waits_for_failure(end), window.is_overtaken(end), window.is_superseded(end)]

    def _interrupt(self) -> None:
        self.window.interrupt()

    def _start(self) -> list[Any]:
        """Answer with the new calls, and the time to ask again to a millisecond, or None."""
        calls = self.scheduler.start([self.window], self._now_s)
        self.calls += calls
        wake_at_s = self.scheduler.wake_at_s
        return [
            [
                [_seqs(it.batch), it.role, it.batch[0].attempts, it.batch[0].suspicion]
                for it in calls
            ],
            round(wake_at_s, 3) if wake_at_s < math.inf else None,
        ]

    def _succeed(self, number: int) -> None:
        self._policy.succeed(self.calls[number], [self.window])
        self.scheduler.end(self.calls[number])

    def _fail(self, failure: Json) -> Json:
        call, policy = self.calls[failure["call"]], self._policy
        policy.fail(call, self._now_s)
        entry, is_alone = call.batch[0], len(call.batch) == 1
        leaves = is_alone and failure["standby"] and policy.may_be_broken(entry, self._now_s)
        if gives_up := is_alone and policy.gives_up(entry, is_leaving=leaves):
            entry.state = "done"
        entry.suspicion = ""
        self.scheduler.end(call)
        return {"rest_s": policy.rest_s(self._now_s) if leaves else 0, "gives_up": gives_up}

    def _limit_rate(self, limit: Json) -> None:
        call = self.calls[limit["call"]]
        self._policy.limit_rate(call, limit["wait_s"], self._now_s)
        self.scheduler.end(call)

    def _fail_permanently(self, number: int) -> bool:
        """Answer whether a change is given up."""
        call = self.calls[number]
        self._policy.fail_permanently(call, self._now_s)
        if gives_up := len(call.batch) == 1:
            call.batch[0].state = "done"
        self.scheduler.end(call)
        return gives_up

    def _acknowledge(self) -> list[int]:
        return sorted(_seqs(self.window.next_acknowledgements(self._now_s)))

    def _remove(self, seqs: Sequence[int]) -> None:
        for seq in seqs:
            self.window.remove(self.window.entries[seq])

    def _drain(self) -> None:
        self.window.drain()

    def _reclaim(self) -> bool:
        return self.window.reclaim(self._now_s)

    def _hand_over(self, consumer: Json) -> str:
        now_s = math.inf if consumer["stops"] else self._now_s
        return handover.to_note(self.window.clear(), consumer["metadata"], consumer["floor"], now_s)


def examine(info: Json) -> list[Any]:
    """Return whether to leave for a restart, and the consumer's generation."""
    state = ConsumerState(info["config"], 0, 0, 0, 0, 0, 0, "", info["ts"])
    return [state.is_restarting, state.generation]


def _seqs(entries: Sequence[Entry]) -> list[int]:
    return [it.delivery.seq for it in entries]
