"""An operator's request is carried out once, even if the collection's owner is killed."""

import json
import time
from datetime import UTC, datetime

import pytest
from tests.support.cluster import Cluster
from tests.support.jetstream import last_of_subject, read_messages
from tests.support.waiting import wait_until

_EVENTS = 6000


def _numbers(deployment):
    """Return the numbers in the collection's events, those of a rewind as negative ones."""
    messages = read_messages(deployment.nats_url, deployment.stream)
    return [
        json.loads(it.payload)["fullDocument"]["_id"] * (-1 if "Mnc-Rewind" in it.headers else 1)
        for it in messages
        if it.subject.startswith(f"{deployment.stream}.users.")
    ]


def _last(deployment):
    stream = deployment.stream
    found = last_of_subject(deployment.nats_url, stream, f"{stream}.users.*.*")
    return found and json.loads(found.payload)["fullDocument"]["_id"]


def _kill_first_to_log(cluster, event):
    """Kill and restart the first instance that logs `event`."""

    def find():
        return [number for number, it in cluster.instances.items() if it.log(event)]

    (owner,) = wait_until(find, timeout_s=30, what=event)
    cluster.kill(owner)
    cluster.start(owner)


@pytest.mark.nightly
def test_a_rewind_and_a_pause_survive_a_crash_of_the_publishing_instance(deploy, tmp_path):
    """`mnc rewind` still replays each change once and in order, and `mnc pause` stays in effect."""
    deployment = deploy(collections=("users",))
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    users = deployment.db["users"]
    users.insert_many({"_id": number} for number in range(1, 11))
    time.sleep(1.1)  # a rewind begins at a whole second
    since = datetime.now(UTC)
    time.sleep(0.1)
    users.insert_many({"_id": number} for number in range(11, _EVENTS))
    wait_until(lambda: _last(deployment) == _EVENTS - 1, timeout_s=30, what="the events")
    done = deployment.run("rewind", "users", "--to", since.isoformat(), "--no-wait")
    assert (done.returncode, done.stderr) == (0, "")
    _kill_first_to_log(cluster, "rewind.began")
    users.insert_one({"_id": _EVENTS})
    wait_until(lambda: _last(deployment) == _EVENTS, timeout_s=30, what="the new event")
    again = [-number for number in range(11, _EVENTS)]
    assert _numbers(deployment) == [*range(1, _EVENTS), *again, _EVENTS]

    assert deployment.run("pause", "users").returncode == 0
    _kill_first_to_log(cluster, "lane.paused")
    wait_until(
        lambda: any(it.log("lane.paused") for it in cluster.instances.values()),
        timeout_s=30,
        what="the next owner",
    )
    users.insert_one({"_id": _EVENTS + 1})
    time.sleep(1)
    assert _last(deployment) == _EVENTS
    assert deployment.run("resume", "users").returncode == 0
    wait_until(lambda: _last(deployment) == _EVENTS + 1, timeout_s=30, what="the last event")
