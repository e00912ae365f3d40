"""An operator purges, deletes or reconfigures the stream while mnc publishes to it."""

import json
import random
from collections.abc import Callable, Mapping
from typing import NamedTuple

import pytest
from tests.support.checklist import CHECKLIST
from tests.support.deployment import DUPLICATE_WINDOW_S
from tests.support.jetstream import ask_jetstream, change_stream, create_stream
from tests.support.oracle import compare, event_of, place_of
from tests.support.servers import DENYING, login
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

RETRY_S = 30
"""A lane retries 15 to 30 s after a rejection."""


def ask(deployment, verb, body=None):
    return ask_jetstream(deployment.nats_url, f"{verb}.{deployment.stream}", body)


def amend(deployment, **settings):
    change_stream(deployment.nats_url, deployment.stream, **settings)


def write(deployment):
    """Insert documents and update each of them twice; return the number of events."""
    for name in deployment.collections:
        collection = deployment.db[name]
        ids = collection.insert_many({"n": n} for n in range(20)).inserted_ids
        for _ in range(2):
            collection.update_many({"_id": {"$in": ids}}, {"$inc": {"n": 1}})
    return 3 * 20 * len(deployment.collections)


def stored_events(deployment):
    changes = [json.loads(message.payload) for message in deployment.oracle.messages()]
    return [event_of(change) for change in changes]


def wait_for_last(deployment):
    """Wait until the newest event of each collection is stored; return all committed events."""
    committed = list(deployment.oracle.committed())
    newest = {event.collection: event.place for event in committed}
    wait_until(
        lambda: all(
            place_of(deployment.marker_token(name) or "") == place for name, place in newest.items()
        ),
        timeout_s=60,
        what="the newest events to be stored",
    )
    return committed


def check_rest(deployment, connector):
    """Assert that the stream, from which older events were removed, holds all newer ones."""
    committed = wait_for_last(deployment)
    wait_until(
        lambda: connector.counted("events_published") >= len(committed),
        timeout_s=60,
        what="each event to be acknowledged",
    )
    assert connector.terminate() == 0
    stored = stored_events(deployment)
    for name in deployment.collections:
        expected = [event for event in committed if event.collection == name]
        held = [event for event in stored if event.collection == name]
        report = compare(expected[len(expected) - len(held) :], held)
        deployment.reports.append(report)
        assert report.is_exact, report


def purge(deployment):
    ask(deployment, "STREAM.PURGE")


def delete(deployment):
    ask(deployment, "STREAM.DELETE")


def recreate(deployment):
    """Recreate the stream without batch support, even if the connector has just created it."""
    name = deployment.stream
    window_ns = round(DUPLICATE_WINDOW_S * 1e9)
    config = {"name": name, "subjects": [f"{name}.>"], "duplicate_window": window_ns}

    def is_created():
        delete(deployment)
        return "error" not in ask(deployment, "STREAM.CREATE", config)

    wait_until(is_created, what="a new stream")


@pytest.mark.parametrize(
    ("rounds", "seed"),
    [
        pytest.param((purge, delete, recreate), 1, id="sample"),
        *(
            pytest.param([each] * 20, 2, id=each.__name__, marks=SOAK)
            for each in (purge, delete, recreate)
        ),
    ],
)
def test_publishing_continues_after_the_stream_is_purged_deleted_or_recreated(deploy, rounds, seed):
    """The connector needs no restart, and the later events are stored in order without gaps."""
    rng = random.Random(seed)
    deployment = deploy(NATS_ACK_TIMEOUT_S="1")
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for number, remove in enumerate(rounds, 1):
            writer.wait_for_events(rng.randrange(20, 200))
            print(f"{number} of {len(rounds)}: {remove.__name__}")
            remove(deployment)
            connector.wait_for_more(50, timeout_s=60)
            connector.run_for(rng.uniform(1, 3))  # or two removals would count as one failure
    check_rest(deployment, connector)
    assert len(connector.log("service.started")) == 1


def test_a_stream_that_is_deleted_under_load_gets_none_of_its_old_events_again(deploy):
    """The first lane to restart writes to the new stream in the second of the others' changes."""
    deployment = deploy(NATS_ACK_TIMEOUT_S="1", collections=[f"c{it}" for it in range(8)])
    connector = deployment.start_ready()
    write(deployment)
    old = {event.place for event in wait_for_last(deployment)}
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(200)
        delete(deployment)
        connector.wait_for_more(50, timeout_s=60)
    check_rest(deployment, connector)
    assert old.isdisjoint(event.place for event in stored_events(deployment))


def test_publishing_continues_when_the_stream_keeps_one_message_per_subject(deploy):
    """With `max_msgs_per_subject=1`, NATS deletes an event when a newer one has the same subject.

    mnc must not treat these deletions as a failure: it publishes each event once, and the events
    that remain in the stream are in order.
    """
    deployment = deploy()
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(100)
        amend(deployment, max_msgs_per_subject=1)
        writer.wait_for_events(300)
    committed = wait_for_last(deployment)
    assert len(committed) == writer.events
    wait_until(
        lambda: connector.counted("events_published") == writer.events,
        timeout_s=60,
        what="each event to be acknowledged once",
    )
    report = compare(committed, stored_events(deployment))
    assert (report.duplicated, report.misordered, report.unexpected) == (0, 0, 0), report
    assert report.lost > 0
    assert not connector.log("lane.failed")


