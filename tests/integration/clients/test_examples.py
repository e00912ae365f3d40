"""The examples replicate a collection exactly, even if they are killed."""

import json
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import psycopg
import pytest
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.json_util import dumps
from tests.support.checklist import CHECKLIST
from tests.support.consumers import install_example
from tests.support.jetstream import ask_jetstream
from tests.support.postgres import running_postgres
from tests.support.sinks import CLIENT_PATH, OPERATIONS, SINK
from tests.support.waiting import wait_until

from mnc.encode.bson_json import to_plain_json
from mnc.encode.document_id import encode_document_id, to_key

IDS = [
    *("user:42", "ann@example.com", "42", "", "__proto__", "long" * 60),
    *(2.5, float("inf"), Int64(2**53 + 1), Decimal128("1.10")),
    *(True, None, MinKey(), MaxKey()),
    *(ObjectId(), Binary(b"0123456789abcdef", 4), b"\0\xff"),
    *(datetime(2026, 1, 2, tzinfo=UTC), datetime(1969, 1, 2, tzinfo=UTC), Timestamp(1, 2)),
    *({"tenant": 1, "key": [1, Regex("^a")]}, DBRef("users", 1), Code("f()"), Code("f", {"n": 1})),
]
"""An `_id` of each kind."""

_IN_PYTHON = Path(__file__).parents[3] / "examples" / "python"

_BUCKET_SECTION = """[[collections]]
match = "users"
nats_kv_bucket = "{collection}"
nats_payload = "document"
mongo_snapshot = "when_needed"
"""

_ONCE = """create function again() returns trigger language plpgsql as 'begin raise ''again''; end';
create trigger once before update on people for each row when (new.seq between 1 and old.seq)
execute function again()"""


@pytest.fixture
def table():
    """Start a Postgres; return a connection."""
    with running_postgres() as server, psycopg.connect(server.url(), autocommit=True) as connection:
        yield connection


@contextmanager
def running(command, *arguments, env=None):
    with subprocess.Popen([*command, *arguments], stdin=subprocess.DEVNULL, env=env) as consumer:
        try:
            yield
            assert consumer.poll() is None
        finally:
            consumer.kill()


def _running_sink(nats, table, collection):
    urls = f"--nats-url={nats.url}", f"--postgres-url={table.info.dsn}"
    return running(SINK, *urls, collection, env=CLIENT_PATH)


@pytest.mark.parametrize("name", sorted(path.name for path in _IN_PYTHON.glob("*.py")))
def test_an_example_starts_from_a_checkout(name, tmp_path):
    """The example programs must find the client library in the repository.

    People run them in mnc's own environment, where that library isn't installed.
    """
    command = [sys.executable, "-EB", _IN_PYTHON / name]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert f"usage: {name}" in result.stderr.lower()


@pytest.mark.parametrize(
    "language", [pytest.param("python", marks=pytest.mark.sample), "javascript", "go"]
)
def test_the_key_value_example_keeps_a_json_file_equal_to_the_collection(
    language, deploy, start_own_nats, tmp_path
):
    """After a restart, the file also reflects the changes made while the example was stopped."""
    command = install_example(language, tmp_path)
    nats = start_own_nats()
    deployment = deploy(
        nats_server=nats,
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="{collection}",
        MONGO_SNAPSHOT="when_needed",
        MONGO_WATCH_OPERATIONS=OPERATIONS,
    )
    users = deployment.db["users"]
    users.insert_many({"_id": each, "n": 0} for each in (*range(20), *IDS))
    users.insert_one({"_id": "large", "text": "x" * 1_200_000})
    deployment.start_ready()
    copy = tmp_path / "users.json"
    wait_until(
        lambda: "config" in ask_jetstream(nats.url, "STREAM.INFO.KV_users"),
        timeout_s=30,
        what="the bucket",
    )

    def equals():
        documents = {
            to_key(encode_document_id(document["_id"])): json.loads(to_plain_json(document))
            for document in users.find()
        }
        return copy.exists() and json.loads(copy.read_text()) == documents

    with running(command, nats.url, copy):
        wait_until(equals, timeout_s=60, what="a first copy")
        users.update_many({"_id": {"$lt": 10}}, {"$inc": {"n": 1}})
        users.update_one({"_id": "large"}, {"$set": {"n": 1}})
        users.delete_one({"_id": 3})
        wait_until(equals, timeout_s=60, what="changes")
    users.drop()
    users.insert_many({"_id": number} for number in range(5, 8))
    with running(command, nats.url, copy):
        wait_until(equals, timeout_s=60, what="a copy of the new collection")
        users.aggregate([{"$set": {"_id": {"$add": ["$_id", 1]}}}, {"$out": "users"}])
        wait_until(equals, timeout_s=60, what="a copy of the collection that $out has renamed")
        users.delete_many({})
        wait_until(equals, timeout_s=60, what="an empty copy")


