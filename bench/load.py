"""Measure the first load of a collection, into the stream and from there into Postgres.

    python -m bench.load [--documents 100000 --documents 500000]

It needs the programs of a Postgres server.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from functools import partial

import click
from tests.support.jetstream import ask_jetstream
from tests.support.postgres import running_postgres
from tests.support.sinks import CLIENT_PATH, SINK

from bench.backlog import drain, insert, store_positions
from bench.figures import per_event_us, print_table
from bench.processes import cpu_s, peak_rss_mb
from bench.servers import STREAM, Servers, fresh_servers

_COLLECTION = "orders"
_SUBJECT = "{stream}.{collection}.{operation}."


@click.command()
@click.option(
    "--documents", "sizes", multiple=True, default=(100_000, 500_000), help="A collection's size."
)
def main(*, sizes: Sequence[int]) -> None:
    """Print the CPU and the disk space for each document, and the memory of nats-server."""
    snapshots, tables = [], []
    for documents in sizes:
        for last_token in "{id}", "all":
            with fresh_servers() as servers:
                servers.environment = {"NATS_SUBJECT": _SUBJECT + last_token}
                servers.retention = servers.retention._replace(max_bytes=4096 * documents)
                snapshots.append((f"{documents:,}", last_token, *_snapshot(servers, documents)))
                if last_token == "all":  # noqa: S105 - a subject's token
                    tables.append((f"{documents:,}", *_fill_table(servers, documents)))
    cpu = ("CPU us: connector", "mongod", "nats-server")
    sizes_of = ("bytes: BSON", "stream", "peak MB: connector", "nats-server")
    print_table("Into the stream", ("documents", "subject ends in", *cpu, *sizes_of), snapshots)
    print_table("Into Postgres", ("documents", "CPU us: sink", "Postgres", "bytes"), tables)


def _snapshot(servers: Servers, documents: int) -> Sequence[str]:
    store_positions(servers, ["other"])  # which creates the stream
    insert(servers.database, [_COLLECTION], documents)
    start = partial(servers.start, [_COLLECTION], MONGO_SNAPSHOT="initial")
    drained = drain(servers, start, events=documents, keeps_running=True)
    state = ask_jetstream(servers.nats_server.url, f"STREAM.INFO.{STREAM}")["state"]
    figures = (
        *drained.cpu_us.values(),
        servers.database.command("collStats", _COLLECTION)["avgObjSize"],
        state["bytes"] / documents,
        drained.peak_rss_mb,
        peak_rss_mb(servers.nats_server.pid),
    )
    return [f"{it:,.0f}" for it in figures]


def _fill_table(servers: Servers, documents: int) -> Sequence[str]:
    with running_postgres() as postgres:
        env = CLIENT_PATH | servers.settings([]) | {"POSTGRES_URL": postgres.tenant_url()}
        with subprocess.Popen([*SINK, _COLLECTION], env=env) as sink:
            try:
                while postgres.query(f"select count(*) from {_COLLECTION}") != [(documents,)]:  # noqa: S608
                    if sink.poll() is not None:
                        raise RuntimeError("the sink has ended")
                    time.sleep(3)
                others = postgres.query(
                    "select pid from pg_stat_activity where usename is distinct from 'postgres'"
                    " and backend_type <> 'autovacuum worker'"
                )
                spent_s = cpu_s(sink.pid), sum(cpu_s(pid) for (pid,) in others)
            finally:
                sink.kill()
        ((size_bytes,),) = postgres.query("select pg_database_size('postgres')")
    figures = (*(per_event_us(it, documents) for it in spent_s), size_bytes / documents)
    return [f"{it:,.0f}" for it in figures]


if __name__ == "__main__":
    main()
