"""Workers with concurrency and batches keep each document's changes in order despite faults.

Such a worker holds a *window* of unhandled changes. JetStream *pins* each consumer to one replica.
"""

import signal
from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest
from pymongo import ReplaceOne
from tests.conformance.services import TIMEOUT_S, serve, start_stream, unlinked
from tests.support.jetstream import ask_jetstream, request
from tests.support.nats_cluster import NatsCluster
from tests.support.servers import OLD_SERVERS
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.nats.read.durable_consumers import ListedConsumer

__all__ = [
    "serve",
    "start_stream",
    "unlinked",
]

_PARALLEL, _BATCHES = {"concurrency": 8}, {"concurrency": 4, "batchSize": 10}
_WINDOWS = [pytest.param(_PARALLEL, id="concurrency"), pytest.param(_BATCHES, id="batches")]
_ALL = [
    pytest.param({}, id="serial"),
    pytest.param(_PARALLEL, id="concurrency", marks=pytest.mark.nightly),
    pytest.param(_BATCHES, id="batches"),
]
_PATIENT = {"ackWaitMs": 30_000}
"""For tests that allow no redelivery, which a stall of a few seconds would cause."""
_PARTITIONED = "{stream}.{collection}.{operation}.{partition:4}"


def _write(users, changes, tag=""):
    """Change 20 documents in turn. Every seventh change fails once."""
    documents = [{"failures": int(it % 7 == 0), "version": f"{tag}{it}"} for it in range(changes)]
    users.bulk_write(
        [ReplaceOne({"_id": n % 20}, it, upsert=True) for n, it in enumerate(documents)]
    )


def _assert_in_order(service):
    """Allow duplicates, as long as no change is overtaken and the newest one is handled last."""
    handled = defaultdict(list)
    for step in service.steps("handled"):
        handled[step["key"]].append(step["sequence"])
    for sequences in handled.values():
        assert list(dict.fromkeys(sequences)) == sorted(set(sequences)), service.name
        assert sequences[-1] == max(sequences), service.name


def _finish(services, stream, total):
    services.wait(lambda it: len(it.handled()) == total, f"{total} changes")
    return services.wait(lambda it: it.info(stream).get("num_ack_pending") == 0, "the answers")


def test_a_failing_change_blocks_only_its_own_document_until_the_workers_buffer_is_full(
    unlinked, serve, tmp_path
):
    """While a worker retries a change that its handler fails on, it handles other documents.

    Later changes of the failing document wait in memory. Once the number of unhandled changes
    reaches the `window` option, the worker fetches no more.
    """
    gated = [{"_id": it, "gate": str(tmp_path / "gate")} for it in range(4)]
    unlinked.publish({"_id": "bad", "failures": 999}, {"_id": "bad"}, *gated)
    services = serve(unlinked.nats, concurrency=4, window=6)
    for key in "0123":  # all at once
        services.reach("began", key=key)
    (tmp_path / "gate").touch()
    unlinked.publish({"_id": 4}, *[{"_id": "bad"}] * 4, {"_id": 5})
    services.expect(range(5)).reach_log(r"at message 2 failed \(insert in users, document bad\)")
    services.wait(lambda it: it.info(unlinked)["num_pending"] == 1, "a full window")
    for each in services:  # as an operator does
        request(unlinked.nats.url, f"$JS.ACK.cs.{each.name}.1.2.1.0.0", b"+TERM")
    services.expect([*range(6), *["bad"] * 5]).reach_log("message 2 .* was skipped")


@pytest.mark.parametrize("concurrency", [4, *variants(1)])
def test_only_the_failing_change_of_a_failed_batch_is_skipped(concurrency, unlinked, serve):
    """A worker passes its handler 16 changes at a time, and one change makes the whole call fail.

    The worker splits the batch to isolate that change, skips it after two attempts, and handles all
    the others.
    """
    unlinked.publish(*({"_id": it, "failures": 99 * (it == 13)} for it in range(40)))
    options = {"batchSize": 16, "concurrency": concurrency, "maxAttempts": 2, "skips": True}
    services = serve(unlinked.nats, **options, **_PATIENT).reach("skipped")
    for each in services.expect(set(range(40)) - {13}).stop():
        assert [(it["key"], it["attempt"]) for it in each.steps("skipped")] == [("13", 2)]
        assert 1 < max(it["batch"] for it in each.steps()) <= 16
        ends = [int(it["key"]) for it in each.steps() if it["step"] != "began"]
        assert concurrency > 1 or ends == list(range(40)), each.name


