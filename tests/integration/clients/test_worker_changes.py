"""A handler gets the changes that it has selected, with what it needs to act on them."""

import json
import time
from datetime import UTC, datetime
from functools import partial
from uuid import UUID

import pytest
from bson import Binary, Decimal128, ObjectId, json_util
from tests.conformance.services import (
    serve,
    start_stream,
    unlinked,
    worker_permissions,
)
from tests.conformance.streams import LinkedStream
from tests.support.jetstream import publish_message

__all__ = [
    "serve",
    "start_stream",
    "unlinked",
]

_IN_UTC = json_util.DEFAULT_JSON_OPTIONS.with_options(tz_aware=True)


@pytest.mark.parametrize(
    "settings",
    [{}, {"NATS_SUBJECT": "{stream}.v2.{operation}.{collection}", "NATS_PAYLOAD": "document"}],
    ids=["defaults", "custom messages"],
)
def test_a_worker_handles_several_collections_including_new_ones_that_match_its_globs(
    settings, start_own_nats, deploy, serve
):
    """A worker (a consumer built on the client library) accepts a list of names and globs."""
    users = {"worker": worker_permissions(has_several_collections=True)}
    tenant = f"tenant{ObjectId()}"
    watched = f"users,orders,idle,{tenant}_*.orders"
    stream = LinkedStream(
        start_own_nats, deploy, users, MONGO_WATCH_COLLECTIONS=watched, **settings
    )
    stream.insert([1])
    stream.insert([2], "orders")
    named = serve(stream.nats, collection=["users", "orders"], operations=["insert"])
    globs = ["us?rs", f"{tenant}_*.orders", f"!{tenant}_test.*"]
    globbed = serve(stream.nats, suffix="_all", collection=globs, concurrency=4).expect([1])
    client, home = stream.users.database.client, stream.users.database.name
    for number, name in enumerate(["test", "acme"], 3):
        client[f"{tenant}_{name}"].orders.insert_one({"_id": number})
    stream.users.delete_one({"_id": 1})
    stream.users.insert_one({"_id": 5})
    named.expect([1, 2, 5]).reach("handled", key="2", database=home, collection="orders")
    globbed.expect([1, 1, 4, 5]).reach("handled", database=f"{tenant}_acme", collection="orders")
    assert not any("missed" in it.log for it in [*named.stop(), *globbed.stop()])
    for name in ("test", "acme"):
        client.drop_database(f"{tenant}_{name}")


def test_a_worker_with_a_list_of_collections_names_the_remedy_after_their_subjects_change(
    start_own_nats, deploy, serve
):
    """A worker for several collections exits and suggests a command when NATS_SUBJECT changes.

    The worker's subject filters match no new event. After `mnc workers repartition`, it gets the
    change that was left under the old subjects, and the one under the new subjects.
    """
    users = {"worker": worker_permissions(has_several_collections=True)}
    stream = LinkedStream(start_own_nats, deploy, users)
    start_worker = partial(serve, stream.nats, collection=["users", "orders"])
    stream.insert([1])
    start_worker().expect([1]).stop()
    stream.insert([2])
    assert stream.connector.terminate() == 0
    subject = "{stream}.{operation}.{collection}.{id}"
    stream.connector = stream.deployment.start_ready(NATS_SUBJECT=subject)
    stream.insert([3])
    advice = "NATS_SUBJECT has changed.*`mnc workers repartition`"
    for each in start_worker().expect_exit(1, advice):
        result = stream.deployment.run("workers", "repartition", each.name, "--yes")
        assert "2 changes in 1 partition" in result.stdout, result.stderr
    start_worker().expect([2, 3])


def test_a_glob_matches_collection_names_that_contain_a_dot(unlinked, serve):
    """A worker (a consumer built on the client library) can select its collections by a glob.

    If a collection's name contains a dot, its subjects also include the database, even the default
    one. The glob must match despite that prefix.
    """
    for number, name in enumerate(["logs.old", "users.old"]):
        event = {"operationType": "delete", "ns": {"db": "test", "coll": name}}
        subject = f"cs.test%2E{name.replace('.', '%2E')}.delete.{number}"
        payload = json.dumps(event | {"documentKey": {"_id": number}}).encode()
        publish_message(unlinked.nats.url, subject, payload)
    serve(unlinked.nats, user="admin", collection=["*", "!logs*"]).expect([1])


def test_a_misspelt_operation_is_rejected(unlinked, serve):
    """A worker with the filter `operations=["isnert"]` exits instead of skipping every change."""
    serve(unlinked.nats, operations=["isnert"]).expect_exit(1, "isnert.* is not an operation")


