"""Create a backlog of events, and measure how fast it is read and published."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import bson
import nats
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo import WriteConcern
from pymongo.database import Database
from tests.support.connector import ConnectorProcess
from tests.support.waiting import wait_until

from bench.documents import Make, order
from bench.figures import per_event_us
from bench.processes import CpuMeter, peak_rss_mb
from bench.servers import STREAM, TOKENS, Servers

_RAW: CodecOptions[RawBSONDocument] = CodecOptions(document_class=RawBSONDocument)
_INSERT_BATCH = 5000
_RAW_BATCH = 2000
_POLL_S, _LONGEST_POLL_S = 0.02, 0.5
_SETTLE_S = 60.0
_DRAIN_TIMEOUT_S = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """How a backlog was published."""

    per_s: float
    """The rate from the last moment with an empty stream until it had all events."""
    first_event_s: float
    """The time from the start of the connector to the first event."""
    start_cpu_s: float
    """The connector's CPU before the first event."""
    cpu_us: Mapping[str, float]
    """The CPU for each event since then, by the name of the process."""
    peak_rss_mb: float


def now(database: Database[dict[str, Any]]) -> Timestamp:
    """Return the cluster time, at which a change stream can start."""
    time_now: Timestamp = database.client.admin.command("ping")["operationTime"]
    return time_now


def insert(
    database: Database[dict[str, Any]],
    collections: Sequence[str],
    events: int,
    *,
    make: Make = order,
    first: int = 0,
) -> None:
    """Insert documents, evenly spread over the collections. The first one has number `first`."""
    each = max(1, _INSERT_BATCH // len(collections))
    made = 0
    while made < events:
        for name in collections:
            documents = [make(first + made + index) for index in range(min(each, events - made))]
            made += len(documents)
            # The last batch waits for the majority, which then also has the earlier ones.
            concern = WriteConcern("majority" if made == events else 1)
            if documents:
                database.get_collection(name, write_concern=concern).insert_many(documents)


def read_raw(
    database: Database[dict[str, Any]], start: Timestamp, collections: Sequence[str], events: int
) -> float:
    """Read the backlog without processing it. Returns events a second."""
    with database.client.start_session() as session:

        def command(body: dict[str, object]) -> RawBSONDocument:
            reply: RawBSONDocument = database.command(body, codec_options=_RAW, session=session)
            return reply

        stage = {"startAtOperationTime": start, "fullDocument": "updateLookup"}
        match = {"ns.coll": {"$in": list(collections)}}
        began = time.perf_counter()
        reply = command(
            {
                "aggregate": 1,
                "pipeline": [{"$changeStream": stage}, {"$match": match}],
                "cursor": {},
            }
        )
        read = len(list(reply["cursor"]["firstBatch"]))
        cursor_id = reply["cursor"]["id"]
        while read < events:
            reply = command(
                {
                    "getMore": bson.Int64(cursor_id),
                    "collection": "$cmd.aggregate",
                    "batchSize": _RAW_BATCH,
                }
            )
            read += len(list(reply["cursor"]["nextBatch"]))
        return read / (time.perf_counter() - began)


def store_positions(
    servers: Servers, collections: Sequence[str], *, stream: str = STREAM, **settings: str
) -> None:
    """Run a connector until it has stored a position for each collection."""
    connector = servers.start(collections, NATS_STREAM_NAME=stream, **settings)
    checkpoints = servers.database[settings.get("MONGO_RESUME_TOKENS_COLLECTION", TOKENS)]
    stored = {"_id.stream": stream}

    def has_positions() -> bool:
        if not connector.is_alive:
            raise RuntimeError(f"the connector ended: {connector.said()}")
        return checkpoints.count_documents(stored) == len(collections)

    wait_until(has_positions, timeout_s=_SETTLE_S, what="a position for each collection")
    connector.wait_ready()  # then each collection has its marker, too
    _end(connector)


def drain(
    servers: Servers,
    start: Callable[[], ConnectorProcess],
    *,
    events: int,
    stream: str = STREAM,
    keeps_running: bool = False,
) -> Drain:
    """Start a connector, and measure it until the stream has all events.

    The collections must have positions already.
    """
    url = servers.nats_server.url
    before = asyncio.run(_count(url, stream))
    started_at = time.perf_counter()
    connector = start()
    meter = servers.cpu_meter(connector)
    watched = asyncio.run(_watch_stream(url, stream, before, events, meter))
    spent = meter.spent_s()
    peak = peak_rss_mb(connector.pid)
    if not keeps_running:
        _end(connector)
    return Drain(
        per_s=events / (watched.all_at - watched.empty_at),
        first_event_s=watched.first_at - started_at,
        start_cpu_s=watched.before_s["connector"],
        cpu_us={
            name: per_event_us(spent_s - watched.before_s[name], events)
            for name, spent_s in spent.items()
        },
        peak_rss_mb=peak,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Watched:
    """When the stream was last empty, first had events, and first had all."""

    empty_at: float
    first_at: float
    all_at: float
    before_s: dict[str, float]
    """The CPU of the processes at `empty_at`."""


def _end(connector: ConnectorProcess) -> None:
    if connector.terminate() != 0:
        raise RuntimeError(f"the connector failed: {connector.said()}")


async def _watch_stream(
    nats_url: str, stream: str, before: int, events: int, meter: CpuMeter
) -> _Watched:
    client = await nats.connect(nats_url)
    jetstream = client.jetstream()
    began_at = empty_at = first_at = seen_at = time.perf_counter()
    before_s = meter.spent_s()
    stored = before
    while stored < before + events:
        if seen_at - began_at > _DRAIN_TIMEOUT_S:
            raise TimeoutError(f"{stored - before} of {events} events after {_DRAIN_TIMEOUT_S} s")
        # Asking takes CPU from the measured processes, so ask seldom while much is left.
        left_s = (seen_at - empty_at) * (before + events - stored) / max(stored - before, 1)
        await asyncio.sleep(min(max(left_s / 4, _POLL_S), _LONGEST_POLL_S))
        stored = await _stored(jetstream, stream)
        seen_at = time.perf_counter()
        if stored == before:
            empty_at = first_at = seen_at
            before_s = meter.spent_s()
        elif first_at == empty_at:
            first_at = seen_at
    await client.close()
    return _Watched(empty_at=empty_at, first_at=first_at, all_at=seen_at, before_s=before_s)


async def _count(nats_url: str, stream: str) -> int:
    client = await nats.connect(nats_url)
    try:
        return await _stored(client.jetstream(), stream)
    finally:
        await client.close()


async def _stored(jetstream: nats.js.JetStreamContext, stream: str) -> int:
    """Return the number of messages in a stream, without its markers."""
    state = (await jetstream.stream_info(stream, subjects_filter=f"{stream}_position.*")).state
    return state.messages - sum((state.subjects or {}).values())
