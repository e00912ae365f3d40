"""Measure throughput, latency and CPU on a realistic workload. This is the headline bench.

    python -m bench.realistic [--rounds 3] [--only current]

`bench.workload` describes the writes. The stream has three replicas, and the connectors are 2 ms
away from both MongoDB and NATS. The run compares the working tree with the plain connector in Go
(`bench/peer`, skipped without Go), and with the commit in `--against`. It takes about seven minutes
on two cores.

First, each connector publishes the same backlog. Its throughput is divided by that of a client at
the same distance that only reads a raw change stream with `updateLookup`. Then each connector
follows live writes at fixed rates, and a consumer measures the latency from when a write was due.
If the writer itself is late, the machine is saturated, and the latency says little about mnc.
The busiest collection also has the consumers of `tests.support.bystanders`, unless the Go connector
takes part: a worker needs markers, and all connectors must meet the same conditions.

The connectors alternate, because the speed of a shared core changes by the minute, and the tables
show the median of the rounds.
"""

from __future__ import annotations

import os
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import click
from bson.timestamp import Timestamp
from pymongo import MongoClient
from tests.support.connector import ConnectorProcess
from tests.support.waiting import wait_until

from bench.backlog import drain, now, read_raw, store_positions
from bench.child_processes import Child, begin_together
from bench.figures import RAW, Rounds, per_event_us, percentile, print_medians, with_ratio_to_raw
from bench.open_loop import Load, receive
from bench.peer_build import build_peer
from bench.processes import CpuMeter
from bench.release_build import CURRENT, build_versions
from bench.servers import ReplicatedServers, replicated_servers
from bench.workload import (
    COLLECTIONS,
    WRITES_PER_REQUEST,
    Request,
    Workload,
    insert_existing,
    write_backlog,
    write_numbers,
    write_on_time,
)
from mnc.support.json_text import from_json

_GO = "Go"
_WARM_UP_S = 2.0
_BASELINE_S = 3.0

_CPU_COLUMNS = {"CPU µs: connector": "{:,.0f}", "mongod": "{:,.0f}", "3 nats-servers": "{:,.0f}"}
_BACKLOG_COLUMNS = {
    "events /s": "{:,.0f}",
    "relative to raw": "{:.2f}",
    **_CPU_COLUMNS,
    "peak RSS MB": "{:.0f}",
}
_LIVE_COLUMNS = {
    "p50 ms": "{:,.1f}",
    "p99 ms": "{:,.1f}",
    **_CPU_COLUMNS,
    "checkpoints / event": "{:.3f}",
    "writer late, p99 ms": "{:,.1f}",
}


@dataclass(frozen=True, kw_only=True)
class _Run:
    """One measurement of one connector, with a stream and a checkpoint collection of its own."""

    name: str
    stream: str
    environment: Mapping[str, str] = field(default_factory=dict)
    """Selects the version of mnc."""
    peer: Path | None = None
    """The Go connector; None for mnc."""
    has_bystanders: bool = False

    @property
    def checkpoints(self) -> str:
        """The name of the checkpoint collection."""
        return f"{self.stream}_checkpoints"

    def prepare(self, servers: ReplicatedServers) -> None:
        """Create the stream, and let mnc store its positions, so that it begins at this moment."""
        servers.create_replicated_stream(self.stream)
        if self.peer is None:
            store_positions(servers, COLLECTIONS, stream=self.stream, **self._settings)

    def start(self, servers: ReplicatedServers, since: Timestamp) -> ConnectorProcess:
        """Start the connector. No write may lie between `prepare` and `since`."""
        start = partial(servers.start, COLLECTIONS, NATS_STREAM_NAME=self.stream, **self._settings)
        if self.peer is None:
            return start()
        return start(command=[str(self.peer)], START_AT=f"{since.time}.{since.inc}")

    def bystanders(self, servers: ReplicatedServers) -> AbstractContextManager[None]:
        """Run consumers beside the connector, if this run has any."""
        if not self.has_bystanders:
            return nullcontext()
        return servers.bystanders(COLLECTIONS[0], stream=self.stream)

    @property
    def _settings(self) -> Mapping[str, Any]:
        return {"MONGO_RESUME_TOKENS_COLLECTION": self.checkpoints, **self.environment}


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
@click.option(
    "--events",
    default=30_000,
    type=click.IntRange(min=100),
    show_default=True,
    help="Events in the backlog.",
)
@click.option(
    "--rate",
    "rates",
    multiple=True,
    default=(100,),
    type=click.IntRange(min=WRITES_PER_REQUEST),
    show_default=True,
    help="Live events a second. Can be repeated.",
)
@click.option(
    "--seconds",
    default=8.0,
    type=click.FloatRange(min=1),
    show_default=True,
    help="Seconds of live events in a round.",
)
@click.option(
    "--round-trip-ms",
    default=2.0,
    type=click.FloatRange(min=0),
    show_default=True,
    help="The distance to both servers.",
)
@click.option("--against", help="Also measure this commit.")
@click.option(
    "--only", multiple=True, help=f"Measure only {CURRENT}, {_GO} or the commit. Can be repeated."
)
def main(
    *,
    rounds: int,
    events: int,
    rates: Sequence[int],
    seconds: float,
    round_trip_ms: float,
    against: str | None,
    only: Sequence[str],
) -> None:
    """Print throughput, latency and CPU per event on a realistic workload."""
    if unknown := set(only) - {against, CURRENT, _GO}:
        raise click.UsageError(f"--only takes {CURRENT}, {_GO} or the commit, not {min(unknown)}")
    events -= events % WRITES_PER_REQUEST
    with (
        tempfile.TemporaryDirectory(prefix="mnc-bench-") as folder,
        replicated_servers(round_trip_s=round_trip_ms / 1000) as servers,
    ):
        versions = build_versions(against, Path(folder)) if against else {CURRENT: {}}
        peer = build_peer(Path(folder)) if not only or _GO in only else None
        connectors = [
            partial(_Run, name=name, environment=environment, has_bystanders=not peer)
            for name, environment in versions.items()
            if not only or name in only
        ]
        if peer:
            connectors.append(partial(_Run, name=_GO, peer=peer))

        def runs(phase: str) -> Sequence[_Run]:
            return [
                connector(stream=f"{phase}{number}")
                for number, connector in enumerate(connectors * rounds)
            ]

        workload = Workload()
        insert_existing(servers.database, workload)
        where = f"3 replicas, {round_trip_ms:g} ms to both servers"
        backlog = _measure_backlog(servers, workload, runs("backlog"), events=events)
        print_medians(f"Backlog of {events:,} events; {where}", _BACKLOG_COLUMNS, backlog)
        for rate in rates:
            live = {"no connector": [_measure_writes_alone(servers, workload, rate=rate)]}
            for run in runs(f"live{rate}r"):
                click.echo(f"{run.name}: {rate:,} events a second ...", err=True)
                figures = _measure_live(servers, workload, run, rate=rate, seconds=seconds)
                live.setdefault(run.name, []).append(figures)
            print_medians(f"{rate:,} events a second; {where}", _LIVE_COLUMNS, live)


