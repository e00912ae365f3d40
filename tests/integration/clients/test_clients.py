"""The client libraries decode what the connector encodes, and report lost changes."""

import asyncio
import json
import subprocess
import time
from contextlib import aclosing
from hashlib import sha256

import nats as nats_py
import pytest
from generate.client_vectors import FILE, files
from mnc_client import (
    ChangesLostError,
    changes,
    follow,
    read,
    to_id,
    to_key,
    to_token,
)
from mnc_client.decoding import to_change
from mnc_client.outage import _classify
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from tests.injection.processes import freeze, thaw
from tests.support.consumers import copy_clients, install_example, run_tool
from tests.support.jetstream import ask_jetstream, publish_message
from tests.support.waiting import wait_until

_VECTORS = json.loads(FILE.read_text())

_READ = {
    "string": str,
    "int64": int,
    "ObjectId": lambda text: {"$oid": text},
    "UUID": lambda text: {"$uuid": text},
    "other": float,
}


def test_the_shared_test_vectors_are_up_to_date():
    """The vectors are inputs and expected results that all three client libraries are tested on.

    They are generated from the connector's code and the Python client's detection of lost events.
    If this test fails, run `python -m generate`.
    """
    assert files() == {FILE: FILE.read_text()}


@pytest.mark.parametrize("vector", _VECTORS["ids"], ids=lambda it: it["token"][:30])
def test_the_python_client_converts_ids_to_subject_tokens_and_keys_and_back(vector):
    """A document's `_id` appears in encoded form in NATS subjects and in KV bucket keys.

    A consumer encodes an `_id` to look its document up, and decodes one to identify a deleted
    document.
    """
    document_id, token, key = _READ[vector["type"]](vector["id"]), vector["token"], vector["key"]
    if vector["type"] == "other":
        with pytest.raises(TypeError):
            to_key(document_id)
    else:
        assert (to_token(document_id), to_key(document_id)) == (token, key)
    if vector["type"] == "other" or token.startswith("h:"):
        with pytest.raises(ValueError, match="payload"):
            to_id(key)
    else:
        assert to_id(token) == to_id(key) == document_id


@pytest.mark.parametrize("payload", _VECTORS["payloads"])
def test_a_document_with_a_payload_field_is_not_mistaken_for_an_object_store_reference(payload):
    """`mnc` replaces an oversized message by a reference whose `payload` field names an object.

    A user's document may have a field of that name too. The client's `read` function returns such a
    message unchanged, without contacting the object store.
    """
    assert asyncio.run(read(None, payload.encode())) == payload.encode()


def test_the_python_client_decodes_changes_as_the_test_vectors_specify():
    """The vectors are sample messages with the expected operation, action, key and document.

    Only a change that stores a document (an upsert) exposes one, even if MONGO_PIPELINE has added a
    document to other events.
    """
    for it in _VECTORS["changes"]:
        change = to_change(Msg(None, it["subject"], headers=it["headers"]), it["data"].encode())
        names = "operation", "action", "key", "document"
        assert it | {name: getattr(change, name) for name in names} == it
        assert json.loads(change.document_json or "null") == it["document"]


def test_the_python_client_classifies_jetstream_errors_as_the_test_vectors_specify():
    """The class of an error decides whether a consumer retries or fails."""
    found = [it | {"class": _classify(it["status"], it["code"])} for it in _VECTORS["errors"]]
    assert found == _VECTORS["errors"]


def test_the_javascript_client_passes_the_shared_test_vectors(tmp_path):
    """The client must convert ids, classify errors and detect losses as the Python one does."""
    folder = copy_clients(tmp_path) / "clients" / "javascript"
    run_tool("npm", "install", "--no-audit", cwd=folder)
    run_tool("node", "test.mjs", cwd=folder)


def test_the_go_client_passes_the_shared_test_vectors(tmp_path):
    """The client must convert ids, classify errors and detect losses as the Python one does."""
    folder = copy_clients(tmp_path) / "clients" / "go"
    run_tool("go", "test", cwd=folder)
    run_tool("go", "test", cwd=folder / "mncbson")


def _make(url, stream, subject, **config):
    answer = ask_jetstream(
        url, f"STREAM.CREATE.{stream}", {"name": stream, "subjects": [subject], **config}
    )
    assert "error" not in answer, answer


