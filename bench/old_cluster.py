"""Measure the throughput to a NATS cluster before 2.12.1, which has no atomic batches.

    python -m bench.old_cluster [--nats 2.11.11] [--round-trip-ms 2]

In such a cluster, each event of a collection waits for the acknowledgement of the previous one. So
the round trip limits each collection, and several collections publish in parallel. The stream has
three replicas.
"""

from __future__ import annotations

from functools import partial

import click
from tests.support.servers import old_nats_server

from bench.backlog import drain, insert, store_positions
from bench.figures import print_table
from bench.servers import replicated_servers


@click.command()
@click.option("--nats", "version", default="2.11.11", show_default=True, help="Or 2.10.26.")
@click.option(
    "--round-trip-ms",
    default=2.0,
    type=click.FloatRange(min=0),
    show_default=True,
    help="The distance to both servers.",
)
@click.option("--events", default=500, show_default=True, help="Events in each collection.")
def main(*, version: str, round_trip_ms: float, events: int) -> None:
    """Print how fast a backlog of inserts is published, for one collection and for ten."""
    program = old_nats_server(version)
    if not program.exists():
        raise click.UsageError(
            f"nats-server {version} isn't installed; see locks/nats-server-*.txt"
        )
    rows = []
    with replicated_servers(round_trip_s=round_trip_ms / 1000, nats_program=program) as servers:
        for count in (1, 10):
            stream, names = f"of{count}", [f"c{count}_{index}" for index in range(count)]
            servers.create_replicated_stream(stream)
            store_positions(servers, names, stream=stream)
            insert(servers.database, names, count * events)
            start = partial(servers.start, names, NATS_STREAM_NAME=stream)
            per_s = drain(servers, start, events=count * events, stream=stream).per_s
            rows.append((str(count), f"{per_s:,.0f}", f"{per_s / count:,.0f}"))
    print_table(
        f"nats-server {version}, 3 replicas, {round_trip_ms:g} ms to both servers",
        ("collections", "events /s", "per collection"),
        rows,
    )


if __name__ == "__main__":
    main()
