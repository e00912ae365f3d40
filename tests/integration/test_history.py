"""Commands find a collection's events under the subjects that it had before."""

import json
from functools import partial

import pytest
from tests.waiting import wait_until

_DEFAULT = "{stream}.{collection}.{operation}.{id}"


def _publish(deployment, subject, write):
    """Let a connector with this NATS_SUBJECT publish one change, and stop it."""
    deployment.settings["NATS_SUBJECT"] = subject
    connector = deployment.start_ready()
    write()
    wait_until(lambda: connector.counted("events_published"), what="the event")
    assert connector.terminate() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("later", "payload"),
    [
        ("{stream}.{collection}.{operation}.all", "document"),
        ("{stream}.{collection}.{id}.{operation}", "document"),
        ("{stream}.{database}.{collection}.{partition:8}.{operation}.{id}", "event"),
    ],
)
def test_a_document_keeps_its_history(deploy, later, payload):
    """Otherwise `mnc tail --id` would show a part of the history as if it were all of it."""
    deployment = deploy(collections=["users"], make_stream=False, NATS_PAYLOAD=payload)
    users = deployment.db.users
    _publish(deployment, _DEFAULT, lambda: users.insert_many([{"_id": "ada"}, {"_id": "bob"}]))
    _publish(deployment, later, lambda: users.update_one({"_id": "ada"}, {"$set": {"n": 1}}))
    for only in ((), ("--collection", "users")):
        done = deployment.run("tail", "--from", "start", "--until-now", "--id", "ada", *only)
        shown = [line.split("\t")[1:4] for line in done.stdout.splitlines()]
        assert shown == [["users", "insert", "ada"], ["users", "update", "ada"]]


@pytest.mark.slow
def test_a_document_keeps_its_history_after_placeholders_were_swapped_back(deploy):
    """The oldest and the newest event have the same form, so only the marker shows the change."""
    deployment = deploy(collections=["users"], make_stream=False)
    write = partial(deployment.db.users.update_one, {"_id": "ada"}, {"$inc": {"n": 1}}, upsert=True)
    for subject in (_DEFAULT, "{stream}.{collection}.{id}.{operation}", _DEFAULT, _DEFAULT):
        _publish(deployment, subject, write)
    done = deployment.run("tail", "--from", "start", "--until-now", "--id", "ada")
    assert [line.split("\t")[2] for line in done.stdout.splitlines()] == ["insert", *["update"] * 3]


@pytest.mark.slow
def test_a_dead_letter_is_outdated_by_a_delete_with_an_earlier_subject(deploy):
    """The dead letter would stay, with the advice to delete what consumers have deleted already."""
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    users = deployment.db.users
    _publish(deployment, _DEFAULT, lambda: users.insert_one({"_id": 1, "text": "x" * 2_000_000}))
    users.delete_one({"_id": 1})
    _publish(deployment, _DEFAULT, lambda: None)
    partitioned = "{stream}.{collection}.{partition:8}.{operation}.{id}"
    _publish(deployment, partitioned, lambda: users.insert_one({"_id": 2}))
    done = deployment.run("dead-letters", "retry", "--all", "--json")
    assert (done.returncode, json.loads(done.stdout)["state"]) == (0, "removed")
