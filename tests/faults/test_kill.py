"""Killing the connector with SIGKILL never loses or duplicates an event."""

import random
from functools import partial

import pytest
from tests.injection.faults import Throttle
from tests.injection.proxy import nats_url, threaded
from tests.support.checklist import ATOMIC_BATCHES, CHECKLIST
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

SEVERAL_BATCHES = 2500
"""JetStream takes 1,000 messages in an atomic batch."""

with_chains_and_atomic_batches = pytest.mark.parametrize(
    "retention", [CHECKLIST, ATOMIC_BATCHES], ids=["chains", "atomic"]
)


@pytest.mark.sample
@with_chains_and_atomic_batches
@pytest.mark.parametrize(("seed", "rounds"), [(1, 12), pytest.param(2, 300, marks=SOAK)])
def test_killing_the_connector_at_random_moments_causes_no_loss_or_duplicates(
    deploy, retention, seed, rounds
):
    """SIGKILL may arrive while the connector is starting, catching up or idle."""
    rng = random.Random(seed)
    deployment = deploy(retention=retention)
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for _ in range(rounds):
            connector.run_for(rng.uniform(0.01, 1.5))
            connector.kill()
            connector = deployment.start()
    deployment.finish(writer.events)


@pytest.mark.nightly
def test_a_kill_during_the_startup_of_many_collections_causes_no_loss_or_duplicates(
    deploy, nats_server
):
    """The connector is killed when it has started to capture only some of its 150 collections."""
    rng = random.Random(1)
    names = [f"c{number}" for number in range(150)]  # more than are acquired together
    deployment = deploy(collections=names)
    deployment.start_ready().kill()
    captured = []
    with deployment.writer(seed=1) as writer, threaded(nats_server.port) as link:
        link.inject(Throttle(bytes_per_s=60_000))  # spreads the start over seconds
        for _ in range(3):
            connector = deployment.start(NATS_SERVER_URL=nats_url(link.port))
            connector.wait_for_log("capture.opened")
            connector.run_for(rng.uniform(0, 0.3))
            connector.kill()
            captured.append(len(connector.log("capture.opened")))
        deployment.start()
    deployment.finish(writer.events)
    assert all(count < len(names) for count in captured), captured


def insert_in_a_transaction(deployment):
    """Insert SEVERAL_BATCHES documents; return the number of events."""
    with deployment.client.start_session() as session, session.start_transaction():
        deployment.db.users.insert_many(({} for _ in range(SEVERAL_BATCHES)), session=session)
    return SEVERAL_BATCHES


@with_chains_and_atomic_batches
def test_a_kill_while_publishing_a_large_transaction_causes_no_loss_or_duplicates(
    deploy, nats_server, retention
):
    """All events of a transaction share one cluster time, yet mnc must resume between them."""
    deployment = deploy(collections=("users",), retention=retention)
    deployment.start_ready().kill()
    events = 0
    interrupted = 0
    with threaded(nats_server.port) as link:
        link.inject(Throttle(bytes_per_s=1_000_000))  # a transaction takes about a second
        for _ in range(2):
            events += insert_in_a_transaction(deployment)
            connector = deployment.start(NATS_SERVER_URL=nats_url(link.port))
            wait_until(partial(connector.counted, "events_published"), what="a batch")
            connector.kill()
            interrupted += len(deployment.oracle.messages()) % events > 0
    deployment.start()
    deployment.finish(events)
    assert interrupted, "no kill fell into a transaction"
