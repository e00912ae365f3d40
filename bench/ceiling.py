"""Measure how fast the servers alone move a backlog, which no connector on their machine can beat.

    python -m bench.ceiling [--events 30000] [--documents "10 KB"] [--rounds 3]

One thread only reads the change stream, as for the raw rate of `bench.drain`. Another one sends the
same events as ready-made bytes, in chains such as mnc sends to a single server. They run alone, and
then at the same time: that is a connector which needs no time to make messages of events.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from os import getpid
from statistics import median

import bson
import click
from bson.timestamp import Timestamp
from tests.support.jetstream import ask_jetstream

from bench.backlog import insert, now, read_raw
from bench.documents import DOCUMENTS
from bench.figures import per_event_us, print_table
from bench.processes import CpuMeter
from bench.servers import STREAM, Servers, fresh_servers
from mnc.capture.route import first_within
from mnc.encode.event import Encoder
from mnc.model import EncodedEvent
from mnc.mongo.decode.decoding import Events
from mnc.mongo.decode.raw_documents import RAW
from mnc.nats.connection.wire_format import encode_events, encode_request
from mnc.nats.writers import MAX_BATCH_BYTES, MAX_BATCH_EVENTS

_COLLECTION = "c0"
_INBOX = "answers"
_COLUMNS = ("events /s", "of reading", "CPU us: client", "mongod", "nats-server")


@click.command()
@click.option("--events", default=30_000, show_default=True, help="Events in the backlog.")
@click.option("--documents", type=click.Choice(list(DOCUMENTS)), default="10 KB", show_default=True)
@click.option("--rounds", default=3, show_default=True, help="The number of rounds.")
def main(*, events: int, documents: str, rounds: int) -> None:
    """Print how fast a backlog is only read, only stored, and both."""
    with fresh_servers() as servers:
        start = now(servers.database)
        insert(servers.database, [_COLLECTION], events, make=DOCUMENTS[documents])
        compare(servers, start, events=events, rounds=rounds)


def compare(servers: Servers, start: Timestamp, *, events: int, rounds: int) -> None:
    """Print the medians for the backlog that begins at `start`."""
    read = partial(read_raw, servers.database, start, [_COLLECTION], events)
    chains = list(_chains(_encoded(servers, start, events)))
    store = partial(_store, servers.nats_server.port, chains)
    ways: dict[str, Sequence[Callable[[], object]]] = {
        "reading": [read],
        "storing": [store],
        "both": [read, store],
    }
    measured = [[_measure(servers, it, events) for it in ways.values()] for _ in range(rounds)]
    medians = [list(map(median, zip(*way, strict=True))) for way in zip(*measured, strict=True)]
    raw_per_s = medians[0][0]
    rows = [
        (name, f"{per_s:,.0f}", f"{per_s / raw_per_s:.2f}", *(f"{it:.1f}" for it in cpu_us))
        for name, (per_s, *cpu_us) in zip(ways, medians, strict=True)
    ]
    print_table(f"{events:,} events without a connector", ("", *_COLUMNS), rows)


def _encoded(servers: Servers, start: Timestamp, events: int) -> list[EncodedEvent]:
    collection = servers.database.get_collection(_COLLECTION, codec_options=RAW)
    with collection.watch(start_at_operation_time=start) as changes:
        raws = [bson.encode(change) for change in islice(changes, events)]
    encoder = Encoder(stream=STREAM)
    return [encoder.encode(change, _COLLECTION) for change in Events.of(raws)]


def _chains(events: Sequence[EncodedEvent]) -> Iterator[bytes]:
    """Yield chains whose last message is answered, as a marker is."""
    while events:
        chain, _ = first_within(events[:MAX_BATCH_EVENTS], max_bytes=MAX_BATCH_BYTES)
        events = events[len(chain) :]
        links = ["", *(f"Nats-Expected-Last-Msg-Id: {event.message_id}\r\n" for event in chain)]
        last = {"Nats-Expected-Last-Msg-Id": chain[-1].message_id}
        marker = encode_request(f"{STREAM}.marker.of.chain", b"", last, inbox=_INBOX)
        yield b"".join([*map(b"".join, encode_events(chain, links)), marker])


def _store(port: int, chains: Sequence[bytes]) -> None:
    with socket.create_connection(("127.0.0.1", port)) as client, client.makefile("rb") as lines:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.sendall(f'CONNECT {{"verbose":false,"headers":true}}\r\nSUB {_INBOX} 1\r\n'.encode())
        for chain in chains:
            client.sendall(chain)
            answer = next(line for line in lines if line.startswith(b"{"))
            if b'"error"' in answer:
                raise RuntimeError(f"JetStream refuses a chain: {answer.decode()}")


def _measure(
    servers: Servers, tasks: Sequence[Callable[[], object]], events: int
) -> Sequence[float]:
    """Run tasks at the same time on an empty stream; return the rate and each process's CPU."""
    ask_jetstream(servers.nats_server.url, f"STREAM.DELETE.{STREAM}")
    servers.create_stream()
    meter = CpuMeter(
        {"client": [getpid()], "mongod": [servers.mongod.pid], "nats": [servers.nats_server.pid]}
    )
    began_at = time.perf_counter()
    with ThreadPoolExecutor() as threads:
        for running in [threads.submit(task) for task in tasks]:
            running.result()
    per_s = events / (time.perf_counter() - began_at)
    return per_s, *(per_event_us(spent_s, events) for spent_s in meter.spent_s().values())


if __name__ == "__main__":
    main()
