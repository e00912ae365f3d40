"""`mnc serve` that notes when events pass each of its stages, and the CPU of its tasks.

    python -m bench.traced_serve NOTES    (with the settings of `mnc serve` in the environment)

It wraps a few methods of mnc, which needn't know of it. `bench.stages` prints the notes.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import trio

from mnc.capture.route import Route
from mnc.cli import run
from mnc.mongo.changes.change_stream import MongoChangeStream
from mnc.mongo.pymongo_internals.get_more import GetMore
from mnc.nats.connection.session import NatsSession
from mnc.nats.writers import Batch, CollectionWriter

TRACED_SERVE = (sys.executable, "-m", "bench.traced_serve")
"""The command; the file for its notes follows."""

_READING = "thread that asks MongoDB"
_TURNS = "event loop, between the steps of tasks"
_OTHERS = "other threads"

_passed = defaultdict[str, list[tuple[int, float]]](list)
"""How many events passed a stage together, and when on the monotonic clock."""


def _note(stage: str, events: int) -> None:
    if events:
        _passed[stage].append((events, time.monotonic()))


class _CpuMeter(trio.abc.Instrument):
    """Adds up the CPU from the first event on, by task."""

    def __init__(self) -> None:
        self.spent_s = defaultdict[str, float](float)
        self._step_began_s = self._began_s = self._all_began_s = 0.0

    def begin(self) -> None:
        """Begin, if that hasn't happened."""
        if not self._began_s:
            self._step_began_s = self._began_s = time.thread_time()
            self._all_began_s = time.process_time()
            trio.lowlevel.add_instrument(self)

    def before_task_step(self, _: trio.lowlevel.Task) -> None:
        """Note the beginning of a step."""
        self._step_began_s = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Add the step to its task."""
        self.spent_s[task.name.replace(".<locals>", "")] += time.thread_time() - self._step_began_s

    def end(self) -> None:
        """Add what else the process has spent."""
        in_loop_s = time.thread_time() - self._began_s
        in_threads_s = time.process_time() - self._all_began_s - in_loop_s
        in_tasks_s = sum(self.spent_s.values()) - self.spent_s[_READING]
        self.spent_s[_TURNS] = in_loop_s - in_tasks_s
        self.spent_s[_OTHERS] = in_threads_s - self.spent_s[_READING]


_meter = _CpuMeter()


def _wrap(owner: object, name: str, make: Callable[[Any], Any]) -> None:
    setattr(owner, name, make(getattr(owner, name)))


_received = threading.local()
"""`at` is when the thread last got data from MongoDB, and `spent_s` its CPU at its last reply."""


def _note_data(receive: Any) -> Any:
    def wrapped(*arguments: Any) -> Any:
        data = receive(*arguments)
        _received.at = time.monotonic()
        return data

    return wrapped


def _note_reply(next_reply: Any) -> Any:
    def wrapped(stream: MongoChangeStream, *request: Any) -> Any:
        reply = next_reply(stream, *request)
        spent_s, _received.spent_s = getattr(_received, "spent_s", None), time.thread_time()
        if spent_s is not None:
            _meter.spent_s[_READING] += _received.spent_s - spent_s
        if reply.events:
            _passed["received from MongoDB"].append((len(reply.events), _received.at))
        _note("passed on by the reading thread", len(reply.events))
        return reply

    return wrapped


def _note_delivery(put: Any) -> Any:
    def wrapped(route: Route, events: Any) -> None:
        _meter.begin()
        _note("encoded", len(events))
        put(route, events)

    return wrapped


def _note_publishing(publish: Any) -> Any:
    async def wrapped(writer: CollectionWriter, batch: Batch) -> Any:
        _sending.append(len(batch.events))
        _note("taken to publish", len(batch.events))
        stored = await publish(writer, batch)
        _note("acknowledged", len(batch.events))
        return stored

    return wrapped


_sending: list[int] = []
"""How many events the next message to NATS completes."""


def _note_sending(send_now: Any) -> Any:
    def wrapped(session: NatsSession, messages: Any) -> None:
        send_now(session, messages)
        if _sending:
            _note("sent to NATS", _sending.pop())

    return wrapped


@click.command()
@click.argument("notes", type=click.Path(dir_okay=False, path_type=Path))
def main(notes: Path) -> None:
    """Run `mnc serve`, and write what it noted to the file NOTES at the end."""
    _wrap(GetMore, "receive", _note_data)
    _wrap(MongoChangeStream, "_next_reply", _note_reply)
    _wrap(Route, "_put", _note_delivery)
    _wrap(CollectionWriter, "publish", _note_publishing)
    _wrap(NatsSession, "send_now", _note_sending)
    try:
        run(["serve"])
    finally:
        _meter.end()
        found = {"passed": _passed, "cpu_s": _meter.spent_s}
        notes.write_text(json.dumps(found), encoding="utf-8")


if __name__ == "__main__":
    main()
