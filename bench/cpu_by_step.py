"""Measure the CPU of each step from a reply of MongoDB to a message, without servers.

    python -m bench.cpu_by_step [--rounds 100]

A reply with a thousand inserts passes through all steps repeatedly, with each kind of payload. The
shortest round of each step counts, because other work on the machine only makes rounds longer.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial

import bson
import click
import trio
from bson import Timestamp
from tests.fakes.observer import RecordingObserver

from bench.documents import DOCUMENTS, Make
from bench.figures import per_event_us, print_table
from mnc.capture.byte_budget import ByteBudget
from mnc.capture.demultiplex import demultiplex
from mnc.capture.route import Route
from mnc.encode.event import Encoder
from mnc.encode.headers import encode_headers
from mnc.encode.payloads import payload_writer
from mnc.encode.raw_events import RawEvents, Stamp
from mnc.model import ChangeEvent, EncodedEvent, Namespace, ResumeToken
from mnc.mongo.decode.decoding import decode_reply
from mnc.nats.connection.wire_format import encode_events
from mnc.position.model import Position
from mnc.runtime_tuning import collect_less_often

_EVENTS = 1000
_NAMESPACE = Namespace("bench", "orders")
_DIGITS = "826B243889{:08X}2B022C0100296E5A100498BCA2B642474D4A9FD50C06D8396E4A461E5F696400290004"
_PLACE = encode_headers([("Nats-Batch-Id", "x" * 22), ("Nats-Batch-Sequence", "500")])

_ENCODERS = {
    "event": Encoder(stream="bench"),
    "event, CloudEvents": Encoder(stream="bench", has_cloud_event_headers=True),
} | {
    payload: Encoder(
        stream="bench",
        write=payload_writer(payload, stream="bench"),
        has_cloud_event_headers=True,
    )
    for payload in ("document", "debezium")
}


@click.command()
@click.option("--rounds", default=100, show_default=True, help="The number of rounds.")
def main(*, rounds: int) -> None:
    """Print the CPU of each step."""
    collect_less_often()
    for kind, make in DOCUMENTS.items():
        print_table(
            f"CPU an event in µs, {kind} documents, one thread, no servers",
            ("part", *_ENCODERS),
            _measure(_reply(make), rounds),
        )


def _measure(reply: bytes, rounds: int) -> Sequence[Sequence[str]]:
    """Return a row for each step, and their sums."""
    shortest_s: defaultdict[tuple[str, str], float] = defaultdict(lambda: math.inf)
    payload = ""

    @contextmanager
    def measured(part: str) -> Iterator[None]:
        began_at = time.process_time()
        yield
        spent_s = time.process_time() - began_at
        shortest_s[part, payload] = min(shortest_s[part, payload], spent_s)

    async def go_through() -> None:
        nonlocal payload
        budget = ByteBudget(2**30)
        for payload, encoder in rounds * [*_ENCODERS.items()]:  # noqa: B007 - for `measured`
            with measured("split the reply"):
                changes = decode_reply(reply).events
            with measured("encode JSON, subject, message id"):
                encoded = demultiplex(
                    changes,
                    frontiers={_NAMESPACE: ResumeToken("00")},
                    operations=lambda _: ("insert",),
                    encode=partial(_encode, encoder),
                    encode_run=partial(_encode_run, encoder),
                )[_NAMESPACE].events
            with measured("pass the byte budget"):
                route = Route(
                    namespace=_NAMESPACE,
                    reached=Position(token=ResumeToken("00")),
                    account=budget.open_account(),
                    lifecycle=(observer := RecordingObserver()).lifecycle,
                    observer=observer,
                )
                await route.deliver(encoded)
                events = await route.take(max_events=_EVENTS, max_bytes=2**30)
                route.free(events)
            with measured("write messages"):
                for messages in encode_events(events, [_PLACE] * len(events)):
                    b"".join(messages)

    trio.run(go_through)
    parts = dict.fromkeys(part for part, _ in shortest_s)
    rows = [(part, *(_us(shortest_s[part, payload]) for payload in _ENCODERS)) for part in parts]
    sums = [sum(shortest_s[part, payload] for part in parts) for payload in _ENCODERS]
    return [*rows, ("together", *map(_us, sums))]


def _encode(encoder: Encoder, change: ChangeEvent, namespace: Namespace) -> EncodedEvent:
    return encoder.encode(change, namespace.collection)


def _encode_run(
    encoder: Encoder,
    run: RawEvents,
    indexes: Sequence[int],
    namespace: Namespace,
    stamp: Stamp | None,
) -> Iterator[EncodedEvent | None]:
    return encoder.encode_run(run, indexes, namespace.collection, stamp)


def _us(spent_s: float) -> str:
    return f"{per_event_us(spent_s, _EVENTS):.1f}"


def _reply(make: Make) -> bytes:
    """Return MongoDB's reply after a thousand inserts."""
    cursor = {
        "nextBatch": [_insert(number, make(number)) for number in range(_EVENTS)],
        "postBatchResumeToken": {"_data": _DIGITS.format(_EVENTS)},
        "id": 1,
        "ns": "bench.$cmd.aggregate",
    }
    return bson.encode({"cursor": cursor, "ok": 1.0})


def _insert(number: int, document: Mapping[str, object]) -> Mapping[str, object]:
    return {
        "_id": {"_data": _DIGITS.format(number)},
        "operationType": "insert",
        "clusterTime": Timestamp(1_797_535_881, number + 1),
        "wallTime": datetime(2026, 12, 17, 19, 31, 21, tzinfo=UTC),
        "fullDocument": document,
        "ns": {"db": _NAMESPACE.database, "coll": _NAMESPACE.collection},
        "documentKey": {"_id": document["_id"]},
    }


if __name__ == "__main__":
    main()
