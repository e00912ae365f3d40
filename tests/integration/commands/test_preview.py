"""`mnc preview` shows what would be published, and publishes nothing."""

import json

import pytest
from pymongo import MongoClient
from tests.integration.checking import run_check
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream
from tests.support.servers import skipped_on_mongos


@pytest.fixture
def users(mongod, database):
    with MongoClient(mongod.uri) as client:
        users = client[database]["users"]
        users.insert_many({"_id": number, "name": "Ann", "email": "a@b"} for number in range(5))
        yield users
        client.drop_database(database)


@pytest.fixture
def settings(mongod, nats_server, database):
    """Leave out a field and misspell another."""
    return {
        "MONGO_URI": mongod.database_uri(database),
        "MONGO_WATCH_COLLECTIONS": "user*",
        "MONGO_EXCLUDE_FIELDS": "email,emial",
        "NATS_SERVER_URL": nats_server.url,
        "NATS_STREAM_NAME": database,
        "NATS_PAYLOAD": "document",
    }


def test_documents_are_shown_as_messages(settings, users, database):
    """They have the subject, the headers and the payload that consumers would get."""
    found = run_mnc("preview", "--json", "--count", "2", env=settings)
    assert found.returncode == 0, found.stderr
    lines = [json.loads(line) for line in found.stdout.splitlines()]
    assert [line["subject"] for line in lines] == [f"{database}.users.read.{it}" for it in (0, 1)]
    assert [line["payload"] for line in lines] == [{"_id": it, "name": "Ann"} for it in (0, 1)]
    assert lines[0]["headers"]["ce-type"] == "mongodb.read"
    assert "no sampled document has the field emial" in found.stderr
    assert "field email" not in found.stderr
    info = ask_jetstream(settings["NATS_SERVER_URL"], f"STREAM.INFO.{database}")
    assert info["error"]["code"] == 404


@pytest.mark.parametrize(("value", "shown"), [("Zoë: {", "Zoë: {"), (b"\xff", "\ufffd")])
def test_a_payload_needs_no_json(settings, users, value, shown):
    """It can be the value of a field, which is shown as text."""
    users.update_one({"_id": 0}, {"$set": {"name": value}})
    own = {"NATS_PAYLOAD": "field:name"}
    found = run_mnc("preview", "users", "--json", "--count", "1", env=settings | own)
    assert json.loads(found.stdout)["payload"] == shown
    found = run_mnc("preview", "users", "--count", "1", env=settings | own)
    assert shown in found.stdout


def test_changes_are_shown_as_messages(settings, users, database):
    """Also those of a collection that was dropped since."""
    users.update_one({"_id": 3}, {"$set": {"name": "Bob"}})
    users.drop()
    operations = {"MONGO_WATCH_OPERATIONS": "update,drop"}
    found = run_mnc("preview", "users", "--ago", "30s", env=settings | operations)
    assert found.returncode == 0, found.stderr
    subjects = [line for line in found.stdout.splitlines() if line.startswith(f"{database}.")]
    assert subjects == [f"{database}.users.update.3", f"{database}.users.drop.k:null"]


def test_a_check_warns_of_a_misspelt_field(settings, users):
    """Otherwise personal data would be published."""
    settings["MONGO_WATCH_COLLECTIONS"] = users.name
    checked = run_check(settings, "--json")
    assert checked.level("MongoDB", "hidden fields") == "warning"
    assert "emial" in checked.text("MongoDB", "hidden fields")


@skipped_on_mongos("there is no set name")
@pytest.mark.parametrize("command", [("preview", "users"), ("migrate",)], ids=" ".join)
def test_a_wrong_set_name_is_told_at_once(command, settings, mongod):
    """With the name that the server has, instead of after a minute."""
    settings["MONGO_URI"] = f"mongodb://127.0.0.1:{mongod.port}/shop?replicaSet=other"
    settings["MONGO_WATCH_COLLECTIONS"] = "users"
    found = run_mnc(*command, env=settings, timeout_s=30)
    assert found.returncode == 1
    assert "replicaSet=mnc" in found.stderr
