"""Delivery is exactly-once on NATS versions without atomic batches, and across their upgrade."""

import random
import re
from time import sleep

import pytest
from tests.injection.faults import Cut, Freeze, Hold, Kill, Refuse, Start, Thaw
from tests.injection.processes import ServerTarget
from tests.injection.proxy import nats_url, threaded
from tests.injection.script import FaultKind, play
from tests.support.jetstream import let_a_day_pass
from tests.support.nats_cluster import NODES, NatsCluster, deploy_replicated
from tests.support.servers import OLD_SERVERS
from tests.support.soak import NIGHTLY, SOAK

BATCH_BYTES = 50_000
RARELY_S = "60"
"""A long checkpoint interval, so that mnc has to resume from the position in the stream."""

*_OLDER, _NEWEST = OLD_SERVERS
_FAULTY = [OLD_SERVERS[0], *(pytest.param(it, marks=NIGHTLY) for it in OLD_SERVERS[1:])]
"""mnc publishes to all old versions in the same way, so the newer ones only run each night."""


class Connectors:
    """A target of faults: one connector of a deployment, and its successors."""

    def __init__(self, deployment):
        self._deployment = deployment
        self.newest = deployment.start_ready()

    def inject(self, fault, /):
        """Let `fault` happen; see `Target.inject`."""
        match fault:
            case Kill():
                self.newest.kill()
            case Start():
                self.newest = self._deployment.start()
            case Freeze():
                self.newest.pause()
            case Thaw():
                self.newest.resume()
            case _:
                raise TypeError(f"{fault} can't happen to a connector")


def cut(rng):
    if rng.random() < 0.5:
        return Cut(after_bytes=rng.randrange(BATCH_BYTES), direction="to_server")
    return Cut(after_bytes=rng.randrange(500), direction="to_client")


KINDS = {
    "kill -9": FaultKind(lambda _: Kill(), (0, 0.3), "mnc", Start()),
    "nap": FaultKind(lambda _: Freeze(), (0.2, 1.5), "mnc", Thaw()),
    "broker killed": FaultKind(lambda _: Kill(), (0, 0.5), "broker", Start()),
    "broker frozen": FaultKind(lambda _: Freeze(), (0.1, 1.5), "broker", Thaw()),
    "cut": FaultKind(cut, (0.3, 1)),
    "hold": FaultKind(lambda _: Hold(), (0.1, 3)),
    "refuse": FaultKind(lambda _: Refuse(cut=True), (0.1, 1)),
}
ALL = [*KINDS.values()]


@pytest.fixture(params=_FAULTY)
def broker(request, start_own_nats):
    def start(before):
        return start_own_nats(before.data_dir, port=before.port, version=request.param)

    return ServerTarget(start_own_nats(version=request.param), start=start)


def check_mode(connector, mode):
    """Assert that a connector publishes in this mode, and reports the guarantees that it lacks."""
    publishing = connector.get("/status").json()["publishing"]
    assert publishing["mode"] == mode
    assert bool(publishing["not_promised"]) == (mode != "atomic")
    shown = connector.get("/metrics").text
    assert re.search(rf'mnc_publish_mode{{mode="{mode}",stream="\w+"}} 1\.0', shown)


@pytest.mark.parametrize(
    ("kinds", "seed", "rounds"),
    [
        pytest.param(ALL, 1, len(ALL), id="all"),
        *(pytest.param([KINDS[name]], 2, 20, id=name, marks=SOAK) for name in KINDS),
        pytest.param(ALL, 3, 140, id="all for long", marks=SOAK),
    ],
)
def test_random_faults_cause_no_loss_or_duplicates_on_nats_without_atomic_batches(
    deploy, broker, kinds, seed, rounds
):
    """`mnc` and an old nats-server are killed and frozen, and the link between them is broken."""
    with threaded(broker.server.port, seed=seed) as link:
        deployment = deploy(
            nats_server=broker.server,
            NATS_SERVER_URL=nats_url(link.port),
            NATS_ACK_TIMEOUT_S="0.5",
            CHECKPOINT_INTERVAL_S=RARELY_S,
        )
        connectors = Connectors(deployment)
        check_mode(connectors.newest, "chained")
        with deployment.writer(seed=seed, pause_s=0.001) as writer:
            targets = {"mnc": connectors, "broker": broker, "link": link}
            # A connector that was killed can't be watched meanwhile.
            play(kinds, targets, seed=seed, faults=rounds, wait=sleep, pause_s=(0.3, 1))
            connectors.newest.wait_ready(timeout_s=40)
        deployment.finish(writer.events)


@pytest.mark.nightly
@pytest.mark.parametrize("rounds", [2, pytest.param(20, marks=SOAK)])
def test_leader_failures_in_a_cluster_of_old_nats_servers_cause_no_loss_or_duplicates(
    deploy, start_own_nats, rounds
):
    """The stream's leader is killed or frozen, and sometimes the connector crashes as well.

    Most tests use a duplicate window of 100 ms, so that deduplication can't hide a mistake. This
    test uses 10 s, because with 100 ms the replicas of this old NATS version can stop following
    their leader.
    """
    rng = random.Random(1)
    cluster = NatsCluster(start_own_nats, versions=[_OLDER[-1]] * len(NODES))
    deployment = deploy_replicated(cluster, deploy, duplicate_window_s=10)
    connector = deployment.start_ready()
    check_mode(connector, "sequential")
    with deployment.writer(seed=1, pause_s=0.01) as writer:
        for number in range(1, rounds + 1):
            writer.wait_for_events(rng.randrange(20, 100))
            leader = cluster.leader(deployment.stream)
            lose = rng.choice((cluster.kill, cluster.freeze))
            print(f"{number} of {rounds}: {lose.__name__}")
            lose(leader)
            connector.run_for(rng.uniform(0.1, 5))
            if rng.random() < 0.5:
                connector.kill()
                connector = deployment.start()
            cluster.come_back(leader)
            connector.wait_ready(timeout_s=40)
            cluster.replace_lost(deployment.stream)
    deployment.finish(writer.events)


@pytest.mark.nightly
@pytest.mark.parametrize("version", _FAULTY)
def test_mnc_resumes_after_a_nats_upgrade_and_uses_atomic_batches_a_day_later(
    deploy, start_own_nats, version
):
    """`mnc` keeps its old publishing mode for a day, so that NATS can still be downgraded."""
    server = start_own_nats(version=version)
    deployment = deploy(nats_server=server, CHECKPOINT_INTERVAL_S=RARELY_S)
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(100)
        server.stop()
        start_own_nats(server.data_dir, port=server.port)
        connector.wait_for_more(100)
        check_mode(connector, "chained")
        connector.kill()
        writer.wait_for_events(100)
        connector = deployment.start_ready()
        check_mode(connector, "chained")
        writer.wait_for_events(100)
        connector.kill()
        let_a_day_pass(server.url, deployment.stream)
        connector = deployment.start_ready()
        check_mode(connector, "atomic")
        writer.wait_for_events(100)
    deployment.finish(writer.events)
    assert all(deployment.marker_token(name) for name in deployment.collections)