@pytest.mark.parametrize("payload", ["event", "canonical", "document", "debezium"])
def test_a_change_exposes_its_database_collection_time_and_bson_values(
    payload, start_stream, serve
):
    """The client libraries provide these fields on the change that a worker's handler receives."""
    stream, began_ms = start_stream(NATS_PAYLOAD=payload), time.time() * 1000
    day = datetime(2024, 3, 1, 12, 30, 0, 250_000, UTC)
    compound = {"tenant": ObjectId(), "key": [1, "a.b", None], "day": day}
    ids = [ObjectId(), "42", 2**60 + 1, 1.5, Binary.from_uuid(UUID(int=7)), day, compound]
    fields = {"at": day, "large": 2**60 + 1, "price": Decimal128("12.50"), "to": ObjectId()}
    stream.insert(ids, **fields)
    for each in ids:
        stream.users.delete_one({"_id": each})
    services = serve(stream.nats, bson=True).wait(lambda it: len(it.handled()) == 14, "all")
    for each in services:
        steps = json_util.loads(json.dumps(each.steps("handled")), json_options=_IN_UTC)
        assert [it["bson_id"] for it in steps] == ids * 2, each.name
        assert [it["bson_document"]["_id"] for it in steps[:7]] == ids, each.name
        assert payload == "document" or steps[0]["bson_document"] == {"_id": ids[0], **fields}
        sources = {(it["database"], it["collection"]) for it in steps}
        assert sources == {(stream.users.database.name, "users")}, each.name
        assert all(began_ms - 1000 <= it["time_ms"] <= time.time() * 1000 for it in steps)


def test_a_change_keeps_its_change_id_when_a_rewind_republishes_it(start_stream, serve):
    """Applications use `change_id` as an idempotency key, so `mnc rewind` must not alter it."""
    stream = start_stream()
    began = datetime.now(UTC).strftime("%FT%TZ")
    stream.insert([1, 2])
    stream.deployment.run("rewind", "users", "--to", began)
    for each in serve(stream.nats).expect([1, 2, 1, 2]):
        ids = [it["change_id"] for it in each.steps("handled")]
        assert (len(each.handled()), len(set(ids)), ids[:2]) == (4, 2, ids[2:]), each.name


def test_a_handler_can_distinguish_a_real_delete_from_a_document_that_stopped_matching(
    unlinked, serve
):
    """`mnc` publishes a delete when an update makes a document stop matching MONGO_QUERY.

    The client libraries set `unmatched` on such a change, because the document still exists.
    """
    event = json.dumps({"operationType": "delete", "documentKey": {"_id": 1}}).encode()
    for headers in ({"Mnc-Unmatched": "true"}, None):
        publish_message(unlinked.nats.url, "cs.users.delete.1", event, headers)
    for each in serve(unlinked.nats).expect([1, 1]):
        assert [it["unmatched"] for it in each.steps("handled", action="delete")] == [True, False]


def test_a_worker_handles_the_messages_of_an_outbox(start_stream, serve):
    """Messages from a transactional outbox reach the application's handler like other changes."""
    stream = start_stream(
        MONGO_WATCH_OPERATIONS="insert",
        NATS_SUBJECT="{stream}.{collection}.{field:to}",
        NATS_PAYLOAD="field:body",
    )
    large = {"text": "x" * 1_200_000}
    for number, body in enumerate([{"order": 7}, "paid", [1], large, {}]):
        stream.insert([number], to="billing", body=body)
    for each in serve(stream.nats, batchSize=10).expect(range(5)):
        bodies = [
            it["payload"] if it["document"] is None else it["document"]
            for it in each.steps("handled")
        ]
        assert bodies == [{"order": 7}, "paid", "[1]", large, {}], each.name


def test_a_worker_can_wait_for_its_stream_to_be_created_and_reports_its_state(unlinked, serve):
    """A worker (a consumer built on the client library) may start before mnc creates the stream.

    Even with `fromNow`, which skips existing events, the worker must get the changes published
    between the stream's creation and the moment that the worker notices it.
    """
    unlinked.ask("STREAM.DELETE.cs")
    serve(unlinked.nats).expect_exit(1, r"(?si)has ended.*wait_?for_?stream")
    services = serve(unlinked.nats, waitForStream=True, fromNow=True)
    assert not any("running" in it.log for it in services.reach_log("waiting for the stream cs"))
    unlinked.create()
    unlinked.insert([1])
    services.expect([1]).reach_log("phase: running")
    unlinked.nats.stop()
    services.reach_log("phase: disconnected")
    unlinked.restart_nats()
    services.reach_log("(?s)phase: disconnected.*phase: running").stop()
