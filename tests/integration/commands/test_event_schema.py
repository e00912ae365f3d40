"""`mnc config --events` describes the messages that consumers get."""

import json

import pytest
from jsonschema import Draft202012Validator
from tests.support.jetstream import read_messages
from tests.support.soak import variants
from tests.support.waiting import wait_until

_OPERATIONS = "insert,update,replace,delete,drop,snapshotBegin,snapshotEnd"


@pytest.mark.parametrize(
    ("settings", "example"),
    [
        ({}, {"operationType": "insert"}),
        ({"NATS_PAYLOAD": "document"}, {"name": "Ann"}),
        ({"NATS_PAYLOAD": "debezium"}, {"op": "u"}),
        *variants(
            (
                {"NATS_PAYLOAD": "canonical", "MONGO_FULL_DOCUMENT": "off"},
                {"operationType": "insert"},
            ),
            ({"MONGO_PIPELINE": '[{"$unset": "fullDocument"}]'}, {"operationType": "delete"}),
        ),
    ],
    ids=str,
)
def test_messages_match_their_schema(settings, example, deploy):
    """Published payloads validate against the JSON Schema that `mnc config --events` prints.

    Users generate types from the schema, so it must neither require absent fields nor omit any.
    """
    deployment = deploy(
        collections=("users",),
        MONGO_WATCH_OPERATIONS=_OPERATIONS,
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
        **settings,
    )
    users = deployment.db["users"]
    users.insert_one({"_id": 0})
    deployment.start_ready()
    with users.database.client.start_session() as session, session.start_transaction():
        users.insert_many([{"_id": 1, "tags": [1, 2, 3]}, {"_id": "a"}], session=session)
    users.update_one(
        {"_id": 1}, {"$set": {"name": "Ann"}, "$unset": {"age": 1}, "$pop": {"tags": 1}}
    )
    users.replace_one({"_id": "a"}, {"name": "Bob"})
    users.delete_one({"_id": "a"})
    assert deployment.run("snapshot", "users", "--wait").returncode == 0
    users.drop()

    def messages():
        found = read_messages(deployment.nats_url, deployment.stream)
        events = [it for it in found if it.subject.startswith(f"{deployment.stream}.users.")]
        return events if events and ".drop." in events[-1].subject else None

    payloads = [
        json.loads(it.payload) for it in wait_until(messages, what="the drop") if it.payload
    ]
    schema = json.loads(deployment.run("config", "--events", "users").stdout)
    Draft202012Validator.check_schema(schema)
    *kinds, _of_collection = schema["anyOf"]
    for kind in kinds:  # no field may be left out
        kind.setdefault("additionalProperties", "$ref" in kind)
    validator = Draft202012Validator(schema)
    for payload in payloads:
        validator.validate(payload)
    assert any(example.items() <= payload.items() for payload in payloads)
    assert not validator.is_valid({"operationType": "insert"})
