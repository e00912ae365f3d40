"""No sequence of partition settings loses a message or a key's order unnoticed."""

import random
import re
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from zlib import crc32

import pytest
from tests.conformance.services import TIMEOUT_S, serve, start_stream, worker_permissions
from tests.conformance.streams import LinkedStream
from tests.support.cluster import Cluster
from tests.support.forked import PipedProcess
from tests.support.released import LAST_RELEASE, released_checkout, released_version
from tests.support.soak import variants
from tests.support.subject_shapes import SHAPES, positions_in, with_partitions
from tests.support.waiting import wait_until

__all__ = ["serve", "start_stream"]

_OUTBOX = {"MONGO_WATCH_OPERATIONS": "insert", "NATS_PAYLOAD": "field:body"}
_WITHOUT_DELETES = {"MONGO_WATCH_OPERATIONS": "insert,replace"}
_BY_FIELD = ("2:key", "4:key", "3:key", "2:customer", "4:customer")
_BY_ID = ("2", "4", "3", "")
_KEYS = 12


def _subject(partitions):
    token = partitions and f".{{partition:{partitions}}}"
    return {"NATS_SUBJECT": "{stream}.{collection}.{operation}" + token}


def _change(stream, partitions, **environment):
    assert stream.connector.terminate() == 0
    stream.deployment.settings |= _subject(partitions)
    stream.connector = stream.deployment.start_ready(**environment)


class _Sender:
    """Numbers its writes. The first of each pair is slow, so that it can be overtaken."""

    def __init__(self, collection, *, is_outbox=True):
        self._collection, self._is_outbox = collection, is_outbox
        self.sent = defaultdict(list)
        self._numbers = count()

    def send(self, keys):
        for key in keys:
            for takes_ms in (30, 0):
                body = {"order": key, "n": next(self._numbers), "takesMs": takes_ms}
                if self._is_outbox:
                    self._collection.insert_one({"key": key, "customer": f"c{key}", "body": body})
                else:
                    self._collection.replace_one({"_id": key}, body, upsert=True)
                self.sent[key].append(body["n"])

    def publish(self, connector, keys=range(_KEYS)):
        total = connector.counted("events_published") + 2 * len(keys)
        self.send(keys)
        wait_until(lambda: connector.counted("events_published") >= total, what="the events")

    @contextmanager
    def running(self):
        stop = threading.Event()

        def run():
            for turn in count():
                self.send([turn % _KEYS])
                if stop.wait(0.2):
                    return

        with ThreadPoolExecutor() as pool:
            sending = pool.submit(run)
            try:
                yield
            finally:
                stop.set()
            sending.result()

    def is_handled_by(self, service):
        """Assert that no call began before its key's earlier messages were handled."""
        handled = defaultdict(set)
        for step in service.steps():
            key, number = step["document"]["order"], step["document"]["n"]
            earlier = {it for it in self.sent[key] if it < number}
            assert earlier <= handled[key], (service.name, step, service.log)
            if step["step"] == "handled":
                handled[key].add(number)
        return all({*numbers} <= handled[key] for key, numbers in [*self.sent.items()])


def _last_replica(service):
    return [*service.replicas.values()][-1]


def _stop(*services):
    """Stop the replicas. They may also end with an error meanwhile."""
    for each in services:
        _last_replica(each).terminate()
    for each in services:
        _last_replica(each).wait(TIMEOUT_S)


def _repartition(deployment, service):
    result = deployment.run("workers", "repartition", service.name, "--yes")
    assert result.returncode == 0, result.stderr
    return result.stderr + result.stdout


def _run_for_all(deployment, services, *words):
    """Run the commands side by side, because each one mostly waits."""
    with ExitStack() as cleanup:
        start = partial(PipedProcess, "workers", *words, "--yes", env=deployment.settings)
        for command in [cleanup.enter_context(closing(start(it.name))) for it in services]:
            assert command.wait(TIMEOUT_S) == 0, command.stderr.read()


