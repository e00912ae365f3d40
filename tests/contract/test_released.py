"""What commit 2947e3a has stored and said is read whole: format version 1.

`released/` has it as real processes left it: three instances on mongod 6.0.5 and nats-server 2.15,
killed, one of them within a snapshot. Kinds of messages that they didn't send are of its encoder.
"""

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import get_args

import pytest
import trio
from bson import json_util
from tests.support.jetstream import publish_message

from mnc.cluster.messages import ClusterMessage, Stamp, decode, encode
from mnc.cluster.replicated_state import apply, decode_command, decode_state
from mnc.cluster.storage import Storage
from mnc.json_text import from_json, to_json
from mnc.model import Namespace
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.group_register import MongoGroupRegister
from mnc.mongo.connection.client import MongoConnection

_FOLDER = Path(__file__).with_name("released")
_DOCUMENTS = json_util.loads((_FOLDER / "documents.json").read_text())
_MARKERS = json.loads((_FOLDER / "markers.json").read_text())
_MESSAGES = json.loads((_FOLDER / "messages.json").read_text())
_TOKENS = "tokens"


@pytest.fixture
async def connection(mongod, mongo_client, database):
    mongo_client[database][_TOKENS].insert_many(_DOCUMENTS)
    connection = MongoConnection(mongod.database_uri(database), app_name="test")
    yield connection
    await connection.close()


def _assert_same(position, stored):
    snapshot = position.backfill
    assert position.token.data == stored["token"]
    assert position.epoch == stored["epoch"]
    assert (snapshot and snapshot.since.data) == (stored.get("snapshot") or {}).get("since")
    if snapshot is not None:
        assert snapshot.documents == stored["snapshot"]["documents"]
        assert snapshot.after == stored["snapshot"]["after"]


async def test_checkpoints_are_read(connection):
    """Each collection goes on where its document says."""
    store = MongoCheckpointStore(connection, collection=_TOKENS, stream_of=lambda _: "cs")
    for document in _DOCUMENTS:
        if "collection" not in document["_id"]:
            continue
        namespace = Namespace(database="test", collection=document["_id"]["collection"])
        checkpoint = await store.load(namespace)
        _assert_same(checkpoint.position, document)
        assert checkpoint.position.token.type_bits == document["typeBits"]
        assert checkpoint.stream_seq == document["streamSeq"]


async def test_the_founding_document_is_read(connection):
    """A cluster that lost its disks goes on with the state of its last group."""
    (document,) = [it for it in _DOCUMENTS if "cluster" in it["_id"]]
    register = MongoGroupRegister(
        connection, collection=_TOKENS, cluster=document["_id"]["cluster"], stream="cs"
    )
    record = await register.read()
    assert record.group == document["group"]
    assert record.voters == frozenset(document["voters"])
    assert decode_state(record.state).next_epoch == 1797616393084


async def test_position_markers_are_read(jetstream):
    """Each collection goes on where its marker says."""
    await jetstream.port.ensure()
    for collection, marker in _MARKERS.items():
        subject = f"{jetstream.name}_position.{collection}"
        await trio.to_thread.run_sync(
            publish_message, jetstream.url, subject, json.dumps(marker).encode()
        )
        _assert_same((await jetstream.port.read_position(collection)).position, marker)


def test_a_raft_folder_is_read(tmp_path):
    """A member goes on with its name, its term and all that its log has."""
    shutil.copytree(_FOLDER / "raft", tmp_path / "raft")
    with closing(Storage.open(tmp_path / "raft")) as storage:
        persisted = storage.load()
    assert storage.node == "6ea62415a694"
    assert storage.group == "9a7fa17a03304affab2ae3e7a625e682"
    state = decode_state(persisted.snapshot.data)
    for entry in persisted.entries:
        if isinstance(entry.payload, bytes):
            state = apply(state, decode_command(entry.payload))
    assert {member.name for member in state.members.values()} == {"mnc-0", "mnc-1", "mnc-2"}
    assert set(state.assignments) == {"users", "movies", "quiet"}


@pytest.mark.parametrize("message", _MESSAGES, ids=lambda message: message["kind"])
def test_messages_between_instances_are_understood(message):
    """In both directions: what it says is read, and said again in the same words."""
    stamp = Stamp(size=message["size"], scope=message["scope"])
    heard = decode(to_json(message), stamp=stamp)
    assert type(heard.message).__name__ == message["kind"]
    said = from_json(encode(heard.message, group=heard.group, stamp=stamp))
    if message["kind"] == "Conflict":  # it ignores a field that it doesn't know
        assert said["message"].pop("snapshot_bytes") is None
    assert said == message


def test_every_kind_of_message_is_among_them():
    """So a change of any kind is noticed. It is never sent a chunk, as tests/raft shows."""
    kinds = {kind.__name__ for kind in get_args(ClusterMessage)}
    assert {message["kind"] for message in _MESSAGES} == kinds - {"SnapshotChunk"}
