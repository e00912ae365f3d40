"""A change of tenant is one update for a reader of all tenants, in each of the clients."""

import nats
import pytest
from mnc_client import changes
from tests.conformance.harness import consume
from tests.conformance.services import serve
from tests.conformance.streams import LinkedStream
from tests.support.asyncio_loop import run_asyncio
from tests.support.waiting import wait_until

__all__ = ["consume", "serve"]


@pytest.fixture
def stream(start_own_nats, deploy):
    """Give a document its first tenant, and then another one."""
    stream = LinkedStream(
        start_own_nats,
        deploy,
        NATS_SUBJECT="{stream}.{collection}.{tenant:org}.{partition:2}.{operation}.{id}",
        MONGO_FULL_DOCUMENT="required",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="required",
    )
    images = {"changeStreamPreAndPostImages": {"enabled": True}}
    stream.deployment.db.create_collection("users", **images)
    stream.users.insert_one({"_id": 1})
    for org in ("acme", "globex"):
        stream.users.update_one({"_id": 1}, {"$set": {"org": org}})
    stream.users.delete_one({"_id": 1})
    wait_until(lambda: len(stream.events()) == 8, what="the events")
    return stream


def test_only_a_tenants_follower_gets_a_delete_for_a_document_that_has_left(stream, consume, serve):
    whole = ["insert", "update", "update", "delete"]
    for subject, operations in [
        ("", whole),
        ("cs.users.*.*.delete.*", ["delete"]),
        ("cs.users.acme.>", ["update", "delete"]),
    ]:
        options = {"subject": subject, "collectionEvents": "acme" in subject}
        followers = consume(stream.nats, user="admin", collection="users", **options)
        followers.run().expect("operation", operations).kill()
    for each in serve(stream.nats, user="admin", concurrency=4).expect([1] * 4):
        assert [it["operation"] for it in each.steps("handled")] == whole
        assert [it["previous_document"] for it in each.steps("handled")][1:3] == [
            {"_id": 1},
            {"_id": 1, "org": "acme"},
        ]


def test_a_gap_is_reported_before_a_skipped_message_and_not_because_of_one(stream):
    """The Postgres sink calls its table incomplete after a gap."""

    async def gaps():
        async with await nats.connect(stream.nats.url) as client:
            async for batch, _ in changes(client.jetstream(), "cs", "users"):
                return [(it.action, it.follows_gap) for it in batch]
        return None

    rest = [("upsert", False), ("upsert", False), ("delete", False)]
    assert run_asyncio(gaps()) == [("upsert", False), *rest]
    stream.ask("STREAM.PURGE.cs", {"filter": "cs.users.*.*.insert.*"})
    assert run_asyncio(gaps()) == [("none", True), *rest]
