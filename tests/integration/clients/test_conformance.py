"""The conformance suite: the Python, JavaScript and Go clients behave alike, on real servers.

Every scenario runs all three at once, as a NATS user with exactly the manual's permissions. In a
*linked* stream, each event has a header that refers to the collection's previous event. An
*unlinked* stream lacks that header, as when mnc publishes without atomic batches.
"""

import json
import re
import shutil
import subprocess
import tarfile
import time
import zipfile
from base64 import urlsafe_b64encode
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest
from bson import Binary, Int64, ObjectId
from tests.conformance.harness import (
    PAYLOAD_BUCKET,
    consume,
    manual_permissions,
    nats_config,
    store_payload,
)
from tests.conformance.streams import LinkedStream, UnlinkedStream
from tests.injection.faults import Throttle
from tests.injection.processes import freeze, thaw
from tests.injection.proxy import nats_url, threaded
from tests.support.consumers import CLIENT_PACKAGES, CLIENT_VERSION, copy_clients, run_tool
from tests.support.credentials import Operator
from tests.support.jetstream import (
    change_stream,
    create_stream,
    publish_message,
    read_messages,
)
from tests.support.manual import page_text, section
from tests.support.nats_cluster import NatsCluster
from tests.support.nats_reader import request
from tests.support.pulls import publish_exact_pull, recorded_pulls
from tests.support.servers import OLD_SERVERS
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.encode.document_id import encode_document_id

__all__ = [
    "consume",
]


_ROOT = Path(__file__).parents[3]
_OPERATIONS = "insert,update,replace,delete,drop,createIndexes,snapshotBegin,snapshotEnd"
_LARGE = "x" * 1_200_000
_FIRST_PULL_BYTES = 128 * 1024


@pytest.fixture
def linked(start_own_nats, deploy):
    return LinkedStream(start_own_nats, deploy)


@pytest.fixture
def unlinked(start_own_nats):
    return UnlinkedStream(start_own_nats)


@pytest.fixture(
    params=[
        pytest.param("linked", marks=pytest.mark.nats),
        pytest.param("unlinked", marks=[pytest.mark.nats, pytest.mark.nightly]),
    ]
)
def stream(request):
    return request.getfixturevalue(request.param)


# --- typed changes -------------------------------------------------------------------------------

_OID = "65f0c0ffee65f0c0ffee65f0"
_UUID = "550e8400-e29b-41d4-a716-446655440000"
_IDS = [
    *((text, text) for text in ("ann@example.com", "42", "", _OID, "é =3A%")),
    *((42, 42), (7.0, 7), (Int64(2**53 + 1), 2**53 + 1)),
    (ObjectId(_OID), {"$oid": _OID}),
    (Binary(UUID(_UUID).bytes, 4), {"$uuid": _UUID}),
]
"""Pairs of a stored `_id` and the id that clients report for it."""

_OTHER_IDS = [2.5, None, {"a": 40}, "long" * 200]
"""Ids that can only be read from the payload, where each format encodes them differently."""


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {
            "NATS_PAYLOAD": "document",
            "NATS_KV_BUCKET": "{collection}",
            "MONGO_SNAPSHOT": "when_needed",
        },
        {"NATS_PAYLOAD": "document", "NATS_SUBJECT": "{stream}.{collection}.{partition:4}"},
        {"NATS_PAYLOAD": "canonical", "NATS_CLOUDEVENTS": "true"},
        {"NATS_PAYLOAD": "debezium", "NATS_SUBJECT": "{stream}.v2.{id}.{collection}"},
    ],
    ids=["default", "bucket", "no id in subjects", "cloudevents", "collection last"],
)
def test_clients_decode_the_same_changes_from_any_subject_layout_and_payload_format(
    settings, start_own_nats, deploy, consume
):
    """A consumer needs no parser of its own, and survives a change of the connector's settings."""
    permissions = json.dumps(manual_permissions())
    if ".v2." in settings.get("NATS_SUBJECT", ""):  # the manual says to adapt the filter
        permissions = permissions.replace("cs.users.>", "cs.v2.*.users")
    stream = LinkedStream(
        start_own_nats,
        deploy,
        {"reader": json.loads(permissions)},
        MONGO_WATCH_OPERATIONS=_OPERATIONS,
        **settings,
    )
    if "NATS_KV_BUCKET" in settings:  # a bucket begins with a snapshot
        wait_until(lambda: any(".snapshotEnd." in it.subject for it in stream.events()), what="it")
    earlier = len(stream.events())
    ids = [*(stored for stored, _ in _IDS), *_OTHER_IDS]
    keys = [encode_document_id(each) for each in ids]
    stream.insert(ids, name="Ann")
    consumers = consume(stream.nats).read(earlier + len(ids)).run()
    stream.insert(["large"], name=_LARGE)
    stream.users.delete_many({"_id": {"$ne": "large"}})
    stream.users.update_one({"_id": "large"}, {"$set": {"name": "Bob"}})
    stream.users.create_index("name")
    consumers.wait(lambda it: it.items[-1]["operation"] == "createIndexes", "the index")
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
    stream.users.drop()

    consumers.wait(lambda it: it.items[-1]["action"] == "clear", "the drop")
    expected = [
        *(("insert", "upsert", key, "Ann") for key in keys),
        ("insert", "upsert", "large", _LARGE),
        ("update", "upsert", "large", "Bob"),
        ("createIndexes", "none", None, None),
        ("snapshotBegin", "snapshot_begin", None, None),
        ("read", "upsert", "large", "Bob"),
        ("snapshotEnd", "snapshot_end", None, None),
        ("drop", "clear", None, None),
    ]
    for each in consumers:
        changes = each.items[earlier:]
        found = [
            (it["operation"], it["action"], it["key"], (it["document"] or {}).get("name"))
            for it in changes
        ]
        deleted = [key for _, action, key, _ in found if action == "delete"]
        assert sorted(deleted) == sorted(keys), each.language
        assert [it for it in found if it[1] != "delete"] == expected, each.language
        for stored, typed in _IDS:
            key = encode_document_id(stored)
            assert [it["id"] for it in changes if it["key"] == key] == [typed] * 2, each.language


def test_clients_find_the_document_key_in_events_from_earlier_mnc_versions(unlinked, consume):
    """The client libraries normally take a change's key, its encoded `_id`, from a header.

    Events from earlier mnc versions lack that header, and their subjects don't always end with the
    key. The clients then derive it from the payload or the `ce-subject` header.
    """
    uuid = {"$binary": {"base64": "VQ6EAOKbQdSnFkRmVUQAAA==", "subType": "04"}}
    keys = []
    for subject, document_id, key in [
        ("cs.users.insert.3", "ann", "ann"),
        ("cs.users.insert.k:null", 8, "8"),
        ("cs.users.3.insert", {"$oid": _OID}, _OID),
        ("cs.users.3", {"$numberLong": str(2**53 + 1)}, str(2**53 + 1)),
        ("cs.users.3", uuid, f"u:{_UUID}"),
    ]:
        document = {"_id": document_id}
        event = {"operationType": "insert", "documentKey": document, "fullDocument": document}
        publish_message(unlinked.nats.url, subject, json.dumps(event).encode())
        keys.append(key)
    for text, key in [(_OID, _OID), ("42", "42"), ("a%20b", "s:a%20b")]:
        headers = {"ce-type": "mongodb.delete", "ce-id": "82", "ce-subject": text}
        publish_message(unlinked.nats.url, "cs.users.delete.3", b"", headers)
        keys.append(key)
    consume(unlinked.nats).run().expect("key", keys)


