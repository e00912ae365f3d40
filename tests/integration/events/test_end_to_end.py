"""A change's whole path: from MongoDB through `mnc` and NATS to a worker's handler."""

import asyncio
from collections import defaultdict

import nats
import pytest
from mnc_client import work

_DOCUMENTS = 20


@pytest.mark.sample
def test_a_worker_gets_each_documents_changes_in_order_after_a_connector_crash(deploy):
    """The handler fails once for one replace, and that document's delete waits for the retry."""
    deployment = deploy(collections=["users"])
    connector, users = deployment.start_ready(), deployment.db["users"]
    users.insert_many({"_id": it} for it in range(_DOCUMENTS))
    connector.kill()
    for it in range(_DOCUMENTS):
        users.replace_one({"_id": it}, {"city": "Paris"})
    users.delete_many({})
    deployment.start_ready()
    handled, stop = defaultdict(list), asyncio.Event()

    async def handle(change):
        if (change.id, change.operation, change.attempt) == (7, "replace", 1):
            raise ConnectionError
        handled[change.id].append(change.operation)
        if sum(map(len, handled.values())) == 3 * _DOCUMENTS:
            stop.set()

    async def main():
        async with await nats.connect(deployment.nats_url) as client, asyncio.timeout(60):
            names = deployment.stream, "users", "mailer"
            await work(client.jetstream(), *names, handle, concurrency=4, stop=stop)

    asyncio.run(main())
    assert handled == {it: ["insert", "replace", "delete"] for it in range(_DOCUMENTS)}