@pytest.mark.parametrize(
    "options", [*variants(_PARALLEL), _BATCHES], ids=["concurrency", "batches"]
)
def test_changes_stay_in_order_when_a_worker_replica_is_stopped_killed_or_frozen(
    options, start_stream, serve, tmp_path
):
    """When one process of a consuming service fails, another continues each document in order."""
    stream = start_stream()
    stream.insert(["first"])
    services, total = serve(stream.nats, replicas=2, **options).pull(stream, 2), 1
    for fault in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
        gate, total = tmp_path / fault.name, total + 122
        _write(stream.users, 60, f"before {fault}")
        _finish(services, stream, total - 62)
        stream.users.insert_one({"_id": fault.name, "gate": str(gate)})
        services.reach("began", key=fault.name)
        stream.users.replace_one({"_id": fault.name}, {})
        services.wait(lambda it: it.info(stream)["num_ack_pending"] == 2, "the waiting change")
        holders = [it.replicas[it.steps("began", key=fault.name)[-1]["pid"]] for it in services]
        if fault != signal.SIGSTOP:  # a frozen handler may finish after later changes
            _write(stream.users, 60, f"during {fault}")
        for holder in holders:
            holder.send_signal(fault)
        if fault == signal.SIGSTOP:
            _write(stream.users, 60, "frozen")
            services.wait(lambda it: len(it.steps("began", key="SIGSTOP")) > 1, "the successor")
        else:
            services.add_replicas()
        gate.touch()
        for each in _finish(services, stream, total):
            _assert_in_order(each)
            assert fault != signal.SIGTERM or each.handled().total() == total, each.log
    for holder in holders:
        holder.send_signal(signal.SIGCONT)
    services.reach_log("may be handled twice")
    stream.insert(["last"])
    for each, holder in zip(_finish(services, stream, total + 1), holders, strict=True):
        assert not each.steps(key="SIGSTOP", operation="replace", pid=holder.pid), each.name


@pytest.mark.nightly
@pytest.mark.parametrize(
    "options", [_BATCHES, *variants(_PARALLEL)], ids=["batches", "concurrency"]
)
def test_changes_stay_in_order_when_the_jetstream_consumer_changes_its_leader(
    options, start_own_nats, deploy, serve, tmp_path
):
    """JetStream delivers to only one of a worker's processes at a time, the "pinned" one.

    After a leader election in NATS, the new leader doesn't know which process was pinned. The other
    process must not handle later changes while the first still holds earlier ones.
    """
    cluster = NatsCluster(start_own_nats)
    settings = {"NATS_STREAM_NAME": "cs", "NATS_STREAM_REPLICAS": "3"}
    deployment = deploy(nats_server=cluster, collections=["users"], make_stream=False, **settings)
    deployment.start_ready()
    stream, users = SimpleNamespace(nats=cluster), deployment.db["users"]
    services = serve(cluster.server(cluster.leader("cs")), replicas=2, **options)
    for turn in range(3):
        gate = tmp_path / f"gate{turn}"
        users.replace_one({"_id": 0}, {"gate": str(gate)}, upsert=True)
        services.reach("began", document={"_id": 0, "gate": str(gate)})
        _write(users, 100, "a")
        for each in services:
            assert ask_jetstream(cluster.url, f"CONSUMER.LEADER.STEPDOWN.cs.{each.name}")["success"]
        _write(users, 100, "b")
        gate.touch()
        _finish(services, stream, 201 * (turn + 1))
    for each in services.stop():
        _assert_in_order(each)
        assert "missed" not in each.log