@pytest.mark.parametrize(
    ("payload", "headers"),
    [
        (b'{"operationType":"update","documentKey":{"_id":1}}', {}),
        (b"a field's value", {"ce-type": "mongodb.update", "ce-id": "82", "ce-subject": "1"}),
    ],
    ids=["MONGO_FULL_DOCUMENT=off", "NATS_PAYLOAD=field:body"],
)
def test_an_update_without_its_document_is_an_error(payload, headers, unlinked, consume):
    """The client libraries raise an error if mnc's settings leave the document out of an update.

    Otherwise an application could take the missing document to mean that it was deleted.
    """
    publish_message(unlinked.nats.url, "cs.users.update.1", payload, headers)
    consume(unlinked.nats).expect_error("no_document", naming="NATS_PAYLOAD")


def test_an_update_without_a_post_image_is_not_reported_as_a_delete(
    start_own_nats, deploy, consume
):
    """The client libraries raise an error for an update whose post-image is unavailable.

    With MONGO_FULL_DOCUMENT=whenAvailable, such an update has no document although the document
    still exists, so reporting a delete would be wrong. Clients of the whole collection and of a
    single partition both fail.

    mnc then restarts with `updateLookup`. Clients see only mnc's current setting, so a new client
    delivers the same update without an error, with the action `none` (nothing to apply).
    """
    subjects = "{stream}.{collection}.{partition:2}.{operation}.{id}"
    stream = LinkedStream(start_own_nats, deploy, NATS_SUBJECT=subjects)
    stream.insert([1])
    running = consume(stream.nats).read(1)

    def restart(**settings):
        assert stream.connector.terminate() == 0
        stream.connector = stream.deployment.start_ready(**settings)

    restart(MONGO_FULL_DOCUMENT="whenAvailable")
    stream.users.update_one({"_id": 1}, {"$set": {"city": "Rome"}})
    number = stream.events()[0].subject.split(".")[2]
    partition = consume(
        stream.nats, collection="users", subject=f"cs.users.{number}.>", collectionEvents=False
    )
    for consumers in (running, partition):
        consumers.expect_error("no_document", naming="MONGO_FULL_DOCUMENT")
    restart(MONGO_FULL_DOCUMENT="updateLookup")
    stream.insert([2])
    consume(stream.nats).run().expect("action", ["upsert", "none", "upsert"])


@pytest.mark.parametrize(
    "settings",
    [
        {"NATS_PAYLOAD": "debezium", "MONGO_FULL_DOCUMENT": "off"},
        {"NATS_PAYLOAD": "canonical", "MONGO_FULL_DOCUMENT": "whenAvailable"},
        {"NATS_PAYLOAD": "field:body"},
    ],
    ids=lambda settings: settings["NATS_PAYLOAD"],
)
def test_an_update_without_a_document_is_not_reported_as_a_delete_in_any_payload_format(
    settings, start_own_nats, deploy, consume
):
    """An update without a full document gets the action `unreadable` or `none`, never `delete`.

    The client libraries learn from the collection's marker that mnc's settings leave the document
    out, and report `unreadable`. Once the marker is purged, the cause is unknown, and they report
    `none` (nothing to apply). The test covers three NATS_PAYLOAD formats, because each represents
    the missing document differently.
    """
    stream = LinkedStream(start_own_nats, deploy, **settings)
    stream.insert([1])
    stream.users.update_one({"_id": 1}, {"$set": {"city": "Rome"}})
    wait_until(lambda: len(stream.events()) == 2, what="the update")
    first = "unreadable" if settings["NATS_PAYLOAD"] == "field:body" else "upsert"
    consume(stream.nats, unreadable=True).run().expect("action", [first, "unreadable"]).kill()
    assert stream.connector.terminate() == 0
    stream.ask("STREAM.PURGE.cs", {"filter": "cs_position.*"})
    consume(stream.nats, unreadable=True).run().expect("action", [first, "none"])


def test_an_update_with_a_null_document_is_a_delete_only_if_a_delete_follows_in_the_batch(
    unlinked, consume
):
    """MongoDB's `updateLookup` returns null if the document was deleted before the lookup.

    The client libraries report such an update as a delete if the batch that they fetched also holds
    the document's delete event. Otherwise they report it as a change with nothing to apply.
    """
    key = {"documentKey": {"_id": 1}}
    update = json.dumps({"operationType": "update", **key, "fullDocument": None}).encode()
    publish_message(unlinked.nats.url, "cs.users.update.1", update)
    delete = json.dumps({"operationType": "delete", **key}).encode()
    publish_message(unlinked.nats.url, "cs.users.delete.1", delete)
    for operation, key in [("update", "2"), ("update", "3"), ("delete", "3")]:
        plain = {"ce-type": f"mongodb.{operation}", "ce-id": "82", "ce-subject": key}
        publish_message(unlinked.nats.url, f"cs.users.{operation}.{key}", b"", plain)
    consume(unlinked.nats).run().expect("action", ["delete", "delete", "none", "delete", "delete"])


def test_clients_report_a_dropped_or_renamed_collection_as_a_clear_action(unlinked, consume):
    """MongoDB emits no deletes for the documents, so a sink needs this action to remove them."""
    for operation in ("drop", "rename", "dropDatabase"):
        event = json.dumps({"operationType": operation}).encode()
        publish_message(unlinked.nats.url, f"cs.users.{operation}.all", event)
    consume(unlinked.nats).run().expect("action", ["clear"] * 3)


def test_a_consumer_that_starts_from_now_skips_old_events_only_on_its_first_start(linked, consume):
    """After a restart, the saved position takes precedence, so the consumer misses no change."""
    linked.insert([1, 2])
    consumers = consume(linked.nats, fromNow=True).run().wait(lambda it: it.reports, "a position")
    positions = consumers.expect("id", []).kill()
    linked.insert([3])
    consume(linked.nats, positions, fromNow=True).run().expect("id", [3])


def test_nak_warns_that_it_has_no_effect(unlinked, consume):
    """Calling `nak()` on a message from mnc's client libraries logs one warning.

    JetStream users expect a redelivery, but these readers track their progress with an offset
    instead of acknowledgements.
    """
    unlinked.insert([1, 2])
    consumers = consume(unlinked.nats, nak=True).run().expect("id", [1, 2])
    consumers.wait(lambda it: it.log.lower().count("nak() has no effect") == 1, "one warning")