def _follow_advice(deployment, services):
    """Do what the errors of ended replicas say, and start the stopped ones."""
    ended = [it for it in services if _last_replica(it).poll() is not None]
    failed = [it for it in ended if _last_replica(it).poll() > 0]
    for each in failed:
        assert "run `mnc workers repartition` and start it again" in each.log[-4000:]
    _run_for_all(deployment, failed, "repartition")
    for each in ended:
        each.add_replica()


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("seed", "instances"), [(0, 1), *variants(*((it, 1) for it in range(1, 10)), (10, 3), (11, 3))]
)
def test_every_message_is_handled_in_order_whatever_the_partitions_were(
    *, seed, instances, start_own_nats, deploy, serve, tmp_path
):
    """Even seeds have an outbox, and odd ones partition by id. One instance changes at a time.

    Each pair of seeds has another shape of subject, and each change draws the partition's position.
    """
    rng, is_outbox, nats = random.Random(seed), seed % 2 == 0, start_own_nats()
    choices, shape = _BY_FIELD if is_outbox else _BY_ID, SHAPES[seed // 2 % len(SHAPES)]

    def draw(arguments):
        return with_partitions(shape, rng.choice(arguments), rng.choice(positions_in(shape)))

    used = [draw(choices[:2] if is_outbox else ("", "2"))]
    settings = {"NATS_STREAM_NAME": "cs", **(_OUTBOX if is_outbox else _WITHOUT_DELETES)}
    deployment = deploy(nats_server=nats, collections=["users"], make_stream=False, **settings)
    cluster = Cluster(deployment, folder=tmp_path, instances=0)

    def restart(number):
        if number in cluster.instances:
            cluster.stop(number)
        if instances == 1:
            cluster.instances[0] = deployment.start(NATS_SUBJECT=used[-1])
        else:
            cluster.start(number, NATS_SUBJECT=used[-1])

    def wait_for_events():
        cluster.wait_working()
        cluster.instances[cluster.owners()["users"]].wait_for_more(rng.choice((2, 12, 24)))

    for number in range(instances):
        restart(number)
    cluster.wait_working()
    sender, steps = _Sender(deployment.db.users, is_outbox=is_outbox), 4 if seed == 0 else 6
    start_workers = partial(serve, nats, user="admin", concurrency=4)

    def start_late_workers():
        # A new worker only reads the present subjects, until it is restarted.
        if not all(subject.startswith("{stream}.{collection}.") for subject in used):
            created = start_workers(suffix="_late").reach("handled").stop()
            _run_for_all(deployment, created, "restart", "--from=start")
        return start_workers(suffix="_late").reach("handled")

    services, late_step = start_workers(), rng.randrange(1, steps)
    with sender.running():
        services.reach("handled")
        for step in range(steps):
            if rng.random() < 0.3:
                _stop(*services)
            used.append(used[-2] if step % 2 else draw(choices))
            print(f"seed {seed}: {used}")  # noqa: T201 - for a failure
            restart(cluster.owners()["users"])
            wait_for_events()
            if step == late_step:
                services += start_late_workers()
            if step % 2 or rng.random() < 0.3:
                _follow_advice(deployment, services)
            if step % 2 and step < steps - 1 and rng.random() < 0.7:  # to get partitions again
                _stop(*services)
                _run_for_all(deployment, services, "repartition")
                services.add_replicas()

    def is_complete():
        _follow_advice(deployment, services)
        return all(map(sender.is_handled_by, services))

    wait_until(is_complete, timeout_s=2 * TIMEOUT_S, what="all messages")


def _reported(text):
    return {*re.findall(r"(?:worker|consumer) (\S+) of stream cs", text)}


def _wait_reported(stream, names):
    wait_until(
        lambda: _reported(stream.connector.get("/status").text) == names,
        timeout_s=60,
        what=f"problems of {names}",
    )


def _create_plain(stream, team, numbers):
    for number in numbers:
        name, subject = f"{team}-{number}", f"cs.users.insert.{number}"
        config = {"durable_name": name, "filter_subject": subject, "ack_policy": "explicit"}
        stream.ask(f"CONSUMER.CREATE.cs.{name}", {"stream_name": "cs", "config": config})


@pytest.mark.nightly
@pytest.mark.short_timers("watches", "problems")
def test_the_check_and_the_service_name_whom_a_change_and_its_revert_affect(start_stream, serve):
    """The worker is stopped, so it can't notice the revert by itself."""
    stream, release = start_stream(**_OUTBOX, **_subject("2:key")), released_checkout(LAST_RELEASE)
    old = ["env", f"PYTHONPATH={release}/clients/python", sys.executable]
    old.append(release / "tests/conformance/worker.py")
    sender, worker = _Sender(stream.users), serve(stream.nats, replicas=0, name="billing")[0]
    sender.publish(stream.connector)
    worker.add_replica(old)
    worker.wait(sender.is_handled_by, "the first messages")
    _stop(worker)
    _create_plain(stream, "java", range(2))
    affected = {"billing", "java-0", "java-1"}

    assert not _reported(stream.deployment.run("check").stdout)
    stream.deployment.settings |= _subject("4:key")
    checked = stream.deployment.run("check")
    assert (checked.returncode, _reported(checked.stdout)) == (0, affected)
    _change(stream, "4:key")
    _create_plain(stream, "single", [1])
    _wait_reported(stream, affected)
    _create_plain(stream, "java", [2])
    _wait_reported(stream, {"billing", "java-1"})
    sender.publish(stream.connector)

    _change(stream, "2:key")
    _wait_reported(stream, {"billing", "java-1", "java-2"})
    assert "24 changes in 1 partition" in _repartition(stream.deployment, worker)
    _wait_reported(stream, {"java-1", "java-2"})
    worker.add_replica(old)
    worker.wait(sender.is_handled_by, "the messages from in between")


@pytest.mark.nightly
def test_a_running_worker_handles_no_successor_of_a_message_that_it_has_missed(start_stream, serve):
    """None of the messages in between reaches the worker, and the marker soon looks right again."""
    stream = start_stream(**_OUTBOX, **_subject("2:key"))
    sender, keys = _Sender(stream.users), [it for it in range(8) if crc32(b"%d" % it) % 4 >= 2]
    sender.publish(stream.connector, keys)
    services = serve(stream.nats, concurrency=4).wait(sender.is_handled_by, "the first messages")
    for partitions in ("4:key", "2:key"):
        _change(stream, partitions)
        sender.publish(stream.connector, keys)
    services.expect_exit(1, "`mnc workers repartition`")
    _follow_advice(stream.deployment, services)
    services.wait(sender.is_handled_by, "all messages")


@pytest.mark.nightly
def test_a_worker_with_a_glob_keeps_the_order_across_fields_and_logs_its_end(start_stream, serve):
    """It reads no markers, so only the events' headers show the change."""
    stream = start_stream(**_OUTBOX, **_subject("2:key"))
    sender = _Sender(stream.users)
    sender.publish(stream.connector, [0])
    _change(stream, "2:customer")
    sender.publish(stream.connector, [0])
    services = serve(stream.nats, user="admin", collection="u*", concurrency=4)
    services.wait(sender.is_handled_by, "both fields")
    _change(stream, "")
    sender.publish(stream.connector, [0])
    services.reach_log("no longer have the order key customer")


@pytest.mark.nightly
def test_a_revert_without_events_in_between_disturbs_no_worker(start_stream, serve):
    stream = start_stream(**_OUTBOX, **_subject("2:key"))
    sender = _Sender(stream.users)
    sender.publish(stream.connector)
    services = serve(stream.nats, concurrency=4).wait(sender.is_handled_by, "messages").stop()
    _change(stream, "4:customer")
    _change(stream, "2:key")
    sender.publish(stream.connector)
    services.add_replicas()
    services.wait(sender.is_handled_by, "the later messages").stop()
    assert not any("Mnc-Other-Partitions" in it.headers for it in stream.events())


@pytest.mark.nightly
def test_the_order_by_key_ends_only_after_a_warning(start_stream, serve):
    """A worker without partitions doesn't end, so it has to keep the order by itself."""
    stream = start_stream(**_OUTBOX, **_subject("2:customer"))
    sender, deployment = _Sender(stream.users), stream.deployment
    sender.publish(stream.connector, [0])
    _change(stream, "2:key")
    sender.publish(stream.connector, [0])
    services = serve(stream.nats, concurrency=4).wait(sender.is_handled_by, "messages").stop()
    deployment.settings |= _subject("")
    warning = rf"including the workers .*{services[0].name}.* will lose the order by the field key"
    assert re.search(warning, deployment.run("check").stdout)

    _change(stream, "")
    sender.publish(stream.connector)
    services.add_replicas()
    services.wait(sender.is_handled_by, "keyless messages").reach_log(
        "one message at a time"
    ).stop()
    asked = deployment.run("workers", "repartition", services[0].name)
    assert re.search(r"(?s)lose the order by the field key.*order_by.*nothing was", asked.stderr)
    assert "0 changes in 1 partition" in _repartition(deployment, services[0])
    sender.publish(stream.connector, [0])
    services[0].add_replica()
    services[0].wait(lambda it: len(it.handled()) == 30, "messages without an order")
    assert services[0].log.count("one message at a time") == 1


def _use(stream, subject, sender, **environment):
    """Restart the connector with a template, and publish some messages."""
    assert stream.connector.terminate() == 0
    stream.deployment.settings["NATS_SUBJECT"] = subject
    stream.connector = stream.deployment.start_ready(**environment)
    sender.publish(stream.connector, range(3))


def _filters(stream, service):
    config = service.info(stream)["config"]
    return config.get("filter_subjects") or [config["filter_subject"]]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("shape", "between", "collection"),
    [
        (SHAPES[1], SHAPES[0], "users"),
        *variants(
            (SHAPES[0], SHAPES[3], "users"),
            (SHAPES[1], SHAPES[0], ["users", "orders"]),
            (SHAPES[0], with_partitions(SHAPES[0], "4", 3), "users"),
            (SHAPES[0], with_partitions(SHAPES[0], "4", 1), "users"),
            (SHAPES[1], with_partitions(SHAPES[1], "4", 1), "users"),
            (SHAPES[2], with_partitions(SHAPES[2], "4", 2), "users"),
            (SHAPES[3], with_partitions(SHAPES[3], "4", 3), ["users", "orders"]),
        ),
    ],
    ids=str,
)
def test_a_worker_without_partitions_gets_the_changes_that_a_revert_has_left_outside_of_its_filter(
    *, shape, between, collection, start_own_nats, deploy, serve
):
    """It ends before it handles a successor. The other collection's changes never reach it."""
    permissions = worker_permissions(has_several_collections=collection != "users")
    exact = re.sub("{.+?}", "*", shape.replace("{stream}", "cs").replace("{collection}", "users"))
    permissions["publish"].append(f"$JS.API.CONSUMER.CREATE.cs.*.{exact}")
    stream = LinkedStream(
        start_own_nats, deploy, {"worker": permissions}, NATS_SUBJECT=shape, **_WITHOUT_DELETES
    )
    sender, deployment = _Sender(stream.users, is_outbox=False), stream.deployment
    sender.publish(stream.connector, range(3))
    services = serve(stream.nats, collection=collection).wait(sender.is_handled_by, "changes")
    before = _filters(stream, services.stop()[0])
    _use(stream, between, sender)
    stream.insert([1], "idle")
    _use(stream, shape, sender)
    assert _reported(deployment.run("check").stdout) == {service.name for service in services}

    for service, replica in zip(services, services.add_replicas(), strict=True):
        assert replica.wait(TIMEOUT_S) == 1, service.log
    _follow_advice(deployment, services)
    services.wait(sender.is_handled_by, "all changes")
    _stop(*services)
    assert all([*service.handled().values()] == [1] * 18 for service in services)
    assert not any("ChangesLostError: the worker" in service.log for service in services)
    assert not _reported(deployment.run("check").stdout)
    assert "0 changes in 1 partition" in _repartition(deployment, services[0])
    assert _filters(stream, services[0]) == before


