"""Generate load at a fixed rate, and record when each document arrives.

If a writer waited for an answer before it sent the next document, it would slow down together with
the system, and hide the worst latencies. So each document has a due time, from which its latency
counts. `bench.child_processes` runs the functions whose first argument is `ready`.
"""

from __future__ import annotations

import asyncio
import math
import random
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from typing import Any

import bson
import nats
from bson import json_util
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from pymongo import MongoClient
from tests.support.jetstream import ask_jetstream
from tests.support.nats_reader import Connection

from bench.child_processes import Ready
from bench.documents import number_in, number_of, order

_MAX_CALLS_PER_S = 200
"""Above this rate, a call inserts several documents, because single inserts would use up two
cores."""

THREADS = 16
"""The most calls at the same time. Each thread makes every 16th call, one after the other."""

_SWITCH_S = 0.0005
_AWAIT_MS = 500
_LATE_S = 60.0
"""How long documents may still arrive after the end of the load."""

_RAW: CodecOptions[RawBSONDocument] = CodecOptions(document_class=RawBSONDocument)

Seen = Sequence[tuple[int, float]]
"""The numbers of documents, and when each arrived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """A number of documents per second, in calls that arrive at random, like independent users.

    Even spacing would flatter a connector whose work for one event just fits before the next.
    """

    per_s: int
    seconds: float
    warm_up_s: float
    """The time before `seconds`, which isn't measured."""
    first: int = 0
    """The first document's number."""
    call_size: int | None = None
    """Documents in one call; by default, as few as the machine can keep up with."""

    @property
    def per_call(self) -> int:
        """Documents in one call."""
        return self.call_size or math.ceil(self.per_s / _MAX_CALLS_PER_S)

    @property
    def calls(self) -> int:
        """The number of calls."""
        return round((self.warm_up_s + self.seconds) * self.per_s / self.per_call)

    @property
    def documents(self) -> int:
        """The number of documents."""
        return self.calls * self.per_call

    def due_s(self, call: int) -> float:
        """Return when a call is due, in seconds from the beginning."""
        return _arrivals(self.calls)[call] * self.per_call / self.per_s

    @property
    def end_s(self) -> float:
        """When to stop waiting for documents, in seconds from the beginning."""
        return self.due_s(self.calls) + _LATE_S

    def latencies_s(self, seen: Seen, start_at: float) -> Sequence[float]:
        """Return the sorted latencies. Raises ValueError if a document didn't arrive."""
        if len(seen) < self.documents:
            raise ValueError(f"{self.documents - len(seen)} of {self.documents} weren't seen")
        dues = ((self.due_s((number - self.first) // self.per_call), at) for number, at in seen)
        return sorted(at - start_at - due_s for due_s, at in dues if due_s >= self.warm_up_s)


@cache
def _arrivals(calls: int) -> Sequence[float]:
    """Return the times of a Poisson process in units of its mean gap, and then its end, `calls`.

    They are seeded, so that every process and every connector has the same ones.
    """
    rng = random.Random(0)  # noqa: S311 - not for secrets
    return [*sorted(rng.uniform(0, calls) for _ in range(calls)), calls]


def write(ready: Ready, uri: str, collection: str, load: Load) -> Sequence[float]:
    """Insert the documents. Returns how late the calls began, sorted."""
    with MongoClient[dict[str, Any]](uri) as client:
        # Keep the default write concern, majority. With w: 1, mongod syncs its journal only every
        # 100 ms, which would delay the change stream.
        documents = client.get_default_database()[collection]

        def insert(call: int) -> None:
            number = load.first + call * load.per_call
            documents.insert_many([order(number + index) for index in range(load.per_call)])

        client.admin.command("ping")
        return call_on_time(ready, load, insert)


def call_on_time(ready: Ready, load: Load, send: Callable[[int], None]) -> Sequence[float]:
    """Call `send` with each call's number when it is due. Returns how late they began, sorted."""
    sys.setswitchinterval(_SWITCH_S)
    late_s: list[float] = []

    def call_in_turn(first: int) -> None:
        for call in range(first, load.calls, THREADS):
            due_at = start_at + load.due_s(call)
            time.sleep(max(0.0, due_at - time.monotonic()))
            late_s.append(time.monotonic() - due_at)
            send(call)

    load.due_s(0)  # draws the arrivals
    order(load.first)  # the first order takes a fifth of a second, and longer in each thread
    start_at = ready()
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(call_in_turn, range(THREADS)))  # raises the errors of the threads
    return sorted(late_s)


def watch_raw(ready: Ready, uri: str, collection: str, load: Load) -> Seen:
    """Read a raw change stream, and return when each document arrived."""
    replies: list[tuple[float, Sequence[RawBSONDocument]]] = []
    with MongoClient[dict[str, Any]](uri) as client, client.start_session() as session:
        database = client.get_default_database()

        def command(body: dict[str, object]) -> Any:
            return database.command(body, codec_options=_RAW, session=session)["cursor"]

        pipeline = [{"$changeStream": {}}, {"$match": {"ns.coll": collection}}]
        cursor_id = command({"aggregate": 1, "pipeline": pipeline, "cursor": {}})["id"]
        more = {
            "getMore": bson.Int64(cursor_id),
            "collection": "$cmd.aggregate",
            "maxTimeMS": _AWAIT_MS,
        }
        end_at = ready() + load.end_s
        seen = 0
        while seen < load.documents and time.monotonic() < end_at:
            batch = list(command(more)["nextBatch"])
            replies.append((time.monotonic(), batch))
            seen += len(batch)
    return [
        (number_of(change["documentKey"]["_id"]), at) for at, batch in replies for change in batch
    ]


def consume(ready: Ready, url: str, subjects: str, load: Load) -> Seen:
    """Read the inserts of `load` from the stream, and return when each document arrived."""
    came = receive(ready, url, subjects, load.documents)
    return [(number_in(data), at) for at, data in came]


def receive(ready: Ready, url: str, subjects: str, messages: int) -> Sequence[tuple[float, bytes]]:
    """Read new messages with a push consumer, and return the time and the payload of each.

    It does without nats-py, which at 5,000 a second would need as much CPU as the connector.
    """
    came: list[tuple[float, bytes]] = []
    with closing(Connection(url, _LATE_S)) as connection:
        stream, _, _ = subjects.partition(".")
        config = {"filter_subject": subjects, "deliver_policy": "new", "mem_storage": True}
        wanted = {"stream_name": stream, "config": {**config, "deliver_subject": connection.inbox}}
        ask_jetstream(url, f"CONSUMER.CREATE.{stream}", wanted)
        ready()
        for _ in range(messages):
            payload = connection.receive().payload
            came.append((time.monotonic(), payload))
    return came


def publish(ready: Ready, url: str, subject: str, load: Load) -> Sequence[float]:
    """Publish a message for each call. Returns the sorted latencies of the acknowledgements."""
    return asyncio.run(_publish(ready, url, subject, load))


async def _publish(ready: Ready, url: str, subject: str, load: Load) -> Sequence[float]:
    client = await nats.connect(url)
    jetstream = client.jetstream()
    payload = json_util.dumps(order(0)).encode()
    start_at = ready()
    took_s = []
    for call in range(load.calls):
        due_at = start_at + load.due_s(call)
        await asyncio.sleep(max(0.0, due_at - time.monotonic()))
        await jetstream.publish(subject, payload, headers={"Nats-Msg-Id": str(load.first + call)})
        if load.due_s(call) >= load.warm_up_s:
            took_s.append(time.monotonic() - due_at)
    await client.close()
    return sorted(took_s)
