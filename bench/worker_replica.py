"""A replica of the bad day's worker: a process that records each call of its handler in a file."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import click
import nats

from bench.python_client import import_client
from bench.worker_history import Call, Outcome, Write

BATCH_SIZE, CONCURRENCY, MAX_ATTEMPTS = 50, 4, 3
HANDLER_S = 0.25
"""Slow enough that the handler limits the throughput, and not the machine's CPU."""

_QUICK_CALL_S = 0.005
_STOP_TIMEOUT_S = 60
_CALLS, _LOG = "calls.jsonl", "stderr.log"


class Deployment(NamedTuple):
    """What all replicas have in common."""

    client: Path
    urls: list[str]
    stream: str
    collection: str
    outage_file: Path
    """While this file exists, the handler's destination refuses every call."""
    drain_file: Path
    """Once this file exists, the measurement is over, and calls are quick."""


class Replica:
    """Starts the process, and reads its calls."""

    def __init__(self, deployment: Deployment, folder: Path) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="replica-", dir=folder))
        (self._folder / _LOG).touch()
        self._read_bytes = 0
        self._is_stopped = False
        self._process = multiprocessing.get_context("spawn").Process(
            target=_run, args=(deployment, self._folder), daemon=True
        )
        self._process.start()

    def has_connected(self) -> bool:
        """Return whether the replica has reached NATS, and handles SIGTERM."""
        return (self._folder / _CALLS).exists()

    def new_calls(self) -> list[Call]:
        """Return the calls that haven't been returned before."""
        if not self.has_connected():
            return []
        with (self._folder / _CALLS).open("rb") as file:
            file.seek(self._read_bytes)
            complete, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(complete) + len(newline)
        calls = (Call(*json.loads(line)) for line in complete.splitlines())
        return [call._replace(writes=[Write(*it) for it in call.writes]) for call in calls]

    def check(self) -> None:
        """Raise ClickException if the replica has exited on its own."""
        if not self._is_stopped and not self._process.is_alive():
            raise self._failure(f"exited with {self._process.exitcode}")

    def stop(self) -> None:
        """Send SIGTERM and wait. Raises ClickException unless the replica exits with 0."""
        self._is_stopped = True
        self._process.terminate()
        self._process.join(_STOP_TIMEOUT_S)
        if self._process.is_alive():
            raise self._failure(f"still runs {_STOP_TIMEOUT_S} s after SIGTERM")
        if self._process.exitcode:
            raise self._failure(f"exited with {self._process.exitcode} after SIGTERM")

    def kill(self) -> None:
        """Kill the process. Idempotent."""
        self._process.kill()
        self._process.join()

    def _failure(self, problem: str) -> click.ClickException:
        tail = "\n".join((self._folder / _LOG).read_text().splitlines()[-30:])
        return click.ClickException(f"a replica {problem}. Its log ends with:\n{tail}")


def _run(deployment: Deployment, folder: Path) -> None:
    with (folder / _LOG).open("w") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    asyncio.run(_work(deployment, folder))


async def _work(deployment: Deployment, folder: Path) -> None:
    client, stop = import_client(deployment.client), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)

    async def handle(changes: list[Any]) -> None:
        began_at, is_down = time.monotonic(), deployment.outage_file.exists()
        is_quick = is_down or deployment.drain_file.exists()
        await asyncio.sleep(_QUICK_CALL_S if is_quick else HANDLER_S)
        _record(calls, "failed" if is_down else "handled", began_at, changes)
        if is_down:
            raise ConnectionRefusedError("the destination is down")

    async def give_up(change: Any, _: BaseException) -> None:
        _record(calls, "given up", time.monotonic(), [change])

    async with await nats.connect(deployment.urls, max_reconnect_attempts=-1) as connection:
        with (folder / _CALLS).open("w") as calls:
            await client.work(
                connection.jetstream(),
                deployment.stream,
                deployment.collection,
                "indexer",
                handle,
                stop=stop,
                batch_size=BATCH_SIZE,
                concurrency=CONCURRENCY,
                max_attempts=MAX_ATTEMPTS,
                on_give_up=give_up,
            )
        if connection.discovered_servers:
            raise RuntimeError("NATS has advertised addresses that bypass the delay")


def _record(file: TextIO, outcome: Outcome, began_at: float, changes: list[Any]) -> None:
    writes = [Write(it.document["_id"], it.document["version"]) for it in changes]
    call = Call(outcome, began_at, time.monotonic(), writes, all(it.pending for it in changes))
    print(json.dumps(call), file=file, flush=True)