def test_the_bucket_example_and_the_postgres_sink_work_beside_the_default_payload(
    deploy, start_own_nats, table, tmp_path
):
    """Only a bucket needs plain documents, so the handlers of other collections lose nothing."""
    nats, config, copy = start_own_nats(), tmp_path / "mnc.toml", tmp_path / "users.json"
    config.write_text(_BUCKET_SECTION)
    deployment = deploy(
        nats_server=nats,
        make_stream=False,
        NATS_STREAM_NAME="cs",
        MNC_CONFIG=str(config),
        MONGO_SNAPSHOT="when_needed",
        MONGO_WATCH_OPERATIONS=OPERATIONS,
    )
    document = {"_id": 1, "owner": ObjectId(), "since": datetime(2026, 1, 2, tzinfo=UTC)}
    for name in deployment.collections:
        deployment.db[name].insert_one(document)
    deployment.start_ready()
    wait_until(lambda: "config" in ask_jetstream(nats.url, "STREAM.INFO.KV_users"), what="a bucket")

    def rows():
        with suppress(psycopg.errors.UndefinedTable):
            return table.execute("select document from movies").fetchall()

    with _running_sink(nats, table, "movies"):
        assert wait_until(rows, timeout_s=60, what="a row") == [(json.loads(dumps(document)),)]
    with running([sys.executable, _IN_PYTHON / "copy_users.py"], nats.url, copy):
        copied = wait_until(
            lambda: copy.exists() and json.loads(copy.read_text()), timeout_s=60, what="a copy"
        )
    assert copied == {"1": json.loads(to_plain_json(deployment.db["users"].find_one()))}


@pytest.mark.nightly
def test_the_postgres_sink_keeps_a_table_equal_to_the_collection(deploy, start_own_nats, table):
    """No change is applied twice, despite kills, a rename, snapshots, a purge and a drop."""
    nats = start_own_nats()
    deployment = deploy(
        nats_server=nats,
        collections=["people"],
        make_stream=False,
        NATS_STREAM_NAME="cs",
        NATS_PAYLOAD="document",
        MONGO_SNAPSHOT="when_needed",
        MONGO_WATCH_OPERATIONS="insert,update,replace,delete,drop,rename,dropDatabase,"
        "snapshotBegin,snapshotEnd",
        **CHECKLIST.settings,
    )
    users, staging = deployment.db["people"], deployment.db["staging"]
    users.insert_many({"_id": each, "n": 0} for each in (*range(20), *IDS))
    connector = deployment.start_ready(NATS_PAYLOAD="event", MONGO_SNAPSHOT="never")
    users.update_one({"_id": 1}, {"$inc": {"n": 1}})
    wait_until(lambda: connector.counted("events_published"), what="an event")
    connector.kill()
    deployment.start_ready()
    assert deployment.run("snapshot", "people").returncode == 0  # as the manual says
    running_sink = partial(_running_sink, nats, table, "people")

    def equals():
        documents = {
            encode_document_id(document["_id"]): json.loads(to_plain_json(document))
            for document in users.find()
        }
        try:
            return dict(table.execute("select id, document from people").fetchall()) == documents
        except psycopg.errors.UndefinedTable:
            return False

    def position():
        return table.execute("select position from people_progress").fetchone()

    with running_sink():
        wait_until(equals, timeout_s=60, what="a first copy")
    table.execute(_ONCE)  # a duplicate change now crashes the consumer
    for number in range(3):  # each run is killed while it has a backlog
        users.insert_one({"_id": f"large {number}", "text": "x" * 1_200_000})
        users.delete_one({"_id": number})
        for _ in range(30):
            users.update_many({"text": None}, {"$inc": {"n": 1}})
        before = position()
        with running_sink():
            wait_until(lambda before=before: position() != before, timeout_s=30, what="progress")
    with running_sink(), running_sink():  # the second one waits
        wait_until(equals, timeout_s=60, what="the copy")
    staging.insert_many({"_id": number, "n": 1} for number in range(15, 30))
    staging.rename("people", dropTarget=True)
    with running_sink():
        wait_until(equals, timeout_s=60, what="the renamed collection")
    users.delete_one({"_id": 15})  # the purge removes this event before it is read
    assert deployment.run("snapshot", "people", "--wait").returncode == 0
    last_seq = ask_jetstream(nats.url, "STREAM.INFO.cs")["state"]["last_seq"]
    assert ask_jetstream(nats.url, "STREAM.PURGE.cs", {"seq": last_seq})["purged"]  # and the delete
    with running_sink():
        assert deployment.run("snapshot", "people", "--wait").returncode == 0
        wait_until(equals, timeout_s=60, what="the snapshot")
        users.drop()
        wait_until(equals, timeout_s=60, what="an empty table")
