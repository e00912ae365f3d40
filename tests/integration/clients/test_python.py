"""Features specific to the Python client: packaging, fast payload parsing and fetching."""

import asyncio
import json
import subprocess
import sys
from contextlib import aclosing

import nats
import pytest
from mnc_client import (
    ChangesLostError,
    DamagedPayloadError,
    NoDocumentError,
    PermissionDeniedError,
    changes,
    follow,
    read,
)
from mnc_postgres.read_ahead import Budget
from nats.js.errors import NotFoundError
from tests.conformance.harness import PAYLOAD_BUCKET, nats_config, store_payload
from tests.support.consumers import copy_clients, run_tool
from tests.support.jetstream import ask_jetstream, change_stream, publish_message
from tests.support.servers import login

_EVENT = {"_id": {"_data": "82"}, "operationType": "insert"}
_LINK = {"Mnc-Previous": "0"}
_PLAIN = {**_LINK, "ce-type": "mongodb.insert", "ce-id": "83"}
_DOCUMENT = {"_id": 1, "text": 'é }," \\', "fullDocument": {"_id": 2}}


@pytest.fixture
def url(start_own_nats):
    url = start_own_nats().url
    ask_jetstream(url, "STREAM.CREATE.cs", {"name": "cs", "subjects": ["cs.>"]})
    return url


def _run(url, use):
    async def connected():
        async with await nats.connect(url) as client, asyncio.timeout(60):
            return await use(client.jetstream())

    return asyncio.run(connected())


def _compact(value):
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


@pytest.mark.parametrize(
    ("headers", "payload", "document"),
    [
        (_LINK, {**_EVENT, "fullDocument": _DOCUMENT, "ns": {"db": "shop"}}, _DOCUMENT),
        (_LINK, {**_EVENT, "documentKey": _DOCUMENT, "fullDocument": {"_id": 1}}, {"_id": 1}),
        (_LINK, {"fullDocument": _DOCUMENT, **_EVENT}, _DOCUMENT),
        (_PLAIN, {**_EVENT, "fullDocument": {}}, {**_EVENT, "fullDocument": {}}),
        (_PLAIN, {"op": "c", "source": {}, "_id": 1}, {"op": "c", "source": {}, "_id": 1}),
    ],
    ids=["usual", "nested field", "other order", "document like an event", "like an envelope"],
)
def test_the_document_is_found_whatever_its_fields_are_called(headers, payload, document, url):
    """The Python client extracts an event's document without parsing the whole JSON payload.

    It must not be misled by a different field order, or by a user's document that has fields named
    like an event's, such as `fullDocument`.
    """
    publish_message(url, "cs.users.insert.1", _compact(payload), headers)

    async def first(jetstream):
        async with aclosing(changes(jetstream, "cs", "users")) as batches:
            return (await anext(batches))[0]

    (change,) = _run(url, first)
    assert (change.action, change.id, change.document) == ("upsert", 1, document)
    assert change.document_json == _compact(document)


def test_the_changes_before_an_unreadable_one_are_delivered(url):
    """The Python client returns the changes before a message it can't decode, and only then fails.

    The application can store those changes, and then choose to skip the unreadable message.
    """
    publish_message(url, "cs.users.insert.1", b'{"_id":1}', _PLAIN)
    publish_message(url, "cs.users.insert.2", b"text", {**_PLAIN, "Mnc-Previous": "1"})

    async def consume(jetstream):
        async with aclosing(changes(jetstream, "cs", "users")) as batches:
            before, position = await anext(batches)
            with pytest.raises(NoDocumentError, match="NATS_PAYLOAD"):
                await anext(batches)
        rest = changes(jetstream, "cs", "users", position, raise_unreadable=False)
        async with aclosing(rest):
            return [change.action for change in before + (await anext(rest))[0]]

    assert _run(url, consume) == ["upsert", "unreadable"]


@pytest.mark.parametrize("arrivals", [0, 5], ids=["at the end", "hidden by new messages"])
def test_a_purge_while_a_new_consumer_reads_its_backlog_is_reported_as_lost_changes(
    arrivals, url, monkeypatch
):
    """An unread delete event is purged after a Python client without a saved position has started.

    Events that were removed before the client's first start don't count as lost, but this one does:
    the application would keep the deleted document. The client notices that its backlog is shorter
    than JetStream first counted, even if new messages arrive meanwhile.
    """
    monkeypatch.setattr("mnc_client.session._PULL_MESSAGES", 2)
    for subject in ("insert.1", "insert.2", "insert.3", "insert.4", "delete.1"):
        publish_message(url, f"cs.users.{subject}")

    async def consume(jetstream):
        async with aclosing(follow(jetstream, "cs", "cs.users.>")) as batches:
            await anext(batches)
            await jetstream.purge_stream("cs", subject="cs.users.delete.*")
            for number in range(arrivals):
                await jetstream.publish(f"cs.users.update.{number}")
            async for messages, _ in batches:
                assert all(".insert." in message.subject for message in messages)

    with pytest.raises(ChangesLostError):
        _run(url, consume)


