"""Node failures in a NATS cluster delay events, but none is lost, duplicated or reordered."""

import random
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
from tests.injection.faults import Cut, Heal, Trap
from tests.injection.proxy import nats_url, threaded
from tests.support.connector import ConnectorProcess
from tests.support.deployment import Deployment
from tests.support.nats_cluster import NODES, NatsCluster, deploy_replicated
from tests.support.soak import NIGHTLY, SOAK
from tests.support.waiting import wait_until

LEADERLESS_S = 25
"""nats-server notices a lost majority after 10 to 20 s."""

READY_S = 40
"""Enough for elections, a lane's longest backoff, and a first batch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """A connector, and the NATS cluster into which faults are injected."""

    cluster: NatsCluster
    deployment: Deployment
    connector: ConnectorProcess
    rng: random.Random


@pytest.mark.parametrize("rounds", [pytest.param(1, marks=NIGHTLY), pytest.param(20, marks=SOAK)])
def test_a_lost_nats_quorum_is_reported_and_loses_no_event(deploy, start_own_nats, rounds):
    """While two of three nodes are down, `/health` reports NATS as down.

    When the nodes return, the connector catches up without a restart.
    """
    rng = random.Random(2)
    cluster = NatsCluster(start_own_nats)
    deployment = deploy_replicated(cluster, deploy)
    connector = deployment.start_ready()
    with deployment.writer(seed=2) as writer:
        for number in range(1, rounds + 1):
            writer.wait_for_events(rng.randrange(20, 200))
            lost = rng.sample(NODES, 2)
            print(f"{number} of {rounds}: {lost}")
            for name in lost:
                cluster.kill(name)
            # A lane waits or has failed, depending on the reply of the remaining node.
            connector.wait_not_ready(deployment.database)
            # A leader reports itself as the leader until it notices the lost quorum.
            wait_until(
                lambda: connector.get("/health").json()["nats"] == "DOWN",
                timeout_s=LEADERLESS_S,
                what="/health to say that NATS is down",
            )
            connector.run_for(rng.uniform(0, 12))
            for name in lost:
                cluster.come_back(name)
            connector.wait_ready(timeout_s=READY_S)
            cluster.wait_replicated(deployment.stream)
    deployment.finish(writer.events)
    assert len(connector.log("service.started")) == 1


@pytest.mark.nightly
def test_moving_the_stream_to_another_node_is_not_reported_as_a_full_disk(deploy, start_own_nats):
    """NATS can drop messages while a stream moves between nodes, and mnc must resend them.

    A full disk also makes publishing fail, but a log line that blamed the disk for the move would
    mislead the operator.
    """
    cluster = NatsCluster(start_own_nats)
    deployment = deploy(nats_server=cluster)
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        for name in NODES * 2:
            writer.wait_for_events(50)
            print(f"to {name}")
            cluster.move(deployment.stream, to=name)
    deployment.finish(writer.events)
    # If a chain broke on the way, nats-server 2.14 and newer could stop the stream.
    assert all("Nats-Batch-Id" in message.headers for message in deployment.oracle.messages())
    assert [line for line in connector.lines() if "disk" in str(line)] == []


@pytest.mark.parametrize("rounds", [pytest.param(1, marks=NIGHTLY), pytest.param(5, marks=SOAK)])
def test_the_documented_repair_fixes_replicas_that_diverged_in_a_power_failure(
    deploy, start_own_nats, tmp_path, rounds
):
    """After a power failure, the NATS replicas of a stream can hold different messages.

    As the manual advises, the test scales the stream to one replica and back, and runs `mnc
    snapshot` if needed. `mnc verify` then finds that the stream matches MongoDB, whichever NATS
    node leads the stream.
    """
    cluster = NatsCluster(start_own_nats)
    deployment = deploy_replicated(cluster, deploy)
    connector = deployment.start_ready()
    users, stream = deployment.db["users"], deployment.stream
    for number in range(1, rounds + 1):
        print(f"{number} of {rounds}")
        users.insert_many({"n": n} for n in range(100))
        cluster.wait_replicated(stream)
        cluster.stop("n2")
        synced = shutil.copytree(cluster.server("n2").data_dir, tmp_path / str(number))
        cluster.come_back("n2")
        cluster.wait_replicated(stream)
        cluster.lead(stream, "n1")
        cluster.kill("n3")
        expected = connector.counted("events_published") + 100
        users.insert_many({"n": n} for n in range(100))
        wait_until(
            lambda expected=expected: connector.counted("events_published") >= expected,
            timeout_s=READY_S,
            what="events that n3 doesn't have",
        )
        cluster.kill("n2")
        cluster.kill("n1")
        cluster.lose_writes("n2", synced)
        cluster.come_back("n2")
        cluster.come_back("n3")
        connector.wait_ready(timeout_s=READY_S)
        users.insert_many({"n": n} for n in range(100))
        connector.run_for(5)
        cluster.come_back("n1")
        connector.wait_ready(timeout_s=READY_S)
        for replicas in (1, len(NODES)):
            cluster.scale(stream, replicas=replicas)
        if deployment.run("verify", "--state-dir", str(tmp_path / "first")).returncode:
            print("they differed")
            assert deployment.run("snapshot", "users", "--wait").returncode == 0
        for name in NODES:
            cluster.lead(stream, name)
            verified = deployment.run("verify", "--state-dir", str(tmp_path / "second"))
            assert verified.returncode == 0, verified.stdout


BULK = 300
"""Inserting this many documents at once always yields batches of more than FEW events."""

FEW = 60

Draw = Callable[[random.Random], Trap]


def before_first_message(_):
    return Trap(pattern=b"Nats-Batch-Sequence: 1\r\n")


def after_some_messages(rng):
    return Trap(pattern=f"Nats-Batch-Sequence: {rng.randrange(2, FEW)}\r\n".encode())


def before_commit(_):
    return Trap(pattern=b"Nats-Batch-Commit: 1\r\n")


def before_answer(_):
    return Trap(pattern=b'"batch":', direction="to_client")


STEPS = (before_first_message, after_some_messages, before_commit, before_answer)


@pytest.fixture
def open_link():
    with ExitStack() as proxies:
        yield lambda port: proxies.enter_context(threaded(port))


def insert_bulk(deployment):
    """Insert enough documents for large batches in each collection; return the event count."""
    for name in deployment.collections:
        deployment.db[name].insert_many({"n": n} for n in range(BULK))
    return BULK * len(deployment.collections)


def lose_leader_at(scene, links, trap):
    """Kill or freeze the leader when a trap springs; return the number of events written."""
    connected = next(name for name in NODES if links[name].statistics().connections_open)
    leader = scene.rng.choice(NODES)
    scene.cluster.lead(scene.deployment.stream, leader)
    lose = scene.rng.choice((scene.cluster.kill, scene.cluster.freeze))
    goes_on = scene.rng.random() < 0.5
    fate = "goes on" if goes_on else "lost"
    print(f"{lose.__name__} {leader}, connected to {connected}, on the way {fate}: {trap}")
    link = links[connected]
    sprung = link.statistics().traps_sprung
    link.inject(trap)
    events = insert_bulk(scene.deployment)
    wait_until(lambda: link.statistics().traps_sprung > sprung, what="the trap to spring")
    lose(leader)
    if not goes_on:
        link.inject(Cut())
    link.inject(Heal())
    scene.connector.run_for(scene.rng.uniform(0, 6))
    scene.cluster.come_back(leader)
    return events


@pytest.mark.parametrize(
    ("seed", "rounds"),
    [
        pytest.param(1, STEPS, id="sample"),
        *(pytest.param(2, [step] * 20, id=step.__name__, marks=SOAK) for step in STEPS),
    ],
)
def test_each_event_is_stored_once_if_the_stream_leader_fails_during_a_batch(
    deploy, start_own_nats, open_link, seed, rounds
):
    """The NATS node that leads the stream is killed or frozen at four points of an atomic batch.

    The points are before the first message, in the middle, before the commit, and before the
    acknowledgement.
    """
    rng = random.Random(seed)
    cluster = NatsCluster(start_own_nats)
    links = {name: open_link(cluster.server(name).port) for name in NODES}
    urls = ",".join(nats_url(link.port) for link in links.values())
    deployment = deploy_replicated(cluster, deploy, nats_url=urls)
    connector = deployment.start_ready()
    scene = Scene(cluster=cluster, deployment=deployment, connector=connector, rng=rng)
    bulk_events = 0
    with deployment.writer(seed=seed) as writer:
        for number, step in enumerate(rounds, 1):
            print(f"{number} of {len(rounds)}: {step.__name__}")
            bulk_events += lose_leader_at(scene, links, step(rng))
            connector.wait_ready(timeout_s=READY_S)
            cluster.wait_replicated(deployment.stream)
    deployment.finish(writer.events + bulk_events)
    assert len(connector.log("service.started")) == 1
