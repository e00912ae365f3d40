"""Compare a backlog, a lone event, the steady state, a large stream and memory with another commit.

    python -m bench.regression [--against COMMIT] [--rounds 3]

These are the simple cases, which tuning for other workloads must not make worse: one MongoDB and
one nats-server on the same machine. The versions alternate, and the tables show the median of the
rounds. `bench.drain`, `bench.latency`, `bench.steady` and `bench.memory` describe the methods.

Except for memory, each case runs beside a worker, a stopped consumer and a lagging one
(`tests.support.bystanders`), and reports nats-server's CPU. What consumers cost the server grows
with the stream, so one case begins with many events in a partitioned collection, which the three
consume. It then writes bursts to 60 other collections, and pauses after each burst, so that the CPU
includes work that mnc defers, such as the removal of markers.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import click
from tests.support.bystanders import PARTITIONED
from tests.support.connector import ConnectorProcess
from tests.support.jetstream import ask_jetstream
from tests.support.released import LAST_RELEASE
from tests.support.waiting import wait_until

from bench.backlog import drain, insert, store_positions
from bench.documents import flat
from bench.figures import percentile, print_medians
from bench.latency import measure_connector
from bench.memory import SCENARIOS, measure_memory
from bench.open_loop import Load
from bench.release_build import build_versions
from bench.servers import fresh_servers
from bench.steady import print_steady_state

_Versions = Mapping[str, Mapping[str, str]]
_Measured = Mapping[str, Sequence[Sequence[float]]]

_COLLECTIONS = ("orders",)
_LONE_EVENTS = Load(per_s=25, seconds=6, warm_up_s=1)
_LARGE_DOCUMENTS_MB = 100

_TENANTS = [f"tenant{number}" for number in range(60)]
_BURSTS = 3
_BURST_EVENTS = 10_000
"""More than a block of nats-server's storage, and several batches for each collection."""
_PAUSE_S = 6.0
_TIMEOUT_S = 600.0

_LONE_COLUMNS = {"p50 ms": "{:.2f}", "p99 ms": "{:.2f}", "CPU s: nats-server": "{:.2f}"}
_BURST_COLUMNS = dict.fromkeys(("CPU s: connector", "mongod", "nats-server"), "{:.1f}")
_INSERT_COLUMNS = {
    "events /s": "{:,.0f}",
    "CPU µs: connector": "{:.1f}",
    "mongod": "{:.1f}",
    "nats-server": "{:.1f}",
    "peak RSS MB": "{:.0f}",
}


@click.command()
@click.option(
    "--against", default=LAST_RELEASE, show_default=True, help="The commit to compare with."
)
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
@click.option("--events", default=60_000, show_default=True, help="Inserts in the backlog.")
@click.option("--stored", default=150_000, show_default=True, help="Events in the large stream.")
def main(*, against: str, rounds: int, events: int, stored: int) -> None:
    """Print the figures of the working tree next to those of an earlier commit."""
    with tempfile.TemporaryDirectory(prefix="mnc-bench-") as folder:
        versions = build_versions(against, Path(folder))
        inserts = _measure_inserts(versions, rounds=rounds, events=events)
        print_medians(f"Backlog of {events:,} inserts", _INSERT_COLUMNS, inserts)
        latency = _measure_lone_events(versions, rounds=rounds)
        print_medians("Latency of a lone event", _LONE_COLUMNS, latency)
        print_steady_state(versions, rates=[200], seconds=8, rounds=rounds)
        bursts = _measure_large_stream(versions, rounds=rounds, stored=stored)
        title = f"{_BURSTS * _BURST_EVENTS:,} inserts into {len(_TENANTS)} collections"
        print_medians(f"{title}, after {stored:,} events", _BURST_COLUMNS, bursts)
        print_medians("Peak RSS MB", dict.fromkeys(versions, "{:.0f}"), _measure_memory(versions))


