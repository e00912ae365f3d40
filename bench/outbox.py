"""Measure how an ordered outbox scales when replicas are added during a backlog."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import nats
from tests.support.waiting import wait_until

from bench.figures import print_table
from bench.python_client import import_client
from bench.servers import fresh_servers

_SETTINGS = {
    "MONGO_WATCH_OPERATIONS": "insert",
    "MONGO_SNAPSHOT": "initial",
    "NATS_SUBJECT": "{stream}.{collection}.{partition:8:key}",
    "NATS_PAYLOAD": "field:body",
}
_MESSAGES, _KEYS = 50_000, 500
_HANDLER_S, _CONCURRENCY, _REPLICAS = 0.05, 4, 4
_MIN_RATIO = 3.5
_WARM_UP_S = 2
"""A replica is slower while it fills its windows."""


class _Call(NamedTuple):
    pid: int
    number: int
    ended_at_ns: int


def measure_outbox(client: Path, seconds: float) -> bool:
    """Print the throughput of one replica and of four, and return whether the target is met."""
    with fresh_servers() as servers, ExitStack() as cleanup:
        messages = ({"_id": it, "key": it % _KEYS, "body": {}} for it in range(_MESSAGES))
        servers.database["outbox"].insert_many(messages)
        connector = servers.start(["outbox"], **_SETTINGS)
        wait_until(partial(connector.log, "snapshot.completed"), timeout_s=600, what="the end")
        journal = Path(cleanup.enter_context(tempfile.NamedTemporaryFile()).name)
        source = servers.nats_server.url, servers.settings(["outbox"])["NATS_STREAM_NAME"]
        results = {}
        for added, total in ((1, 1), (_REPLICAS - 1, _REPLICAS)):
            for _ in range(added):
                replica = multiprocessing.get_context("spawn").Process(
                    target=_run, args=(client, *source, journal)
                )
                replica.start()
                cleanup.callback(replica.kill)
            results[total] = _measure(journal, total, seconds)
        by_key = defaultdict(list)
        for call in _calls(journal):
            by_key[call.number % _KEYS].append(call.number // _KEYS)
    print_table(
        f"ordered outbox, handler of {_HANDLER_S * 1000:g} ms, concurrency {_CONCURRENCY}",
        ("replicas", "messages a second", "seconds until all work"),
        [(str(total), *(f"{it:,.0f}" for it in result)) for total, result in results.items()],
    )
    ratio = results[_REPLICAS][0] / results[1][0]
    wrong = sum(it != [*range(len(it))] for it in by_key.values())
    print(f"outbox: {ratio:.2f} times one replica's throughput (target: {_MIN_RATIO})")
    print(f"keys with a lost, repeated or misordered message: {wrong}\n", flush=True)
    return ratio >= _MIN_RATIO and not wrong


def _measure(journal: Path, replicas: int, seconds: float) -> tuple[float, float]:
    """Return the messages a second once all replicas work, and the seconds until then."""
    began_at_s = time.monotonic()
    wait_until(
        lambda: len({it.pid for it in _calls(journal)[-100:]}) == replicas,
        timeout_s=120,
        what=f"{replicas} replicas at work",
    )
    waited_s = time.monotonic() - began_at_s
    time.sleep(_WARM_UP_S)
    before = len(_calls(journal))
    time.sleep(seconds)
    first, *others = _calls(journal)[before:]
    return len(others) * 10**9 / (others[-1].ended_at_ns - first.ended_at_ns), waited_s


def _calls(journal: Path) -> list[_Call]:
    *lines, _ = journal.read_text().split("\n")
    return [_Call(*map(int, it.split())) for it in lines]


def _run(client: Path, url: str, stream: str, journal: Path) -> None:
    async def handle(change: Any) -> None:
        await asyncio.sleep(_HANDLER_S)
        file.write(f"{os.getpid()} {change.id} {time.monotonic_ns()}\n")

    async def work() -> None:
        jetstream = (await nats.connect(url)).jetstream()
        await import_client(client).work(
            jetstream, stream, "outbox", "billing", handle, concurrency=_CONCURRENCY
        )

    with journal.open("a", buffering=1) as file:
        asyncio.run(work())
