"""Compare inserts into one collection with other connectors.

    python -m bench.peers [--debezium FOLDER] [--events 60000] [--seconds 20] [--rounds 3]

The peers are the minimal Go connector that we wrote for comparison (`bench/peer`, skipped without
Go) and Debezium Server with its JetStream sink. FOLDER is the unpacked `debezium-server-dist` from
Maven Central, which needs Java 21 or newer on PATH. Debezium runs with its defaults, and again
tuned for latency and throughput.

Each connector gets fresh servers. It first publishes a backlog, and its throughput is divided by
that of a client that only reads the raw change stream. Then it publishes lone events. The memory at
rest is that of another process, which has only published one event. The connectors take turns, and
the table shows the medians of the rounds.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import click
from tests.support.connector import ConnectorProcess

from bench.backlog import drain, insert, now, read_raw, store_positions
from bench.figures import RAW, percentile, print_medians, with_ratio_to_raw
from bench.latency import measure_connector
from bench.open_loop import Load
from bench.peer_build import build_peer
from bench.processes import rss_mb
from bench.servers import STREAM, Servers, fresh_servers

_Start = Callable[[], ConnectorProcess]
_Prepare = Callable[[Servers], _Start]
"""Returns a function that starts a connector, which publishes the changes from now on."""

_COLLECTION = "orders"
_RAW_READS = 3
_REST_S = 3
_Figures = Sequence[float | None]

_COLUMNS = {
    "events /s": "{:,.0f}",
    "relative to raw": "{:.3f}",
    "CPU µs": "{:,.0f}",
    "RSS MB: at rest": "{:,.0f}",
    "peak": "{:,.0f}",
    "lone event: p50 ms": "{:.1f}",
    "p99 ms": "{:.1f}",
}

_TUNED = {
    "debezium.source.poll.interval.ms": "10",
    "debezium.source.cursor.max.await.time.ms": "10",
    "debezium.sink.nats-jetstream.async.enabled": "true",
    "debezium.format.key.schemas.enable": "false",
    "debezium.format.value.schemas.enable": "false",
}


@click.command()
@click.option(
    "--debezium",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The folder of Debezium Server, with its run.sh.",
)
@click.option("--events", default=60_000, show_default=True, help="Inserts in the backlog.")
@click.option("--seconds", default=20.0, show_default=True, help="Seconds of lone events.")
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
def main(*, debezium: Path | None, events: int, seconds: float, rounds: int) -> None:
    """Print the throughput, cost and latency of each connector."""
    with tempfile.TemporaryDirectory(prefix="mnc-bench-") as folder:
        connectors: dict[str, _Prepare] = {"mnc": _prepare_mnc}
        if program := build_peer(Path(folder)):
            connectors["Go"] = partial(_prepare_go, program)
        if debezium is not None:
            connectors["Debezium"] = partial(_prepare_debezium, debezium, {})
            connectors["Debezium, tuned"] = partial(_prepare_debezium, debezium, _TUNED)
        measured: dict[str, list[_Figures]] = {name: [] for name in (RAW, *connectors)}
        for name, prepare in [*connectors.items()] * rounds:
            click.echo(f"{name} ...", err=True)
            raw_per_s, figures = _measure(prepare, events, seconds)
            measured[RAW].append((raw_per_s, *(None for _ in figures[1:])))
            measured[name].append(figures)
    title = f"A backlog of {events:,} inserts, then 100 inserts a second"
    print_medians(title, _COLUMNS, with_ratio_to_raw(measured))


def _measure(prepare: _Prepare, events: int, seconds: float) -> tuple[float, _Figures]:
    """Return the rate of the raw change stream, and the connector's figures."""
    with fresh_servers() as servers:
        servers.create_stream()
        start, since = prepare(servers), now(servers.database)
        insert(servers.database, [_COLLECTION], events)
        servers.client.admin.command("fsync")  # now, rather than during the measurement
        raw_per_s = median(
            read_raw(servers.database, since, [_COLLECTION], events) for _ in range(_RAW_READS)
        )
        drained = drain(servers, start, events=events, keeps_running=True)
        lone = Load(per_s=100, seconds=seconds, warm_up_s=3, first=events)
        latencies_s = measure_connector(servers, _COLLECTION, lone).seconds
    return raw_per_s, (
        drained.per_s,
        drained.cpu_us["connector"],
        _rss_at_rest_mb(prepare),
        drained.peak_rss_mb,
        *(percentile(latencies_s, share) * 1000 for share in (0.5, 0.99)),
    )


def _rss_at_rest_mb(prepare: _Prepare) -> float:
    with fresh_servers() as servers:
        servers.create_stream()
        start = prepare(servers)
        insert(servers.database, [_COLLECTION], 1)
        drain(servers, start, events=1, keeps_running=True)
        time.sleep(_REST_S)
        return rss_mb(servers.connectors[-1].pid)


def _prepare_mnc(servers: Servers) -> _Start:
    store_positions(servers, [_COLLECTION])
    return partial(servers.start, [_COLLECTION])


def _prepare_go(program: Path, servers: Servers) -> _Start:
    since = now(servers.database)
    start_at = f"{since.time}.{since.inc}"
    return partial(servers.start, [_COLLECTION], command=[str(program)], START_AT=start_at)


def _prepare_debezium(folder: Path, tuning: Mapping[str, str], servers: Servers) -> _Start:
    since = now(servers.database)
    source = {
        "connector.class": "io.debezium.connector.mongodb.MongoDbConnector",
        "mongodb.connection.string": servers.uri,
        "collection.include.list": f"{servers.database.name}.{_COLLECTION}",
        # Debezium appends the database and the collection, so its subjects have four tokens too.
        "topic.prefix": f"{STREAM}.{_COLLECTION}",
        "snapshot.mode": "no_data",
        "capture.start.op.time": str(since.time << 32 | since.inc),
        "offset.storage.file.filename": str(servers.folder / "offsets"),
    }
    properties = {
        **{f"debezium.source.{name}": value for name, value in source.items()},
        "debezium.sink.type": "nats-jetstream",
        "debezium.sink.nats-jetstream.url": servers.nats_server.url,
        "quarkus.http.host": "127.0.0.1",
        "quarkus.http.port": "0",
        **tuning,
    }
    return partial(
        servers.start,
        [_COLLECTION],
        command=["env", "--chdir", str(folder), "./run.sh"],
        JAVA_OPTS=" ".join(f"-D{name}={value}" for name, value in properties.items()),
    )


if __name__ == "__main__":
    main()
