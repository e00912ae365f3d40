"""Network faults between mnc and NATS delay events, but none is lost, duplicated or reordered."""

import random

import pytest
from tests.injection.faults import (
    BOTH_WAYS,
    ONE_WAY,
    Cut,
    Delay,
    Heal,
    Hold,
    Refuse,
    Strand,
    Swallow,
    Throttle,
)
from tests.injection.proxy import nats_url, threaded
from tests.injection.script import FaultKind, play
from tests.support.jetstream import ask_jetstream
from tests.support.soak import NIGHTLY, SOAK
from tests.support.waiting import wait_until

BULK = 200
TEXT_BYTES = 700
BATCH_BYTES = BULK * (TEXT_BYTES + 600)
"""An upper bound for the wire size of a batch of BULK documents."""

ACK_BYTES = 120
"""The approximate wire size of an acknowledgement."""


def mid_batch(rng):
    reset = rng.random() < 0.5
    return Cut(after_bytes=rng.randrange(BATCH_BYTES), direction="to_server", reset=reset)


def mid_ack(rng):
    reset = rng.random() < 0.5
    return Cut(after_bytes=rng.randrange(ACK_BYTES), direction="to_client", reset=reset)


def directions(rng):
    return rng.choice((BOTH_WAYS, *ONE_WAY))


def delay(rng):
    delay_s = round(rng.uniform(0.01, 0.3), 3)
    return Delay(delay_s=delay_s, jitter_s=round(rng.uniform(0, delay_s), 3))


KINDS = {
    "mid batch": FaultKind(mid_batch, (1, 2)),
    "mid acknowledgement": FaultKind(mid_ack, (0.1, 1)),
    "refused": FaultKind(lambda _: Refuse(cut=True), (0.1, 1)),
    "held": FaultKind(lambda rng: Hold(directions=directions(rng)), (0.1, 5)),
    "swallowed": FaultKind(lambda rng: Swallow(directions=directions(rng)), (0.1, 5)),
    "stranded": FaultKind(lambda _: Strand(), (0.1, 5)),
    "delayed": FaultKind(delay, (0.5, 3)),
    "throttled": FaultKind(
        lambda rng: Throttle(bytes_per_s=rng.randrange(20_000, 500_000)), (0.5, 3)
    ),
}
ALL = [*KINDS.values()]


@pytest.fixture
def link(nats_server):
    with threaded(nats_server.port, seed=1) as proxy:
        yield proxy


def deploy_behind(link, deploy):
    return deploy(NATS_SERVER_URL=nats_url(link.port), NATS_ACK_TIMEOUT_S="1")


def insert_bulk(deployment, *, documents=BULK, text=TEXT_BYTES):
    for name in deployment.collections:
        deployment.db[name].insert_many({"text": "x" * text} for _ in range(documents))
    return documents * len(deployment.collections)


def wait_for_cut(link, number):
    wait_until(lambda: link.statistics().cuts == number, what=f"cut {number} to happen")


@pytest.mark.parametrize(
    ("draw", "seed", "rounds"),
    [
        (mid_ack, 1, 5),
        pytest.param(mid_batch, 1, 5, marks=NIGHTLY),
        *(pytest.param(draw, 2, 100, marks=SOAK) for draw in (mid_batch, mid_ack)),
    ],
)
@pytest.mark.sample
def test_a_broken_nats_connection_causes_no_loss_or_duplicates(deploy, link, draw, seed, rounds):
    """The connection is cut at a random byte of a batch or of its acknowledgement."""
    rng = random.Random(seed)
    deployment = deploy_behind(link, deploy)
    connector = deployment.start_ready()
    bulk_events = 0
    with deployment.writer(seed=seed) as writer:
        for number in range(1, rounds + 1):
            cut = draw(rng)
            print(f"{number} of {rounds}: {cut}")
            connector.wait_for_more()  # or the cut would hit the server's next greeting
            link.inject(cut)
            bulk_events += insert_bulk(deployment)
            wait_for_cut(link, number)
    deployment.finish(writer.events + bulk_events)
    assert connector.log("publish.retrying")
    if draw is mid_ack:
        assert connector.log("publish.recovered"), "no batch was stored without an answer"


def test_network_latency_to_nats_causes_no_retries(deploy, link):
    """With 50 ms of latency in each direction, every batch is published on the first attempt."""
    deployment = deploy_behind(link, deploy)
    link.inject(Delay(delay_s=0.05, jitter_s=0.02))
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(200)
    deployment.finish(writer.events)
    assert not connector.log("publish.retrying")
    assert not connector.log("lane.failed")


def test_large_documents_are_published_over_a_slow_link(deploy, link):
    """At 1 Mbit/s, sending a 900 kB document to NATS outlasts the usual ping and ack timeouts.

    mnc must not keep abandoning the upload as a dead connection. It may reconnect once, because the
    buffers of the test's throttling proxy hide the upload's progress at first.
    """
    deployment = deploy(NATS_SERVER_URL=nats_url(link.port))
    connector = deployment.start_ready()

    def stored_bytes():
        assert connector.get("/status").status_code == 200  # it doesn't wait for the link
        info = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{deployment.stream}")
        return info["state"]["bytes"]

    link.inject(Throttle(bytes_per_s=125_000))
    with deployment.writer(seed=1, pause_s=0.1) as writer:
        events = insert_bulk(deployment, documents=1, text=900_000)
        wait_until(lambda: stored_bytes() > events * 900_000, timeout_s=120, what="the documents")
    deployment.finish(writer.events + events)


def test_a_dead_nats_connection_is_replaced_even_if_its_send_buffer_is_full(deploy, link):
    """The connection goes silent during large batches. mnc reconnects and loses no event.

    This happens when another machine takes over the server's address.
    """
    url = nats_url(link.port)
    deployment = deploy(NATS_SERVER_URL=url, collections=("a", "b", "c", "d"))
    connector = deployment.start_ready()
    link.inject(Delay(delay_s=0.5, directions=("to_client",)))
    link.inject(Throttle(bytes_per_s=8_000_000, directions=("to_server",)))
    events = insert_bulk(deployment, documents=600, text=8000)
    wait_until(lambda: connector.counted("events_published") > 0, what="a first batch")
    sent = link.statistics().bytes_to_server
    wait_until(
        lambda: link.statistics().bytes_to_server > sent + 500_000,
        what="large batches to be on the way",
    )
    accepted = link.statistics().connections_accepted
    link.inject(Strand())
    wait_until(
        lambda: link.statistics().connections_accepted > accepted,
        timeout_s=60,
        what="another connection",
    )
    connector.wait_for_more()
    link.inject(Heal())
    deployment.finish(events)


@pytest.mark.parametrize(
    ("kinds", "seed", "rounds"),
    [
        pytest.param(ALL, 1, len(ALL), id="all"),
        *(pytest.param([KINDS[name]], 2, 20, id=name, marks=SOAK) for name in KINDS),
        pytest.param(ALL, 3, 100, id="all for long", marks=SOAK),
    ],
)
def test_random_network_faults_cause_no_loss_or_duplicates(deploy, link, kinds, seed, rounds):
    """The link to NATS is cut, refused, blackholed, delayed and throttled during writes."""
    deployment = deploy_behind(link, deploy)
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        play(kinds, {"link": link}, seed=seed, faults=rounds, wait=connector.run_for)
        connector.wait_ready(timeout_s=20)
    deployment.finish(writer.events)
    assert len(connector.log("service.started")) == 1