def test_a_consumer_of_one_partition_can_receive_drops_and_snapshot_boundaries(
    start_own_nats, deploy, consume
):
    """A partition is a subset of a collection's documents, with its own subjects.

    Drops and the start and end events of snapshots belong to no partition, but a consumer needs
    them to remove stale documents. So the client fails if it lacks the NATS permission to read
    them.
    """
    permissions = manual_permissions()
    permissions["publish"].append("$JS.API.CONSUMER.CREATE.cs.*")
    stream = LinkedStream(
        start_own_nats,
        deploy,
        {"partition": permissions},
        MONGO_WATCH_OPERATIONS=_OPERATIONS,
    )
    assert stream.connector.terminate() == 0  # the followers first read the outdated marker
    unchosen = partial(consume, stream.nats, collection="users", subject="cs.users.*.1.>")
    follow = partial(unchosen, collectionEvents=True)
    undecided = unchosen(user="partition").run()
    early = follow(user="partition").run().wait(lambda it: it.reports, "a position")
    undecided.wait(lambda it: it.reports, "a position")
    subjects = "{stream}.{collection}.{operation}.{partition:2}.{id}"
    stream.connector = stream.deployment.start_ready(NATS_SUBJECT=subjects)
    stream.insert([1, 4])  # in the partitions 1 and 0
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
    stream.users.drop()
    actions = ["upsert", "snapshot_begin", "upsert", "snapshot_end", "clear"]
    positions = early.expect("action", actions).kill()
    stream.insert([2])
    follow(positions, user="partition").run().expect("id", [2])
    follow().expect_error("permission_denied", naming="CONSUMER.CREATE")
    _expect_refusal(undecided, _ASKS_TO_CHOOSE)


_ASKS_TO_CHOOSE = "selects some documents.*collection_?events"


def _expect_refusal(consumers, naming):
    assert not any(it.items for it in consumers.expect_error("other", naming=naming))


def test_a_tenants_follower_gets_drops_and_snapshots_but_no_other_documents(
    start_own_nats, deploy, consume
):
    """Documents without a tenant share the subjects of drops, and must not reach any tenant."""
    subjects = "{stream}.{field:tenant}.{collection}.{operation}.{id}"
    stream = LinkedStream(
        start_own_nats,
        deploy,
        NATS_SUBJECT=subjects,
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
    )
    stream.insert([1], tenant="acme")
    stream.insert([2], tenant="other")
    stream.insert([3, None])
    stream.insert([4], text=_LARGE)
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
    stream.users.drop()
    stream.users.insert_many([{"_id": 5}, {"_id": 6, "tenant": "acme"}])
    follow = partial(consume, stream.nats, user="admin", collection="users", subject="cs.acme.>")
    _expect_refusal(follow(), _ASKS_TO_CHOOSE)
    chosen = follow(collectionEvents=True).run()
    chosen.expect("operation", ["insert", "snapshotBegin", "read", "snapshotEnd", "drop", "insert"])
    chosen.expect("id", [1, None, 1, None, None, 6])


def test_a_number_in_the_filter_needs_a_choice_unless_a_marker_rules_out_a_partition(
    start_own_nats, deploy, consume
):
    """Older NATS servers have no markers, and the client then can't find a partition's drops."""
    stream = LinkedStream(start_own_nats, deploy, NATS_SUBJECT="{stream}.{collection}.2.{id}")
    stream.insert([1])
    follow = partial(consume, stream.nats, user="admin", collection="users", subject="cs.users.2.*")
    follow().run().expect("id", [1]).kill()
    assert stream.connector.terminate() == 0
    stream.ask("STREAM.PURGE.cs", {"filter": "cs_position.*"})
    for choice in ({}, {"collectionEvents": True}):
        _expect_refusal(follow(**choice), "no position marker")
    follow(collectionEvents=False).run().expect("id", [1])


@pytest.fixture
def partitioned(start_own_nats, deploy):
    """Publish the ids 4 to 7 in partition 0, and the ids 1 to 3 in partition 1."""
    return LinkedStream(
        start_own_nats,
        deploy,
        MONGO_WATCH_OPERATIONS=f"{_OPERATIONS},rename",
        NATS_SUBJECT="{stream}.{collection}.{partition:2}.{operation}.{id}",
    )


def _wait_for_event(stream, name):
    wait_until(lambda: any(f".{name}" in it.subject for it in stream.events()), what=name)


def test_a_consumer_of_one_partition_gets_collection_wide_events_only_if_it_opts_in(
    partitioned, consume
):
    """A partition's consumer gets drops, renames and snapshot boundaries only on request.

    A partition is a subset of a collection's documents, with its own subjects. These events make a
    consumer delete rows, which in a shared table could be another partition's rows, so they need
    `collectionEvents=True`. A client that doesn't choose would keep dropped documents, so it fails.
    """
    partitioned.insert([1, 4])
    assert partitioned.deployment.run("snapshot", "users", "--wait").returncode == 0
    partitioned.users.drop()
    partitioned.users.insert_one({"_id": 2})
    partitioned.users.rename("former")
    partitioned.users.insert_one({"_id": 3})
    follow = partial(consume, partitioned.nats, user="admin", collection="users")
    _expect_refusal(follow(subject="cs.users.1.>"), _ASKS_TO_CHOOSE)
    declined = follow(subject="cs.users.1.>", collectionEvents=False).run()
    chosen = follow(subject="cs.users.0.>", collectionEvents=True).run()
    declined.expect("id", [1, 1, 2, 3])
    chosen.expect("operation", ["insert", "snapshotBegin", "read", "snapshotEnd", "drop", "rename"])


def test_a_saved_position_stays_valid_when_the_collection_events_option_is_toggled(
    partitioned, consume
):
    """A client can resume from its saved position after `collectionEvents` is turned off or on.

    The option adds drops and renames to what a client of one partition receives. Here a client
    saves its position at a drop event, and restarts without the option, so the event is hidden. The
    client must not mistake that for a purge, but must still report a real purge.
    """
    follow = partial(consume, partitioned.nats, collection="users", subject="cs.users.1.>")
    with_events = partial(follow, user="admin", collectionEvents=True)
    follow = partial(follow, collectionEvents=False)
    partitioned.insert([4])
    partitioned.users.drop()
    at_drop = with_events().run().expect("action", ["clear"]).kill()
    partitioned.users.insert_many([{"_id": 5}, {"_id": 1}])
    partitioned.users.rename("former")
    _wait_for_event(partitioned, "rename")
    running = follow(at_drop).run().expect("id", [1])
    past_rename = running.wait(lambda it: not it.reports[-1].get("items"), "an empty batch").kill()
    with_events(past_rename).run().expect("operation", ["rename"]).kill()
    partitioned.ask("STREAM.PURGE.cs", {"filter": "cs.users.>", "keep": 1})
    follow(at_drop).expect_error("changes_lost")


def test_a_collection_name_may_be_qualified_with_the_default_database(linked, consume):
    """If mnc's default database is `shop`, the client libraries accept `shop.users` for `users`.

    The qualified name also works in a stream without markers. `other.users`, which matches no
    collection, yields a warning and no changes.
    """
    linked.insert([1])
    name = f"{linked.deployment.database}.users"
    other = consume(linked.nats, user="admin", collection="other.users").run()
    consume(linked.nats, collection=name).run().expect("id", [1]).kill()
    other.wait(lambda it: "has no collection other.users" in it.log, "a warning").expect("id", [])
    assert linked.connector.terminate() == 0
    linked.ask("STREAM.PURGE.cs", {"filter": "cs_position.*"})  # as in a stream without markers
    consume(linked.nats, collection=name).run().expect("id", [1])


