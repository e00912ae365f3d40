"""`mnc serve` publishes MongoDB's changes to the stream, on real servers."""

import json

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until

pytestmark = pytest.mark.sample


def _stored(deployment):
    return [
        (message.subject.removeprefix(f"{deployment.stream}."), json.loads(message.payload))
        for message in deployment.oracle.messages()
    ]


def test_each_crud_operation_is_published_on_its_own_subject(deploy):
    """The subject contains the collection, operation and `_id`. mnc creates the stream itself."""
    deployment = deploy(make_stream=False)
    connector = deployment.start_ready()
    users = deployment.db["users"]
    document_id = users.insert_one({"name": "Ada"}).inserted_id
    users.update_one({"_id": document_id}, {"$set": {"name": "Grace"}})
    users.replace_one({"_id": document_id}, {"title": "admiral"})
    users.delete_one({"_id": document_id})
    wait_until(lambda: connector.counted("events_checkpointed") == 4, what="all events")
    assert connector.counted("events_captured") == connector.counted("events_published") == 4
    assert connector.get("/health").json() == {"nats": "UP", "mongo": "UP"}
    labels = f'collection="users",database="{deployment.database}",operation="insert"'
    assert f"{{{labels}}} 1.0" in connector.get("/metrics").text
    deployment.finish(4)

    messages = _stored(deployment)
    operations = ["insert", "update", "replace", "delete"]
    assert [subject for subject, _ in messages] == [
        f"users.{operation}.{document_id}" for operation in operations
    ]
    assert [change["operationType"] for _, change in messages] == operations
    oid = {"$oid": str(document_id)}
    assert [change["documentKey"] for _, change in messages] == [{"_id": oid}] * 4
    assert messages[0][1]["fullDocument"] == {"_id": oid, "name": "Ada"}
    assert messages[1][1]["updateDescription"]["updatedFields"] == {"name": "Grace"}
    assert messages[2][1]["fullDocument"] == {"_id": oid, "title": "admiral"}
    assert "fullDocument" not in messages[3][1]
    for message in deployment.oracle.messages():  # so that consumers recognise a duplicate
        assert message.headers["Nats-Msg-Id"] == json.loads(message.payload)["_id"]["_data"]

    name = deployment.stream
    config = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{name}")["config"]
    assert config["subjects"] == [f"{name}.*.*.*", f"{name}_position.*", f"{name}_deadletter.*"]
    assert (config["storage"], config["discard"]) == ("file", "new")
    assert config["allow_atomic"]


def test_a_write_made_as_soon_as_the_health_endpoint_succeeds_is_published(deploy):
    """A startup script may wait for `/health` instead of `/readyz` before it writes."""
    deployment = deploy(make_stream=False)
    connector = deployment.start()
    wait_until(lambda: connector.get("/health").is_success, what="healthy servers")
    deployment.db["users"].insert_one({"name": "Ada"})
    deployment.finish(1)
