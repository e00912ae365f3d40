"""Measure what each recommendation of the production checklist costs.

    python -m bench.checklist [--events 60000] [--seconds 8] [--rounds 3] [--only NAME]

All rows but the first have the checklist's retention, and the later ones add one recommendation
each. A row gets fresh servers, and publishes a backlog and then lone events. The rows take turns,
and the table shows the medians of the rounds.
"""

from __future__ import annotations

import re
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import click
from tests.support.checklist import UNLIMITED
from tests.support.connector import ConnectorProcess
from tests.support.credentials import Authority
from tests.support.manual import permissions_block, settings_for_a_sink

from bench.backlog import drain, insert, store_positions
from bench.figures import per_event_us, percentile, print_medians
from bench.latency import measure_connector
from bench.open_loop import Load
from bench.servers import STREAM, Servers, fresh_servers, replicated_servers

_COLLECTION = "orders"
_SCRAPE_EVERY_S = 1.0
"""More often than the chart's 15 seconds, so that every backlog meets a scrape."""

_COLUMNS = {
    "backlog, events /s": "{:,.0f}",
    "lone event: p50 ms": "{:.1f}",
    "p99 ms": "{:.1f}",
    "CPU µs: connector": "{:,.0f}",
    "NATS": "{:,.0f}",
}


@dataclass(frozen=True, slots=True)
class _Setup:
    """Servers whose stream has a position, and how to start the connector that is measured."""

    servers: Servers
    start: Callable[[], ConnectorProcess]


def _single_instance(servers: Servers, **settings: str) -> _Setup:
    store_positions(servers, [_COLLECTION], **settings)
    return _Setup(servers, lambda: servers.start([_COLLECTION], **settings))


@contextmanager
def _without_retention() -> Iterator[_Setup]:
    with fresh_servers() as servers:
        servers.retention = UNLIMITED
        yield _single_instance(servers)


@contextmanager
def _with_retention() -> Iterator[_Setup]:
    with fresh_servers() as servers:
        yield _single_instance(servers)


@contextmanager
def _three_instances() -> Iterator[_Setup]:
    with fresh_servers() as servers:
        store_positions(servers, [_COLLECTION])
        yield _Setup(servers, lambda: servers.start_instances([_COLLECTION], 3)[0])


@contextmanager
def _three_replicas() -> Iterator[_Setup]:
    with replicated_servers(round_trip_s=0) as servers:
        servers.create_replicated_stream(STREAM)
        yield _single_instance(servers)


@contextmanager
def _tls_and_permissions() -> Iterator[_Setup]:
    """Encrypt both connections, and give the NATS user only the manual's permissions.

    The bench's own clients connect without TLS, and without restrictions.
    """
    permissions = permissions_block("the connector")
    with tempfile.TemporaryDirectory(prefix="mnc-bench-") as folder:
        authority = Authority(Path(folder) / "authority")
        certificates = authority.issue("127.0.0.1")
        nats_config = certificates.server_config(authority.path, 'handshake_first: "auto"') + (
            "allow_non_tls: true\nno_auth_user: bench\n"
            "accounts: {BENCH: {jetstream: enabled, users: [{user: bench, password: bench}, "
            f"{{user: mnc, password: mnc, {_for_stream(permissions)}}}]}}}}\n"
        )
        mongod_args = (
            *("--tlsMode", "allowTLS", "--tlsAllowConnectionsWithoutCertificates"),
            *("--tlsCertificateKeyFile", str(certificates.in_one_file())),
            *("--tlsCAFile", str(authority.path)),
        )
        with fresh_servers(nats_config=nats_config, mongod_args=mongod_args) as servers:
            yield _single_instance(
                servers,
                MONGO_URI=f"{servers.uri}&tls=true&tlsCAFile={authority.path}",
                NATS_TLS_CA_FILE=str(authority.path),
                NATS_TLS_HANDSHAKE_FIRST="true",
                NATS_INBOX_PREFIX="_INBOX_mnc",
                NATS_USER="mnc",
                NATS_PASSWORD="mnc",  # noqa: S106 - of a server that lives for one round
            )


def _for_stream(permissions: str) -> str:
    return re.sub(r"(?<![a-z])cs(?![a-z])", STREAM, permissions)


@contextmanager
def _automatic_repair() -> Iterator[_Setup]:
    with fresh_servers() as servers:
        yield _single_instance(servers, **settings_for_a_sink())


@contextmanager
def _scraped() -> Iterator[_Setup]:
    ended, scrapers = threading.Event(), list[Future[None]]()

    def scrape(connector: ConnectorProcess) -> None:
        while not ended.wait(_SCRAPE_EVERY_S):
            connector.get("/metrics").raise_for_status()

    def start() -> ConnectorProcess:
        connector = unscraped.start()
        scrapers.append(threads.submit(scrape, connector))
        return connector

    with _with_retention() as unscraped, ThreadPoolExecutor(1) as threads:
        try:
            yield _Setup(unscraped.servers, start)
        finally:
            ended.set()
        for scraper in scrapers:
            scraper.result()  # raises if a scrape has failed


_ROWS: Mapping[str, Callable[[], AbstractContextManager[_Setup]]] = {
    "no retention": _without_retention,
    "retention": _with_retention,
    "three instances": _three_instances,
    "three replicas": _three_replicas,
    "TLS and permissions": _tls_and_permissions,
    "automatic repair": _automatic_repair,
    "scrapes": _scraped,
}


@click.command()
@click.option("--events", default=60_000, show_default=True, help="Inserts in the backlog.")
@click.option("--seconds", default=8.0, show_default=True, help="Seconds of lone events.")
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
@click.option("--only", type=click.Choice([*_ROWS]), multiple=True, help="Can be repeated.")
def main(*, events: int, seconds: float, rounds: int, only: Sequence[str]) -> None:
    """Print the throughput and the latency with each recommendation."""
    measured: dict[str, list[Sequence[float]]] = {name: [] for name in only or _ROWS}
    for name in [*measured] * rounds:
        click.echo(f"{name} ...", err=True)
        with _ROWS[name]() as setup:
            measured[name].append(_measure(setup, events, seconds))
    title = f"A backlog of {events:,} inserts, then 100 inserts a second"
    print_medians(title, _COLUMNS, measured)


def _measure(setup: _Setup, events: int, seconds: float) -> Sequence[float]:
    """Return the figures for `_COLUMNS`."""
    servers = setup.servers
    insert(servers.database, [_COLLECTION], events)
    servers.client.admin.command("fsync")  # now, rather than during the measurement
    drained = drain(servers, setup.start, events=events, keeps_running=True)
    lone = Load(per_s=100, seconds=seconds, warm_up_s=2, first=events)
    meter = servers.cpu_meter(*(each for each in servers.connectors if each.is_alive))
    latencies_s = measure_connector(servers, _COLLECTION, lone, operation="insert").seconds
    spent_s = meter.spent_s()
    return (
        drained.per_s,
        *(percentile(latencies_s, share) * 1000 for share in (0.5, 0.99)),
        *(per_event_us(spent_s[name], lone.documents) for name in ("connector", "nats-server")),
    )


if __name__ == "__main__":
    main()
