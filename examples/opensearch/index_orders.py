"""Keep the OpenSearch index `orders` equal to its collection, with each customer's current name.

Collections aren't ordered among each other, so an order can arrive before its customer, or after
a later change of the name. The join therefore runs in both directions: a changed order looks up
its name in the index `customer_names`, and a changed customer corrects its orders. One worker
handles both collections, one batch at a time, so that these two steps never overlap.

All state is in OpenSearch, and every step is idempotent. After an error or a crash, the worker
simply repeats the batch. docs/search-index.md has the setup.
"""

import asyncio
import logging
import os
import signal
import sys
from base64 import b64decode
from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from itertools import islice
from typing import Any
from uuid import UUID

import nats
from mnc_client import Change, RateLimitError, describe, to_token, work
from nats.js import JetStreamContext
from opensearchpy import OpenSearch, TransportError, helpers

Json = dict[str, Any]

STREAM = os.environ.get("NATS_STREAM_NAME", "cs")
ORDERS, NAMES = "orders", "customer_names"
INDEX_OF = {"orders": ORDERS, "customers": NAMES}
BATCH_SIZE = 500
EVERYTHING: Json = {"match_all": {}}
INVALID_DOCUMENT = {"mapper_parsing_exception", "illegal_argument_exception"}
"""Errors that no retry can fix. The status 400 doesn't prove that: a closed index has it too."""

log = logging.getLogger("index_orders")
# OpenSearch waits a minute for a missing shard. A write that the client abandons sooner could be
# applied after newer ones.
search = OpenSearch(os.environ.get("OPENSEARCH_URL", "http://127.0.0.1:9200"), timeout=120)


def handle(changes: Sequence[Change]) -> None:
    """Apply a batch. A plain `def` runs in a thread, so the blocking client is safe here."""
    try:
        apply(changes)
    except TransportError as error:
        if error.status_code == HTTPStatus.TOO_MANY_REQUESTS:
            raise RateLimitError(f"OpenSearch is overloaded: {error.error}") from error
        raise


def apply(changes: Sequence[Change]) -> None:
    first = changes[0]  # a drop or a snapshot boundary always comes alone
    index = INDEX_OF[first.collection]
    match first.action:
        case "clear":
            remove(index, EVERYTHING)
        case "snapshot_begin":  # storing a document replaces its entry, which clears the flag
            write(index, (update(hit, unconfirmed=True) for hit in find(index, EVERYTHING)))
        case "snapshot_end":
            remove(index, {"term": {"unconfirmed": True}})
        case _:
            if customers := latest(changes, "customers"):
                store_customers(customers)
            if orders := latest(changes, "orders"):
                store_orders(orders)


def latest(changes: Sequence[Change], collection: str) -> dict[str, Json | None]:
    """Return the last version of each document by its key, or None if it was deleted."""
    return {
        change.key: change.document
        for change in changes
        if change.collection == collection and change.action in {"upsert", "delete"}
    }


def store_customers(customers: dict[str, Json | None]) -> None:
    store(NAMES, {key: it and {"name": it.get("name")} for key, it in customers.items()})
    # Even if no name has changed: a previous attempt may have failed between these two steps.
    correct_names({"terms": {"customer_key": list(customers)}})


def store_orders(orders: dict[str, Json | None]) -> None:
    entries = {key: order and to_entry(key, order) for key, order in orders.items()}
    joined = [entry for entry in entries.values() if entry and "customer_key" in entry]
    for entry, name in zip(joined, look_up_names(joined), strict=True):
        entry["customer_name"] = name
    store(ORDERS, entries)


def to_entry(key: str, order: Json) -> Json:
    match customer_id := order.get("customerId"):
        case None:
            return {"order": to_plain(order)}
        case {"$binary": {"subType": "04"}}:
            customer_id = {"$uuid": to_plain(customer_id)}
    try:
        return {"order": to_plain(order), "customer_key": to_token(customer_id)}
    except TypeError as error:
        return rejected(ORDERS, key, f"customerId: {error}")


def to_plain(value: Any) -> Any:
    """Unwrap Extended JSON, because OpenSearch would take `{"$date": …}` for an object."""
    match value:
        case {"$oid": it} | {"$date": it} | {"$numberDecimal": it} | {"$numberLong": it}:
            return to_plain(it)
        case {"$binary": {"subType": "04", "base64": data}}:
            return str(UUID(bytes=b64decode(data)))
        case dict():
            return {name: to_plain(it) for name, it in value.items()}
        case list():
            return [to_plain(it) for it in value]
    return value


