"""Simulate the tokens and messages that the predecessor of `mnc` leaves behind.

For each event in turn, it publishes the event, waits for the acknowledgement, and inserts the
event's token. That is how the Go connectors work from which `mnc migrate` takes over.
"""

from typing import Any

import nats
from bson import json_util
from pymongo.collection import Collection
from tests.support.asyncio_loop import run_asyncio

Document = dict[str, Any]

_RELAXED = json_util.JSONOptions(json_mode=json_util.JSONMode.RELAXED)


def of_collections(stream):
    """Return the subject scheme of a connector that publishes all collections to `stream`."""

    def subject(change):
        key = change["documentKey"]["_id"]
        return f"{stream}.{change['ns']['coll']}.{change['operationType']}.{key}"

    return subject


def of_one_collection(stream):
    """Return the subject scheme of a connector that has one stream per collection."""
    return lambda change: f"{stream}.{change['operationType']}"


class EarlierConnector:
    """Watches a database or a collection from its last token on, or from `since`."""

    def __init__(self, watched, *, collections, tokens, nats_url, subject):
        self._watched = watched
        self._pipeline = [{"$match": {"ns.coll": {"$in": list(collections)}}}]
        self._tokens = tokens
        self._nats_url = nats_url
        self._subject = subject
        self._since = watched.database.client if isinstance(watched, Collection) else watched.client
        self._start = {
            "start_at_operation_time": self._since.admin.command("ping")["operationTime"]
        }

    def publish(self, events, *, unsaved=0, unpublished=0):
        """Publish the next `events`, the last `unsaved` of them without storing their tokens.

        Then store the tokens of `unpublished` further events without publishing them, as such a
        connector does when its NATS connection is closed.
        """
        changes = self._next(events + unpublished)
        run_asyncio(self._send(changes[:events]))
        saved = changes[: events - unsaved] + changes[events:]
        for change in saved:
            self._tokens.insert_one({"value": change["_id"]["_data"]})

    def _next(self, count):
        last = self._tokens.find_one(sort=[("_id", -1)])
        start = self._start if last is None else {"resume_after": {"_data": last["value"]}}
        with self._watched.watch(self._pipeline, full_document="updateLookup", **start) as stream:
            return [next(stream) for _ in range(count)]

    async def _send(self, changes):
        client = await nats.connect(self._nats_url)
        try:
            jetstream = client.jetstream()
            for change in changes:
                await jetstream.publish(
                    self._subject(change),
                    json_util.dumps(change, json_options=_RELAXED).encode(),
                    headers={"Nats-Msg-Id": change["_id"]["_data"]},
                )
        finally:
            await client.close()
