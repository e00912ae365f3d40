"""The last release reads the records about new names and MongoDB's address."""

import json

import pytest
from tests.support.jetstream import read_messages
from tests.support.released import LAST_RELEASE, released_version
from tests.support.waiting import wait_until


@pytest.mark.short_timers("retirements")
def test_the_last_release_continues_from_records_with_new_names_and_servers(deploy):
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="*")
    db = deployment.db

    def operations():
        messages = read_messages(deployment.nats_url, deployment.stream)
        prefix = f"{deployment.stream}."
        return sorted(it.subject.split(".")[2] for it in messages if it.subject.startswith(prefix))

    connector = deployment.start_ready()
    for name in ("kept", "dropped"):
        db.create_collection(name)
    wait_until(lambda: len(connector.log("lane.acquired")) == 2, what="both collections")
    db.dropped.drop()
    connector.wait_for_log("discovery.released")
    assert connector.terminate() == 0
    stored = json.dumps(list(db.cs_resume_tokens.find()), default=str)
    assert '"newNames": ["dropped"]' in stored
    assert '"servers": ["' in stored
    assert "127.0.0.1" not in json.dumps(db.cs_resume_tokens.distinct("record.origin"))

    expected = ["drop"]
    for version in (released_version(LAST_RELEASE), {}):
        for name in ("kept", "dropped"):
            db[name].insert_one({})
        expected += ["insert"] * 2
        connector = deployment.start_ready(**version)
        wait_until(lambda expected=expected: operations() == expected, what="each insert once")
        assert connector.terminate() == 0
        assert not connector.log("lane.failed")
