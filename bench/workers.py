"""Measure how fast one replica of a Python worker drains a backlog, and what that costs.

python -m bench.workers [--seconds 5]
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click
import nats
from tests.support.waiting import wait_until

from bench.backlog import insert
from bench.figures import print_table
from bench.servers import fresh_servers

sys.path.append(str(Path(__file__).parents[1] / "clients" / "python"))
from mnc_client import Change, changes, work

_COLLECTION = "orders"
_DOCUMENTS = 50_000
_HANDLER_S, _CONCURRENCY, _BATCH = 0.05, 64, 500
_MIN_SHARE_OF_IDEAL = 0.8
_MAX_CPU_RATIO = 3
_ROUNDS = 3


class _Result(NamedTuple):
    per_second: float
    cpu_us: float


class _Meter:
    """Counts from the end of the first call, so that the setup isn't included."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self._count = seconds, 0
        self._first = self._last = (0, 0.0, 0.0)

    def add(self, count: int) -> bool:
        """Return whether the measurement is complete."""
        self._count += count
        self._last = self._count, time.perf_counter(), time.process_time()
        self._first = self._first if self._first[0] else self._last
        return self._count >= _DOCUMENTS or self._last[1] > self._first[1] + self._seconds

    def result(self) -> _Result:
        count, wall_s, cpu_s = (b - a for a, b in zip(self._first, self._last, strict=True))
        return _Result(count / wall_s, cpu_s / count * 10**6)


@click.command()
@click.option("--seconds", default=5.0, show_default=True, help="The longest time for each figure.")
def main(*, seconds: float) -> None:
    """Print the throughput, the CPU and the memory, and exit with 1 if a target is missed."""
    with _backlog("{id}") as source:

        def run(handler_s: float, **options: int) -> _Result:
            return asyncio.run(_work(*source, seconds, handler_s, **options))

        parallel = run(_HANDLER_S, concurrency=_CONCURRENCY)
        waiting = {"defaults": run(_HANDLER_S), f"concurrency {_CONCURRENCY}": parallel}
        pairs = [
            (asyncio.run(_follow(*source, seconds)), run(0, batch_size=_BATCH))
            for _ in range(_ROUNDS)
        ]
        empty = {"follower": pairs[-1][0], f"batches of {_BATCH}": pairs[-1][1], "defaults": run(0)}
        peaks = []
        for window in (1000, 4000):
            tracemalloc.start()
            run(_HANDLER_S, concurrency=_CONCURRENCY, window=window)
            peaks.append((f"{window:,}", f"{tracemalloc.get_traced_memory()[1] / 10**6:.1f}"))
            tracemalloc.stop()
    with _backlog("{partition:16}") as source:
        waiting["16 partitions"] = asyncio.run(_work(*source, seconds, _HANDLER_S))
    for title, results in ((f"handler of {_HANDLER_S * 1000:g} ms", waiting), ("no work", empty)):
        rows = [(name, *(f"{it:,.0f}" for it in result)) for name, result in results.items()]
        print_table(title, ("options", "changes a second", "µs of CPU each"), rows)
    print_table(f"memory beside a backlog of {_DOCUMENTS:,}", ("window", "peak MB"), peaks)
    share = parallel.per_second * _HANDLER_S / _CONCURRENCY
    ratio = median(batches.cpu_us / follower.cpu_us for follower, batches in pairs)
    print(f"concurrency: {share:.0%} of the ideal (target: {_MIN_SHARE_OF_IDEAL:.0%})")
    print(f"batches: {ratio:.1f} times a follower's CPU (target: {_MAX_CPU_RATIO})")
    sys.exit(share < _MIN_SHARE_OF_IDEAL or ratio > _MAX_CPU_RATIO)


@contextmanager
def _backlog(last_token: str) -> Iterator[tuple[str, str]]:
    """Yield the URL of NATS, and the name of a stream that has all documents."""
    with fresh_servers() as servers:
        insert(servers.database, [_COLLECTION], _DOCUMENTS)
        subject = "{stream}.{collection}.{operation}." + last_token
        connector = servers.start([_COLLECTION], MONGO_SNAPSHOT="initial", NATS_SUBJECT=subject)
        wait_until(partial(connector.log, "snapshot.completed"), timeout_s=600, what="the end")
        yield servers.nats_server.url, servers.settings([_COLLECTION])["NATS_STREAM_NAME"]


async def _work(url: str, stream: str, seconds: float, handler_s: float, **options: Any) -> _Result:
    stop, meter, name = asyncio.Event(), _Meter(seconds), secrets.token_hex(4)

    async def handle(argument: Change | list[Change]) -> None:
        await asyncio.sleep(handler_s)
        if not stop.is_set() and meter.add(len(argument) if isinstance(argument, list) else 1):
            stop.set()

    async with await nats.connect(url) as client:
        await work(client.jetstream(), stream, _COLLECTION, name, handle, stop=stop, **options)
    return meter.result()


async def _follow(url: str, stream: str, seconds: float) -> _Result:
    meter = _Meter(seconds)
    async with (
        await nats.connect(url) as client,
        aclosing(changes(client.jetstream(), stream, _COLLECTION)) as batches,
    ):
        async for batch, _ in batches:
            if meter.add(len(batch)):
                break
    return meter.result()


if __name__ == "__main__":
    main()
