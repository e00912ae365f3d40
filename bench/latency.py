"""Measure the latency from an insert until a consumer receives its event.

    python -m bench.latency [--rate 100 --rate 1000 --rate 5000] [--seconds 20]

Each insert has a due time, from which its latency counts; see `bench.open_loop`. For comparison,
the bench also measures the two parts that mnc can't avoid: from the insert until a raw change
stream has it, and from publishing a message until JetStream has acknowledged it. Then it measures
plain connectors, which make none of mnc's promises: `bench.naive`, `bench.naive_trio`, and
`bench/peer` if Go is there.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from tests.support.connector import ConnectorProcess
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until

from bench.child_processes import Child, begin_together
from bench.figures import per_event_us, percentile, print_table
from bench.open_loop import Load, Seen, consume, publish, watch_raw, write
from bench.peer_build import build_peer
from bench.servers import STREAM, Servers, fresh_servers

COLUMNS = ("p50 ms", "p99 ms", "p99.9 ms", "worst ms")

_SHARES = (0.5, 0.99, 0.999, 1)
_COLLECTION = "orders"
_FLOOR_COLLECTION = "floor"
_FLOOR_STREAM = "floor"

_PLAIN_PER_S = 200
"""Up to this rate, plain connectors keep up. They wait for both servers after each event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Latencies:
    """Sorted latencies, and how late the writer's own calls began."""

    seconds: Sequence[float]
    late_s: Sequence[float]

    def cells(self) -> Sequence[str]:
        """Return percentiles in milliseconds."""
        return [f"{percentile(self.seconds, share) * 1000:.2f}" for share in _SHARES]

    @property
    def median_s(self) -> float:
        """The median."""
        return percentile(self.seconds, 0.5)


@dataclass(frozen=True, slots=True, kw_only=True)
class _AtRate:
    """The latencies at one rate: end to end, and the parts that mnc can't avoid."""

    name: str
    source: Latencies
    sink: Latencies
    end_to_end: Latencies
    others: Mapping[str, Latencies]
    """Through other connectors, by their names."""
    cpu_us: Mapping[str, Sequence[float]]
    """CPU an event of each connector, and of the servers meanwhile."""

    def rows(self) -> Iterator[Sequence[str]]:
        """Yield the rows of the table."""
        ratio = self.end_to_end.median_s / (self.source.median_s + self.sink.median_s)
        yield f"{self.name}: insert to change stream", *self.source.cells(), "", _late(self.source)
        yield f"{self.name}: publish to ack", *self.sink.cells(), "", ""
        yield (
            f"{self.name}: insert to consumer",
            *self.end_to_end.cells(),
            f"{ratio:.1f}",
            _late(self.end_to_end),
        )
        for other, latencies in self.others.items():
            yield f"{self.name}: the same with {other}", *latencies.cells(), "", _late(latencies)


@click.command()
@click.option(
    "--rate",
    "rates",
    type=click.IntRange(min=1),
    multiple=True,
    default=(100, 1000, 5000),
    show_default=True,
    help="Documents a second. Can be repeated.",
)
@click.option("--seconds", default=20.0, show_default=True, help="Seconds at each rate.")
@click.option(
    "--warm-up", "warm_up_s", default=3.0, show_default=True, help="Seconds before measuring."
)
def main(*, rates: Sequence[int], seconds: float, warm_up_s: float) -> None:
    """Print percentiles of the latency at several rates."""
    measured = []
    with TemporaryDirectory(prefix="mnc-bench-") as folder:
        commands = {
            "Python": (sys.executable, "-m", "bench.naive"),
            "Python with trio": (sys.executable, "-m", "bench.naive_trio"),
        }
        if peer := build_peer(Path(folder)):
            commands["Go"] = (str(peer),)
        for rate in rates:
            click.echo(f"{rate:,} a second ...", err=True)
            load = Load(per_s=rate, seconds=seconds, warm_up_s=warm_up_s)
            measured.append(_measure(load, commands))
    print_table(
        "Latency",
        ("", *COLUMNS, "p50 / sum of both parts", "writer late, p99 ms"),
        [row for each in measured for row in each.rows()],
    )
    print_table(
        "CPU an event, µs",
        ("", "connector", "mongod", "nats-server"),
        [
            (f"{each.name}: {connector}", *(f"{spent_us:.0f}" for spent_us in cpu_us))
            for each in measured
            for connector, cpu_us in each.cpu_us.items()
        ],
    )


def _measure(load: Load, plain: Mapping[str, Sequence[str]]) -> _AtRate:
    """Measure at one rate; `plain` are the commands of plain connectors."""
    with fresh_servers() as servers:
        ask_jetstream(
            servers.nats_server.url,
            f"STREAM.CREATE.{_FLOOR_STREAM}",
            {"name": _FLOOR_STREAM, "subjects": [_FLOOR_STREAM]},
        )
        source = _measure_source(servers, load)
        sink = _measure_sink(servers, load)
        cpu_us: dict[str, Sequence[float]] = {}

        def measure(name: str, collection: str, connector: ConnectorProcess) -> Latencies:
            meter = servers.cpu_meter(connector)
            latencies = measure_connector(servers, collection, load)
            spent_s = meter.spent_s().values()
            cpu_us[name] = [per_event_us(each_s, load.documents) for each_s in spent_s]
            connector.kill()
            return latencies

        connector = servers.start([_COLLECTION])
        connector.wait_ready()
        end_to_end = measure("mnc", _COLLECTION, connector)
        others = {}
        for language, command in plain.items() if load.per_s <= _PLAIN_PER_S else ():
            name, collection = f"a plain connector in {language}", f"other{len(others)}"
            others[name] = measure(name, collection, _start_plain(servers, collection, command))
    return _AtRate(
        name=f"{load.per_s:,}/s",
        source=source,
        sink=sink,
        end_to_end=end_to_end,
        others=others,
        cpu_us=cpu_us,
    )


def measure_connector(
    servers: Servers, collection: str, load: Load, *, operation: str = "*"
) -> Latencies:
    """Measure the latency through a running connector that watches `collection`.

    The consumer only gets the events of `operation`.
    """
    subject = f"{STREAM}.{collection}.{operation}.>"
    consumer = Child(consume, servers.nats_server.url, subject, load)
    return _measure_seen(servers, collection, load, consumer)


def _start_plain(servers: Servers, collection: str, command: Sequence[str]) -> ConnectorProcess:
    connector = servers.start(
        [collection], command=command, MONGO_RESUME_TOKENS_COLLECTION="plain_tokens"
    )
    wait_until(lambda: "ready" in connector.said(), timeout_s=10, what="the plain connector")
    return connector


def _measure_source(servers: Servers, load: Load) -> Latencies:
    watcher = Child(watch_raw, servers.uri, _FLOOR_COLLECTION, load)
    return _measure_seen(servers, _FLOOR_COLLECTION, load, watcher)


def _measure_seen(servers: Servers, collection: str, load: Load, watcher: Child[Seen]) -> Latencies:
    writer = Child(write, servers.uri, collection, load)
    start_at = begin_together([watcher, writer])
    late_s = writer.result()
    return Latencies(seconds=load.latencies_s(watcher.result(), start_at), late_s=late_s)


def _measure_sink(servers: Servers, load: Load) -> Latencies:
    publisher = Child(publish, servers.nats_server.url, _FLOOR_STREAM, load)
    begin_together([publisher])
    return Latencies(seconds=publisher.result(), late_s=[])


def _late(measured: Latencies) -> str:
    return f"{percentile(measured.late_s, 0.99) * 1000:.2f}"


if __name__ == "__main__":
    main()
