"""The workers and decoders of the three clients behave alike, with the manual's permissions."""

import asyncio
import json
import signal
import subprocess
from collections import defaultdict
from functools import partial
from pathlib import Path

import nats
import pytest
from mnc_client import work
from pymongo import ReplaceOne
from tests.conformance.services import (
    TIMEOUT_S,
    install_program,
    serve,
    start_stream,
    unlinked,
)
from tests.conformance.streams import UnlinkedStream
from tests.support.jetstream import ask_jetstream, publish_message
from tests.support.nats_cluster import NatsCluster
from tests.support.pulls import recorded_pulls
from tests.support.servers import OLD_SERVERS
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

__all__ = [
    "serve",
    "start_stream",
    "unlinked",
]

_ROOT = Path(__file__).parents[3]
_PARTITIONED = "{stream}.{collection}.{operation}.{partition:4}"
"""The ids 4, 2, 5 and 1 are in the partitions 0, 1, 2 and 3."""


def _info(stream, name):
    return ask_jetstream(stream.nats.url, f"CONSUMER.INFO.cs.{name}")


def _write(users, changes):
    """Change 20 documents in turn. Every seventh change fails once or twice."""
    failures = (0 if number % 7 else 1 + number % 2 for number in range(changes))
    users.bulk_write(
        [
            ReplaceOne({"_id": number % 20}, {"failures": it, "number": number}, upsert=True)
            for number, it in enumerate(failures)
        ]
    )


def _assert_in_order(service):
    """No step of a document's change comes after a step of its next change."""
    sequences = defaultdict(list)
    for step in service.steps():
        sequences[step["key"]].append(step["sequence"])
    assert all(each == sorted(each) for each in sequences.values()), service.name


@pytest.mark.parametrize(
    "settings",
    [{"NATS_SUBJECT": _PARTITIONED}, pytest.param({}, marks=NIGHTLY)],
    ids=["partitions", "no partitions"],
)
def test_three_replicas_handle_every_change_in_order(settings, start_stream, serve, tmp_path):
    """Three processes (replicas) of one consuming service share the changes of a collection.

    The order survives failing handlers, SIGTERM, SIGKILL and a NATS restart during a backlog. Only
    changes in flight at the kill or the restart are redelivered: at most one per partition.
    """
    stream = start_stream(**settings)
    stream.insert(["first"])
    services = serve(stream.nats, replicas=3).pull(stream, replicas=3)
    total = 1

    def is_shared():
        """Write a change that succeeds: a replica whose first change fails pauses for seconds."""
        nonlocal total
        total += 1
        stream.insert([f"healthy {total}"])
        return all(
            {it["pid"] for it in service.steps("handled")} == service.replicas.keys()
            for service in services
        )

    wait_until(is_shared, timeout_s=TIMEOUT_S, what="every replica to handle a change")

    def run_through(fault, inject):
        """Inject a fault while a handler runs, and return each service's repeated changes."""
        nonlocal total
        gate, start_seq, total = tmp_path / fault, stream.last_seq, total + 201
        _write(stream.users, 40)
        stream.users.insert_one({"_id": fault, "gate": str(gate)})
        _write(stream.users, 160)
        services.reach("began", key=fault)
        holders = [it.replicas[it.steps("began", key=fault)[0]["pid"]] for it in services]
        inject(holders)
        gate.touch()
        services.wait(lambda it: len(it.handled()) == total, "all changes")
        subjects = {it.stream_seq: it.subject for it in stream.events()}
        for service, holder in zip(services, holders, strict=True):
            tries = defaultdict(list)  # the attempts that the handler doesn't fail on purpose
            for it in service.steps("began"):
                if it["sequence"] > start_seq and it["attempt"] > it["document"].get("failures", 0):
                    tries[it["sequence"]].append(it)
            repeated = [each for attempts in tries.values() for each in attempts[:-1]]
            partitions = [subjects[it["sequence"]][-1] if settings else "" for it in repeated]
            assert len(partitions) == len(set(partitions)), (service.name, repeated)
            yield service, holder, repeated

    for service, holder, repeated in run_through("term", partial(_signal, signal.SIGTERM)):
        assert (holder.wait(TIMEOUT_S), repeated) == (0, []), service.log
        service.add_replica()
    services.pull(stream, replicas=3)
    for service, holder, repeated in run_through("kill", partial(_signal, signal.SIGKILL)):
        assert {it["pid"] for it in repeated} == {holder.pid}, service.name
        service.add_replica()
    services.pull(stream, replicas=3)
    for service, _, _ in run_through("restart", lambda _: stream.restart_nats(is_crash=False)):
        assert sum(it.poll() is None for it in service.replicas.values()) == 3, service.log
        _assert_in_order(service)
        published = {(it.stream_seq, it.headers["Nats-Msg-Id"]) for it in stream.events()}
        assert {(it["sequence"], it["event_id"]) for it in service.steps()} == published