@pytest.mark.nightly
@pytest.mark.parametrize("language", ["python", "javascript", "go"])
def test_the_key_value_example_stays_in_sync_after_a_nats_restart_and_a_recreated_bucket(
    language, start_own_nats, tmp_path
):
    """The example program mirrors a NATS KV bucket into a JSON file.

    It must also pick up the documents of a deleted and recreated bucket, which the KV watchers of
    the NATS libraries would silently miss.
    """
    command = install_example(language, tmp_path)
    data_dir, copy = tmp_path / "nats", tmp_path / "users.json"
    nats = start_own_nats(data_dir)

    def put(*keys):
        for key in keys:
            publish_message(nats.url, f"$KV.users.{key}", json.dumps({"_id": key}).encode())

    def wait_for(*keys):
        documents = {key: {"_id": key} for key in keys}
        wait_until(
            lambda: copy.exists() and json.loads(copy.read_text()) == documents,
            timeout_s=60,
            what=f"a copy of {keys}",
        )

    _make(nats.url, "KV_users", "$KV.users.>")
    put("a", "b")
    with subprocess.Popen([*command, nats.url, copy], stdin=subprocess.DEVNULL) as consumer:
        try:
            wait_for("a", "b")
            nats.kill()
            nats = start_own_nats(data_dir, port=nats.port)
            put("c")
            wait_for("a", "b", "c")
            ask_jetstream(nats.url, "STREAM.DELETE.KV_users")
            time.sleep(2)  # let the consumer find the bucket missing
            _make(nats.url, "KV_users", "$KV.users.>")
            put("d", "e", "f", "g")
            wait_for("d", "e", "f", "g")
            assert consumer.poll() is None
        finally:
            consumer.kill()


def _next(url, position=""):
    """Return the subjects of the next messages in `users`, and the position after them."""

    async def ask():
        client = await nats_py.connect(url)
        changes = follow(client.jetstream(), "cs", "cs.users.>", position)
        async with client, aclosing(changes):
            messages, after = await anext(changes)
        return [message.subject.rpartition(".")[2] for message in messages], after

    return asyncio.run(asyncio.wait_for(ask(), 60))


def test_follow_raises_after_unread_messages_are_evicted_or_the_stream_is_recreated(
    start_own_nats, monkeypatch
):
    """The Python client's `follow`, which reads the stream, raises `ChangesLostError` at a gap.

    Otherwise a downstream store would lack those changes, and nobody would notice.
    """
    url = start_own_nats().url
    _make(url, "cs", "cs.>", max_msgs=10)

    def publish(collection, *ids):
        for each in ids:
            publish_message(url, f"cs.{collection}.insert.{each}")

    publish("users", 1, 2)
    found, position = _next(url)
    assert found == ["1", "2"]
    publish("orders", *range(8))
    with monkeypatch.context() as patch:
        patch.setattr("mnc_client.follower.QUIET_S", 1)
        found, position = _next(url, position)
    assert found == []  # the position still advances
    publish("orders", *range(9))
    publish("users", 3)
    assert _next(url, position)[0] == ["3"]
    publish("orders", *range(10))
    with pytest.raises(ChangesLostError):
        _next(url, position)
    publish("users", 4)
    found, position = _next(url)
    assert found == ["4"]
    time.sleep(1)  # a position records its stream's creation time in whole seconds
    ask_jetstream(url, "STREAM.DELETE.cs")
    _make(url, "cs", "cs.>")
    publish("users", *range(50))
    with pytest.raises(ChangesLostError):
        _next(url, position)


def test_an_expired_change_is_detected_although_an_older_marker_remains(
    start_own_nats, monkeypatch
):
    """The Python client raises `ChangesLostError` if an event expired before it was read.

    Expiry normally shows as a rise in the stream's first sequence number. Here an older marker,
    which never expires, keeps that number unchanged.
    """
    monkeypatch.setattr("mnc_client.follower.QUIET_S", 1)
    url = start_own_nats().url
    _make(url, "cs", "cs.>", max_age=3 * 10**9, allow_msg_ttl=True)
    publish_message(url, "cs.marker", headers={"Nats-TTL": "never"})
    publish_message(url, "cs.users.insert.1")
    _, position = _next(url)
    time.sleep(3)
    assert _next(url, position)[0] == []  # an old position is valid if no event followed it
    publish_message(url, "cs.users.insert.2")
    time.sleep(3.5)
    with pytest.raises(ChangesLostError):
        _next(url, position)


