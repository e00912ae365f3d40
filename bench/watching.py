"""Measure what change streams cost mongod, as CPU for each inserted document.

    python -m bench.watching [--events 20000] [--collections 1 --collections 20 ...]

For each number of collections, the same documents are inserted with
- no change stream, whose cost is subtracted from the others,
- one change stream for all collections, like a reader's,
- three change streams with a third of the collections each, like those of three instances.
"""

from __future__ import annotations

import tempfile
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import pymongo
import trio

from bench.figures import print_table
from bench.processes import cpu_s
from mnc.commands.embedded.servers import MongodProcess, start_mongod
from mnc.config.change_streams import CaptureOptions
from mnc.model import ClusterTime, Namespace
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.change_stream import MongoChangeStream, StartAt
from mnc.mongo.connection.client import MongoConnection

_DATABASE = "bench"
_TEXT = "." * 400
_INSERT_BATCH = 100
_BATCH_SIZE = 1000
_SETTLE_S = 1.0
_INSTANCES = 3

_Open = Callable[[MongoConnection, Sequence[str], ClusterTime], Awaitable[list[MongoChangeStream]]]


async def _nobody(
    _: MongoConnection, __: Sequence[str], ___: ClusterTime
) -> list[MongoChangeStream]:
    return []


async def _shared(
    connection: MongoConnection, names: Sequence[str], since: ClusterTime
) -> list[MongoChangeStream]:
    source = MongoChangeSource(connection, options=CaptureOptions())
    namespaces = [Namespace(_DATABASE, name) for name in names]
    return [await source.open(namespaces, start=StartAt(since))]


async def _three(
    connection: MongoConnection, names: Sequence[str], since: ClusterTime
) -> list[MongoChangeStream]:
    shares = [names[first::_INSTANCES] for first in range(_INSTANCES)]
    return [
        stream for share in shares if share for stream in await _shared(connection, share, since)
    ]


_WAYS: dict[str, _Open] = {
    "nobody": _nobody,
    "one stream": _shared,
    "three instances": _three,
}


@click.command()
@click.option("--events", default=20_000, show_default=True, help="Documents to insert.")
@click.option(
    "--collections",
    "counts",
    type=int,
    multiple=True,
    default=(1, 20, 100),
    show_default=True,
    help="The number of collections. Can be repeated.",
)
def main(*, events: int, counts: Sequence[int]) -> None:
    """Print the CPU of mongod for each document, in microseconds."""
    rows: list[Sequence[str]] = []

    with tempfile.TemporaryDirectory() as folder:
        server = start_mongod(Path(folder))
        try:
            for count in counts:
                names = [f"orders_{number}" for number in range(count)]
                alone, *watched = (
                    trio.run(_measure, server, names, events, way) for way in _WAYS.values()
                )
                more = (f"+{spent_us - alone:.1f}" for spent_us in watched)
                rows.append((str(count), f"{alone:.1f}", *more))
        finally:
            server.kill()
    print_table(f"CPU of mongod for each of {events:,} inserts, µs", ("collections", *_WAYS), rows)


async def _measure(server: MongodProcess, names: Sequence[str], events: int, way: _Open) -> float:
    """Insert and read documents, and return mongod's CPU for each."""
    connection = MongoConnection(server.database_uri(_DATABASE), app_name="bench")
    with pymongo.MongoClient[dict[str, Any]](server.uri) as client:
        client.drop_database(_DATABASE)
        for name in names:
            client[_DATABASE].create_collection(name)
        now = client.admin.command("ping")["operationTime"]
        streams = await way(connection, names, ClusterTime(now.time, now.inc + 1))
        await trio.sleep(_SETTLE_S)
        before = cpu_s(server.pid)
        async with trio.open_nursery() as nursery:
            end = trio.Event()
            for stream in streams:
                nursery.start_soon(_read, stream, end, partial(_last_write, client))
            await trio.to_thread.run_sync(_insert, client, names, events)
            end.set()
        spent = cpu_s(server.pid) - before
        for stream in streams:
            await stream.aclose()
    await connection.close()
    return 1e6 * spent / events


async def _read(
    stream: MongoChangeStream, end: trio.Event, last_write: Callable[[], ClusterTime]
) -> None:
    """Read everything that was written before `end`."""
    last: ClusterTime | None = None
    while True:
        reply = await stream.next_reply(batch_size=_BATCH_SIZE)
        if end.is_set():
            if last is None:
                last = await trio.to_thread.run_sync(last_write)
            if reply.token.cluster_time >= last:
                return


def _last_write(client: pymongo.MongoClient[dict[str, Any]]) -> ClusterTime:
    now = client.admin.command("ping")["operationTime"]
    return ClusterTime(now.time, now.inc)


def _insert(client: pymongo.MongoClient[dict[str, Any]], names: Sequence[str], events: int) -> None:
    for begin in range(0, events, _INSERT_BATCH):
        name = names[begin // _INSERT_BATCH % len(names)]
        client[_DATABASE][name].insert_many(
            [{"text": _TEXT} for _ in range(min(_INSERT_BATCH, events - begin))]
        )


if __name__ == "__main__":
    main()