def _signal(number, processes):
    for process in processes:
        process.send_signal(number)


@pytest.mark.parametrize("fault", [pytest.param(it, marks=NIGHTLY) for it in ("stop", "kill")])
def test_workers_survive_a_rolling_restart_of_a_nats_cluster(fault, start_own_nats, deploy, serve):
    """A worker reads each partition of a collection through a separate JetStream consumer.

    These consumers fail over at different times as the NATS nodes restart.
    """
    cluster = NatsCluster(start_own_nats)
    settings = {"NATS_STREAM_NAME": "cs", "NATS_STREAM_REPLICAS": "3", "NATS_SUBJECT": _PARTITIONED}
    deployment = deploy(nats_server=cluster, collections=["users"], make_stream=False, **settings)
    deployment.start_ready()
    leader = cluster.leader("cs")
    services = serve(cluster.server(leader), replicas=3)
    for number, name in enumerate([leader, *cluster.followers("cs")]):
        _write(deployment.db["users"], 500)
        services.wait(lambda it, done=500 * number: len(it.handled()) > done, "a change")
        getattr(cluster, fault)(name)
        cluster.come_back(name)
        cluster.wait_replicated("cs")
    for each in services.wait(lambda it: len(it.handled()) == 1500, "all changes").stop():
        _assert_in_order(each)
        assert each.handled().total() <= 1500 + 3 * 4, each.name


def test_a_slow_handler_causes_no_redelivery_and_a_later_collection_drop_waits_for_it(
    start_stream, serve, tmp_path
):
    """A worker's handler takes longer than JetStream's ack wait, yet gets the change only once.

    The collection is dropped meanwhile. The drop must wait for the slow handler, and later inserts
    in all partitions must wait for the drop, or the application would clear the wrong documents.
    """
    stream = start_stream(NATS_SUBJECT=_PARTITIONED, MONGO_WATCH_OPERATIONS="insert,drop")
    services = serve(stream.nats, replicas=2)
    stream.insert([1], gate=str(tmp_path / "gate"))
    services.reach("began", key="1")
    stream.insert([2], failures=9)  # its backoff takes ten seconds, longer than the ack wait
    stream.insert([4, 5])
    stream.users.drop()
    stream.insert(range(10, 20))
    services.expect([2, 4, 5])
    (tmp_path / "gate").touch()
    for each in services.expect([1, 2, 4, 5, "", *range(10, 20)]).stop():
        steps = [(it["step"], it["key"]) for it in each.steps()]
        assert steps[-23:-20] == [("handled", "1"), ("began", ""), ("handled", "")], each.name
        assert steps.count(("began", "1")) == 1, each.name


def test_a_replica_warns_if_its_change_was_redelivered_while_it_was_frozen(
    unlinked, serve, tmp_path
):
    """One process (replica) of a worker freezes while it is handling a change.

    JetStream redelivers the change to another process. When the first wakes up, it warns that the
    change may have been handled twice.
    """
    unlinked.publish({"_id": 1, "gate": str(tmp_path / "gate")})
    frozen = serve(unlinked.nats, ackWaitMs=1000).reach("began")
    processes = [process for each in frozen for process in each.replicas.values()]
    _signal(signal.SIGSTOP, processes)
    serve(unlinked.nats).reach("began")
    _signal(signal.SIGCONT, processes)
    (tmp_path / "gate").touch()
    frozen.wait(lambda it: "may be handled twice" in it.log, "the warning")