def test_a_consumer_with_a_database_qualified_collection_name_can_start_before_mnc(
    unlinked, deploy, consume
):
    """A client that is given the name `shop.users` receives changes once mnc has started.

    If `shop` is mnc's default database, subjects call the collection just `users`. The client can't
    know the default database until mnc has started, so it warns and waits instead of reading the
    wrong subjects forever.
    """
    deployment = deploy(
        nats_server=unlinked.nats, collections=["users"], make_stream=False, NATS_STREAM_NAME="cs"
    )
    name = f"{deployment.database}.users"
    consumers = consume(unlinked.nats, user="admin", collection=name).run()
    consumers.wait(lambda it: "has no collection" in it.log, "a warning")
    deployment.start_ready()
    deployment.db["users"].insert_one({"_id": 1})
    consumers.expect("id", [1])


def test_a_damaged_large_payload_is_an_error(linked, consume):
    """An oversized event is kept in the object store, and its message holds only a reference.

    If the object is missing or corrupt, the client libraries must raise an error. They must not
    wait forever, or deliver a wrong document or the reference itself.
    """
    linked.insert([0])
    linked.insert([1], text=_LARGE)
    linked.insert([2])
    _, event, _ = linked.events()
    name = json.loads(event.payload)["payload"]["object"]
    bucket, url = "OBJ_cs_payloads", linked.nats.url
    *_, last_chunk = (it for it in read_messages(url, bucket) if ".C." in it.subject)

    linked.ask(f"STREAM.MSG.DELETE.{bucket}", {"seq": last_chunk.stream_seq})
    consume(linked.nats).expect_error("damaged_payload")
    publish_message(url, last_chunk.subject, last_chunk.payload.replace(b"x", b"y"))
    consume(linked.nats).expect_error("damaged_payload")
    meta = f"$O.cs_payloads.M.{urlsafe_b64encode(name.encode()).decode()}"
    assert linked.ask(f"STREAM.PURGE.{bucket}", {"filter": meta})["purged"] == 1
    consume(linked.nats).expect_error("damaged_payload")
    linked.ask(f"STREAM.DELETE.{bucket}")
    for each in consume(linked.nats).expect_error("damaged_payload"):
        assert [change["id"] for change in each.items] == [0], each.language
    consume(linked.nats, unreadable=True).run().expect("action", ["upsert", "unreadable", "upsert"])


# --- kills and outages ---------------------------------------------------------------------------


def test_a_killed_consumer_resumes_without_gaps_or_duplicates(linked, consume):
    """Each client resumes from a position that a client in another language has saved."""
    linked.insert(range(350))
    linked.insert([1], "orders")
    linked.insert(range(350, 500))
    sequences = [event.stream_seq for event in linked.events()]
    positions, done = ["", "", ""], 0
    while done < len(sequences):
        consumers = consume(linked.nats, positions, subject="cs.users.>").read(1)
        positions = consumers.kill()
        size = len(consumers[0].items)
        consumers.expect("sequence", sequences[done : done + size])
        assert size <= 100
        positions, done = [*positions[1:], positions[0]], done + size


def test_a_batch_cut_short_by_its_size_limit_has_the_position_of_its_last_message(
    unlinked, consume
):
    """A client library returns changes in batches, each with the position to resume from.

    The client may have fetched more messages than fit into the batch. If the position covered those
    too, a restarted consumer would skip them.
    """
    url, key = unlinked.nats.url, {"_id": 1}
    unlinked.ask("STREAM.CREATE.OBJ_cs_payloads", PAYLOAD_BUCKET)
    event = {"operationType": "insert", "documentKey": key, "fullDocument": key}
    reference = store_payload(url, "82", json.dumps(event).encode().ljust(16 * 2**20))
    publish_message(url, "cs.users.insert.1", reference, {"Mnc-Payload": "object-store"})
    unlinked.insert([2])
    positions = consume(unlinked.nats).read(1).expect("id", [1]).kill()
    unlinked.insert([3])
    consume(unlinked.nats, positions).run().expect("id", [2, 3])


@pytest.mark.parametrize("headers", [None, {"Mnc-Id": "é", "Empty": ""}], ids=["bare", "headers"])
def test_a_pull_that_uses_up_its_bytes_exactly_is_complete(headers, unlinked, consume):
    """NATS ends such a pull without a status. A timeout would only lead to the same pull again."""
    url = unlinked.nats.url
    subjects = publish_exact_pull(url, _FIRST_PULL_BYTES, consumer_name_length=26, headers=headers)
    with recorded_pulls(url) as pulls:
        consumers = consume(unlinked.nats, subject="cs.users.>").run().expect("subject", subjects)
    first_pulls = dict(reversed(pulls))
    assert [(len(name), it["max_bytes"]) for name, it in first_pulls.items()] == [
        (26, _FIRST_PULL_BYTES)
    ] * len(consumers)


def test_a_pull_that_uses_up_its_bytes_with_a_repeated_header_is_no_dead_end(unlinked, consume):
    """nats-py keeps one value of a header, and mnc 0.3.0 could store `traceparent` twice."""
    headers = {"traceparent": "00-1-2-01\r\ntraceparent: 00-3-4-01"}
    subjects = publish_exact_pull(
        unlinked.nats.url, _FIRST_PULL_BYTES, consumer_name_length=26, headers=headers
    )
    consume(unlinked.nats, subject="cs.users.>").run().expect("subject", subjects)


def test_a_message_that_never_reaches_the_client_is_fetched_again(unlinked, consume):
    """The test steals a message by pulling it from the client's JetStream consumer.

    The client must notice the gap in JetStream's delivery sequence numbers. Nothing else reveals
    the gap here, because the events lack the header that points to the previous event.
    """
    unlinked.insert([1])
    consumers = consume(unlinked.nats, subject="cs.users.>").read(1)
    unlinked.insert([2, 3])
    names = unlinked.ask("CONSUMER.NAMES.cs")["consumers"]
    assert len(names) == len(consumers)
    for name in names:
        assert unlinked.ask(f"CONSUMER.MSG.NEXT.cs.{name}")["documentKey"] == {"_id": 2}
    consumers.run().expect("subject", [f"cs.users.insert.{it}" for it in (1, 2, 3)])


def test_a_consumer_survives_restarts_and_stalls_of_nats(stream, consume):
    """No message is duplicated or skipped, whether the consumer was idle or busy at the time."""
    stream.insert(range(5))
    waiting, busy = consume(stream.nats).read(5).run(), consume(stream.nats).read(5)
    stream.restart_nats()
    stream.insert(range(5, 10))
    waiting.expect("id", [*range(10)])
    freeze(stream.nats)
    busy.run()
    time.sleep(1.5)  # longer than a pull lasts
    thaw(stream.nats)
    stream.insert(range(10, 15))
    for consumers in (waiting, busy):
        consumers.expect("id", [*range(15)])