@pytest.mark.nightly
def test_a_revert_is_reported_across_an_upgrade_and_for_a_new_worker(start_stream, serve):
    """The last release makes the first change, and its client gets the missed changes too."""
    shape, release = SHAPES[1], released_checkout(LAST_RELEASE)
    old = ["env", f"PYTHONPATH={release}/clients/python", sys.executable]
    old.append(release / "tests/conformance/worker.py")
    stream = start_stream(NATS_SUBJECT=shape, **_WITHOUT_DELETES)
    sender, deployment = _Sender(stream.users, is_outbox=False), stream.deployment
    sender.publish(stream.connector, range(3))
    (worker, *_), (late, *_) = (
        serve(stream.nats, user="admin", replicas=0, name=name) for name in ("billing", "late")
    )
    worker.add_replica(old)
    worker.wait(sender.is_handled_by, "the first changes")
    _stop(worker)
    _use(stream, SHAPES[0], sender, **released_version(LAST_RELEASE))
    _use(stream, shape, sender)
    late.add_replica()
    late.wait(lambda service: len(service.handled()) == 12, "the present subjects")
    _stop(late)
    assert _reported(deployment.run("check").stdout) == {"billing", "late"}

    assert "12 changes in 1 partition" in _repartition(deployment, worker)
    worker.add_replica(old)
    worker.wait(sender.is_handled_by, "all changes")
    assert _reported(deployment.run("check").stdout) == {"late"}

    _stop(worker)
    _use(stream, shape, sender, **released_version(LAST_RELEASE))
    worker.add_replica(old)
    worker.wait(sender.is_handled_by, "the changes after a rollback")