def test_a_cancelled_python_worker_finishes_its_handler(unlinked):
    """Cancellation, as by Ctrl-C or a task group, lets the running handler complete.

    A CancelledError that the handler raises itself counts as an ordinary failure.
    """
    unlinked.insert([1, 2])
    handled = []

    async def main():
        async def handle(change):
            if change.attempt == 1:
                raise asyncio.CancelledError
            worker.cancel()
            await jetstream.stream_info("cs")
            handled.append(change.id)

        async with await nats.connect(unlinked.nats.url) as client:
            jetstream = client.jetstream()
            running = work(jetstream, "cs", "users", "mailer", handle, retry_delay_s=0.01)
            worker = asyncio.create_task(running)
            with pytest.raises(asyncio.CancelledError):
                await worker

    asyncio.run(main())
    info = _info(unlinked, "mailer")
    assert (handled, info["num_ack_pending"], info["num_pending"]) == ([1], 0, 1)


def test_a_worker_exits_or_skips_the_change_after_max_attempts_as_configured(unlinked, serve):
    """When the handler has failed `max_attempts` times on a change, the worker exits by default.

    If the application has set an `on_give_up` callback, the worker calls it and skips the change
    instead. The attempt count survives restarts.
    """
    unlinked.publish({"_id": 1, "failures": 99})
    unlinked.insert([2])
    for each in serve(unlinked.nats, maxAttempts=3).expect_exit(1, "the mail server is down"):
        assert [(it["key"], it["attempt"]) for it in each.steps()] == [("1", 1), ("1", 2), ("1", 3)]
    for each in serve(unlinked.nats, maxAttempts=5, skips=True).expect([2]):
        steps = [(it["step"], it["attempt"]) for it in each.steps(key="1")]
        assert steps == [("began", 4), ("began", 5), ("skipped", 5)], each.name


def test_a_change_is_redelivered_if_the_give_up_callback_fails(unlinked, serve):
    """After the last failed attempt, a worker passes the change to the application's `on_give_up`.

    That callback typically stores a dead letter. If it fails too, skipping the change would lose
    it.
    """
    unlinked.publish({"_id": 1, "failures": 1, "unskippable": True})
    unlinked.insert([2])
    serve(unlinked.nats, maxAttempts=1, skips=True).expect_exit(1, "dead letter was not stored")
    serve(unlinked.nats).expect([1, 2])


def test_a_python_worker_awaits_what_a_plain_callable_returns(unlinked):
    """A handler that isn't an `async def` may still return a coroutine, which must be awaited.

    Otherwise, with `lambda change: send(mailer, change)`, the worker would acknowledge the change
    although `send` never ran.
    """
    unlinked.insert([1])
    calls = []

    async def fail(step, change):
        calls.append((step, change.attempt))
        raise RuntimeError(step)

    class GiveUp:
        async def __call__(self, change, _):
            await fail("give up", change)

    async def main():
        async with asyncio.timeout(TIMEOUT_S), await nats.connect(unlinked.nats.url) as client:
            run = partial(work, client.jetstream(), "cs", "users", "mailer", retry_delay_s=0.01)
            await run(lambda change: fail("handle", change), max_attempts=2, on_give_up=GiveUp())

    with pytest.raises(RuntimeError, match="give up"):
        asyncio.run(main())
    assert calls == [("handle", 1), ("handle", 2), ("give up", 2)]


@pytest.mark.parametrize("version", [None, pytest.param(OLD_SERVERS[0], marks=NIGHTLY)])
def test_a_worker_that_starts_from_now_skips_old_events_only_on_its_first_start(
    version, start_stream, serve
):
    """After a restart, the worker receives the changes that were made while it was stopped."""
    stream = start_stream(version)
    stream.insert([1])
    serve(stream.nats, fromNow=True).pull(stream).stop().expect([])
    stream.insert([2], text="x" * 1_200_000)
    for each in serve(stream.nats, fromNow=True).expect([2]):
        assert len(each.steps()[0]["document"]["text"]) == 1_200_000