def _measure_inserts(versions: _Versions, *, rounds: int, events: int) -> _Measured:
    click.echo("inserts ...", err=True)
    names = [*versions] * rounds
    streams = {f"inserts{number}": name for number, name in enumerate([names[-1], *names])}
    measured = defaultdict[str, list[Sequence[float]]](list)
    with fresh_servers() as servers:
        for stream, name in streams.items():
            servers.environment = versions[name]
            store_positions(servers, _COLLECTIONS, stream=stream)
        insert(servers.database, _COLLECTIONS, events)
        servers.client.admin.command("fsync")  # now, rather than during a round
        os.sync()
        for number, (stream, name) in enumerate(streams.items()):
            servers.environment = versions[name]
            start = partial(servers.start, _COLLECTIONS, NATS_STREAM_NAME=stream)
            with servers.bystanders(_COLLECTIONS[0], stream=stream):
                drained = drain(servers, start, events=events, stream=stream)
            ask_jetstream(servers.nats_server.url, f"STREAM.DELETE.{stream}")
            if number > 0:  # the first run only warms the servers up
                figures = (drained.per_s, *drained.cpu_us.values(), drained.peak_rss_mb)
                measured[name].append(figures)
    return measured


def _measure_lone_events(versions: _Versions, *, rounds: int) -> _Measured:
    click.echo("lone events ...", err=True)
    measured = defaultdict[str, list[Sequence[float]]](list)
    for name in [*versions] * rounds:
        with fresh_servers() as servers:
            servers.environment, collection = versions[name], _COLLECTIONS[0]
            connector = servers.start([collection])
            connector.wait_ready()
            with servers.bystanders(collection):
                meter = servers.cpu_meter(connector)
                latencies_s = measure_connector(servers, collection, _LONE_EVENTS).seconds
                nats_s = meter.spent_s()["nats-server"]
            connector.terminate()
            latencies_ms = [percentile(latencies_s, it) * 1000 for it in (0.5, 0.99)]
            measured[name].append([*latencies_ms, nats_s])
    return measured


def _measure_large_stream(versions: _Versions, *, rounds: int, stored: int) -> _Measured:
    click.echo("large stream ...", err=True)
    measured = defaultdict[str, list[Sequence[float]]](list)
    for name in [*versions] * rounds:
        with fresh_servers() as servers:
            servers.environment = versions[name]
            for tenant in _TENANTS:
                servers.database.create_collection(tenant)
            connector = servers.start([*_COLLECTIONS, *_TENANTS], NATS_SUBJECT=PARTITIONED)
            connector.wait_ready()
            insert(servers.database, _COLLECTIONS, stored, make=flat())
            _settle(connector, events=stored)
            with servers.bystanders(_COLLECTIONS[0]):
                meter = servers.cpu_meter(connector)
                for burst in range(_BURSTS):
                    first = stored + burst * _BURST_EVENTS
                    insert(servers.database, _TENANTS, _BURST_EVENTS, first=first)
                    _settle(connector, events=first + _BURST_EVENTS)
                measured[name].append([*meter.spent_s().values()])
    return measured


def _settle(connector: ConnectorProcess, *, events: int) -> None:
    """Wait until a connector has published this many events in total, and then pause."""
    wait_until(
        lambda: connector.counted("events_published") >= events,
        timeout_s=_TIMEOUT_S,
        what=f"{events:,} events",
    )
    time.sleep(_PAUSE_S)


def _measure_memory(versions: _Versions) -> _Measured:
    """Return one round for each scenario, because memory hardly depends on the machine's load."""
    measured = {}
    for name, scenario in SCENARIOS.items():
        click.echo(f"memory, {name} ...", err=True)
        runs = (measure_memory(scenario, _LARGE_DOCUMENTS_MB, it) for it in versions.values())
        measured[name] = [[peak_mb for _, _, peak_mb in runs]]
    return measured


if __name__ == "__main__":
    main()