_Figures = Sequence[float | None]


def _measure_backlog(
    servers: ReplicatedServers, workload: Workload, runs: Sequence[_Run], *, events: int
) -> Rounds:
    """Return the figures for `_BACKLOG_COLUMNS` of each connector's rounds."""
    click.echo("writing the backlog ...", err=True)
    for run in runs:
        run.prepare(servers)
    since = _next_time(servers)
    write_backlog(servers.uri, workload.requests(events))
    servers.client.admin.command("fsync")  # now, rather than during a round
    os.sync()
    measured = defaultdict[str, list[_Figures]](list)
    with MongoClient[dict[str, Any]](servers.distant_uri) as client:

        def measure_raw() -> None:
            meter = CpuMeter({"mongod": [servers.mongod.pid]})
            per_s = read_raw(client.get_default_database(), since, COLLECTIONS, events)
            mongod_us = per_event_us(meter.spent_s()["mongod"], events)
            measured[RAW].append((per_s, None, mongod_us, None, None))

        measure_raw()
        for run in runs:
            click.echo(f"{run.name}: backlog ...", err=True)
            start = partial(run.start, servers, since)
            with run.bystanders(servers):
                drained = drain(servers, start, events=events, stream=run.stream)
            servers.delete_stream(run.stream)
            measure_raw()
            measured[run.name].append(
                (drained.per_s, *drained.cpu_us.values(), drained.peak_rss_mb)
            )
    return with_ratio_to_raw(measured)


def _next_time(servers: ReplicatedServers) -> Timestamp:
    """Return a cluster time after all writes so far, and not after any later write."""
    last = now(servers.database)
    return Timestamp(last.time, last.inc + 1)


def _load(workload: Workload, *, rate: int, seconds: float) -> tuple[Load, Sequence[Request]]:
    """Return the next live writes."""
    load = Load(per_s=rate, seconds=seconds, warm_up_s=_WARM_UP_S, call_size=WRITES_PER_REQUEST)
    requests = workload.requests(load.documents)
    return replace(load, first=requests[0].writes[0].number), requests


def _measure_writes_alone(servers: ReplicatedServers, workload: Workload, *, rate: int) -> _Figures:
    """Return what the writes cost MongoDB, which is part of its CPU with every connector."""
    load, requests = _load(workload, rate=rate, seconds=_BASELINE_S)
    writer = Child(write_on_time, servers.uri, requests, load)
    begin_together([writer])
    meter = CpuMeter({"mongod": [servers.mongod.pid]})
    late_s = writer.result()
    mongod_us = per_event_us(meter.spent_s()["mongod"], load.documents)
    return None, None, None, mongod_us, None, None, percentile(late_s, 0.99) * 1000


def _measure_live(
    servers: ReplicatedServers, workload: Workload, run: _Run, *, rate: int, seconds: float
) -> _Figures:
    """Return the figures for `_LIVE_COLUMNS`. Raises ValueError if an event doesn't arrive."""
    load, requests = _load(workload, rate=rate, seconds=seconds)
    run.prepare(servers)
    connector = run.start(servers, _next_time(servers))
    if run.peer is None:
        connector.wait_ready()
    else:
        wait_until(lambda: "ready" in connector.said(), timeout_s=60, what="the Go connector")
    with run.bystanders(servers):
        consumer = Child(receive, servers.nats_server.url, f"{run.stream}.>", load.documents)
        writer = Child(write_on_time, servers.uri, requests, load)
        start_at = begin_together([consumer, writer])
        meter, since = servers.cpu_meter(connector), now(servers.database)
        late_s, received = writer.result(), consumer.result()
        spent_s = meter.spent_s()
    connector.kill()
    checkpoints = servers.client.local["oplog.rs"].count_documents(
        {"ts": {"$gt": since}, "ns": f"{servers.database.name}.{run.checkpoints}"}
    )
    servers.delete_stream(run.stream)
    numbers = write_numbers((from_json(payload) for _, payload in received), requests)
    seen = dict(zip(numbers, (at for at, _ in received), strict=True))
    latencies_s = load.latencies_s(list(seen.items()), start_at)
    return (
        *(percentile(latencies_s, share) * 1000 for share in (0.5, 0.99)),
        *(per_event_us(each_s, load.documents) for each_s in spent_s.values()),
        checkpoints / load.documents,
        percentile(late_s, 0.99) * 1000,
    )


if __name__ == "__main__":
    main()
