"""The Python client behind the protocol that `harness.py` describes."""

import asyncio
import json
import sys

import mnc_client
import nats

_ERRORS = {
    mnc_client.HistoryIncompleteError: "history_incomplete",
    mnc_client.ChangesLostError: "changes_lost",
    mnc_client.PermissionDeniedError: "permission_denied",
    mnc_client.DamagedPayloadError: "damaged_payload",
    mnc_client.NoDocumentError: "no_document",
    Exception: "other",
}
_FIELDS = ("operation", "action", "key", "id", "document", "sequence")


def describe_change(change):
    return {name: getattr(change, name) for name in _FIELDS} | {"key": change.key or None}


def describe_message(message):
    return {"subject": message.subject, "sequence": message.metadata.sequence.stream}


def report(**fields):
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


async def main(
    *, url, stream, subject, collection, position, complete, unreadable, inbox, creds, **flags
):
    connection = await nats.connect(
        url,
        max_reconnect_attempts=-1,
        reconnect_time_wait=0.1,
        inbox_prefix=inbox,
        user_credentials=creds or None,
    )
    jetstream = connection.jetstream()
    try:
        if collection:
            describe = describe_change
            batches = mnc_client.changes(
                jetstream,
                stream,
                collection,
                position,
                complete=complete,
                from_now=flags["fromNow"],
                subject=subject or None,
                collection_events=flags.get("collectionEvents"),
                raise_unreadable=not unreadable,
            )
        else:
            describe = describe_message
            batches = mnc_client.follow(
                jetstream, stream, subject, position, complete=complete, from_now=flags["fromNow"]
            )
        while True:
            await asyncio.to_thread(sys.stdin.readline)
            items, position = await anext(batches)
            for change in items if flags["nak"] else ():
                await change.message.nak()
            report(items=[*map(describe, items)], position=position)
    except Exception as error:  # noqa: BLE001 - the test judges it
        kind = next(name for cls, name in _ERRORS.items() if isinstance(error, cls))
        report(error=kind, message=str(error))
    await connection.close()


asyncio.run(main(**json.loads(sys.argv[1])))