@pytest.mark.parametrize(
    ("options", "settings"),
    [(_PARALLEL, {}), (_BATCHES, {"NATS_SUBJECT": _PARTITIONED})],
    ids=["concurrency", "batches and partitions"],
)
def test_a_drop_is_handled_after_all_earlier_changes_and_before_all_later_ones(
    options, settings, start_stream, serve, tmp_path
):
    """A worker handles documents concurrently, but the drop of their collection is a barrier."""
    stream = start_stream(MONGO_WATCH_OPERATIONS="insert,drop", **settings)
    stream.insert([1], gate=str(tmp_path / "gate"))
    services = serve(stream.nats, **options, **_PATIENT).reach("began")
    stream.insert(range(2, 10), failures=2)
    stream.users.drop()
    stream.insert(range(10, 30))
    services.expect(range(2, 10))
    (tmp_path / "gate").touch()
    for each in services.expect(["", *range(1, 30)]).stop():
        steps = [(it["step"], it["key"]) for it in each.steps()]
        assert steps[-43:-40] == [("handled", "1"), ("began", ""), ("handled", "")], each.name


def test_a_new_replica_gets_its_share_of_the_partitions(start_stream, serve):
    """The processes (replicas) of a worker divide a collection's partitions among themselves.

    JetStream keeps delivering a partition to the same process, so the first process has to give
    some up, or a new one would stay idle.
    """
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    stream.insert(range(20))
    services, turns = serve(stream.nats, **_PARALLEL).expect(range(20)), iter(range(10**6))
    services.add_replicas()

    def is_shared(service):
        stream.users.update_many({}, {"$set": {"turn": next(turns)}})
        return len({it["pid"] for it in service.steps("handled")[-20:]}) == 2

    services.wait(is_shared, "both replicas at work")


def test_a_new_replica_gets_its_share_of_an_import_after_the_pins_have_lapsed(start_stream, serve):
    """The first process pauses with the whole import in its windows, so no delivery pins it."""
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    stream.insert(range(600), takesMs=1000)
    services = serve(stream.nats, concurrency=2, ackWaitMs=120_000)

    def consumers(service):
        return [ListedConsumer.of(service.info(stream, it)) for it in ("", "-1", "-2", "-3")]

    def signal_all(number):
        for process in (it for each in services for it in each.replicas.values()):
            process.send_signal(number)

    services.reach("handled")
    services.wait(
        lambda it: all(c.unacknowledged == c.backlog for c in consumers(it)), "the import"
    )
    signal_all(signal.SIGSTOP)
    services.wait(lambda it: not any(c.pin for c in consumers(it)), "the end of the pins")
    signal_all(signal.SIGCONT)
    added = {it.pid for it in services.add_replicas()}
    services.wait(lambda it: added & {step["pid"] for step in it.steps("handled")}, "a share")


@pytest.mark.parametrize("options", _ALL)
def test_a_replica_whose_handler_always_fails_leaves_the_changes_to_healthy_replicas(
    options, unlinked, serve, tmp_path
):
    """One process (replica) of a worker fails on every change, as it would with a wrong password.

    The worker is set to skip a change after one failed attempt. Yet nothing may be skipped, because
    the other process can handle every change.
    """
    unlinked.publish({"_id": 0, "gate": str(tmp_path / "gate")})
    services = serve(unlinked.nats, broken=True, maxAttempts=1, skips=True, **options, **_PATIENT)
    services.reach("began").add_replicas(broken=False)
    services.pull(unlinked, 2 if options else 1)  # with a window, the busy replica pulls too
    unlinked.insert(range(1, 40))
    (tmp_path / "gate").touch()
    services.expect(range(40)).reach_log("leaves the changes to the others")
    assert not any(it.steps("skipped") for it in services)


@pytest.mark.parametrize("options", _ALL)
def test_only_the_change_that_crashes_the_worker_process_is_skipped(options, unlinked, serve):
    """A worker can be set to skip a change that keeps failing, even by crashing the process.

    After each crash, JetStream also redelivers the other changes that the process had fetched.
    Those redeliveries must not cause the harmless changes to be skipped too.
    """
    unlinked.publish(*({"_id": it, "kills": it == 5} for it in range(12)))
    services = serve(unlinked.nats, maxAttempts=3, skips=True, ackWaitMs=2000, **options)

    def is_finished():
        for each in services:
            if all(it.poll() is not None for it in each.replicas.values()):
                each.add_replica()
        ends = [{it["key"] for it in each.steps() if it["step"] != "began"} for each in services]
        return all(len(it) == 12 for it in ends)

    wait_until(is_finished, timeout_s=2 * TIMEOUT_S, what="all changes")
    for each in services.reach_log(r"gives up: .*died.*document 5"):
        assert {it["key"] for it in each.steps("skipped")} == {"5"}, each.name
        assert len(each.steps("began", key="5")) <= 3, each.name


