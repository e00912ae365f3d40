"""Measure what idle tables cost in the Postgres sink and in nats-server.

    python -m bench.sink_idle [--tables 400]

It needs the programs of a Postgres server.
"""

from __future__ import annotations

import subprocess
import time

import click
from tests.support.postgres import running_postgres
from tests.support.sinks import CLIENT_PATH, OPERATIONS, SINK
from tests.support.waiting import wait_until

from bench.figures import print_table
from bench.processes import CpuMeter
from bench.servers import fresh_servers

_MEASURED_S = 60
_STALE = "select 1 from {}_progress where (source_until > now() - interval '90 s') is not true"


@click.command()
@click.option("--tables", default=400, show_default=True, help="Tables of one sink.")
def main(*, tables: int) -> None:
    """Print the share of a core, with and without changes of another collection in the stream."""
    names, rows = [f"idle_{number}" for number in range(tables)], []
    with fresh_servers() as servers, running_postgres() as postgres:
        for name in names:
            servers.database[name].insert_one({})
        connector = servers.start(
            ["*"], MONGO_SNAPSHOT="initial", MONGO_WATCH_OPERATIONS=OPERATIONS
        )
        wait_until(
            lambda: len(connector.log("snapshot.completed")) == tables,
            timeout_s=600,
            what="snapshots",
        )
        env = CLIENT_PATH | servers.settings([]) | {"POSTGRES_URL": postgres.tenant_url()}
        stale = " union all ".join(map(_STALE.format, names))
        with subprocess.Popen([*SINK, "idle_*"], env=env, stderr=subprocess.DEVNULL) as sink:
            try:
                wait_until(lambda: postgres.query(stale) == [], timeout_s=600, what="the tables")
                for stream in "quiet", "busy":
                    meter = CpuMeter({"sink": [sink.pid], "nats": [servers.nats_server.pid]})
                    for _ in range(_MEASURED_S):
                        if stream == "busy":
                            servers.database["other"].insert_one({})
                        time.sleep(1)
                    shares = [f"{it / _MEASURED_S:.1%}" for it in meter.spent_s().values()]
                    rows.append((stream, *shares, str(len(postgres.query(stale)))))
            finally:
                sink.kill()
    print_table(f"{tables} idle tables", ("stream", "sink", "nats-server", "stale tables"), rows)


if __name__ == "__main__":
    main()
