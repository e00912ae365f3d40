"""The least that a connector on trio does, for comparison.

    python -m bench.naive_trio    (with the settings of `mnc serve` in the environment)

It waits for changes in a thread, publishes each with NATS's plain protocol, and waits for the
acknowledgement. It promises nothing, and stores no token. `bench.latency` compares mnc with it.
"""

from __future__ import annotations

import signal
from typing import Any
from urllib.parse import urlsplit

import bson
import click
import trio
from bson import json_util
from pymongo import MongoClient
from tests.support.jetstream import ask_jetstream

_AWAIT_MS = 1000


@click.command()
@click.option("--uri", envvar="MONGO_URI", required=True, help="MongoDB, with a database.")
@click.option("--collection", envvar="MONGO_WATCH_COLLECTIONS", required=True, help="Its name.")
@click.option("--nats-url", envvar="NATS_SERVER_URL", required=True, help="The NATS server.")
@click.option("--stream", envvar="NATS_STREAM_NAME", required=True, help="The stream.")
def main(uri: str, collection: str, nats_url: str, stream: str) -> None:
    """Publish events one by one."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    trio.run(_run, uri, collection, nats_url, stream)


async def _run(uri: str, name: str, url: str, stream: str) -> None:
    ask_jetstream(url, f"STREAM.CREATE.{stream}", {"name": stream, "subjects": [f"{stream}.>"]})
    database = MongoClient[dict[str, Any]](uri).get_default_database()
    pipeline = [
        {"$changeStream": {"fullDocument": "updateLookup"}},
        {"$match": {"ns.coll": name}},
    ]
    begun = database.command({"aggregate": 1, "pipeline": pipeline, "cursor": {}})
    more = {
        "getMore": bson.Int64(begun["cursor"]["id"]),
        "collection": "$cmd.aggregate",
        "maxTimeMS": _AWAIT_MS,
    }
    nats = await trio.open_tcp_stream(urlsplit(url).hostname or "", urlsplit(url).port or 4222)
    await nats.receive_some()
    await nats.send_all(b'CONNECT {"verbose":false,"headers":true}\r\nSUB answers 1\r\n')
    click.echo("ready")
    while True:
        reply = await trio.to_thread.run_sync(database.command, more)
        for change in reply["cursor"]["nextBatch"]:
            payload = json_util.dumps(change, json_options=json_util.RELAXED_JSON_OPTIONS).encode()
            headers = f"NATS/1.0\r\nNats-Msg-Id: {change['_id']['_data']}\r\n\r\n".encode()
            subject = f"{stream}.{name}.{change['operationType']}.{change['documentKey']['_id']}"
            sizes = f"{len(headers)} {len(headers) + len(payload)}"
            await nats.send_all(
                f"HPUB {subject} answers {sizes}\r\n".encode() + headers + payload + b"\r\n"
            )
            while b'"seq"' not in await nats.receive_some():
                pass


if __name__ == "__main__":
    main()
