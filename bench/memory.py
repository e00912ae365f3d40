"""Measure an instance's peak memory in the scenarios that need the most.

    python -m bench.memory [--megabytes 500] [--only NAME] [--rounds 3]

Each scenario has fresh servers and a connector of its own. The figure is the peak of the
connector's resident memory. Then a new interpreter imports what `mnc serve` does, part by part, to
show where the memory at rest goes.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

import click
from tests.support.checklist import CHECKLIST
from tests.support.connector import ConnectorProcess
from tests.support.waiting import wait_until

from bench.backlog import insert, store_positions
from bench.documents import flat
from bench.figures import print_medians, print_table
from bench.processes import peak_rss_mb, rss_mb
from bench.servers import Servers, fresh_servers

_COLLECTIONS = ("users",)
_MB = 1_000_000
_LARGE = 100_000
_MEDIUM = 10_000
_SMALL_EVENTS = 100_000
_OUTAGE_MB = 200
_TIMEOUT_S = 900.0
_GIANT_TEXT = "x" * (16 * _MB)
_GIANTS = 4

_PARTS = {
    "Python": "sys",
    "its standard library, with TLS": "asyncio, ctypes, dataclasses, decimal, email.parser, ssl",
    "trio": "trio, trio_util, trio_asyncio",
    "pymongo": "pymongo",
    "nats-py": "nats",
    "settings: pydantic": "pydantic.main, pydantic.fields, pydantic.types",
    "logs and commands: structlog, rich, click": "structlog, click",
    "HTTP and metrics": "hypercorn.trio, starlette.applications, prometheus_client",
    "mnc": "mnc.commands.cli.serve",
}
"""The modules of each part."""

_Scenario = Callable[[Servers, int], tuple[ConnectorProcess, int]]
"""Gets the servers and the megabytes of documents; returns the connector and its number of
events."""


def _rest(servers: Servers, _: int) -> tuple[ConnectorProcess, int]:
    return _started(servers), 0


def _small(servers: Servers, _: int) -> tuple[ConnectorProcess, int]:
    store_positions(servers, _COLLECTIONS)
    insert(servers.database, _COLLECTIONS, _SMALL_EVENTS, make=flat())
    return servers.start(_COLLECTIONS), _SMALL_EVENTS


def _large(servers: Servers, megabytes: int) -> tuple[ConnectorProcess, int]:
    connector = _started(servers)
    events = megabytes * _MB // _LARGE
    insert(servers.database, _COLLECTIONS, events, make=flat(_LARGE))
    return connector, events


def _giant(servers: Servers, _: int) -> tuple[ConnectorProcess, int]:
    connector = _started(servers)
    users = servers.database[_COLLECTIONS[0]]
    for _ in range(_GIANTS):
        inserted = users.insert_one({"text": _GIANT_TEXT})
        users.update_one({"_id": inserted.inserted_id}, {"$set": {"seen": True}})
    return connector, 2 * _GIANTS


def _outage(servers: Servers, _: int) -> tuple[ConnectorProcess, int]:
    connector = _started(servers)
    events = _OUTAGE_MB * _MB // _MEDIUM
    insert(servers.database, _COLLECTIONS, events // 4, make=flat(_MEDIUM))
    servers.nats_server.stop()
    insert(
        servers.database,
        _COLLECTIONS,
        events - events // 4,
        make=flat(_MEDIUM),
        first=events // 4,
    )
    servers.restart_nats_server()
    return connector, events


def _snapshot(servers: Servers, megabytes: int) -> tuple[ConnectorProcess, int]:
    events = megabytes * _MB // _LARGE
    insert(servers.database, _COLLECTIONS, events, make=flat(_LARGE))
    return servers.start(_COLLECTIONS, MONGO_SNAPSHOT="initial"), events


SCENARIOS: Mapping[str, _Scenario] = {
    "at rest": _rest,
    "backlog of small documents": _small,
    "documents of 100 KB": _large,
    "documents of 16 MB, and their updates": _giant,
    "NATS outage, backlog of 150 MB": _outage,
    "snapshot of documents of 100 KB": _snapshot,
}


@click.command()
@click.option(
    "--megabytes", default=500, show_default=True, help="Total size of the 100 KB documents."
)
@click.option("--only", type=click.Choice(list(SCENARIOS)), help="Only run this scenario.")
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
def main(*, megabytes: int, only: str | None, rounds: int) -> None:
    """Print the connector's peak memory in each scenario."""
    measured = defaultdict[str, list[Sequence[float]]](list)
    for name in ([only] if only else [*SCENARIOS]) * rounds:
        click.echo(f"{name} ...", err=True)
        measured[name].append(measure_memory(SCENARIOS[name], megabytes, {}))
    print_medians(
        f"Peak of resident memory, {megabytes:,} MB of documents of 100 KB",
        {"events": "{:,.0f}", "seconds": "{:.1f}", "peak RSS MB": "{:.0f}"},
        measured,
    )
    print_table("What each import adds", ("part", "RSS MB"), _imports())


def _imports() -> Iterator[tuple[str, str]]:
    """Yield each part, and the memory that it adds to those before it."""
    command = (
        sys.executable,
        "-c",
        "import sys\nfor line in sys.stdin: exec(line); print(flush=True)",
    )
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as python:
        assert python.stdin and python.stdout  # noqa: S101, PT018 - they are pipes
        before_mb = 0.0
        for part, modules in _PARTS.items():
            python.stdin.write(f"import {modules}\n".encode())
            python.stdin.flush()
            python.stdout.readline()
            after_mb = rss_mb(python.pid)
            yield part, f"{after_mb - before_mb:.1f}"
            before_mb = after_mb


def measure_memory(
    scenario: _Scenario, megabytes: int, environment: Mapping[str, str]
) -> tuple[int, float, float]:
    """Return the number of events, the seconds until they were stored, and the peak in MiB.

    `environment` is as in `Servers`.
    """
    with fresh_servers() as servers:
        servers.environment = environment
        servers.retention = CHECKLIST._replace(max_bytes=0)  # a full stream would stall the run
        servers.create_stream()
        began_at = time.monotonic()
        connector, events = scenario(servers, megabytes)
        connector.wait_for_log("service.started")
        wait_until(
            lambda: connector.counted("events_published") >= events,
            timeout_s=_TIMEOUT_S,
            what="all events to be stored",
        )
        return events, time.monotonic() - began_at, peak_rss_mb(connector.pid)


def _started(servers: Servers) -> ConnectorProcess:
    connector = servers.start(_COLLECTIONS)
    connector.wait_ready()
    return connector


if __name__ == "__main__":
    main()
