"""Compare the cost of reports on a typed view with that of the same reports on the documents.

    python -m bench.sink_views

It needs the programs of a Postgres server.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from statistics import median

import click
import psycopg
from bson import Decimal128, ObjectId
from tests.support.postgres import running_postgres
from tests.support.sinks import CLIENT_PATH, SINK

from bench.figures import print_table
from mnc.encode.bson_json import to_extended_json, to_plain_json

_ROWS = 50_000
_REPORTS = {
    "sum by text": "select {status}, sum({cents}) from {orders} group by 1",
    "sum of decimals by text": "select {status}, sum({total}) from {orders} group by 1",
    "count with a text": "select count(*) from {orders} where {status} = 'paid'",
    "sum of integers": "select sum({cents}) from {orders}",
    "count of booleans": "select count(*) from {orders} where {gift}",
    "count by ObjectId": "select {customer}, count(*) from {orders} group by 1",
    "sum by month": "select date_trunc('month', {placed}), sum({cents}) from {orders} group by 1",
    "count since a date": "select count(*) from {orders} where {placed} > '2024-06-01'",
}
_PLAIN = {
    "orders": "orders",
    "status": "document ->> 'status'",
    "customer": "document ->> 'customer'",
    "gift": "(document -> 'gift')::boolean",
    "cents": "(document -> 'cents')::numeric",
    "total": "(document ->> 'total')::numeric",
    "placed": "(document ->> 'placed')::timestamptz",
}
_EXTENDED = _PLAIN | {
    "customer": "document -> 'customer' ->> '$oid'",
    "total": "(document -> 'total' ->> '$numberDecimal')::numeric",
    "placed": "(document -> 'placed' ->> '$date')::timestamptz",
}
_TYPED = {name: name for name in _PLAIN} | {"orders": "orders_view"}


def _orders() -> Iterator[dict[str, object]]:
    for number in range(_ROWS):
        yield {
            "_id": ObjectId(),
            "status": ("new", "paid", "sent")[number % 3],
            "cents": number,
            "customer": ObjectId(f"{number % 1000:024}"),
            "gift": number % 5 == 0,
            "total": Decimal128(f"{number / 100:.2f}"),
            "placed": datetime.fromisoformat("2024-01-01") + timedelta(seconds=number * 601.007),
        }


def _cpu_ms(connection: psycopg.Connection, query: str) -> float:
    counter = Path(f"/proc/{connection.info.backend_pid}/schedstat")
    before_ns = int(counter.read_text().split()[0])
    connection.execute(query)
    return (int(counter.read_text().split()[0]) - before_ns) / 1e6


@click.command()
def main() -> None:
    """Print the median CPU time of 15 alternating runs of each report."""
    rows = []
    with running_postgres() as postgres, psycopg.connect(postgres.url(), autocommit=True) as db:
        db.execute("set max_parallel_workers_per_gather = 0")
        # The view must not win through an index that the documents lack.
        db.execute("set enable_indexscan = off; set enable_bitmapscan = off")
        for payload, write, fields in (
            ("document", to_plain_json, _PLAIN),
            ("event", to_extended_json, _EXTENDED),
        ):
            db.execute("create table orders (id text, document jsonb, seq bigint)")
            texts = [write(it).decode() for it in _orders()]
            db.execute("insert into orders (document) select unnest(%b::text[])::jsonb", [texts])
            env = CLIENT_PATH | {"POSTGRES_URL": postgres.url()}
            for has_stored in False, True:
                options = ["--stored-columns" if has_stored else "--no-stored-columns"]
                db.execute(subprocess.check_output([*SINK, "orders", "--view", *options], env=env))
                for name, report in _REPORTS.items():
                    queries = report.format_map(fields), report.format_map(_TYPED)
                    if len({frozenset(db.execute(it)) for it in queries}) > 1:
                        raise click.ClickException(f"the view changes the result of the {name}")
                    runs = [[_cpu_ms(db, query) for query in queries] for _ in range(15)]
                    plain, typed = map(median, zip(*runs, strict=True))
                    title = f"{name}, --stored-columns" if has_stored else name
                    rows.append(
                        (title, payload, *(f"{it:.1f}" for it in (plain, typed, typed / plain)))
                    )
            db.execute("drop table orders cascade")
    print_table(f"Reports on {_ROWS:,} rows", ("", "payload", "jsonb ms", "view ms", "ratio"), rows)


if __name__ == "__main__":
    main()
