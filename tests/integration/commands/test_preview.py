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
def settings(settings):
    """Exclude one field that exists, and one whose name is misspelt."""
    return settings | {
        "MONGO_WATCH_COLLECTIONS": "user*",
        "MONGO_EXCLUDE_FIELDS": "email,emial",
        "NATS_PAYLOAD": "document",
    }


def test_preview_shows_documents_as_messages_without_publishing_them(settings, users, database):
    """Each message has the subject, the headers and the payload that consumers would receive."""
    found = run_mnc("preview", "--json", "--count", "2", env=settings)
    assert found.returncode == 0, found.stderr
    lines = [json.loads(line) for line in found.stdout.splitlines()]
    assert [line["subject"] for line in lines] == [f"{database}.users.read.1.{it}" for it in (0, 1)]
    assert [line["payload"] for line in lines] == [{"_id": it, "name": "Ann"} for it in (0, 1)]
    assert lines[0]["headers"]["ce-type"] == "mongodb.read"
    assert "no sampled document has the field emial" in found.stderr
    assert "field email" not in found.stderr
    info = ask_jetstream(settings["NATS_SERVER_URL"], f"STREAM.INFO.{database}")
    assert info["error"]["code"] == 404


@pytest.mark.parametrize(
    ("name", "value", "effect"),
    [
        ("NATS_PAYLOAD", "field:bdoy", "their payloads are empty"),
        ("NATS_SUBJECT", "{stream}.{collection}.{partition:8:kye}", "all get the value k:null"),
    ],
)
def test_preview_says_what_a_misspelt_field_does_to_an_outbox(settings, users, name, value, effect):
    found = run_mnc("preview", env=settings | {"MONGO_WATCH_OPERATIONS": "insert", name: value})
    assert effect in found.stderr


@pytest.mark.parametrize(("value", "shown"), [("Zoë: {", "Zoë: {"), (b"\xff", "\ufffd")])
def test_preview_shows_a_payload_that_is_not_json_as_text(settings, users, value, shown):
    """With `NATS_PAYLOAD=field:name`, the payload is a field's raw string or bytes."""
    users.update_one({"_id": 0}, {"$set": {"name": value}})
    own = {"NATS_PAYLOAD": "field:name"}
    found = run_mnc("preview", "users", "--json", "--count", "1", env=settings | own)
    assert json.loads(found.stdout)["payload"] == shown
    found = run_mnc("preview", "users", "--count", "1", env=settings | own)
    assert shown in found.stdout


def test_preview_with_ago_shows_recent_changes_as_messages(settings, users, database):
    """The changes are shown even if their collection has since been dropped."""
    users.update_one({"_id": 3}, {"$set": {"name": "Bob"}})
    users.drop()
    operations = {"MONGO_WATCH_OPERATIONS": "update,drop"}
    found = run_mnc("preview", "users", "--ago", "30s", env=settings | operations)
    assert found.returncode == 0, found.stderr
    subjects = [line for line in found.stdout.splitlines() if line.startswith(f"{database}.")]
    assert subjects == [f"{database}.users.update.1.3", f"{database}.users.drop.k:null.k:null"]


def test_check_warns_about_a_misspelt_name_in_mongo_exclude_fields(settings, users):
    """A typo in that setting would let personal data be published."""
    settings["MONGO_WATCH_COLLECTIONS"] = users.name
    checked = run_check(settings, "--json")
    assert checked.level("MongoDB", "hidden fields") == "warning"
    assert "emial" in checked.text("MongoDB", "hidden fields")


@skipped_on_mongos("there is no set name")
@pytest.mark.parametrize("command", [("preview", "users"), ("migrate",)], ids=" ".join)
@pytest.mark.one_stream  # `mnc migrate` refuses a second one
def test_a_wrong_replica_set_name_is_reported_without_waiting_for_a_timeout(
    command, settings, mongod
):
    """The error includes the replica set name that the server actually has."""
    settings["MONGO_URI"] = f"mongodb://127.0.0.1:{mongod.port}/shop?replicaSet=other"
    settings["MONGO_WATCH_COLLECTIONS"] = "users"
    found = run_mnc(*command, env=settings, timeout_s=30)
    assert found.returncode == 1
    assert "replicaSet=mnc" in found.stderr
