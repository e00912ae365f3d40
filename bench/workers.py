"""Measure how fast one replica of a Python worker drains a backlog.

python -m bench.workers [--seconds 5]
"""

from __future__ import annotations

import asyncio
import sys
import time
from functools import partial
from pathlib import Path

import click
import nats
from tests.support.waiting import wait_until

from bench.backlog import insert
from bench.figures import print_table
from bench.servers import fresh_servers

sys.path.append(str(Path(__file__).parents[1] / "clients" / "python"))
from mnc_client import Change, work

_COLLECTION = "orders"
_DOCUMENTS = 50_000
_HANDLER_MS = (0, 10)
_LAST_TOKENS = {"none": "{id}", "16": "{partition:16}"}


@click.command()
@click.option("--seconds", default=5.0, show_default=True, help="The longest time for each figure.")
def main(*, seconds: float) -> None:
    """Print the changes per second with and without partitions, for two speeds of the handler."""
    rows = []
    for partitions, token in _LAST_TOKENS.items():
        with fresh_servers() as servers:
            insert(servers.database, [_COLLECTION], _DOCUMENTS)
            subject = "{stream}.{collection}.{operation}." + token
            connector = servers.start([_COLLECTION], MONGO_SNAPSHOT="initial", NATS_SUBJECT=subject)
            wait_until(partial(connector.log, "snapshot.completed"), timeout_s=600, what="the end")
            stream = servers.settings([_COLLECTION])["NATS_STREAM_NAME"]
            drain = partial(_drain, servers.nats_server.url, stream, seconds)
            rows.append((partitions, *(f"{asyncio.run(drain(it)):,.0f}" for it in _HANDLER_MS)))
    heads = ("partitions", *(f"handler of {it} ms" for it in _HANDLER_MS))
    print_table("changes per second", heads, rows)


async def _drain(url: str, stream: str, seconds: float, handler_ms: int) -> float:
    """Return the changes per second."""
    stop = asyncio.Event()
    times: list[float] = []

    async def handle(_: Change) -> None:
        await asyncio.sleep(handler_ms / 1000)
        times.append(time.perf_counter())
        if len(times) == _DOCUMENTS or times[-1] - times[0] > seconds:
            stop.set()

    async with await nats.connect(url) as client:
        await work(client.jetstream(), stream, _COLLECTION, f"w{handler_ms}", handle, stop=stop)
    return (len(times) - 1) / (times[-1] - times[0])


if __name__ == "__main__":
    main()