def test_follow_skips_no_message_while_nats_is_frozen(start_own_nats, monkeypatch):
    """The Python client's `follow` advances its offset when it finds that the stream is idle.

    If it mistook a frozen server's silence for an idle stream, it would skip unread messages.
    """
    monkeypatch.setattr("mnc_client.follower.QUIET_S", 1)
    nats = start_own_nats()
    _make(nats.url, "cs", "cs.>")
    publish_message(nats.url, "cs.users.insert.1")
    subscribe = JetStreamContext.pull_subscribe

    async def subscribe_and_freeze(*arguments, **options):
        monkeypatch.setattr(JetStreamContext, "pull_subscribe", subscribe)
        changes = await subscribe(*arguments, **options)
        freeze(nats)
        asyncio.get_running_loop().call_later(1.5, thaw, nats)
        return changes

    monkeypatch.setattr(JetStreamContext, "pull_subscribe", subscribe_and_freeze)
    assert _next(nats.url)[0] == ["1"]


@pytest.mark.parametrize("lost", [b"2", b"3"], ids=["in the middle", "at the end"])
def test_a_message_that_is_dropped_in_transit_is_fetched_again(lost, start_own_nats, monkeypatch):
    """The Python client returns every message in order, even if one delivery is lost.

    A breaking connection can drop a message that the server counts as delivered.
    """
    url = start_own_nats().url
    _make(url, "cs", "cs.>")
    for number in (1, 2, 3):
        publish_message(url, f"cs.users.insert.{number}")
    process, to_drop = Client._process_msg, {b"cs.users.insert." + lost}

    async def drop_once(client, sid, subject, *rest):
        if bytes(subject) in to_drop:
            to_drop.clear()
        else:
            await process(client, sid, subject, *rest)

    monkeypatch.setattr(Client, "_process_msg", drop_once)
    monkeypatch.setattr("mnc_client.follower.QUIET_S", 1)
    assert _next(url)[0] == ["1", "2", "3"]
    assert not to_drop


def test_reading_a_payload_that_was_overwritten_in_the_object_store_is_an_error(start_own_nats):
    """An oversized event is kept in the object store, and its message holds a SHA-256 digest.

    The client must check that digest, because overwriting the object also replaces the digest that
    the object store keeps.
    """
    url = start_own_nats().url
    place = {"bucket": "cs_payloads", "object": "82", "sha256": sha256(b"original").hexdigest()}
    reference = json.dumps({"_id": {"_data": "82"}, "payload": place}, separators=(",", ":"))

    async def read_after_putting(payload):
        async with await nats_py.connect(url) as client:
            bucket = await client.jetstream().create_object_store("cs_payloads")
            await bucket.put("82", payload)
            return await read(client.jetstream(), reference.encode())

    assert asyncio.run(read_after_putting(b"original")) == b"original"
    with pytest.raises(ValueError, match="has changed"):
        asyncio.run(read_after_putting(b"replaced"))


def test_an_idle_reader_waits_with_one_long_pull_and_still_receives_the_next_event(
    start_own_nats, monkeypatch
):
    """With `idle_pull_s`, the Python client sends one long pull request instead of polling.

    Otherwise a Postgres sink with hundreds of idle tables would send NATS one request per table
    every second.
    """
    monkeypatch.setattr("mnc_client.follower.QUIET_S", 3600)
    url = start_own_nats().url
    _make(url, "cs", "cs.>")

    async def read_after_silence():
        async with await nats_py.connect(url) as client:
            jetstream = client.jetstream()
            event = "cs.users.drop.k:null", b'{"operationType":"drop"}'
            await jetstream.publish(*event)
            batches = changes(jetstream, "cs", "users", idle_pull_s=lambda: 3600)
            async with aclosing(batches), asyncio.timeout(60):
                assert [len((await anext(batches))[0]) for _ in range(2)] == [1, 0]
                sent = client.stats["out_msgs"]
                waiting = asyncio.ensure_future(anext(batches))
                await asyncio.sleep(11)  # longer than the timeout of other requests, and a check
                assert client.stats["out_msgs"] == sent + 1
                await jetstream.publish(*event)
                assert len((await waiting)[0]) == 1

    asyncio.run(read_after_silence())