def test_changing_the_partition_count_never_makes_a_worker_silently_miss_changes(
    start_stream, serve
):
    """NATS_SUBJECT is changed to spread a collection's events over another number of partitions.

    An existing worker, whose subject filters no longer fit, exits with an error. A new worker reads
    the events from before and after the change, one at a time instead of in parallel.
    """
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    stream.insert(range(10))
    serve(stream.nats).expect(range(10)).stop()
    assert stream.connector.terminate() == 0
    start_seq = stream.last_seq + 1
    subject = "{stream}.{collection}.{partition:2}.{id}"
    stream.connector = stream.deployment.start_ready(NATS_SUBJECT=subject)
    stream.insert(range(10, 20))
    serve(stream.nats).expect_exit(1, "NATS_SUBJECT has changed.*`mnc workers repartition`")
    mixed = serve(stream.nats, suffix="_all").expect(range(20))
    mixed.wait(lambda it: "one change at a time" in it.log, "the warning")
    for each in serve(stream.nats, suffix="_new", startSequence=start_seq).expect(range(10, 20)):
        assert _info(stream, f"{each.name}-1")["delivered"]["consumer_seq"] > 0


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_mnc_reports_changes_that_expire_while_a_worker_is_stopped(start_stream, serve):
    """`mnc` monitors the stream's consumers, and notices when events expire unread.

    The worker, the service that consumes them, could report the loss only when it starts again.
    """
    stream = start_stream(NATS_SUBJECT=_PARTITIONED, NATS_STREAM_MAX_AGE="60s")
    stream.insert([4])
    serve(stream.nats).expect([4]).stop()
    stream.insert([1])
    for code in ("consumer_behind", "consumer_lost_events"):
        wait_until(
            lambda code=code: code in stream.connector.get("/status").text,
            timeout_s=TIMEOUT_S,
            what=code,
        )


def test_a_worker_exits_if_a_failing_change_would_expire_before_its_next_retry(unlinked, serve):
    """A worker retries a change that its handler fails on, but the stream's retention is limited.

    Once the change expired, JetStream would move on as if the change had been handled.
    """
    unlinked.limit(max_age=3600 * 10**9)
    unlinked.publish({"_id": 1, "failures": 2})
    serve(unlinked.nats, suffix="_soon").expect([1]).stop()
    serve(unlinked.nats, retryDelayMs=3_600_000).expect_exit(1, "expires before its next attempt")


def test_only_a_young_worker_has_short_pulls(unlinked, serve):
    """A stop waits for the pull, so a test needs a short one. Production needs few pulls."""
    unlinked.publish({"_id": 1, "takesMs": 5000})
    with recorded_pulls(unlinked.nats.url) as pulls:
        services = serve(unlinked.nats).expect([1]).pull(unlinked).stop()
    for service in services:
        waits_s = [it["expires"] / 10**9 for name, it in pulls if name == service.name]
        assert waits_s == sorted(waits_s), service.name
        assert 0.04 <= waits_s[0] < waits_s[-1] == 1, service.name


def test_a_misconfigured_worker_exits_or_logs_a_warning(unlinked, serve):
    """A worker (a consumer built on the client library) must not look healthy but handle nothing.

    The cases include a misspelt collection, a missing NATS permission, an invalid worker name, and
    a start beyond the end of the stream.
    """
    unlinked.insert([1])
    running = serve(unlinked.nats).expect([1])
    serve(unlinked.nats, user="admin", collection="idle").expect_exit(
        1, "set-collections .* 'idle'"
    )
    for each in running:
        unlinked.ask(f"CONSUMER.DELETE.cs.{each.name}")
    serve(unlinked.nats, user="reader").expect_exit(1, "permission.*CONSUMER.INFO")
    serve(unlinked.nats, suffix=".1").expect_exit(1, "not a worker's name")
    serve(unlinked.nats, user="admin", suffix="_3", startSequence=99).expect_exit(1, "beyond")
    misspelt = serve(unlinked.nats, user="admin", suffix="_2", collection="usres")
    misspelt.wait(lambda it: "has no collection usres" in it.log, "the warning").stop()
    running.expect_exit(1, "was deleted")


def test_workers_drain_a_stream_with_work_queue_retention(start_own_nats, serve):
    """A work queue stream deletes each event once a worker has handled and acknowledged it.

    Such a stream allows only one consumer per subject, so the Python, JavaScript and Go workers
    share one JetStream consumer by using the same name.
    """
    stream = UnlinkedStream(start_own_nats, {"retention": "workqueue"})
    services = serve(stream.nats, user="admin", name="mailer")
    services.pull(stream, replicas=len(services))
    stream.insert(range(30))
    services.wait(lambda _: sum(len(it.steps("handled")) for it in services) == 30, "all").stop()
    assert "subjects" not in stream.ask("STREAM.INFO.cs", {"subjects_filter": "cs.>"})["state"]


