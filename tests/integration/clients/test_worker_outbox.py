"""An outbox's messages arrive as they were written, and in each key's order across replicas."""

import json
import signal
import threading
from collections import defaultdict
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import count
from zlib import crc32

import pytest
from bson import Decimal128
from tests.conformance.services import TIMEOUT_S, Services, serve, start_stream, unlinked
from tests.support.jetstream import publish_message
from tests.support.nats_cluster import NatsCluster
from tests.support.soak import seeds, variants
from tests.support.waiting import wait_until

__all__ = ["serve", "start_stream", "unlinked"]

_OUTBOX = {"MONGO_WATCH_OPERATIONS": "insert", "NATS_PAYLOAD": "field:body"}


def _subject(partitions):
    return {"NATS_SUBJECT": f"{{stream}}.{{collection}}.{{partition:{partitions}:key}}"}


@contextmanager
def _sending(outbox, **fields):
    """Keep sending messages in threes, of which the first is slow. Yields their growing list."""
    sent, stop = [], threading.Event()

    def send():
        for turn in count():
            order = turn % 24
            body = {"order": str(order), **fields}
            first = {"takesMs": 40, "failures": int(turn % 9 == 0)} | body
            messages = zip((order, float(order), order), (first, body, body), strict=True)
            result = outbox.insert_many({"key": {"order": key}, "body": it} for key, it in messages)
            sent.extend(result.inserted_ids)
            if stop.wait(0.25):
                return

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield sent
    finally:
        stop.set()
        thread.join()


def _assert_complete_and_in_order(service, sent):
    """Allow repetitions, but no call before its key's earlier messages were handled.

    A batch may have several messages of a key, so there only the order of the results counts.
    """
    service.wait(lambda it: len(it.handled()) == len(sent), "all messages")
    unhandled = defaultdict(set)
    for step in (steps := service.steps()):
        unhandled[step["document"]["order"]].add(step["sequence"])
    for step in steps:
        own = unhandled[step["document"]["order"]]
        if step["batch"] == 1 or step["step"] == "handled":
            assert all(it >= step["sequence"] for it in own), (step, service.log)
        if step["step"] == "handled":
            own.discard(step["sequence"])


def _assert_no_stale_call(service, *, thawed, thawed_after):
    """Check that no call begins after that of a later message of its key. Not for batches.

    A freeze can come between a replica's check of its lease and the start of a call. So the first
    call of the `thawed` replica is excused, which follows the first `thawed_after` calls.
    """
    calls = service.steps("began")
    excused = next(it for it in calls[thawed_after:] if it["pid"] == thawed.pid)
    newest = defaultdict(int)
    for call in calls:
        key = call["document"]["order"]
        assert call["sequence"] >= newest[key] or call is excused, (call, service.log)
        newest[key] = max(newest[key], call["sequence"])


def _wait_caught_up(service, sent):
    service.wait(lambda it: len(it.handled()) >= len(sent), "the messages so far")


def _wait_at_work(service, *replicas):
    before, pids = len(service.steps("handled")), {it.pid for it in replicas}
    service.wait(
        lambda it: pids <= {it["pid"] for it in it.steps("handled")[before:]}, "each share"
    )


@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", seeds(1, soak=5))
@pytest.mark.parametrize("batch_size", [0, *variants(5)])
def test_keys_stay_in_order_while_replicas_in_all_languages_are_added_killed_frozen_and_removed(
    *, seed, batch_size, start_own_nats, deploy, serve, worker_programs
):
    cluster = NatsCluster(start_own_nats)
    settings = {"NATS_STREAM_NAME": "cs", "NATS_STREAM_REPLICAS": "3", **_OUTBOX, **_subject(6)}
    deployment = deploy(nats_server=cluster, collections=["users"], make_stream=False, **settings)
    deployment.start_ready()
    options = {"concurrency": 4, "batchSize": batch_size, "ackWaitMs": 10_000}
    service = serve(cluster.server("n1"), replicas=0, **options)[0]
    programs = [*worker_programs.values()]

    def add(number):
        url = cluster.server(f"n{number % 3 + 1}").url
        return service.add_replica(programs[(seed + number) % len(programs)], url=url)

    with _sending(deployment.db.users) as sent:
        _wait_at_work(service, first := add(0))
        _wait_at_work(service, first, second := add(1), third := add(2))
        _wait_caught_up(service, sent)  # with a backlog, several calls may be starting at once
        second.send_signal(signal.SIGSTOP)
        first.kill()
        _wait_at_work(service, third, fourth := add(3))
        _wait_caught_up(service, sent)
        thawed_after = len(service.steps("began"))
        second.send_signal(signal.SIGCONT)
        _wait_at_work(service, second, third, fourth)
        second.terminate()
        third.terminate()
        assert {it.wait(TIMEOUT_S) for it in (second, third)} == {0}, service.log
        _wait_at_work(service, fourth)
    _assert_complete_and_in_order(service, sent)
    if not batch_size:
        _assert_no_stale_call(service, thawed=second, thawed_after=thawed_after)
    assert "missed" not in service.log


