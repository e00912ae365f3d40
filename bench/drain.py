"""Measure how fast `mnc serve` publishes a backlog of events.

    python -m bench.drain [--events 60000] [--collections 1] [--rounds 3]

Flat documents, nested ones such as applications have, and large ones each get fresh embedded
servers. `mnc serve` runs once for each round's stream, so that the collections have positions, and
a backlog is inserted. The limit is the time to read the raw change stream without processing it. In
each round, `mnc serve` starts again. Its time counts from the last moment at which the stream was
empty until it has all events, and so does the CPU of each process.

A first round warms the servers up, and isn't part of the median. A virtual machine may get each new
page of memory from its host, which doubles the CPU of a new nats-server for large documents.

The speed of a core differs between machines, and on shared ones it changes by the minute. Compare
the connector's CPU with that of mongod, which does the same work in every round.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import mean, median

import click
from tests.support.jetstream import ask_jetstream

from bench.backlog import Drain, drain, insert, now, read_raw, store_positions
from bench.documents import DOCUMENTS, Make
from bench.figures import print_table
from bench.servers import STREAM, fresh_servers

_COLUMNS = {
    "raw /s": "{:,.0f}",
    "drain /s": "{:,.0f}",
    "ratio": "{:.3f}",
    "first event s": "{:.2f}",
    "start CPU s": "{:.2f}",
    "CPU us: connector": "{:.1f}",
    "mongod": "{:.1f}",
    "nats-server": "{:.1f}",
    "connector / mongod": "{:.2f}",
    "RSS MB": "{:.0f}",
}
"""The printed figures and their formats."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """The measurements of one round."""

    raw_per_s: float
    drained: Drain

    @property
    def ratio(self) -> float:
        """The drain rate divided by the raw read rate."""
        return self.drained.per_s / self.raw_per_s

    def figures(self) -> Sequence[float]:
        """Return the figures for `_COLUMNS`."""
        drained = self.drained
        return (
            self.raw_per_s,
            drained.per_s,
            self.ratio,
            drained.first_event_s,
            drained.start_cpu_s,
            *drained.cpu_us.values(),
            drained.cpu_us["connector"] / drained.cpu_us["mongod"],
            drained.peak_rss_mb,
        )


@click.command()
@click.option("--events", default=60_000, show_default=True, help="Events in the backlog.")
@click.option("--collections", default=1, show_default=True, help="The number of collections.")
@click.option("--rounds", default=3, show_default=True, help="The number of rounds.")
def main(*, events: int, collections: int, rounds: int) -> None:
    """Print how fast a backlog is published, compared with only reading it."""
    rows = []
    for kind, make in DOCUMENTS.items():
        click.echo(f"{kind} ...", err=True)
        warm_up, *counted = _measure(events, collections, make, rounds=1 + rounds)
        rows.append((f"{kind}, warm-up", *_cells(warm_up.figures())))
        rows += [(f"{kind}, {at}", *_cells(it.figures())) for at, it in enumerate(counted, 1)]
        rows.append((f"{kind}, median", *_cells(_medians(counted))))
    title = f"Drain of {events:,} events in {collections} collection(s)"
    print_table(title, ("documents, round", *_COLUMNS), rows)


def _medians(rounds: Sequence[Round]) -> Sequence[float]:
    """Return the median of each column."""
    return [median(column) for column in zip(*(each.figures() for each in rounds), strict=True)]


def _cells(figures: Sequence[float]) -> Sequence[str]:
    return [form.format(each) for form, each in zip(_COLUMNS.values(), figures, strict=True)]


def _measure(events: int, collections: int, make: Make, *, rounds: int) -> Iterator[Round]:
    names = [f"c{index}" for index in range(collections)]
    streams = [f"{STREAM}{number}" for number in range(rounds)]
    with fresh_servers() as servers:
        for stream in streams:
            store_positions(servers, names, stream=stream)
        start = now(servers.database)
        insert(servers.database, names, events, make=make)
        servers.client.admin.command("fsync")  # now, rather than in a round
        os.sync()
        # Before and after each round, because the speed of a core changes meanwhile.
        raw = [read_raw(servers.database, start, names, events)]
        for stream in streams:
            serve = partial(servers.start, names, NATS_STREAM_NAME=stream)
            drained = drain(servers, serve, events=events, stream=stream)
            raw.append(read_raw(servers.database, start, names, events))
            ask_jetstream(servers.nats_server.url, f"STREAM.DELETE.{stream}")
            yield Round(raw_per_s=mean(raw[-2:]), drained=drained)


if __name__ == "__main__":
    main()
