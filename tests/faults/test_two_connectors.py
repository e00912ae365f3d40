"""Two connectors that publish the same collections cause no loss or duplicates."""

import random

import pytest
from tests.support.released import LAST_RELEASE, released_version
from tests.support.soak import SOAK
from tests.support.waiting import wait_until


@pytest.mark.sample
@pytest.mark.parametrize(("seed", "rounds"), [(1, 4), pytest.param(2, 100, marks=SOAK)])
def test_stale_writers_cannot_append(deploy, seed, rounds):
    """Two connectors publish the same collections, and are frozen in turn.

    Fencing rejects the outdated batches of the one that wakes up, so each event is stored once.
    """
    rng = random.Random(seed)
    deployment = deploy()
    connectors = (deployment.start_ready(), deployment.start_ready())
    with deployment.writer(seed=seed, pause_s=0.001) as writer:
        for nap in range(rounds):
            sleeper, other = connectors[nap % 2], connectors[1 - nap % 2]
            other.run_for(rng.uniform(0.1, 0.5))
            sleeper.pause()
            other.wait_for_more()
            other.run_for(rng.uniform(0.2, 1.5))
            sleeper.resume()
            sleeper.wait_for_more(count="events_captured")
    deployment.finish(writer.events)
    for connector in connectors:
        assert connector.log("publish.recovered") or connector.log("lane.failed")


def test_globs_skip_the_checkpoints_of_another_connector(deploy):
    """Whether that collection appears later, or was created empty by an administrator."""
    deployment = deploy(collections=("users",), MONGO_WATCH_COLLECTIONS="*")
    deployment.db.create_collection("prepared")
    connector = deployment.start_ready()
    for name in ("audit_state", "prepared"):
        other = deploy(collections=("users",))
        names = {"RAFT_CLUSTER_NAME": name, "MONGO_RESUME_TOKENS_COLLECTION": name}
        other.start_ready(MONGO_URI=deployment.settings["MONGO_URI"], **names)
    deployment.db["users"].insert_one({"_id": {"kind": "store"}})

    def watched():
        return [lane["collection"].partition(".")[2] for lane in connector.collections()]

    wait_until(lambda: watched() == ["users"], what="only users to be watched")
    assert connector.terminate() == 0
    connector = deployment.start_ready()
    assert watched() == ["users"]
    assert len(connector.log("lane.acquired")) == 1


def test_a_second_connector_stops_beside_the_last_release(deploy, start_own_nats):
    """That release answers a ping, and isn't disturbed by it."""
    deployment = deploy(collections=("users",))
    first = deployment.start_ready(**released_version(LAST_RELEASE))
    other_nats = {"NATS_SERVER_URL": start_own_nats().url}
    second = deployment.start(**other_nats)
    with deployment.writer(seed=1, pause_s=0.2) as writer:
        second.wait_not_ready("this instance has stopped")
    deployment.finish(writer.events)
    assert not second.log("stream.created")
    assert not first.log("positions.shared")
    assert not first.log("loss.recorded")
    assert "another connector" not in deployment.run("check").stdout
    deployment.settings |= other_nats
    assert "another connector" in deployment.run("check").stdout