def look_up_names(entries: list[Json]) -> list[str | None]:
    """Return the name of each entry's customer. Unlike a search, `mget` needs no refresh."""
    if not entries:
        return []
    found = search.mget(index=NAMES, body={"ids": [it["customer_key"] for it in entries]})["docs"]
    if errors := {it["error"]["type"] for it in found if "error" in it}:
        raise RuntimeError(f"reading from {NAMES} failed: {errors}")
    return [it["_source"].get("name") if it["found"] else None for it in found]


def correct_names(query: Json) -> None:
    """Update the matching orders whose customer's name is out of date."""
    hits = find(ORDERS, query)
    while page := list(islice(hits, BATCH_SIZE)):
        names = look_up_names([hit["_source"] for hit in page])
        updates = (
            update(hit, customer_name=name)
            for hit, name in zip(page, names, strict=True)
            if hit["_source"]["customer_name"] != name
        )
        write(ORDERS, updates)


def remove(index: str, query: Json) -> None:
    write(index, ({"_op_type": "delete", "_id": hit["_id"]} for hit in find(index, query)))
    if index == NAMES:
        correct_names({"exists": {"field": "customer_key"}})


def find(index: str, query: Json) -> Iterator[Json]:
    """Yield every match, after a refresh: a search would miss the latest writes otherwise."""
    if search.indices.refresh(index=index)["_shards"]["failed"]:
        raise RuntimeError(f"refreshing {index} failed on some shards")
    body = {"query": query, "_source": ["customer_key", "customer_name"]}
    yield from helpers.scan(search, body, index=index, allow_partial_search_results=False)


def store(index: str, entries: dict[str, Json | None]) -> None:
    """Replace whole entries, and delete those that are None."""
    actions = (
        {"_id": key, "_source": entry} if entry else {"_op_type": "delete", "_id": key}
        for key, entry in entries.items()
    )
    for key, error in write(index, actions, tolerated=INVALID_DOCUMENT).items():
        write(index, [{"_id": key, "_source": rejected(index, key, error["reason"])}])


def rejected(index: str, key: str, reason: str) -> Json:
    """Return the entry for an invalid document. Skipping it would keep its previous version."""
    log.error("%s: rejected %s; the field `error` of its entry has the reason", index, key)
    return {"error": reason}


def update(hit: Json, **fields: Any) -> Json:
    return {"_op_type": "update", "_id": hit["_id"], "doc": fields}


def write(index: str, actions: Iterable[Json], tolerated: Iterable[str] = ()) -> dict[str, Json]:
    """Send bulk requests. Return the errors of the `tolerated` types by key, and raise for others.

    A bulk request has the status 200 even if its items fail, so each item must be checked.
    """
    errors = {}
    for _, item in helpers.streaming_bulk(
        search,
        actions,
        index=index,
        require_alias=True,  # or a deleted index would come back, empty and without its mapping
        max_chunk_bytes=5_000_000,
        max_retries=3,  # sends only the items with the status 429 again
        raise_on_error=False,
    ):
        (result,) = item.values()
        if error := result.get("error"):  # deleting a missing entry is not an error
            if result["status"] == HTTPStatus.TOO_MANY_REQUESTS:
                raise RateLimitError(f"{index} is overloaded: {error['type']}")
            if error["type"] not in tolerated:
                raise RuntimeError(f"writing to {index} failed: {error['type']}")
            errors[result["_id"]] = error
    return errors


async def check_settings(js: JetStreamContext) -> None:
    """Exit if mnc's settings would leave the index wrong without any error."""
    for collection in INDEX_OF:
        publication = await describe(js, STREAM, collection)
        if omitted := publication.omitted_operations:
            sys.exit(f"{collection}: unset MONGO_WATCH_OPERATIONS, which omits {','.join(omitted)}")
        if collection == "orders" and publication.payload not in {"event", None}:
            sys.exit("orders: set NATS_PAYLOAD=event, because the join needs customerId's type")


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    urls = os.environ.get("NATS_SERVER_URL", "nats://127.0.0.1:4222").replace(",", " ").split()
    async with await nats.connect(urls, max_reconnect_attempts=-1) as client:
        js = client.jetstream()
        await check_settings(js)
        # No `concurrency`: an order could store the old name after its customer's correction.
        await work(js, STREAM, list(INDEX_OF), "search", handle, batch_size=BATCH_SIZE, stop=stop)


if __name__ == "__main__":
    logging.basicConfig()
    logging.getLogger("opensearch").setLevel(logging.ERROR)  # the worker logs each failure
    asyncio.run(main())
