"""The Python worker behind the protocol that `services.py` describes."""

import asyncio
import json
import os
import signal
import sys
import time
from pathlib import Path

import mnc_client
import nats

_FIELDS = (
    *("operation", "action", "key", "sequence", "event_id", "attempt", "document"),
    *("previous_document", "updated_fields", "removed_fields"),
)


def report(step, change):
    fields = {name: getattr(change, name) for name in _FIELDS}
    os.write(1, json.dumps({"step": step, "pid": os.getpid(), **fields}).encode() + b"\n")


def handle(change):
    """Block, as a handler with a synchronous library does."""
    document = change.document or {}
    report("began", change)
    while "gate" in document and not Path(document["gate"]).exists():
        time.sleep(0.02)
    if change.attempt <= document.get("failures", 0):
        raise RuntimeError("the mail server is down")
    report("handled", change)


async def give_up(change, _):
    if (change.document or {}).get("unskippable"):
        raise RuntimeError("the dead letter was not stored")
    report("skipped", change)


async def main(options):
    client = await nats.connect(options["url"], max_reconnect_attempts=-1, reconnect_time_wait=0.1)
    jetstream, stop = client.jetstream(), asyncio.Event()
    if options["decodes"]:
        async for message in (await jetstream.subscribe(">", stream="cs")).messages:
            report("handled", await mnc_client.decode(jetstream, message))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await mnc_client.work(
        jetstream,
        "cs",
        options["collection"],
        options["name"],
        handle,
        stop=stop,
        from_now=options["fromNow"],
        start_sequence=options["startSequence"],
        retry_delay_s=options["retryDelayMs"] / 1000,
        max_attempts=options["maxAttempts"],
        on_give_up=give_up if options["skips"] else None,
        accept_unreadable=options["acceptUnreadable"],
        ack_wait_s=options["ackWaitMs"] / 1000,
    )
    await client.close()


asyncio.run(main(json.loads(sys.argv[1])))
