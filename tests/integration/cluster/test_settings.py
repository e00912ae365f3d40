"""Each cluster setting takes effect; see `tests/support/setting_coverage.py`."""

import time

import pytest
from tests.support.waiting import wait_until


@pytest.mark.setting(
    "RAFT_ASSIGNMENT",
    "RAFT_CLUSTER_NAME",
    "RAFT_CLUSTER_SIZE",
    "RAFT_ELECTION_TIMEOUT_S",
    "RAFT_LOG_PATH",
    "RAFT_NODE_NAME",
)
def test_two_instances_form_a_cluster_according_to_the_raft_settings(
    deploy, start_own_nats, tmp_path
):
    """Each of six `RAFT_*` settings has an observable effect on a cluster of two instances.

    The test checks the number and names of the voters, the log paths, the cluster name in NATS
    subjects, that the leader owns all collections, and the longer election timeout.
    """
    server = start_own_nats(extra_config="trace: true")
    deployment = deploy(
        nats_server=server,
        RAFT_ASSIGNMENT="leader",
        RAFT_CLUSTER_NAME="blue",
        RAFT_CLUSTER_SIZE="2",
        RAFT_ELECTION_TIMEOUT_S="4",
    )
    instances = {
        name: deployment.start(RAFT_NODE_NAME=name, RAFT_LOG_PATH=str(tmp_path / name))
        for name in ("east", "west")
    }

    def cluster(name):
        return instances[name].get("/status").json()["cluster"]

    def voters():
        members = cluster("east").get("members", ())
        return {it["name"] for it in members if it["votes"] and it["joined"]}

    wait_until(lambda: voters() == instances.keys(), timeout_s=60, what="both to vote")
    assert all((tmp_path / name / "raft.db").exists() for name in instances)
    assert "PUB mnc.cluster.blue." in server.log_path.read_text(errors="replace")
    leader, follower = sorted(instances, key=lambda name: cluster(name)["role"] != "leader")
    wait_until(lambda: len(instances[leader].collections()) == 2, what="the leader to own all")
    instances[leader].run_for(2)
    assert (len(instances[leader].collections()), instances[follower].collections()) == (2, [])

    def is_following():
        return 'mnc_raft_role{role="follower"} 1' in instances[follower].get("/metrics").text

    frozen_at_s = time.monotonic()
    instances[leader].pause()
    wait_until(lambda: not is_following(), timeout_s=30, what="the follower to time out")
    # A lower bound, which a busy machine can't break. The default gives up within two seconds.
    assert time.monotonic() - frozen_at_s > 2.5