def test_a_consumer_survives_a_nats_server_crash_and_an_offline_stream(start_own_nats, consume):
    """The client libraries deliver every message in order when the stream's leader is killed.

    A client that starts while the stream's only replica is down logs a warning, and resumes once
    that server is back.
    """
    cluster = NatsCluster(start_own_nats, extra_config=nats_config())
    create_stream(cluster.url, "cs", replicas=3, duplicate_window_s=120)
    cluster.wait_replicated("cs")
    subjects = []

    def is_stored(subject):
        try:
            answer = request(cluster.url, subject, headers={"Nats-Msg-Id": subject})
        except OSError:  # the stream has no leader yet
            return False
        return "error" not in json.loads(answer)

    def publish():
        subjects.append(f"cs.users.insert.{len(subjects)}")
        for subject in (subjects[-1], subjects[-1].replace("users", "orders")):
            wait_until(partial(is_stored, subject), timeout_s=60, what="a leader")

    publish()
    connected, next_leader = cluster.followers("cs")
    consumers = consume(cluster.server(connected), subject="cs.users.>").read(1).run()
    cluster.lead("cs", next_leader)
    publish()
    consumers.expect("subject", subjects)
    cluster.kill(next_leader)
    publish()
    positions = consumers.expect("subject", subjects).kill()
    cluster.come_back(next_leader)
    cluster.wait_replicated("cs")
    cluster.scale("cs", replicas=1)
    home, (other, _) = cluster.leader("cs"), cluster.followers("cs")
    publish()
    cluster.stop(home)
    consumers = consume(cluster.server(other), positions, subject="cs.users.>").run()
    consumers.wait(lambda it: "waiting for the stream" in it.log, "a warning")
    cluster.come_back(home)
    consumers.expect("subject", subjects[-1:])


def test_clients_and_mnc_tail_work_in_a_nats_account_that_requires_three_replicas(
    start_own_nats, deploy, consume, tmp_path
):
    """A hosted NATS account may allow only resources with three replicas (the R3 tier).

    Such an account rejects the single-replica JetStream consumers that the client libraries and
    `mnc tail` normally create, so they must retry with three replicas.
    """
    operator, creds = Operator(), tmp_path / "user.creds"
    creds.write_text(operator.creds())
    tier = {"disk_storage": 2**30, "streams": 10, "consumer": 100}
    cluster = NatsCluster(
        start_own_nats, extra_config=operator.server_config({"R3": tier}), waits=False
    )
    deployment = deploy(
        nats_server=cluster, collections=["users"], make_stream=False, NATS_STREAM_NAME="cs"
    )
    deployment.settings |= {"NATS_CREDS_FILE": str(creds), "NATS_STREAM_REPLICAS": "3"}
    deployment.start_ready()
    document = {"_id": 1, "text": _LARGE}
    deployment.db["users"].insert_one(document)
    consumers = consume(cluster.server("n1"), user="", creds=str(creds))
    consumers.run().expect("document", [document])
    assert _LARGE in deployment.run("tail", "--from", "start", "--count", "1", "--json").stdout


def test_clients_fetch_a_backlog_in_small_batches_over_a_slow_network(start_own_nats, consume):
    """NATS disconnects a client that takes longer than `write_deadline` to receive a batch."""
    nats = start_own_nats(extra_config=nats_config() + 'write_deadline: "3s"\n')
    create_stream(nats.url, "cs")
    for number in range(200):  # the first message is larger than the first pull
        publish_message(
            nats.url, f"cs.users.insert.{number}", b"x" * (50_000 if number else 200_000)
        )
    with threaded(nats.port) as proxy:
        proxy.inject(Throttle(bytes_per_s=750_000))
        far = SimpleNamespace(url=nats_url(proxy.port))
        consumers = consume(far, subject="cs.users.>").run()
        consumers.wait(lambda it: len(it.items) >= 20, "the first messages")
        for each in consumers:
            assert max(len(report["items"]) for report in each.reports) < 40, each.language


def test_each_client_keeps_only_one_jetstream_consumer_under_strict_consumer_limits(
    linked, consume
):
    """A client library creates extra JetStream consumers to read markers and large payloads.

    These must disappear soon after use, although the client has no permission to delete consumers
    and the streams set `consumer_limits`. Only the consumer for events remains.
    """
    linked.insert(range(3), text=_LARGE)
    limits = {"consumer_limits": {"inactive_threshold": 20 * 10**9, "max_ack_pending": 1}}
    for name in ("cs", "OBJ_cs_payloads"):
        change_stream(linked.nats.url, name, **limits)
    consumers = consume(linked.nats).run().wait(lambda it: len(it.reports) > 1, "a quiet batch")

    def counts():
        infos = (linked.ask(f"STREAM.INFO.{name}") for name in ("cs", "OBJ_cs_payloads"))
        return [info["state"]["consumer_count"] for info in infos]

    consumers.expect("id", [0, 1, 2])
    wait_until(lambda: counts() == [3, 0], timeout_s=10, what="consumers to be released")


def test_a_client_continues_after_its_jetstream_consumer_has_expired(start_own_nats, consume):
    """NATS deletes a consumer that is inactive for longer than the stream's limit allows.

    That can happen while the application is processing a batch, so the client library must create a
    new consumer and continue.
    """
    limits = {"inactive_threshold": 10**8, "max_ack_pending": 1}
    stream = UnlinkedStream(start_own_nats, config={"consumer_limits": limits})
    stream.insert([1, 2, 3])
    consumers = consume(stream.nats).read(3)
    wait_until(lambda: not stream.ask("STREAM.INFO.cs")["state"]["consumer_count"], what="that")
    stream.insert([4, 5])
    consumers.run().expect("id", [1, 2, 3, 4, 5])


def test_clients_work_when_max_consumers_allows_only_one_consumer_each(start_own_nats, consume):
    """Three clients work on a stream with `max_consumers=3`, although each normally needs two.

    A client library reads events through one JetStream consumer. When idle, it reads the marker
    through a second consumer, to check that it hasn't missed the collection's last event. If the
    stream has no room for the second consumer, the client briefly gives up the first.
    """
    stream = UnlinkedStream(start_own_nats, config={"max_consumers": 3})
    stream.insert([1])
    consumers = consume(stream.nats).run()
    consumers.wait(lambda it: it.reports and not it.reports[-1]["items"], "a quiet batch")
    stream.insert([2])
    consumers.expect("id", [1, 2])


def test_clients_work_on_the_oldest_supported_nats_with_a_pull_limit_of_one_message(
    start_own_nats, deploy, consume
):
    """Version 2.10 has no atomic batches, and an operator may limit the size of pulls."""

    def start_old(*arguments, extra_config, **options):
        limits = "jetstream { limits { max_request_batch: 1 } }\n"
        return start_own_nats(
            *arguments, extra_config=extra_config + limits, version=OLD_SERVERS[0], **options
        )

    stream = LinkedStream(start_old, deploy)
    stream.insert([1, 2])
    stream.insert([3], text=_LARGE)
    positions = consume(stream.nats).read(3).expect("id", [1, 2, 3]).kill()
    stream.insert([1], "orders")
    stream.insert([4])
    consume(stream.nats, positions).run().expect("id", [4])


# --- lost changes --------------------------------------------------------------------------------


def _expect_loss(stream, consume, remove):
    """Check that paused and restarted consumers both fail if `remove` deletes unread events."""
    stream.insert(range(3))
    paused = consume(stream.nats).read(3)
    positions = [each.position for each in paused]
    stream.insert(range(3, 9))
    remove()
    stream.insert([9])
    for consumers in (paused, consume(stream.nats, positions)):
        consumers.expect_error("changes_lost", naming="mnc snapshot")
        for each in consumers:
            assert 9 not in [change["id"] for change in each.items], each.language


