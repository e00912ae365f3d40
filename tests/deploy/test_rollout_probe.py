"""`/readyz?rollout` lets a rollout repair a cluster, but never lets it replace a working one."""

import json
import re
from uuid import uuid4

import pytest
from tests.support.forked import CONSTANTS
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

_LOST_AFTER_S = 3
_DENYING = """
authorization: { users: [{ user: mnc, password: mnc, permissions: { %s: { deny: "mnc.>" } } }] }
"""


@pytest.fixture
def start(deploy, tmp_path):
    """Return a function that starts a pod of a cluster of three, on its own volume."""
    deployment = deploy()

    def start_pod(ordinal, **settings):
        own = {
            "RAFT_CLUSTER_SIZE": "3",
            "RAFT_CLUSTER_NAME": deployment.database,
            "RAFT_NODE_NAME": f"mnc-{ordinal}",
            "RAFT_LOG_PATH": str(tmp_path / str(ordinal)),
            CONSTANTS: json.dumps({"cluster.node.LOST_AFTER_S": _LOST_AFTER_S}),
        }
        return deployment.start(**own | settings)

    return start_pod


def _passes(pod):
    return pod.get("/readyz?rollout").status_code == 200


def _wait_until_passes(pod):
    wait_until(lambda: _passes(pod), what="the probe to pass")
    assert pod.reasons(), "/readyz itself needs a quorum"


def _wait_until_lost(pod):
    def is_lost():
        found = re.search(r"no leader for (\d+) s", " ".join(pod.reasons()))
        return found and int(found[1]) > _LOST_AFTER_S

    wait_until(is_lost, timeout_s=60, what="the time without a leader")


def _start_cluster(start):
    pods = [start(ordinal) for ordinal in range(3)]
    for pod in pods:
        pod.wait_ready()
    return pods


def test_each_pod_but_the_last_passes_before_the_cluster_has_formed(start):
    """If pod 0 passed too, a rollout with too few replicas would succeed and publish nothing."""
    last = start(0)
    _wait_until_passes(start(10))
    last.wait_not_ready("2 of 3 instances")
    assert not _passes(last)


def test_a_corrected_cluster_size_passes_beside_a_pod_with_the_wrong_one(start):
    start(1, RAFT_CLUSTER_SIZE="5")
    corrected = start(2)
    wait_until(lambda: corrected.get("/status").json()["cluster"]["strangers"], what="a mismatch")
    _wait_until_passes(corrected)


@pytest.mark.parametrize("server", ["NATS", *variants("MongoDB")])
def test_a_pod_that_cannot_reach_a_server_never_passes(start, server):
    address = f"127.0.0.1:{free_port()}"
    urls = {
        "NATS": {"NATS_SERVER_URL": f"nats://{address}"},
        "MongoDB": {"MONGO_URI": f"mongodb://{address}/shop"},
    }
    _wait_until_passes(start(1))  # which also stores the first positions
    pod = start(2, **urls[server])
    pod.wait_for_log("nats.waiting" if server == "NATS" else "cluster.register_unreachable")
    assert not _passes(pod)


@pytest.mark.parametrize("denied", ["publish", *variants("subscribe")])
def test_a_pod_that_may_not_use_the_clusters_subjects_never_passes(start, start_own_nats, denied):
    """A single instance doesn't need that permission, and must not give way to three without it."""
    server = start_own_nats(extra_config=_DENYING % denied)
    pod = start(2, NATS_SERVER_URL=server.url.replace("//", "//mnc:mnc@"))
    pod.wait_for_log("cluster.waiting")
    assert not _passes(pod)


@pytest.mark.slow
def test_a_pod_passes_once_its_cluster_is_lost_but_not_while_it_fails_to_join_it(
    start, start_own_nats
):
    *others, replaced = _start_cluster(start)
    replaced.terminate()

    def assert_fails_to_join(**mistake):
        pod = start(2, **mistake)
        _wait_until_lost(pod)
        assert not _passes(pod)
        pod.kill()

    assert_fails_to_join(RAFT_CLUSTER_NAME=uuid4().hex)
    for other in others:
        other.kill()
    # Beside running instances, this pod would stop as a second connector.
    assert_fails_to_join(NATS_SERVER_URL=start_own_nats().url)
    _wait_until_passes(start(2))