def test_a_reader_limits_its_batches_to_its_share_of_a_memory_budget(url):
    """The Postgres sink divides one memory budget among all tables that have a backlog.

    It passes each table's share to the Python client as `batch_bytes`, and the client must fetch no
    more. Otherwise memory would grow by megabytes with each table that catches up.
    """
    budget = Budget()
    for number in range(100):
        budget.note_backlog(f"collection{number}")

    async def consume(jetstream):
        for number in range(100):
            document = _compact({"_id": number, "text": "x" * 50_000})
            await jetstream.publish(f"cs.users.insert.{number}", document, headers=_PLAIN)
        sizes = []
        reader = changes(jetstream, "cs", "users", batch_bytes=budget.share_bytes)
        async with aclosing(reader):
            while sum(sizes) < 100:
                sizes.append(len((await anext(reader))[0]))
                (consumer,) = await jetstream.consumers_info("cs")
                assert consumer.num_pending == 100 - sum(sizes)  # nothing else is in memory
        return max(sizes)

    assert _run(url, consume) == budget.share_bytes() // 50_000


def test_a_message_that_another_client_pulls_from_the_same_consumer_is_fetched_again(url):
    """Any NATS user that may pull from a stream can take a message from another user's consumer.

    The Python client must notice the gap, and still deliver every message in order.
    """
    publish_message(url, "cs.users.insert.1")

    async def consume(jetstream):
        async with aclosing(follow(jetstream, "cs", "cs.users.>")) as batches:
            await anext(batches)
            for number in (2, 3):
                await jetstream.publish(f"cs.users.insert.{number}")
            (consumer,) = await jetstream.consumers_info("cs")
            await (await jetstream.pull_subscribe_bind(consumer.name, "cs")).fetch(1)
            return [message.subject for message in (await anext(batches))[0]]

    assert _run(url, consume) == ["cs.users.insert.2", "cs.users.insert.3"]


@pytest.fixture
def bucket_url(start_own_nats):
    """Start a server with a payload bucket, and with a user who may not pull from it."""
    denied = {"publish": {"deny": ["$JS.API.CONSUMER.MSG.NEXT.OBJ_cs_payloads.*"]}}
    url = start_own_nats(extra_config=nats_config(denied=denied)).url
    ask_jetstream(url, "STREAM.CREATE.OBJ_cs_payloads", PAYLOAD_BUCKET)
    return url


@pytest.mark.parametrize(
    ("verb", "body"),
    [("PURGE", {}), ("MSG.DELETE", {"seq": 2}), ("DELETE", None)],
    ids=["object", "chunk", "bucket"],
)
def test_a_missing_payload_can_also_be_caught_as_the_error_of_nats_py(verb, body, bucket_url):
    """The manual promises that `except NotFoundError` catches a payload that is gone."""
    reference = store_payload(bucket_url, "82", b"abc", chunk_bytes=1)
    assert ask_jetstream(bucket_url, f"STREAM.{verb}.OBJ_cs_payloads", body)["success"]
    with pytest.raises(NotFoundError, match=r"^the object 82 is gone") as raised:
        _run(login(bucket_url, "reader"), lambda jetstream: read(jetstream, reference))
    assert isinstance(raised.value, DamagedPayloadError)


def _read_at_once(url, references):
    return _run(url, lambda jetstream: asyncio.gather(*(read(jetstream, it) for it in references)))


def test_each_concurrent_payload_read_notices_a_missing_permission(bucket_url, monkeypatch):
    """nats-py remembers only a connection's last permission error, which may be another read's."""
    monkeypatch.setattr("mnc_client.outage._TIMEOUTS_S", [3600])  # a missed denial would hang
    references = [store_payload(bucket_url, str(number), b"abc") for number in range(12)]

    def read_all(jetstream):
        return asyncio.gather(*(read(jetstream, it) for it in references), return_exceptions=True)

    errors = _run(login(bucket_url, "denied"), read_all)
    assert [type(it) for it in errors] == [PermissionDeniedError] * 12


def test_concurrent_payload_reads_succeed_when_the_bucket_allows_only_two_consumers(bucket_url):
    """The Python client uses a temporary consumer to read a large payload from the object store.

    Eight concurrent reads must all succeed with `max_consumers=2`, even though the NATS user can't
    delete consumers.
    """
    change_stream(bucket_url, "OBJ_cs_payloads", max_consumers=2)
    payloads = [b"%d" % number for number in range(8)]
    references = [store_payload(bucket_url, it.decode(), it) for it in payloads]
    assert _read_at_once(login(bucket_url, "reader"), references) == payloads


@pytest.mark.nightly
def test_mypy_finds_the_type_annotations_of_the_installed_package(tmp_path):
    """Type checkers ignore an installed module unless it is a package with py.typed."""
    site, project = tmp_path / "site", tmp_path / "project"
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--target", site]
    source = copy_clients(tmp_path) / "clients" / "python"
    run_tool(sys.executable, "-m", "pip", "install", *options, ".", cwd=source)
    project.mkdir()
    program = "from mnc_client import to_key\nnumber: int = to_key(1)"
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", "--command", program],
        cwd=project,
        env={"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 'expression has type "str"' in checked.stdout
    assert "Found 1 error" in checked.stdout
