"""Measure how fast `mnc verify` compares a collection with the stream.

    python -m bench.verify [--documents 1000000]

A snapshot has brought the documents into the stream, and nobody writes meanwhile.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time

import click
from tests.support.waiting import wait_until

from bench.backlog import insert
from bench.figures import per_event_us, print_table
from bench.processes import CpuMeter
from bench.servers import fresh_servers

_COLLECTION = "orders"
_SNAPSHOT_S = 3600.0
_MAX_MESSAGE_BYTES = 4000


@click.command()
@click.option("--documents", default=1_000_000, show_default=True, help="Documents to compare.")
def main(*, documents: int) -> None:
    """Print how long a verification takes, and what it costs."""
    with fresh_servers() as servers:
        servers.retention = servers.retention._replace(max_bytes=documents * _MAX_MESSAGE_BYTES)
        insert(servers.database, [_COLLECTION], documents)
        connector = servers.start([_COLLECTION], MONGO_SNAPSHOT="initial")
        click.echo("taking a snapshot ...", err=True)
        wait_until(
            lambda: connector.log("snapshot.completed"), timeout_s=_SNAPSHOT_S, what="the snapshot"
        )
        click.echo("verifying ...", err=True)
        pids = {"mongod": [servers.mongod.pid], "nats-server": [servers.nats_server.pid]}
        meter = CpuMeter(pids)
        began_at = time.perf_counter()
        process = subprocess.Popen(
            (sys.executable, "-m", "mnc", "verify", "--state-dir", str(servers.folder / "verify")),
            env={**os.environ, **servers.settings([_COLLECTION])},
        )
        _, status, usage = os.wait4(process.pid, 0)
        took_s = time.perf_counter() - began_at
        if status:
            raise RuntimeError(f"the exit status was {os.waitstatus_to_exitcode(status)}")
        spent = {"mnc verify": usage.ru_utime + usage.ru_stime, **meter.spent_s()}
    print_table(
        f"Verification of {documents:,} documents",
        ("", "seconds", *(f"CPU us: {name}" for name in spent), "RSS MB"),
        [
            (
                "verification",
                f"{took_s:.0f}",
                *(f"{per_event_us(spent_s, documents):.1f}" for spent_s in spent.values()),
                f"{usage.ru_maxrss / 1024:.0f}",
            )
        ],
    )


if __name__ == "__main__":
    main()