def test_the_expiry_of_unread_events_is_reported_as_lost_changes(stream, consume):
    """The client libraries raise an error if events expired before they were read.

    Expiry normally shows as a rise in the stream's first sequence number. Here an older marker
    stays in the stream and keeps that number unchanged.
    """

    def expire():
        stream.limit(max_age=10**9)
        stream.wait_expired()

    _expect_loss(stream, consume, expire)


@pytest.mark.parametrize(
    "limit", [{"max_msgs": 4}, *variants({"max_bytes": 600})], ids=["count", "size"]
)
def test_unread_messages_evicted_by_a_stream_limit_are_reported_as_lost(limit, unlinked, consume):
    """The client libraries detect the loss because the stream now starts after their offset.

    Nothing else reveals it here: as in earlier mnc versions, the events lack the header that points
    to the previous event.
    """
    _expect_loss(unlinked, consume, lambda: unlinked.limit(**limit))


@pytest.mark.parametrize("limit", [{"max_msgs": 3}, {"max_bytes": 500}], ids=["count", "size"])
def test_unread_keys_evicted_by_a_key_value_buckets_limit_are_reported_as_lost(
    limit, unlinked, consume
):
    """A client library that reads a KV bucket raises an error if a limit evicted unread keys.

    Unlike an overwritten value, an evicted one has no newer value that the client would get
    instead.
    """
    bucket = {"name": "KV_users", "subjects": ["$KV.users.>"], "max_msgs_per_subject": 1}
    unlinked.ask("STREAM.CREATE.KV_users", bucket | limit | {"discard": "old"})

    def put(*keys):
        for key in keys:
            publish_message(unlinked.nats.url, f"$KV.users.{key}", b"{}".ljust(100))

    put("ann")
    consumers = consume(unlinked.nats, user="admin", stream="KV_users", subject=">").read(1)
    put(*range(6), "ann")
    consumers.expect_error("changes_lost")


def test_a_running_consumer_fails_when_the_subject_layout_changes(linked, consume):
    """The consumer's filter matches none of the new events, so it would wait forever."""
    linked.limit(max_age=40 * 10**9)  # a quiet client reads the marker five times per maximum age
    linked.insert([1])
    consumers = consume(linked.nats).read(1).run()
    linked.connector.terminate()
    subject = "{stream}.v2.{collection}.{operation}.{id}"
    linked.connector = linked.deployment.start_ready(NATS_SUBJECT=subject)
    linked.insert([2])
    consumers.expect_error("changes_lost", naming="NATS_SUBJECT has changed")


@pytest.mark.parametrize(
    "purge", [{"filter": "cs.users.>"}, *variants({"keep": 2})], ids=["subject", "all"]
)
def test_a_purge_of_unread_messages_is_an_error(purge, stream, consume):
    """The client must detect even a purge by subject, which leaves `first_seq` unchanged."""
    _expect_loss(stream, consume, lambda: stream.ask("STREAM.PURGE.cs", purge))


def test_the_removal_of_one_unread_message_is_an_error(linked, consume):
    """The client libraries notice that a single event was deleted from the middle of the stream.

    Each event's `Mnc-Previous` header points to the event before it, and only that reveals the gap.
    """
    erase = {"filter": "cs.users.*.5"}
    _expect_loss(linked, consume, lambda: linked.ask("STREAM.PURGE.cs", erase))


def test_a_message_purged_while_a_new_consumer_reads_its_backlog_is_reported_as_lost(
    linked, consume
):
    """An unread event is purged after a client without a saved position has started to read.

    Events that were removed before the client's first start don't count as lost. This event was
    still in the stream at that start, so the client libraries must raise an error.
    """
    linked.insert(range(1100))  # more than one pull
    consumers = consume(linked.nats).read(1)
    linked.ask("STREAM.PURGE.cs", {"filter": "cs.users.*.1099"})
    linked.insert([2000, 2001])
    consumers.expect_error("changes_lost")


def test_the_loss_of_the_last_event_is_an_error(linked, consume):
    """The client libraries notice that a collection's newest event was purged before they read it.

    A gap normally shows in the next event, whose `Mnc-Previous` header points to the missing one.
    Here no further event comes, so the clients must find the gap through the collection's marker.
    """
    linked.limit(max_age=15 * 10**9)  # so that quiet consumers check every three seconds
    linked.insert([1])
    paused = consume(linked.nats).read(1)
    positions = [each.position for each in paused]
    linked.insert([2])
    linked.ask("STREAM.PURGE.cs", {"filter": "cs.users.*.2"})
    for consumers in (paused.run(), consume(linked.nats, positions).run()):
        consumers.expect_error("changes_lost")


def test_a_recreated_stream_is_reported_as_lost_changes(unlinked, consume):
    """The new stream reuses the same sequence numbers for different messages."""

    def recreate():
        unlinked.delete()
        unlinked.create()
        unlinked.insert(range(10, 30))

    _expect_loss(unlinked, consume, recreate)


def test_a_stream_restored_from_a_backup_is_reported_as_lost_changes(unlinked, consume, tmp_path):
    """A restored stream keeps its creation time, but reuses sequence numbers for new messages."""
    unlinked.insert([1])
    store = unlinked.nats.data_dir / "jetstream"
    unlinked.nats.stop()
    shutil.copytree(store, tmp_path / "backup")
    unlinked.restart_nats()
    unlinked.insert([2, 3])
    paused = consume(unlinked.nats).read(3)
    positions = [each.position for each in paused]
    unlinked.nats.kill()
    shutil.rmtree(store)
    shutil.copytree(tmp_path / "backup", store)
    unlinked.restart_nats()
    consume(unlinked.nats, positions).expect_error("changes_lost")
    unlinked.insert([4, 5, 6])
    paused.expect_error("changes_lost")


def test_a_new_consumer_can_require_the_complete_history(linked, consume):
    """With the `complete` option, a client fails if the collection's first events may be gone.

    Otherwise a new downstream store would silently lack the documents whose events have expired.
    """
    linked.insert([1, 2])
    consume(linked.nats, complete=True).run().expect("id", [1, 2]).kill()
    linked.limit(max_age=10**9)
    linked.wait_expired()
    consume(linked.nats, complete=True).expect_error("history_incomplete", naming="mnc snapshot")
    linked.limit(max_age=0)
    linked.insert([3])
    consume(linked.nats, complete=True).expect_error("history_incomplete")
    consume(linked.nats).run().expect("id", [3])


# --- no false alarms -----------------------------------------------------------------------------


def test_an_idle_consumer_advances_its_position_past_the_events_of_other_collections(
    unlinked, consume
):
    """A client's position is the stream sequence number up to which it has read.

    If the position stayed behind while other collections' events arrived and expired, the client
    couldn't rule out that some were its own, and would report lost changes.
    """
    unlinked.limit(max_age=10 * 10**9)
    consumers = consume(unlinked.nats).run().wait(lambda it: it.reports, "a position")
    unlinked.insert([1])
    unlinked.insert(range(5), "orders")
    wait_until(lambda: not unlinked.events("orders"), timeout_s=60, what="the events to expire")
    unlinked.insert([2])
    consumers.expect("id", [1, 2])