@pytest.mark.nightly
def test_a_gap_that_an_earlier_release_has_left_undated_is_found_in_the_stream(start_stream, serve):
    """Version 0.6.0 stored only the former filters."""
    shape, old = SHAPES[1], released_version("670b3d0c")
    stream = start_stream(NATS_SUBJECT=shape, **_WITHOUT_DELETES)
    sender, deployment = _Sender(stream.users, is_outbox=False), stream.deployment
    sender.publish(stream.connector, range(3))
    worker, *_ = serve(stream.nats, user="admin", replicas=0, name="billing")
    worker.add_replica()
    worker.wait(sender.is_handled_by, "the first changes")
    _stop(worker)
    _use(stream, SHAPES[0], sender, **old)
    _use(stream, shape, sender, **old)
    _use(stream, shape, sender)
    assert _reported(deployment.run("check").stdout) == {"billing"}

    _repartition(deployment, worker)
    worker.add_replica()
    worker.wait(sender.is_handled_by, "all changes")
    assert not _reported(deployment.run("check").stdout)


@pytest.mark.nightly
def test_an_outbox_keeps_its_order_if_new_partitions_leave_a_backlog_on_other_subjects(
    start_stream, serve
):
    """The backlog has no key, so the worker has to handle it one message at a time."""
    stream = start_stream(NATS_SUBJECT=SHAPES[0], **_OUTBOX)
    sender, start_workers = _Sender(stream.users), partial(serve, stream.nats, user="admin")
    sender.publish(stream.connector, [0])
    services = start_workers().wait(sender.is_handled_by, "the first messages").stop()
    sender.publish(stream.connector)
    _use(stream, with_partitions(SHAPES[0], "4:key", 5), sender)
    _run_for_all(stream.deployment, services, "repartition")
    services.add_replicas(concurrency=4)
    services.wait(sender.is_handled_by, "all messages")
