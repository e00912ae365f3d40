"""Measure how fast the Python client reads a snapshot.

    python -m bench.consumer [--documents 100000]

The rate per core is the inverse of the client's CPU time per message.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Callable, Sized
from contextlib import aclosing
from functools import partial
from pathlib import Path

import click
import nats
from nats.js import JetStreamContext
from tests.support.waiting import wait_until

from bench.backlog import insert
from bench.figures import per_event_us, print_table
from bench.servers import fresh_servers

sys.path.append(str(Path(__file__).parents[1] / "clients" / "python"))
from mnc_client import changes, follow

_COLLECTION = "orders"
_SNAPSHOT_S = 3600.0

_Reader = Callable[[JetStreamContext], AsyncGenerator[tuple[Sized, str]]]


@click.command()
@click.option("--documents", default=100_000, show_default=True, help="Documents to read.")
def main(*, documents: int) -> None:
    """Print the rates of `follow` and `changes` for two forms of payloads."""
    rows = []
    for payload in ("document", "event"):
        with fresh_servers() as servers:
            insert(servers.database, [_COLLECTION], documents)
            connector = servers.start([_COLLECTION], MONGO_SNAPSHOT="initial", NATS_PAYLOAD=payload)
            has_completed = partial(connector.log, "snapshot.completed")
            wait_until(has_completed, timeout_s=_SNAPSHOT_S, what="the snapshot")
            stream = servers.settings([_COLLECTION])["NATS_STREAM_NAME"]
            readers = {
                "follow": partial(follow, stream=stream, subject=f"{stream}.{_COLLECTION}.>"),
                "changes": partial(changes, stream=stream, collection=_COLLECTION),
            }
            for name, reader in readers.items():
                took_s, cpu_s = asyncio.run(_read(servers.nats_server.url, reader, documents))
                rates = (f"{documents / seconds:,.0f}" for seconds in (took_s, cpu_s))
                rows.append((f"{name}, {payload}", *rates, f"{per_event_us(cpu_s, documents):.1f}"))
    print_table(f"{documents:,} messages", ("", "per second", "per core", "CPU us"), rows)


async def _read(url: str, reader: _Reader, messages: int) -> tuple[float, float]:
    """Return the seconds and the CPU seconds that it takes to read so many messages."""
    async with await nats.connect(url) as client, aclosing(reader(client.jetstream())) as batches:
        began_at, began_cpu_s = time.perf_counter(), time.thread_time()
        async for batch, _ in batches:
            messages -= len(batch)
            if messages <= 0:
                break
        return time.perf_counter() - began_at, time.thread_time() - began_cpu_s


if __name__ == "__main__":
    main()
