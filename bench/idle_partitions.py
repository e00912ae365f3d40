"""Measure what the partitions of an idle worker cost in its replica, in nats-server and in mnc.

python -m bench.idle_partitions [--partitions 16 --partitions 64] [--seconds 10] [--rounds 3]
"""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import product
from multiprocessing.sharedctypes import Synchronized
from typing import Any

import click
import nats
from tests.support.nats_cluster import NODES
from tests.support.waiting import wait_until

from bench.figures import print_medians
from bench.processes import CpuMeter, rss_mb
from bench.python_client import find_client, import_client
from bench.servers import STREAM, ReplicatedServers, Servers, fresh_servers, replicated_servers

_MESSAGES_PER_PARTITION = 10
"""A partition gets its pin with its first message."""

_SETTLE_S = 10
_COLUMNS = {
    "requests a second": "{:,.0f}",
    "CPU %: replica": "{:.1f}",
    "CPU %: NATS": "{:.1f}",
    "CPU %: mnc": "{:.1f}",
    "MB: replica": "{:,.0f}",
    "MB: NATS": "{:,.0f}",
}
_SETUPS = {"1 server": fresh_servers, "3 servers": partial(replicated_servers, round_trip_s=0)}


@click.command()
@click.option("--partitions", multiple=True, default=(1, 16, 64, 256), show_default=True)
@click.option("--seconds", default=10, show_default=True, help="How long to measure each row.")
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
def main(*, partitions: Sequence[int], seconds: int, rounds: int) -> None:
    """Print the cost of one Python replica with a window, after it has handled all messages."""
    measured = defaultdict[str, list[Sequence[float]]](list)
    for setup, count in [*product(_SETUPS, partitions)] * rounds:
        name = f"{setup}, {count} partition(s)"
        click.echo(f"{name} ...", err=True)
        with _SETUPS[setup]() as servers:
            measured[name].append(_measure(servers, count, seconds))
    print_medians("an idle worker; NATS is the sum of its servers", _COLUMNS, measured)


def _measure(servers: Servers, partitions: int, seconds: int) -> Sequence[float]:
    nats_pids = [servers.nats_server.pid]
    if isinstance(servers, ReplicatedServers):
        nats_pids = [servers.cluster.server(it).pid for it in NODES]
    token = f"{{partition:{partitions}:key}}" if partitions > 1 else "all"
    connector = servers.start(
        ["outbox"],
        MONGO_WATCH_OPERATIONS="insert",
        NATS_PAYLOAD="field:body",
        NATS_SUBJECT="{stream}.{collection}." + token,
        NATS_STREAM_REPLICAS=str(len(nats_pids)),
    )
    connector.wait_ready(timeout_s=120)
    total = partitions * _MESSAGES_PER_PARTITION
    servers.database["outbox"].insert_many({"key": it, "body": {}} for it in range(total))
    wait_until(lambda: connector.counted("events_published") == total, timeout_s=120, what="events")
    context = multiprocessing.get_context("spawn")
    handled, requests = context.Value("q"), context.Value("q")
    replica = context.Process(target=_run, args=(servers.nats_server.url, handled, requests))
    with ExitStack() as cleanup:
        replica.start()
        cleanup.callback(replica.kill)
        wait_until(lambda: handled.value >= total, timeout_s=600, what="the worker")
        time.sleep(_SETTLE_S)
        pid = replica.pid or 0
        meter = CpuMeter({"replica": [pid], "nats": nats_pids, "mnc": [connector.pid]})
        before = requests.value
        time.sleep(seconds)
        if not replica.is_alive():
            raise click.ClickException(f"the replica exited with {replica.exitcode}")
        return (
            (requests.value - before) / seconds,
            *(100 * it / seconds for it in meter.spent_s().values()),
            rss_mb(pid),
            sum(map(rss_mb, nats_pids)),
        )


def _run(url: str, handled: Synchronized[int], requests: Synchronized[int]) -> None:
    async def handle(_: Any) -> None:
        handled.value += 1

    async def work() -> None:
        connection, client = await nats.connect(url), import_client(find_client(None))
        working = asyncio.create_task(
            client.work(connection.jetstream(), STREAM, "outbox", "billing", handle, concurrency=16)
        )
        while not working.done():
            requests.value = connection.stats["out_msgs"]
            await asyncio.wait([working], timeout=0.5)
        working.result()

    asyncio.run(work())


if __name__ == "__main__":
    main()