def test_an_update_without_its_document_reaches_the_handler_only_if_the_worker_opts_in(
    unlinked, serve
):
    """The default is an error, because a handler that fills a cache would silently go stale.

    Other handlers, such as one that sends emails, may only need the updated fields.
    """
    update = {"updatedFields": {"a": 1}, "removedFields": []}
    event = {"operationType": "update", "documentKey": {"_id": 1}, "updateDescription": update}
    publish_message(unlinked.nats.url, "cs.users.update.1", json.dumps(event).encode())
    unlinked.insert([2])
    serve(unlinked.nats, maxAttempts=2).expect_exit(1, "MONGO_FULL_DOCUMENT").expect([])
    services = serve(unlinked.nats, acceptUnreadable=True).expect([1, 2])
    services.reach("handled", action="unreadable", operation="update", updated_fields={"a": 1})


@pytest.mark.parametrize("payload", ["event", "debezium", "document"])
def test_clients_decode_every_kind_of_message_in_the_stream(payload, start_stream, serve):
    """The client libraries decode inserts, updates, markers and dead letters.

    A consumer without a filter receives them all. A marker gets the action `none`, and a dead
    letter `unreadable`. An update has its pre-image and changed fields, except with
    `NATS_PAYLOAD=document`.
    """
    stream = start_stream(NATS_PAYLOAD=payload, MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable")
    stream.deployment.db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    fields = {"home": {"city": "Rome"}, "old": 1, "updateDescription": {"removedFields": ["mine"]}}
    stream.insert([1], **fields)
    stream.users.update_one({"_id": 1}, {"$set": {"home.city": "Oslo"}, "$unset": {"old": 1}})
    publish_message(stream.nats.url, "cs_deadletter.users", b"?", {"Mnc-Dead-Letter": "x"})
    services = serve(stream.nats, user="admin", decodes=True)
    details = {
        "previous_document": {"_id": 1, **fields},
        "updated_fields": {"home.city": "Oslo"},
        "removed_fields": ["old"],
    }
    absent = dict.fromkeys(details)
    services.reach("handled", operation="", action="none").reach("handled", action="unreadable")
    for each in services.reach("handled", operation="update"):
        changes = each.steps(key="1", action="upsert")
        found = [{name: it[name] for name in details} for it in changes]
        assert found == [absent, absent if payload == "document" else details], each.name
        assert [it["sequence"] for it in changes] == [it.stream_seq for it in stream.events()]


def test_the_example_workers_in_the_manual_and_the_readmes_handle_a_change(
    unlinked, drivers, tmp_path
):
    """These examples are the first code that a new user copies."""
    manual = (_ROOT / "docs" / "workers.md").read_text()
    unlinked.insert(["old"])
    for language in drivers:
        tag = language.replace("javascript", "js")
        source = manual.partition(f"```{tag}\n")[2].partition("```")[0]
        assert source in (_ROOT / "clients" / language / "README.md").read_text()
        if language == "python":
            assert f"```python\n{source}```" in (_ROOT / "README.md").read_text()
        source = source.replace("nats://127.0.0.1:4222", unlinked.nats.url)
        command, output = install_program(drivers, language, "mailer", source), tmp_path / language
        with output.open("wb") as file, subprocess.Popen(command, stdout=file) as run:
            try:
                wait = partial(wait_until, timeout_s=TIMEOUT_S, what=language)
                wait(lambda: _info(unlinked, "mailer").get("num_waiting"))
                unlinked.insert([language])
                wait(output.read_text)
                run.terminate()
                assert run.wait(TIMEOUT_S) == 0
            finally:
                run.kill()
        assert output.read_text().startswith(f"insert {language} ")


def test_stop_iteration_raised_by_a_synchronous_handler_counts_as_a_failure(unlinked):
    """An asyncio future can't carry StopIteration, so the Python worker could hang on it."""

    async def main():
        async with asyncio.timeout(TIMEOUT_S), await nats.connect(unlinked.nats.url) as client:
            await work(
                client.jetstream(), "cs", "users", "a", lambda _: next(iter(())), max_attempts=1
            )

    unlinked.insert([1])
    with pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(main())
