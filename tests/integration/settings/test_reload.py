"""The watched collections can change in the TOML file while the connector runs."""

import json

from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until


def _documents(deployment):
    return [
        (event["ns"]["coll"], event["documentKey"]["_id"])
        for event in (json.loads(it.payload) for it in _events(deployment))
    ]


def _events(deployment):
    return (
        message
        for message in read_messages(deployment.nats_url, deployment.stream)
        if not message.subject.startswith(f"{deployment.stream}_")
    )


def test_editing_the_config_file_adds_and_removes_collections_without_a_restart(deploy, tmp_path):
    """A collection that stays in the list loses no events, and an invalid edit is rejected."""
    file = tmp_path / "mnc.toml"
    file.write_text('mongo_watch_collections = "users,movies"\n')
    deployment = deploy(MONGO_WATCH_COLLECTIONS="", MNC_CONFIG=str(file))
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({"_id": 1})
    file.write_text(
        'mongo_watch_collections = "users,orders"\nmongo_snapshot_documents_per_s = 9\n'
    )
    warning = connector.wait_for_log("settings.need_restart")
    assert warning[0]["settings"] == "MONGO_SNAPSHOT_DOCUMENTS_PER_S"

    def is_captured():
        found = connector.get("/status").json()["collections"]
        states = {it["collection"].split(".")[1]: it["state"] for it in found}
        return states == {"users": "capturing", "orders": "capturing"}

    wait_until(is_captured, what="the new collection")
    for name in ("movies", "orders", "users"):
        deployment.db[name].insert_one({"_id": 2})
    file.write_text('mongo_watch_collections = "")\n')
    assert "MNC_CONFIG" in connector.wait_for_log("settings.refused")[0]["error"]
    wait_until(lambda: len(_documents(deployment)) == 3, what="the events")
    assert sorted(_documents(deployment)) == [("orders", 2), ("users", 1), ("users", 2)]