def test_an_added_replica_gets_long_jobs_that_are_already_in_anothers_window(start_stream, serve):
    """Each partition always has a call that is older than five seconds, and no message follows."""
    stream = start_stream(**_OUTBOX, **_subject(2))
    services, keys = serve(stream.nats, concurrency=16, ackWaitMs=10_000), range(8)
    for job in range(14):  # the keys 0 to 3 share one partition, and 4 to 7 the other
        durations = {key: 9000 if job else 2250 * (key % 4 + 1) for key in keys}
        bodies = {key: {"order": key, "job": job, "takesMs": it} for key, it in durations.items()}
        stream.users.insert_many({"key": key, "body": it} for key, it in bodies.items())
    services.wait(lambda it: len(it.handled()) >= 6, "jobs of all ages")
    for each, added in zip(services, services.add_replicas(), strict=True):
        each.wait(lambda it, pid=added.pid: len(it.steps("began", pid=pid)) >= 4, "a partition")
        for key in keys:
            own = [it["document"]["job"] for it in each.steps() if it["document"]["order"] == key]
            assert own == [it // 2 for it in range(len(own))], each.name  # began and handled, once


def test_a_partition_with_a_hanging_call_stays_so_that_its_other_keys_continue(
    start_stream, serve, tmp_path
):
    stream, keys = start_stream(**_OUTBOX, **_subject(2)), (0, 4)
    stream.users.insert_many({"key": it, "body": {"gate": str(tmp_path / "never")}} for it in keys)
    services = serve(stream.nats, concurrency=4).reach_log("(?s)(has been running.*){2}")
    services.add_replicas()
    services.pull(stream, 2)
    body = {"takesMs": 200}  # together longer than the time between two looks at the share
    stream.users.insert_many({"_id": it, "key": keys[it % 2] + 1, "body": body} for it in range(30))
    services.expect(range(30))


@pytest.mark.nightly
def test_a_third_replica_gets_one_of_four_partitions(start_stream, serve):
    """The others have two each, which is no more than their share, rounded up."""
    stream = start_stream(**_OUTBOX, **_subject(4))
    services = serve(stream.nats, replicas=2, concurrency=4)

    def has_two_each(service):
        steps = service.steps("handled")
        owners = {
            crc32(f"d:(order={it['document']['order']})".encode()) % 4: it["pid"] for it in steps
        }
        return sorted(owners.values()) == sorted(2 * [*service.replicas])

    with _sending(stream.users) as sent:
        services.wait(has_two_each, "an even split")
        for each, added in zip(services, services.add_replicas(), strict=True):
            Services([each]).reach("handled", pid=added.pid)
    for each in services:
        _assert_complete_and_in_order(each, sent)


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_a_running_outbox_gets_partitions_and_then_another_number_of_them(
    start_stream, serve, worker_programs
):
    stream = start_stream(**_OUTBOX, NATS_SUBJECT="{stream}.{collection}.all")
    service = serve(stream.nats, replicas=0, user="admin", concurrency=8)[0]
    programs = [*worker_programs.values()]

    def run(*commands, **options):
        replicas, total = [service.add_replica(it, **options) for it in commands], len(sent) + 6
        service.wait(
            lambda it: {*map(str, sent[:total])} <= _keys(it) and len(sent) >= total, "work"
        )
        service.wait(lambda it: it.log.count("phase: running") == len(it.replicas), "the starts")
        for each in replicas:
            each.terminate()
        assert {it.wait(TIMEOUT_S) for it in replicas} == {0}, service.log

    def change_subject(partitions):
        stream.connector.wait_for_more(6)  # a backlog with the old subjects
        assert stream.connector.terminate() == 0
        stream.connector = stream.deployment.start_ready(**_subject(partitions))
        stream.connector.wait_for_more(6)

    def repartition():
        result = stream.deployment.run("workers", "repartition", service.name, "-y")
        return result.stdout if result.returncode == 0 else result.stderr

    with _sending(stream.users) as sent:
        run(programs[0], orders=True)
        change_subject(4)
        run(programs[-1], orders=True)
        assert "first deploy them without that option" in repartition()
        run(programs[1 % len(programs)])
        assert "in 4 partitions" in repartition()
        run(*programs)
        change_subject(3)
        assert "in 1 partition" in repartition()
        run(programs[0])
        assert "in 3 partitions" in repartition()
    service.add_replica()
    _assert_complete_and_in_order(service, sent)
    assert service.log.count("only one replica") == 3
    serve(stream.nats, name=service.name, orders=True).expect_exit(1, "so remove .* set-collec")


def _keys(service):
    return {it["key"] for it in service.steps("handled")}


@pytest.mark.parametrize("former", ["{partition:4}", *variants("{partition:4:kye}")])
def test_messages_from_before_the_present_key_are_not_overtaken(former, start_stream, serve):
    """Their subjects look right, but they were partitioned by document, or by a misspelt field."""
    stream = start_stream(**_OUTBOX, NATS_SUBJECT="{stream}.{collection}." + former)
    start = partial(serve, stream.nats, concurrency=4)
    start().wait(lambda it: it.info(stream, "-3").get("num_waiting"), "all partitions").stop()
    stream.insert([1], key=7, body={"order": "7", "takesMs": 500})
    stream.insert([2], key=7, body={"order": "7", "takesMs": 200})
    assert stream.connector.terminate() == 0
    stream.connector = stream.deployment.start_ready(**_subject(4))
    stream.insert([3], key=7, body={"order": "7"})
    first, *_ = start().expect_exit(1, "repartition")
    result = stream.deployment.run("workers", "repartition", first.name, "-y")
    assert "3 changes in 1 partition" in result.stdout, result.stderr
    first.add_replica()
    for each in (first, *start(suffix="-new")):
        _assert_complete_and_in_order(each, [1, 2, 3])


_ENVELOPE = {"op": "c", "source": {"connector": "mongodb"}, "after": '{"_id": 1}', "before": "{}"}
_BODIES = [
    *(_ENVELOPE, {"op": "create", "source": "shop", "after": {"order": 7}}),
    {"_id": {"_data": "82"}, "operationType": "delete", "fullDocument": {"_id": 1}},
    *({"text": "x" * 1_100_000}, '{"_id": is no JSON', "[" * 100_000, "<order/>", "y" * 1_100_000),
]
_KEYS = [7, Decimal128("7.0"), {"a": [1]}, "k" * 2000, None, 1.5, "é", "large"]


def test_any_body_arrives_unchanged_and_keeps_its_partition_when_it_is_sent_again(
    start_stream, serve
):
    """Each handler reports its change after storing and restoring it."""
    stream = start_stream(**_OUTBOX, **_subject(8))
    began_at, total = datetime.now(UTC), len(_BODIES)
    for number, (key, body) in enumerate(zip(_KEYS, _BODIES, strict=True)):
        stream.insert([number], key=key, body=body)
    for each in serve(stream.nats, concurrency=4, stores=True).expect(range(total)).stop():
        steps = sorted(each.steps("handled"), key=lambda it: it["key"])
        assert [it["document"] or it["payload"] for it in steps] == _BODIES, each.name
        assert all(it["previous_document"] is None for it in steps), each.name

    def run(*command):
        result = stream.deployment.run(*command)
        assert result.returncode == 0, result.stderr
        return result.stdout

    run("snapshot", "users", "--where", '{"_id": {"$gte": 0}}', "--wait")
    run("rewind", "users", "--to", f"{began_at:%FT%TZ}")
    wait_until(lambda: stream.connector.counted("events_published") > 3 * total, what="the replay")
    places = [(it.subject, it.headers["Mnc-Key"]) for it in stream.events()]
    assert places == places[:total] * 3
    assert places[0] == places[1]
    labels = ["content-type" in it.headers for it in stream.events()[:total]]
    assert labels == [True] * 4 + [False] * 3 + [True]  # a reference is JSON
    lines = run("preview", "users", "--ago", "10m", "--json", "--count", str(total)).splitlines()
    assert [json.loads(it)["subject"] for it in lines] == [it for it, _ in places[:total]]


def test_a_message_that_cannot_be_decoded_fails_like_any_change(unlinked, serve):
    """The last message is a body from before the header Mnc-Format, and resembles an envelope."""
    malformed = [
        {"operationType": ["insert"], "ns": 1},
        {"operationType": "insert", "documentKey": 1, "ns": {"coll": None}},
        {"operationType": "insert", "documentKey": {"_id": {"$numberLong": [{}]}}},
    ]
    for payload in [*(json.dumps(it).encode() for it in malformed), b"[" * 100_000, b"\xff"]:
        publish_message(unlinked.nats.url, "cs.users.insert.x", payload)
    headers = {"ce-type": "mongodb.insert", "ce-source": "/shop/users", "Mnc-Id": "body"}
    publish_message(unlinked.nats.url, "cs.users.a", json.dumps(_BODIES[1]).encode(), headers)
    for each in serve(unlinked.nats, maxAttempts=1, skips=True).expect(["body"]).stop():
        assert len(each.steps("skipped")) == 5, each.name
        assert each.steps("handled", document=_BODIES[1]), each.name


def test_a_worker_warns_if_order_by_never_finds_a_key(unlinked, serve):
    unlinked.publish(*({"_id": it, "order": ""} for it in range(5)))
    serve(unlinked.nats, orders=True, concurrency=4).reach_log("has found no key")


def test_the_log_and_the_check_warn_if_an_outboxs_partitions_ignore_its_key(start_stream):
    subject = "{stream}.{collection}.{partition:4}"
    stream = start_stream(**_OUTBOX, NATS_SUBJECT=subject, NATS_HEADER_FIELDS="key")
    remedy = "use {partition:4:key}"
    wait_until(lambda: remedy in str(stream.connector.log("settings.misread")), what="the warning")
    assert remedy in stream.deployment.run("check").stdout
