"""NATS can be upgraded and downgraded server by server, while connectors run and restart."""

import random

import pytest
from tests.support.jetstream import backdate_batches, change_stream, let_a_day_pass
from tests.support.nats_cluster import NODES, NatsCluster, deploy_replicated
from tests.support.servers import OLD_SERVERS
from tests.support.soak import NIGHTLY, SOAK
from tests.support.waiting import wait_until

_WINDOW_S = 120
"""nats-server's default. For this long, old versions treat a rejected message as a duplicate."""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("versions", "rounds"),
    [
        pytest.param(OLD_SERVERS, 1, id="mixed"),
        pytest.param(OLD_SERVERS, 10, id="mixed, often", marks=SOAK),
        *(pytest.param([old] * len(NODES), 1, id=old, marks=NIGHTLY) for old in OLD_SERVERS),
        *(pytest.param([it] * len(NODES), 5, id=f"{it}, often", marks=SOAK) for it in OLD_SERVERS),
    ],
)
def test_a_rolling_upgrade_and_downgrade_of_nats_causes_no_loss_or_duplicates(
    deploy, start_own_nats, versions, rounds
):
    """The servers are replaced in random order, and one of two connectors restarts each time."""
    rng = random.Random()
    seed = rng.randrange(1000)
    print(f"seed {seed}")
    rng.seed(seed)
    cluster = NatsCluster(start_own_nats, versions=versions)
    deployment = deploy_replicated(cluster, deploy, duplicate_window_s=_WINDOW_S)
    connectors = {
        name: deployment.start_ready(MONGO_WATCH_COLLECTIONS=name)
        for name in deployment.collections
    }
    with deployment.writer(seed=seed, pause_s=0.01) as writer:
        for _ in range(rounds):
            for wanted in ([None] * len(NODES), versions):
                for node, version in rng.sample([*zip(NODES, wanted, strict=True)], len(NODES)):
                    cluster.replace(node, version=version)
                    name = rng.choice(deployment.collections)
                    rng.choice((connectors[name].kill, connectors[name].terminate))()
                    connectors[name] = deployment.start(MONGO_WATCH_COLLECTIONS=name)
                    cluster.replace_lost(deployment.stream)
                    for connector in connectors.values():
                        connector.wait_ready(timeout_s=60)
                    writer.wait_for_events(20)
    deployment.finish(writer.possible_events)
    assert all(cluster.server(node).is_alive for node in NODES)


@pytest.mark.parametrize("version", [pytest.param(old, marks=NIGHTLY) for old in OLD_SERVERS])
def test_running_connectors_switch_to_atomic_batches_a_day_after_a_nats_upgrade(
    deploy, start_own_nats, version
):
    """`mnc` waits a day before it enables atomic batches, so that the upgrade is easy to undo.

    After that day, NATS can still be downgraded if the operator turns off `allow_atomic`.
    """
    cluster = NatsCluster(start_own_nats, versions=[version] * len(NODES))
    deployment = deploy_replicated(cluster, deploy, duplicate_window_s=_WINDOW_S)
    connectors = [
        deployment.start_ready(MONGO_WATCH_COLLECTIONS=it) for it in deployment.collections
    ]

    def publish_in(mode):
        statuses = [connector.get("/status").json() for connector in connectors]
        return all(status["publishing"]["mode"] == mode for status in statuses)

    def have_switched():
        # Both connectors may note the upgrade at once, and the second overwrites the test's time.
        backdate_batches(cluster.url, deployment.stream)
        return publish_in("atomic")

    with deployment.writer(seed=1, pause_s=0.01) as writer:
        for node in NODES:
            cluster.replace(node, version=None)
            cluster.replace_lost(deployment.stream)
        assert publish_in("sequential")
        let_a_day_pass(cluster.url, deployment.stream)
        # mnc looks once a minute, and looks again if a busy server hasn't reported its version.
        wait_until(have_switched, timeout_s=150, what="atomic batches")
        writer.wait_for_events(200)

        for connector in connectors:
            assert connector.terminate() == 0
        change_stream(cluster.url, deployment.stream, allow_atomic=False)
        for node in NODES:
            cluster.replace(node, version=version)
            cluster.replace_lost(deployment.stream)
        connectors[:] = [
            deployment.start_ready(MONGO_WATCH_COLLECTIONS=it) for it in deployment.collections
        ]
        assert publish_in("sequential")
        writer.wait_for_events(200)
    deployment.finish(writer.possible_events)
