"""Measure what `--view-schema` costs the Postgres sink and Postgres, for a backlog of orders.

    python -m bench.sink_view_schema [--orders 50000]

It needs the programs of a Postgres server.
"""

from __future__ import annotations

import os
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

import click
import psycopg
from bson import Decimal128, ObjectId
from tests.support.postgres import Postgres, running_postgres
from tests.support.sinks import CLIENT_PATH, OPERATIONS, SINK
from tests.support.waiting import wait_until

from bench.figures import print_table
from bench.processes import CpuMeter
from bench.servers import fresh_servers

_ROUNDS = 3
_BACKENDS = "select pid from pg_stat_activity where application_name = 'mnc-postgres'"
_SIZES = """
select pg_total_relation_size('sink.orders'), sum(pg_total_relation_size(oid))::bigint
from pg_class where relkind = 'r' and relname ~ '^mnc_(typed|pending)_'
"""


def _order(number: int) -> dict[str, object]:
    item = {"product": ObjectId(), "quantity": 2, "price": Decimal128("12.50"), "tags": ["sale"]}
    return {
        "customer": ObjectId(),
        "status": "paid",
        "placed": datetime.now(UTC),
        "total": Decimal128(f"{number}.50"),
        "address": {"street": f"Main Street {number}", "city": "Bern", "zip": "3011"},
        "items": [item] * (1 + number % 5),
    }


def _backends_cpu_s(postgres: Postgres, *ending: Path) -> float:
    """Return the CPU time of all past sessions, once some folders in /proc are gone.

    A session leaves pg_stat_activity before the server has collected its CPU time.
    """
    wait_until(lambda: not any(map(Path.exists, ending)), timeout_s=60, what="the sessions to end")
    folder = Path(postgres.query("show data_directory")[0][0])
    pid = (folder / "postmaster.pid").read_text().split()[0]
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def _replicate(postgres: Postgres, env: dict[str, str], *, has_views: bool) -> tuple[float, float]:
    """Return the CPU seconds of the sink and of Postgres, until the views are current."""
    postgres.query("drop schema if exists sink, analytics cascade")
    options = ["--schema=sink", *(["--view-schema=analytics"] if has_views else [])]
    done = "select from sink.orders_progress where complete"
    if has_views:
        done += " and views_until is not null"
    before_s = _backends_cpu_s(postgres)
    with subprocess.Popen([*SINK, "orders", *options], env=env, stderr=subprocess.DEVNULL) as sink:
        try:
            meter = CpuMeter({"sink": [sink.pid]})
            # One session for all polls, whose CPU time isn't counted until it ends.
            with psycopg.connect(postgres.url(), autocommit=True) as db:
                while not _has_rows(db, done):
                    time.sleep(0.5)
                sink_s = meter.spent_s()["sink"]
                sessions = [Path(f"/proc/{pid}") for (pid,) in db.execute(_BACKENDS)]
                sink.kill()
                return sink_s, _backends_cpu_s(postgres, *sessions) - before_s
        finally:
            sink.kill()


def _has_rows(db: psycopg.Connection, query: str) -> bool:
    try:
        return bool(db.execute(query).fetchall())
    except psycopg.errors.UndefinedTable:
        return False


@click.command()
@click.option("--orders", default=50_000, show_default=True, help="Documents in the backlog.")
def main(*, orders: int) -> None:
    """Print the median CPU times of alternating runs, which include the sink's start."""
    with fresh_servers() as servers, running_postgres() as postgres:
        servers.database["orders"].insert_many(map(_order, range(orders)))
        connector = servers.start(
            ["orders"], MONGO_SNAPSHOT="initial", MONGO_WATCH_OPERATIONS=OPERATIONS
        )
        wait_until(lambda: connector.log("snapshot.completed"), timeout_s=600, what="the snapshot")
        env = CLIENT_PATH | servers.settings([]) | {"POSTGRES_URL": postgres.tenant_url()}
        runs = [
            (
                *_replicate(postgres, env, has_views=False),
                *_replicate(postgres, env, has_views=True),
            )
            for _ in range(_ROUNDS)
        ]
        ((documents_bytes, typed_bytes),) = postgres.query(_SIZES)
    times = [median(it) / orders * 1e6 for it in zip(*runs, strict=True)]
    rows = [
        (name, f"{plain:.0f}", f"{typed:.0f}", f"{typed / plain:.2f}")
        for name, plain, typed in zip(("sink", "Postgres"), times[:2], times[2:], strict=True)
    ]
    print_table("CPU for each order", ("", "µs", "µs with --view-schema", "ratio"), rows)
    sizes = [(f"{documents_bytes / 1e6:.0f}", f"{typed_bytes / 1e6:.0f}")]
    print_table("Disk space, with indexes", ("MB of documents", "MB of typed rows"), sizes)


if __name__ == "__main__":
    main()
