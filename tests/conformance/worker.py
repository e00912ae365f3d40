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
    *("database", "collection", "change_id", "unmatched"),
)
options = json.loads(sys.argv[1])


def report(step, change, batch=1):
    if options.get("stores"):
        change = mnc_client.restore_change(change.to_json())
    fields = {name: getattr(change, name) for name in _FIELDS}
    fields |= {"batch": batch, "time_ms": change.time and round(change.time.timestamp() * 1000)}
    if not change.document:
        fields["payload"] = change.payload.decode(errors="replace")
    if options["bson"]:
        from bson.json_util import CANONICAL_JSON_OPTIONS, dumps  # noqa: PLC0415

        typed = {"bson_id": change.bson_id, "bson_document": change.bson_document}
        fields |= json.loads(dumps(typed, json_options=CANONICAL_JSON_OPTIONS))
    os.write(1, json.dumps({"step": step, "pid": os.getpid(), **fields}).encode() + b"\n")


def handle(argument):
    """Block, as a handler with a synchronous library does."""
    changes = argument if options["batchSize"] else [argument]
    for change in changes:
        document = change.document or {}
        if change.operation == "snapshotEnd" and "endGate" in options:
            document = {"gate": options["endGate"]}
        report("began", change, len(changes))
        while "gate" in document and not Path(document["gate"]).exists():
            time.sleep(0.02)
        time.sleep(document.get("takesMs", 0) / 1000)
        if document.get("kills"):
            os.kill(os.getpid(), signal.SIGKILL)
        if "limit" in document and Path(document["limit"]).exists():
            raise mnc_client.RateLimitError(retry_after_s=document.get("retryAfterMs", 0) / 1000)
        if document.get("invalid"):
            raise mnc_client.PermanentError("the address is missing")
        is_down = "outage" in document and Path(document["outage"]).exists()
        if options["broken"] or is_down or change.attempt <= document.get("failures", 0):
            raise RuntimeError("the mail server is down")
    for change in changes:
        report("handled", change, len(changes))


def refuse(loss):
    raise loss


def show_phases(state, shown=""):
    if state.phase != shown:
        os.write(2, f"phase: {state.phase}\n".encode())
    asyncio.get_running_loop().call_later(0.1, show_phases, state, state.phase)


async def give_up(change, _):
    if (change.document or {}).get("unskippable"):
        raise RuntimeError("the dead letter was not stored")
    report("skipped", change)


async def main():
    client = await nats.connect(options["url"], max_reconnect_attempts=-1, reconnect_time_wait=0.1)
    jetstream, stop = client.jetstream(), asyncio.Event()
    if options["decodes"]:
        async for message in (await jetstream.subscribe(">", stream="cs")).messages:
            report("handled", await mnc_client.decode(jetstream, message))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    os.write(2, f"started: {os.getpid()}\n".encode())
    show_phases(state := mnc_client.WorkerState())
    await mnc_client.work(
        jetstream,
        "cs",
        options["collection"],
        options["name"],
        handle,
        stop=stop,
        state=state,
        operations=options["operations"],
        wait_for_stream=options["waitForStream"],
        concurrency=options["concurrency"],
        **({"order_by": lambda it: it.document["order"]} if "orders" in options else {}),
        batch_size=options["batchSize"],
        window=options["window"],
        timeout_s=options["timeoutMs"] / 1000,
        on_lost=refuse if options["stopsIfLost"] else None,
        from_now=options["fromNow"],
        start_sequence=options["startSequence"],
        retry_delay_s=options["retryDelayMs"] / 1000,
        max_attempts=options["maxAttempts"],
        on_give_up=give_up if options["skips"] else None,
        accept_unreadable=options["acceptUnreadable"],
        ack_wait_s=options["ackWaitMs"] / 1000,
    )
    await client.close()


asyncio.run(main())