def test_events_purged_before_they_were_checkpointed_are_republished(deploy):
    """`mnc` crashes, and a purge removes the marker, so mnc resumes from its older checkpoint.

    NATS still remembers the ids of the purged events and rejects them as duplicates. mnc has to
    retry until the duplicate window has passed.
    """
    deployment = deploy(make_stream=False, CHECKPOINT_INTERVAL_S="60")
    create_stream(deployment.nats_url, deployment.stream, duplicate_window_s=4, retention=CHECKLIST)
    connector = deployment.start_ready()
    events = write(deployment)
    wait_for_last(deployment)
    connector.kill()  # before it writes checkpoints
    purge(deployment)
    deployment.start()
    deployment.finish(events)


class Refusal(NamedTuple):
    """Stream settings that make NATS reject events, and the reason that the connector reports."""

    settings: Callable[[Mapping[str, int]], Mapping[str, object]]
    reason: str


MESSAGES = Refusal(lambda it: {"max_msgs": it["messages"] + 30}, "maximum messages exceeded")
BYTES = Refusal(lambda it: {"max_bytes": it["bytes"] + 10_000}, "maximum bytes exceeded")
SUBJECTS = Refusal(
    lambda _: {"max_msgs_per_subject": 1, "discard_new_per_subject": True},
    "--no-discard-per-subject",
)
SEALED = Refusal(lambda _: {"sealed": True}, "sealed")


def refuse(deployment, refusal):
    """Make the stream reject events, and return a function that undoes this."""
    info = ask(deployment, "STREAM.INFO")
    settings = refusal.settings(info["state"])
    before = {name: info["config"].get(name) for name in settings}  # null is the default
    amend(deployment, **settings)
    if refusal is SEALED:  # sealing can't be undone
        return lambda: recreate(deployment)
    return lambda: amend(deployment, **before)


@pytest.mark.short_timers("retries")
def test_a_stream_that_rejects_events_is_reported_until_it_is_fixed(deploy, start_own_nats):
    """`/readyz` names the cause, such as a full or sealed stream, and mnc recovers by itself.

    All cases run at the same time, because each has to wait for a retry.
    """
    cases = []
    for refusal in (MESSAGES, BYTES, SUBJECTS, SEALED):
        deployment = deploy()
        connector = deployment.start_ready()
        cure = refuse(deployment, refusal)
        cases.append((deployment, connector, refusal.reason, cure, write(deployment)))
    # This connector lacks the permission to enable atomic batches on the stream.
    server = start_own_nats(extra_config=DENYING)
    denied = deploy(
        nats_server=server,
        NATS_SERVER_URL=login(server.url, "mnc"),
        NATS_ACK_TIMEOUT_S="1",
        NATS_REQUIRE_FENCING="true",
    )
    flags = dict.fromkeys(("allow_atomic", "allow_rollup_hdrs", "allow_msg_ttl"), True)
    reason = f"nats stream edit {denied.stream}"
    cases.append((denied, denied.start(), reason, lambda: amend(denied, **flags), 0))
    for _, connector, reason, _, _ in cases:
        connector.wait_not_ready(reason)
    for _, _, _, cure, _ in cases:
        cure()
    for deployment, connector, _, _, events in cases:
        connector.wait_ready(timeout_s=RETRY_S + 15)
        deployment.finish(events + write(deployment))
        assert len(connector.log("service.started")) == 1


def test_readiness_names_max_msg_size_when_an_event_exceeds_it(deploy):
    """With NATS_OVERSIZE=stop, an event over the stream's message size limit fails `/readyz`."""
    deployment = deploy(NATS_OVERSIZE="stop")
    connector = deployment.start_ready()
    amend(deployment, max_msg_size=2000)
    deployment.db[deployment.collections[0]].insert_one({"text": "x" * 4000})
    connector.wait_not_ready("max_msg_size")


@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 20, marks=SOAK)])
def test_a_nats_server_without_jetstream_is_reported_as_down(deploy, start_own_nats, seed, rounds):
    """The server restarts with JetStream disabled. mnc catches up once it is enabled again."""
    rng = random.Random(seed)
    server = start_own_nats()
    deployment = deploy(nats_server=server)
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for number in range(1, rounds + 1):
            writer.wait_for_events(rng.randrange(20, 200))
            print(f"{number} of {rounds}: JetStream off")
            server.stop()
            server = start_own_nats(server.data_dir, port=server.port, jetstream=False)
            connector.wait_not_ready("has not been able to publish")
            connector.wait_not_ready("JetStream")  # what is wrong now, and not how it began
            assert connector.get("/health").json()["nats"] == "DOWN"
            connector.run_for(rng.uniform(0, 3))
            server.stop()
            server = start_own_nats(server.data_dir, port=server.port)
            connector.wait_ready(timeout_s=20)
    deployment.finish(writer.events)
    assert not connector.log("lane.failed")
