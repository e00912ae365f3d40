"""Measure the rate that `mnc serve` can sustain while documents are being inserted.

    python -m bench.sustained [--seconds 60] [--collections 4]

Documents are inserted as fast as possible, but a limited number of events may wait to be stored. So
the rate at which events are stored is the highest sustainable one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
from pymongo import MongoClient
from tests.support.checklist import CHECKLIST
from tests.support.connector import ConnectorProcess

from bench.documents import order
from bench.figures import per_event_us, print_table
from bench.processes import peak_rss_mb
from bench.servers import Servers, fresh_servers

_WARM_UP_S = 5.0

_BATCH = 1000
_BACKLOG = 50_000
"""The most events that wait to be stored; a few seconds' worth."""

_POLL_S = 0.1
"""Asking the connector more often would cost it time."""


class _Writer:
    """Inserts batches into one collection after the other."""

    def __init__(self, uri: str, names: Sequence[str]) -> None:
        self.inserted = 0
        self._uri = uri
        self._names = names

    @contextmanager
    def writing(self, count_stored: Callable[[], int]) -> Iterator[None]:
        """Write in a thread until the context ends, and wait while the backlog is full."""
        stopped = threading.Event()
        thread = threading.Thread(target=self._run, args=(stopped, count_stored))
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _run(self, stopped: threading.Event, count_stored: Callable[[], int]) -> None:
        stored, ask_at = 0, 0.0
        with MongoClient[dict[str, Any]](self._uri) as client:
            database = client.get_default_database()
            while not stopped.is_set():
                if time.monotonic() >= ask_at:
                    stored, ask_at = count_stored(), time.monotonic() + _POLL_S
                if self.inserted - stored >= _BACKLOG:
                    stopped.wait(_POLL_S)
                    continue
                name = self._names[self.inserted // _BATCH % len(self._names)]
                orders = [order(self.inserted + index) for index in range(_BATCH)]
                database[name].insert_many(orders, ordered=False)
                self.inserted += _BATCH


@click.command()
@click.option("--seconds", default=60.0, show_default=True, help="How long to measure.")
@click.option("--collections", default=4, show_default=True, help="The number of collections.")
def main(*, seconds: float, collections: int) -> None:
    """Print the highest sustainable rate."""
    names = [f"c{index}" for index in range(collections)]
    with fresh_servers() as servers:
        servers.retention = CHECKLIST._replace(max_bytes=0)  # a full stream would stall the run
        servers.create_stream()
        connector = servers.start(names)
        connector.wait_ready()
        writer = _Writer(servers.uri, names)
        with writer.writing(lambda: connector.counted("events_published")):
            cells = _measure(servers, connector, writer, seconds)
    print_table(
        f"Sustained for {seconds:g} s",
        ("collections", "inserted /s", "stored /s", *_COSTS),
        [(str(collections), *cells)],
    )


_COSTS = ("CPU us: connector", "mongod", "nats-server", "RSS MB")


def _measure(
    servers: Servers, connector: ConnectorProcess, writer: _Writer, seconds: float
) -> Sequence[str]:
    """Return the cells for the rates and their costs."""
    connector.run_for(_WARM_UP_S)
    meter = servers.cpu_meter(connector)
    began_at = time.monotonic()
    inserted, stored = writer.inserted, connector.counted("events_published")
    connector.run_for(seconds)
    inserted, stored = writer.inserted - inserted, connector.counted("events_published") - stored
    passed_s = time.monotonic() - began_at
    return (
        f"{inserted / passed_s:,.0f}",
        f"{stored / passed_s:,.0f}",
        *(f"{per_event_us(spent_s, stored):.1f}" for spent_s in meter.spent_s().values()),
        f"{peak_rss_mb(connector.pid):.0f}",
    )


if __name__ == "__main__":
    main()