def test_a_hanging_handler_is_reported_and_times_out(unlinked, serve, tmp_path):
    """A worker logs a call of the application's handler that hangs, and fails it at the timeout."""
    unlinked.publish({"_id": 1, "gate": str(tmp_path / "never")}, {"_id": 2})
    services = serve(unlinked.nats, ackWaitMs=2000, timeoutMs=6000, maxAttempts=1, skips=True)
    services.reach_log(r"has been running for .*\(insert in users, document 1\)")
    services.reach("skipped", key="1").reach("handled", key="2").reach_log("exceeded its timeout")
    services.stop()


@pytest.mark.parametrize(
    ("options", "version"),
    [(_PARALLEL, OLD_SERVERS[1]), *variants((_BATCHES, None))],
    ids=["concurrency on the oldest server", "batches"],
)
def test_a_rolling_deploy_can_turn_concurrency_on_and_off_and_keep_changes_in_order(
    options, version, start_stream, serve, tmp_path
):
    """A worker's processes are replaced by ones that handle several documents at once, and back."""
    stream = start_stream(version)
    services, total = serve(stream.nats, replicas=0, **_PATIENT), 0
    stream.insert(["first"], gate=str(tmp_path / "gate"))
    running = services.add_replicas()
    services.reach("began")
    for own, is_wide in [(options, True), ({}, False)]:

        def has_window(service, is_wide=is_wide):
            config = service.info(stream)["config"]
            return (config["max_ack_pending"] > 1) == ("priority_groups" in config) == is_wide

        _write(stream.users, 60, total)
        stopping, running = running, services.add_replicas(**own)
        if is_wide:  # the serial replica still holds a change
            services.wait(has_window, "the window")
        (tmp_path / "gate").touch()
        for process in stopping:
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0
        _write(stream.users, 20, "later")
        total += 80
        _finish(services, stream, total + 1).wait(has_window, "the window")
    for each in services.stop():
        _assert_in_order(each)
        repeats = Counter(it["sequence"] for it in each.steps("handled") if it["key"] != "first")
        assert set(repeats.values()) == {1}, each.name


def test_a_concurrent_worker_rejects_a_nats_server_older_than_2_11(start_own_nats, serve):
    """To handle changes concurrently yet in order, a worker needs them all sent to one process.

    That JetStream feature, pinned consumers, was added in nats-server 2.11.
    """
    nats = start_own_nats(version=OLD_SERVERS[0])
    ask_jetstream(nats.url, "STREAM.CREATE.cs", {"name": "cs", "subjects": ["cs.>"]})
    serve(nats, **_PARALLEL).expect_exit(1, r"nats-server 2\.11 or newer")


def test_changes_with_one_key_stay_in_order_across_documents_and_partitions(
    start_stream, serve, tmp_path
):
    """A large payload's key is unknown at first, so that change waits for all earlier ones."""
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    serve(stream.nats, suffix="-partitioned").pull(stream).stop()
    serve(stream.nats, suffix="-partitioned", orders=True).expect_exit(1, "set-collections")
    services = serve(stream.nats, orders=True, maxAttempts=2, skips=True, **_PARALLEL, **_PATIENT)
    stream.deployment.db.users.insert_many(
        [
            {"_id": "paid", "order": "1", "gate": str(tmp_path / "gate")},
            {"_id": "packed", "order": "1"},
            {"_id": "other", "order": "2"},
            {"_id": "keyless"},
            {"_id": "shipped", "order": "1", "label": "x" * 2**20},
            {"_id": "closed", "order": "1"},
        ]
    )
    services.reach("skipped", key="keyless").reach("handled", key="other")
    (tmp_path / "gate").touch()
    for each in services.reach("handled", key="closed"):
        handled = [it["key"] for it in each.steps("handled")]
        assert handled == ["other", "paid", "packed", "shipped", "closed"], each.name


def test_a_change_without_an_order_key_fails_in_the_middle_of_a_batch(unlinked, serve):
    unlinked.publish({"_id": 1, "order": "a"}, {"_id": "keyless"}, {"_id": 2, "order": "b"})
    services = serve(unlinked.nats, orders=True, maxAttempts=2, skips=True, **_BATCHES, **_PATIENT)
    services.expect([1, 2]).reach("skipped", key="keyless")