def test_removing_messages_that_were_already_read_is_not_reported_as_a_loss(linked, consume):
    """A client continues after all events that it has read were purged or have expired.

    Its saved position is then older than the stream's `max_age`, which normally means that unread
    events may have expired. But the collection hasn't changed meanwhile, so reporting a loss would
    make the application reload its data for nothing.
    """
    linked.insert([1, 2])
    paused = consume(linked.nats).read(2)
    positions = [each.position for each in paused]
    linked.ask("STREAM.PURGE.cs", {"filter": "cs.users.*.2"})
    linked.insert([1], "orders")
    linked.limit(max_age=3 * 10**9)
    wait_until(lambda: not linked.events("orders"), what="the events to expire")
    restarted = consume(linked.nats, positions).run().wait(lambda it: it.reports, "a position")
    linked.limit(max_age=0)
    linked.insert([3])
    paused.run().expect("id", [1, 2, 3])
    restarted.expect("id", [3])


def test_erasing_the_last_read_message_is_not_reported_as_a_loss(unlinked, consume):
    """A client that resumes checks whether the last message it read is still in the stream.

    A missing message could mean that the whole collection was purged, including unread events. Here
    an older message remains, which rules that out, so the client continues.
    """
    unlinked.insert([1, 2])
    paused = consume(unlinked.nats, user="admin", subject=">").read(4)
    positions = consume(unlinked.nats).read(2).kill()
    unlinked.ask("STREAM.PURGE.cs", {"filter": "cs.users.*.2"})
    for _ in range(2):
        unlinked.insert([], "orders")
    unlinked.insert([3])
    consume(unlinked.nats, positions).run().expect("id", [3])
    paused.run().wait(
        lambda it: it.items[-1]["subject"] == "cs_position.users" and len(it.items) > 4,
        "the marker",
    )


def test_superseded_versions_in_a_compacted_stream_are_not_reported_as_lost(linked, consume):
    """A compacted stream (`max_msgs_per_subject`) deliberately discards a document's older events.

    The client libraries deliver the latest event without an error, although its `Mnc-Previous`
    header points to an event that is gone.
    """
    linked.limit(max_msgs_per_subject=1)
    linked.insert([1])
    paused = consume(linked.nats).read(1)
    positions = [each.position for each in paused]
    for visits in range(5):
        linked.users.update_one({"_id": 1}, {"$set": {"visits": visits}})
    wait_until(lambda: linked.connector.counted("events_published") >= 7, what="the updates")
    latest = {"_id": 1, "visits": 4}
    paused.run().expect("document", [{"_id": 1}, latest])
    consume(linked.nats, positions).run().expect("document", [latest])


def test_discarding_a_dead_letter_that_was_already_read_is_not_reported_as_a_loss(
    unlinked, consume
):
    """A client of dead letters reports no loss when they are purged, and gets the next one.

    If ordinary events were purged, it would report a loss, because unread events may be gone too.
    But operators routinely discard dead letters, so for those the report would be a false alarm.
    The test covers both a running client and one that resumes from a saved position.
    """
    unlinked.limit(subjects=["cs.>", "cs_position.*", "cs_deadletter.*"])
    publish_message(unlinked.nats.url, "cs_deadletter.users")
    monitor = partial(consume, unlinked.nats, user="admin", subject="cs_deadletter.>")
    paused = monitor().read(1)
    positions = [each.position for each in paused]
    unlinked.ask("STREAM.PURGE.cs", {"filter": "cs_deadletter.*"})
    unlinked.insert([1])
    publish_message(unlinked.nats.url, "cs_deadletter.orders")
    monitor(positions).run().expect("subject", ["cs_deadletter.orders"])
    paused.run().expect("subject", ["cs_deadletter.users", "cs_deadletter.orders"])


def test_a_changed_creation_time_alone_is_not_mistaken_for_a_recreated_stream(stream, consume):
    """The client libraries use a stream's creation time to notice that it was recreated.

    But before 2.14.6, nats-server also changes that time after a stream update and a restart.
    """
    stream.insert([1])
    seq, created_s, *rest = consume(stream.nats).read(1).kill()[0].split("@")
    stream.insert([2])
    position = "@".join([seq, str(int(created_s) - 60), *rest])
    consume(stream.nats, [position] * 3).run().expect("id", [2])


def test_superseded_markers_are_not_reported_as_lost(linked, consume):
    """Each new marker deletes the previous one, which leaves gaps in the sequence numbers.

    A client that reads the whole stream, markers included, must not treat these gaps as lost
    events.
    """
    linked.insert([1])
    consumers = consume(linked.nats, user="admin", subject=">")
    consumers.read(len(read_messages(linked.nats.url, "cs")))
    positions = consumers.kill()
    linked.insert([2])
    consume(linked.nats, positions, user="admin", subject=">").run().wait(
        lambda it: "cs.users.insert.2" in [item["subject"] for item in it.items], "the event"
    )


def test_overwritten_values_in_a_key_value_bucket_are_not_reported_as_lost(unlinked, consume):
    """Overwriting a KV bucket's oldest key removes its first message, just as expiry would.

    A client that reads the bucket gets the newer value instead, so it has lost nothing.
    """
    bucket = {"name": "KV_users", "subjects": ["$KV.users.>"], "max_msgs_per_subject": 1}
    unlinked.ask("STREAM.CREATE.KV_users", bucket)
    publish_message(unlinked.nats.url, "$KV.users.ann", b"{}")
    consumers = consume(unlinked.nats, user="admin", stream="KV_users", subject=">").read(1)
    for _ in range(3):
        publish_message(unlinked.nats.url, "$KV.users.ann", b"{}")
    consumers.run().expect("sequence", [1, 4])


# --- permissions and arguments -------------------------------------------------------------------


def test_each_missing_permission_is_an_error(start_own_nats, deploy, consume):
    """Each NATS permission that the manual lists for the client libraries is withheld in turn.

    The clients must fail with an error that names the denied subject. This also shows that the
    manual lists no unnecessary permission.
    """
    needed = manual_permissions()
    missing = {f"lacks{number}": subject for number, subject in enumerate(needed["publish"])}
    users = {
        user: needed | {"publish": [it for it in needed["publish"] if it != subject]}
        for user, subject in missing.items()
    }
    users["no_inbox"] = needed | {"subscribe": ["_INBOX_other.>"]}
    stream = LinkedStream(start_own_nats, deploy, users)
    stream.insert([1], text=_LARGE)
    started = {user: consume(stream.nats, user=user).run() for user in users}
    for user, subject in (missing | {"no_inbox": "_INBOX.>"}).items():
        pattern = re.escape(subject).replace(r"\*", r"[\w*-]+").removesuffix(">")
        started[user].expect_error("permission_denied", naming=pattern)
    consume(stream.nats, subject="cs.orders.>").expect_error("permission_denied", naming="orders")
    consume(stream.nats, user="no_inbox", inbox="_INBOX_other").run().expect("id", [1])


