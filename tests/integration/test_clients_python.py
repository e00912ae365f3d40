"""What only the Python client has: its package, its shortcuts for payloads, and its pulls."""

import asyncio
import json
import subprocess
import sys
from contextlib import aclosing
from hashlib import sha256
from pathlib import Path

import nats
import pytest
from nats.js.errors import BucketNotFoundError, ObjectNotFoundError
from tests.conformance.harness import nats_config
from tests.consumers import copy_clients, run_tool
from tests.jetstream import ask_jetstream, publish_message
from tests.servers import login

sys.path.append(str(Path(__file__).parents[2] / "clients" / "python"))
from mnc_client import ChangesLostError, DamagedPayloadError, NoDocumentError, changes, follow, read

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
    """The client avoids parsing whole payloads, and must not be misled by their text."""
    publish_message(url, "cs.users.insert.1", _compact(payload), headers)

    async def first(jetstream):
        async with aclosing(changes(jetstream, "cs", "users")) as batches:
            return (await anext(batches))[0]

    (change,) = _run(url, first)
    assert (change.action, change.id, change.document) == ("upsert", 1, document)
    assert change.document_json == _compact(document)


def test_the_changes_before_an_unreadable_one_are_delivered(url):
    """A consumer stores them, and may choose to go on past the message."""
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
def test_a_purge_in_the_first_backlog_is_an_error(arrivals, url, monkeypatch):
    """Holes from before a new consumer are tolerated, but not those that appear as it reads."""
    monkeypatch.setattr("mnc_client._PULL_MESSAGES", 2)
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


def test_a_message_that_somebody_else_pulls_comes_again(url):
    """The permission to pull applies to all consumers of a stream."""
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


def _reference(name, payload):
    place = {"bucket": "cs_payloads", "object": name, "sha256": sha256(payload).hexdigest()}
    return _compact({"_id": {"_data": "82"}, "payload": place})


def test_a_missing_payload_is_also_the_error_of_version_1_0(url):
    """Programs catch nats-py's errors to skip a message whose payload has expired."""

    async def read_missing(jetstream):
        with pytest.raises(BucketNotFoundError):
            await read(jetstream, _reference("82", b""))
        await jetstream.create_object_store("cs_payloads")
        with pytest.raises(ObjectNotFoundError, match=r"^the object 82 is gone") as raised:
            await read(jetstream, _reference("82", b""))
        return raised.value

    assert isinstance(_run(url, read_missing), DamagedPayloadError)


def test_payloads_are_read_at_once_with_the_permissions_of_version_1_0(start_own_nats):
    """The connection keeps only its last denial, which all waiting calls have to recognize."""
    denied = {"publish": {"deny": ["$JS.API.CONSUMER.CREATE.OBJ_cs_payloads.*.$O.cs_payloads.C.*"]}}
    url = start_own_nats(extra_config=nats_config(old=denied)).url
    payloads = {str(number): b"%d" % number * 1000 for number in range(12)}

    async def put(jetstream):
        bucket = await jetstream.create_object_store("cs_payloads")
        for name, payload in payloads.items():
            await bucket.put(name, payload)

    async def read_all(jetstream):
        return await asyncio.gather(*(read(jetstream, _reference(*it)) for it in payloads.items()))

    _run(url, put)
    assert _run(login(url, "old"), read_all) == [*payloads.values()]


@pytest.mark.slow
def test_the_wheel_has_types(tmp_path):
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
