"""A cluster of three instances with one collection per customer, of which 1% are busy."""

import json
import time
from contextlib import contextmanager
from uuid import uuid4

import pytest
from tests.support.cluster import SIZE, Cluster
from tests.support.released import LAST_RELEASE, released_version
from tests.support.servers import FEW_OPEN_FILES
from tests.support.soak import SOAK, note_measurement, variants
from tests.support.waiting import wait_until

_PREFIX = "invoices_of_customer_"

_WOKEN = 6
"""How many of the quiet collections get one event at each fault."""


def _share(instance):
    """Return how many collections an instance owns. `/status` would take it too long to poll."""
    lines = reversed(instance.said().split("\n")[:-1])  # the last line may be half written
    line = next((line for line in lines if '"cluster.assigned"' in line), None)
    return 0 if line is None else len(json.loads(line)["collections"])


def _wait_spread(cluster, count):
    """Wait until the running instances capture equal shares of all collections."""
    instances = cluster.instances.values()

    def is_spread():
        shares = [_share(instance) for instance in instances]
        is_even = sum(shares) == count and max(shares) - min(shares) <= 1
        return is_even and not any(instance.reasons() for instance in instances)

    wait_until(is_spread, timeout_s=60 + count / 40, what="equal shares of the collections")


@pytest.fixture
def patient_http(monkeypatch):
    """Wait longer for `/status`, which has megabytes with 20,000 collections."""
    monkeypatch.setattr("tests.support.http_client.HTTP.timeout", 60)


@pytest.mark.nightly
@pytest.mark.usefixtures("patient_http")
@pytest.mark.parametrize(
    ("count", "max_payload_bytes", "election_timeout_s"),
    [
        (800, 32 * 1024, 5),
        pytest.param(20_000, 1024 * 1024, 1, marks=SOAK),
    ],
)
def test_a_cluster_with_many_collections_survives_failovers_and_a_wiped_disk(  # noqa: PLR0917
    request,
    deploy,
    start_own_mongod,
    start_own_nats,
    tmp_path,
    count,
    max_payload_bytes,
    election_timeout_s,
):
    """No event is lost or duplicated when the Raft leader is killed twice and once loses its disk.

    To rejoin, the wiped instance needs the Raft snapshot, which lists so many collections that it
    exceeds NATS' `max_payload`.

    The variant with 800 collections has a long election timeout, because other tests load the same
    machine. The test records the number of elections, ideally three, but doesn't assert it.
    """
    names = [f"{_PREFIX}{uuid4().hex}" for _ in range(count)]
    busy, woken = names[: count // 100], names[-_WOKEN:]
    deployment = deploy(
        mongod=start_own_mongod(oplog_size_mb=2048, extra_args=FEW_OPEN_FILES),
        nats_server=start_own_nats(extra_config=f"max_payload: {max_payload_bytes}"),
        collections=[*busy, *woken],
        MONGO_WATCH_COLLECTIONS=f"{_PREFIX}*",
        RAFT_ELECTION_TIMEOUT_S=str(election_timeout_s),
    )
    for name in names:
        deployment.db.command("create", name, writeConcern={"w": 1})
    deployment.expect_from_now()
    cluster = Cluster(deployment, folder=tmp_path, instances=0)

    @contextmanager
    def step(what):
        began = time.monotonic()
        yield
        _wait_spread(cluster, count)
        note_measurement(request.node, f"{what} {time.monotonic() - began:.1f} s")

    def wake():
        for name in woken:
            deployment.db[name].insert_one({})

    with step("start"):
        for number in range(SIZE):
            cluster.start(number)
    with deployment.writer(seed=1, collections=busy) as writer:
        writer.wait_for_events(2 * len(busy))
        leader = cluster.leader()
        with step("failover"):
            cluster.kill(leader)
            wake()
        with step("restart"):  # its handovers fill the Raft log, which is then compacted
            cluster.start(leader)
        leader = cluster.leader()
        with step("second failover"):
            cluster.kill(leader)
        assert cluster.snapshot_bytes(leader) > max_payload_bytes
        cluster.wipe(leader)
        with step("restart with an empty volume"):
            cluster.start(leader)
            wake()
        writer.wait_for_events(2 * len(busy))
    assert cluster.owners().keys() == set(names)
    assert len(cluster.groups_entered()) == 1
    assert [line for run in cluster.runs for line in run.log("cluster.message_too_large")] == []
    terms = {line["term"] for run in cluster.runs for line in run.log("cluster.leader_elected")}
    note_measurement(request.node, f"{len(terms)} elections")
    stalls_s = [it.get("/status").json()["loop"]["longest_s"] for it in cluster.instances.values()]
    note_measurement(request.node, f"longest stall {max(stalls_s):.2f} s")
    deployment.finish(writer.events + 2 * _WOKEN)


@pytest.mark.nightly
@pytest.mark.parametrize("newcomer_is_older", [True, *variants(False)])
def test_raft_snapshots_are_compatible_between_mnc_versions(deploy, tmp_path, newcomer_is_older):
    """An instance with a wiped disk gets the Raft snapshot from a leader of the other release."""
    released = released_version(LAST_RELEASE)
    members, newcomer = ({}, released) if newcomer_is_older else (released, {})
    deployment = deploy(collections=("users", "movies", "orders"))
    cluster = Cluster(deployment, folder=tmp_path, instances=0)
    for number in range(SIZE):
        cluster.start(number, **members)
    cluster.wait_working()
    with deployment.writer(seed=1) as writer:
        cluster.kill(0)
        cluster.wipe(0)
        cluster.start(0, **newcomer)
        wait_until(lambda: 0 in cluster.owners().values(), timeout_s=60, what="its share")
    assert [line for run in cluster.runs for line in run.log("cluster.stranger")] == []
    deployment.finish(writer.events)