def test_a_position_with_two_three_or_seven_numbers_is_resumed(unlinked, consume):
    """The sink and `from_now` store two or three, without an anchor. Old clients stored seven."""
    unlinked.insert([1])
    position = consume(unlinked.nats).read(1).kill()[0].split("@")
    assert len(position) == 6
    unlinked.insert([2])
    for numbers in (position[:2], position[:3], [*position, position[2]]):
        positions = ["@".join(numbers)] * 3
        consumers = consume(unlinked.nats, positions, subject="cs.users.>")
        consumers.run().expect("subject", ["cs.users.insert.2"])


def test_only_a_follower_of_a_named_collection_needs_to_read_its_marker(
    start_own_nats, deploy, consume
):
    """Without the marker, a follower would miss losses and changed subjects.

    But a raw follower only guesses the collection from its filter. With a subject template such as
    `{stream}.events.{collection}`, that guess can be a collection that the user may not read.
    """
    publish = [it for it in manual_permissions()["publish"] if "cs_position" not in it]
    stream = LinkedStream(start_own_nats, deploy, {"limited": {"publish": publish}})
    stream.insert([1])
    start = partial(consume, stream.nats, user="limited", subject="cs.users.>")
    start(collection="users").run().expect_error("permission_denied", naming="cs_position")
    start().run().expect("subject", ["cs.users.insert.1"])


def test_a_malformed_position_or_an_unknown_stream_name_is_an_error(unlinked, consume):
    """The client must neither replay the stream from the start nor wait forever."""
    consume(unlinked.nats, ["7", "7@x", "1@2@3@4"]).expect_error("other", naming="position")
    consume(unlinked.nats, user="admin", stream="typo").expect_error("other", naming="not found")


# --- packages ------------------------------------------------------------------------------------


def test_the_example_programs_in_the_manual_print_changes(unlinked, drivers, tmp_path):
    """The programs in docs/followers.md are the first code that a new user copies."""
    manual = section("followers.md", "Run a follower")
    manual = manual.replace("nats://127.0.0.1:4222", unlinked.nats.url)
    unlinked.insert(["ann"])
    for language, tag, name in [
        ("python", "python", "manual.py"),
        ("javascript", "js", "manual.mjs"),
        ("go", "go", "manual/main.go"),
    ]:
        *runtime, driver = drivers[language]
        program = driver.parent / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(manual.partition(f"```{tag}\n")[2].partition("```")[0])
        if language == "go":
            run_tool("go", "build", cwd=program.parent)
            program = program.with_name("manual")
        output = tmp_path / f"{language}.txt"
        with output.open("wb") as file, subprocess.Popen([*runtime, program], stdout=file) as run:
            try:
                wait_until(output.read_text, timeout_s=60, what=f"a change in {language}")
            finally:
                run.kill()
        assert output.read_text().startswith("upsert"), language


def test_the_javascript_client_installed_from_a_checkout_survives_a_later_npm_install(tmp_path):
    """A symlinked package wouldn't find its dependencies after the next `npm install`."""
    project = copy_clients(tmp_path / "mnc").with_name("service")
    project.mkdir()
    (project / "package.json").write_text("{}")
    blocks = page_text("client-api.md").split("```")
    lines = next(it for it in blocks if "../mnc/clients/javascript" in it).splitlines()
    for line in (*(it for it in lines if it.startswith("npm")), "npm install", "npm ci"):
        run_tool(*line.split(), "--no-audit", "--prefer-offline", cwd=project)
    run_tool("node", "--input-type=module", "--eval", 'import "mnc-client"', cwd=project)


def test_the_client_packages_share_one_version_and_include_types_and_readmes(client_packages):
    """The manual and the READMEs must also name the package files of that version."""
    with zipfile.ZipFile(client_packages["python"]) as wheel:
        assert "mnc_client/py.typed" in wheel.namelist()
        assert b"# The mnc client" in wheel.read(f"mnc_client-{CLIENT_VERSION}.dist-info/METADATA")
    with tarfile.open(client_packages["go"]) as archive:
        assert "mnc-client/README.md" in archive.getnames()
    with tarfile.open(client_packages["javascript"]) as archive:
        package = json.load(archive.extractfile("package/package.json"))
        assert {f"package/{name}" for name in ("README.md", *package["files"])} <= {
            *archive.getnames()
        }
    assert package["version"] == CLIENT_VERSION
    manual = page_text("client-api.md")
    assert all(name in manual for name in CLIENT_PACKAGES.values())
    for language, name in CLIENT_PACKAGES.items():
        assert name in (_ROOT / "clients" / language / "README.md").read_text()


def test_the_typescript_declarations_and_the_bundle_are_up_to_date(tmp_path):
    """Both are generated from the source. If this fails, run `python -m generate types`."""
    folder = copy_clients(tmp_path) / "clients" / "javascript"
    committed = (folder / "types").rename(tmp_path / "committed")
    run_tool("npm", "install", "--no-audit", "--prefer-offline", cwd=folder)
    run_tool("npm", "run", "types", cwd=folder)
    run_tool("diff", "--recursive", "--unified", committed, "types", cwd=folder)
    run_tool("npm", "run", "bundle", cwd=folder)
    run_tool("diff", _ROOT / "clients" / "javascript" / "mnc-client.cjs", ".", cwd=folder)


def test_a_vendored_javascript_client_exports_exactly_the_public_api(tmp_path):
    """A vendored client needs no installation, and its entry point hides the internals."""
    copy_clients(tmp_path)
    exports = [
        *("ChangesLostError", "DamagedPayloadError", "HistoryIncompleteError", "NoDocumentError"),
        *("PermissionDeniedError", "decode", "follow", "followChanges", "read", "work"),
        *("toId", "toKey", "toToken", "WorkerState", "makeChange", "restoreChange"),
        *("PermanentError", "RateLimitError"),
    ]
    program = f"""
        import assert from "node:assert/strict";
        import * as client from "./clients/javascript/mnc-client.mjs";
        assert.deepEqual(Object.keys(client), {sorted(exports)});
    """
    run_tool("node", "--input-type=module", "--eval", program, cwd=tmp_path)


def test_a_typescript_library_can_export_what_the_client_returns(client_packages, tmp_path):
    """A library that wraps the JavaScript client must compile with `declaration` enabled.

    To write the library's `.d.ts` files, TypeScript has to name each inferred type, so the client's
    entry point must export all types that its functions return.
    """
    (tmp_path / "package.json").write_text("{}")
    (tmp_path / "library.mts").write_text("""
        import * as mnc from "mnc-client";
        export const users = (to: mnc.NatsConnection) => mnc.followChanges(to, "cs", "users");
        export const upsert = (it: mnc.Change) => (it.action === "upsert" ? it : null);
        export const id = mnc.toId("ann");
    """)
    manifest = json.loads((_ROOT / "clients" / "javascript" / "package.json").read_text())
    compiler = f"typescript@{manifest['devDependencies']['typescript']}"
    packages = (client_packages["javascript"], compiler)
    run_tool("npm", "install", "--no-audit", "--prefer-offline", *packages, cwd=tmp_path)
    options = ("--strict", "--declaration", "--skipDefaultLibCheck", "--module", "nodenext")
    run_tool("npx", "--no", "--", "tsc", "library.mts", *options, cwd=tmp_path)
