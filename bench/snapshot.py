"""Measure how fast a snapshot is, and how late changes are meanwhile.

    python -m bench.snapshot [--documents 100000] [--rounds 3]

Each round has fresh servers. At last, the bench takes a snapshot while documents are inserted.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

import click
from tests.support.connector import ConnectorProcess

from bench.backlog import Drain, drain, insert, store_positions
from bench.figures import print_table
from bench.latency import COLUMNS, measure_connector
from bench.open_loop import Load
from bench.servers import Servers, fresh_servers

_COLLECTION = "orders"
_WRITES_PER_S = 500
_FIRST_WRITTEN = 10**9
"""The `_id` of the first document that is inserted during a snapshot, behind all others."""


@click.command()
@click.option("--documents", default=100_000, show_default=True, help="Documents to read.")
@click.option("--rounds", default=3, show_default=True, help="The number of rounds.")
@click.option("--seconds", default=10.0, show_default=True, help="How long to measure latency.")
def main(*, documents: int, rounds: int, seconds: float) -> None:
    """Print the speed of snapshots, and the latency of changes."""
    snapshots = []
    for number in range(1, rounds + 1):
        click.echo(f"round {number} of {rounds} ...", err=True)
        snapshots.append(_take_snapshot(documents))
    print_table(
        f"{documents:,} documents, medians",
        ("", "per second", "CPU us: connector", "mongod", "nats-server", "RSS MB"),
        [("snapshot", *_cells(snapshots))],
    )
    latencies = _measure_latency(seconds, fastest_per_s=max(each.per_s for each in snapshots))
    print_table(
        f"Latency of {_WRITES_PER_S} inserts a second during a snapshot",
        ("", *COLUMNS),
        [("insert to consumer", *latencies)],
    )


def _cells(drains: Sequence[Drain]) -> Sequence[str]:
    costs = zip(*(each.cpu_us.values() for each in drains), strict=True)
    return [
        f"{median(each.per_s for each in drains):,.0f}",
        *(f"{median(cost):.1f}" for cost in costs),
        f"{median(each.peak_rss_mb for each in drains):.0f}",
    ]


def _take_snapshot(documents: int) -> Drain:
    with fresh_servers() as servers:
        store_positions(servers, ["other"])  # which creates the stream
        insert(servers.database, [_COLLECTION], documents)
        return drain(servers, lambda: _start(servers), events=documents)


def _measure_latency(seconds: float, *, fastest_per_s: float) -> Sequence[str]:
    load = Load(per_s=_WRITES_PER_S, seconds=seconds, warm_up_s=1, first=_FIRST_WRITTEN)
    with fresh_servers() as servers:
        # More than can be read in that time.
        documents = round(1.5 * fastest_per_s * (load.warm_up_s + load.seconds))
        insert(servers.database, [_COLLECTION], documents)
        connector = _start(servers)
        connector.wait_for_log("snapshot.began")
        latencies = measure_connector(servers, _COLLECTION, load, operation="insert")
        if connector.log("snapshot.completed"):
            raise RuntimeError("the snapshot ended before the measurement")
        return latencies.cells()


def _start(servers: Servers) -> ConnectorProcess:
    return servers.start([_COLLECTION], MONGO_SNAPSHOT="initial")


if __name__ == "__main__":
    main()
