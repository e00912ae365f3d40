"""`mnc workers` moves a worker whose replicas keep running, in any mix of the three languages."""

import signal
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from random import Random
from types import SimpleNamespace

import pytest
from pymongo import ReplaceOne
from tests.conformance.services import TIMEOUT_S, serve, start_stream, worker_permissions
from tests.conformance.streams import LinkedStream
from tests.support.nats_cluster import NatsCluster
from tests.support.released import LAST_RELEASE, released_checkout
from tests.support.soak import seeds, variants
from tests.support.waiting import wait_until

__all__ = ["serve", "start_stream"]

_PARTITIONS = {"NATS_SUBJECT": "{stream}.{collection}.{operation}.{partition:4}"}
_REPLAY = "restart", "mailer", "--from", "start", "--yes"

_KILLED_AFTER = """
import os, sys
from mnc.commands.cli.workers import workers
from mnc.workers import requests, takeover

verb, left = sys.argv[1], int(sys.argv[2])

async def ask_and_die(api, *request, ask=requests._ask, **options):
    global left
    await ask(api, *request, **options)
    left -= request[0] == verb
    if not left:
        os.kill(os.getpid(), 9)

requests._ask = ask_and_die
takeover._NOTED_FOR_S, takeover._RENEW_S = 6, 2
workers(sys.argv[3:])
"""


def _run(stream, *command, exit_code=0):
    done = stream.deployment.run("workers", *command, timeout_s=TIMEOUT_S)
    assert done.returncode == exit_code, done.stderr
    return done.stderr + done.stdout


def _start_replay(stream, name):
    command = [sys.executable, "-m", "mnc", "workers", "restart", name, *_REPLAY[2:]]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, env=stream.deployment.settings, **pipes)


def _kill_replay_after(stream, verb, count):
    command = [sys.executable, "-c", _KILLED_AFTER, verb, str(count), *_REPLAY]
    code = subprocess.call(command, env=stream.deployment.settings, timeout=TIMEOUT_S)
    assert code == -signal.SIGKILL


def _mailer(serve, stream, **options):
    """Return one service without replicas. Those of all languages share its journal."""
    return serve(stream.nats, replicas=0, name="mailer", **options)[0]


def _wait_for_pulls(mailer, stream, count):
    mailer.wait(lambda it: it.info(stream).get("num_waiting") == count, f"{count} pulls")


@contextmanager
def _writing(collection, random):
    """Keep replacing ten documents, and count their versions."""
    versions, is_done = Counter(), threading.Event()

    def write():
        while not is_done.wait(0.05):
            key = random.choice("abcdefghij")
            versions[key] += 1
            document = {"version": versions[key], "takesMs": random.choices([0, 400], [40, 1])[0]}
            collection.replace_one({"_id": key}, document, upsert=True)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield versions
        finally:
            is_done.set()
        writer.result()


def _versions(steps):
    """Return each document's versions in the order of the steps."""
    versions = defaultdict(list)
    for step in steps:
        versions[step["key"]].append(step["document"]["version"])
    return versions


def _assert_no_overlap(steps):
    """Check that each call that ends is the last one that has begun for its document."""
    running = {}
    for step in steps:
        call = step["pid"], step["sequence"]
        if step["step"] == "began":
            running[step["key"]] = call
        else:
            assert running.pop(step["key"], None) == call, step


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, soak=20))
@pytest.mark.parametrize(
    ("settings", "concurrency"), [(_PARTITIONS, 4), *variants((_PARTITIONS, 1), ({}, 4), ({}, 1))]
)
def test_a_replay_keeps_each_documents_order_under_writes_and_kills(
    settings, concurrency, seed, *, start_stream, serve, worker_programs
):
    """One command dies while the replicas leave, and one between the old and the new consumers."""
    stream, random = start_stream(**settings), Random(seed)
    mailer, partitions = _mailer(serve, stream, concurrency=concurrency), 4 if settings else 1
    replicas = {mailer.add_replica(it): it for it in worker_programs.values()}

    def kill_a_replica():
        process = random.choice([*replicas])
        process.kill()
        process.wait()
        command = replicas.pop(process)
        replicas[mailer.add_replica(command)] = command

    def wait_for_progress():
        handled = len(mailer.steps("handled"))
        mailer.wait(lambda it: len(it.steps("handled")) > handled + 20, "further changes")

    with _writing(stream.users, Random(seed)) as written:
        wait_for_progress()
        _kill_replay_after(stream, "CREATE", random.randint(1, partitions))
        mailer.wait(lambda it: "waits for `mnc workers`" in it.log, "a replica to leave")
        wait_for_progress()
        kill_a_replica()
        _kill_replay_after(stream, "DELETE", random.randint(2, max(partitions, 2)))
        _run(stream, *_REPLAY)
        wait_for_progress()
        with _start_replay(stream, "mailer") as replay:
            mailer.wait(lambda it: "mnc.restart" in str(it.info(stream)), "the note")
            kill_a_replica()
            assert "mailer: will continue" in replay.stdout.read()

    def is_complete(_):
        handled = _versions(mailer.steps("handled"))
        return all(handled[key][-1:] == [last] for key, last in written.items())

    mailer.wait(lambda it: not it.info(stream)["num_pending"], "the replay")
    mailer.wait(is_complete, "each document's last version")
    _wait_for_pulls(mailer, stream, len(replicas))
    assert all(it.poll() is None for it in replicas), mailer.log
    assert "missed" not in mailer.log
    _assert_no_overlap(mailer.steps())
    for key, versions in _versions(mailer.steps("handled")).items():
        jumps = [later for earlier, later in pairwise(versions) if later - earlier not in {0, 1}]
        assert jumps in ([1], [1, 1]), (key, versions)


def test_a_restart_waits_for_the_call_of_a_replica_that_looks_stopped(
    start_stream, serve, tmp_path
):
    """Without a window, a replica doesn't pull during a call."""
    stream = start_stream()
    stream.insert([1], gate=str(tmp_path / "gate"))
    services = serve(stream.nats).reach("began")
    notes = defaultdict(set)

    def is_renewed(service):
        notes[service.name].add(service.info(stream)["config"]["metadata"].get("mnc.restart"))
        return len(notes[service.name] - {None}) > 1

    with ExitStack() as cleanup:
        commands = [cleanup.enter_context(_start_replay(stream, it.name)) for it in services]
        try:
            services.wait(is_renewed, "the command to keep waiting")
        finally:
            (tmp_path / "gate").touch()
        assert all("finish their calls" in it.stdout.read() for it in commands)
    for each in services.expect([1, 1]).stop():
        assert [it["step"] for it in each.steps()] == ["began", "handled"] * 2, each.name


def test_a_rolling_deploy_adds_a_collection_and_is_rolled_back_while_all_replicas_run(
    start_own_nats, deploy, serve, worker_programs
):
    """Only the replicas that have the worker's list get changes, and the others stand by."""
    users = {"worker": worker_permissions(has_several_collections=True)}
    stream = LinkedStream(start_own_nats, deploy, users)
    mailer, commands = _mailer(serve, stream, concurrency=4), worker_programs.values()
    old = {mailer.add_replica(it).pid for it in commands}
    _wait_for_pulls(mailer, stream, len(old))
    new = {mailer.add_replica(it, collection=["users", "orders"]).pid for it in commands}
    mailer.wait(lambda it: it.log.count("reads users, so this") >= len(new), "the standbys")

    def handler_of(key, collection):
        stream.deployment.db[collection].insert_one({"_id": key, "version": 1})
        mailer.wait(lambda it: it.steps("handled", key=key), key)
        return mailer.steps("handled", key=key)[0]["pid"]

    assert handler_of("before", "users") in old
    with _writing(stream.users, Random(0)) as written:
        assert "orders will apply" in _run(
            stream, "set-collections", "mailer", "users,orders", "-y"
        )
        assert handler_of("order", "orders") in new
        _wait_for_pulls(mailer, stream, len(new))
        _run(stream, "set-collections", "mailer", "users", "-y")
        assert handler_of("after", "users") in old
    total = written.total() + 3
    mailer.wait(lambda it: len(it.handled()) == total, "all changes")
    _wait_for_pulls(mailer, stream, len(old))
    assert mailer.handled().total() < total + 20  # not all that was handled while the commands ran
    assert all(it.poll() is None for it in mailer.replicas.values()), mailer.log
    _assert_no_overlap(mailer.steps())


@pytest.mark.parametrize(
    ("old", "new"),
    [("users", "orders,users"), *variants(("users", "ord*,users"), ("use*", "ord*,use*"))],
)
def test_an_added_collection_loses_nothing_that_is_written_while_the_command_runs(
    old, new, start_own_nats, deploy, serve
):
    """The old replica handles later changes of its own collection until it leaves."""
    users = {"worker": worker_permissions(has_several_collections=True)}
    stream = LinkedStream(start_own_nats, deploy, users)
    mailer = _mailer(serve, stream, concurrency=4, collection=old, fromNow=True)
    mailer.add_replica()
    _wait_for_pulls(mailer, stream, 1)
    command = [sys.executable, "-m", "mnc", "workers", "set-collections", "mailer", new, "-y"]
    stream.insert(["once"])
    with subprocess.Popen(command, env=stream.deployment.settings, stderr=subprocess.PIPE) as run:
        next(line for line in run.stderr if b"will read" in line)
        stream.insert(["order"], "orders")
        stream.insert(["user"])
        assert not run.wait(TIMEOUT_S)
    mailer.add_replica(collection=new.split(","))
    mailer.wait(lambda it: it.steps("handled", key="order") and it.steps(key="user"), "both")
    assert len(mailer.steps("handled", key="once")) == 1


@pytest.mark.nightly
def test_a_replica_that_was_frozen_during_a_restart_acknowledges_nothing_of_the_new_consumer(
    start_stream, serve, tmp_path
):
    """Its late acknowledgement would remove a change from the replay."""
    stream = start_stream()
    stream.insert([1])
    stream.insert([2], gate=str(tmp_path / "gate"))
    services = serve(stream.nats, concurrency=4).expect([1]).reach("began", key="2")
    replicas = [process for each in services for process in each.replicas.values()]
    for process in replicas:
        process.send_signal(signal.SIGSTOP)
    (tmp_path / "gate").touch()
    for command in [_start_replay(stream, it.name) for it in services]:
        assert "will continue" in command.communicate()[0]
    for process in replicas:
        process.send_signal(signal.SIGCONT)
    services.expect([1, 2, 1, 2]).stop()


@pytest.mark.nightly
@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_restart_from_now_frees_running_replicas_of_a_failing_change_in_a_cluster(
    concurrency, start_own_nats, deploy, serve, worker_programs
):
    """The command has to collect the returned changes, which a cluster can deliver late."""
    cluster = NatsCluster(start_own_nats)
    settings = {"NATS_STREAM_NAME": "cs", "NATS_STREAM_REPLICAS": "3"} | _PARTITIONS
    deployment = deploy(nats_server=cluster, collections=["users"], make_stream=False, **settings)
    connector = deployment.start_ready()
    stream = SimpleNamespace(nats=cluster.server("n1"), deployment=deployment)
    users, mailer = deployment.db["users"], _mailer(serve, stream, concurrency=concurrency)
    versions = ({"failures": 999, "version": it} for it in range(300))
    users.bulk_write([ReplaceOne({"_id": 1}, it, upsert=True) for it in versions])
    wait_until(lambda: connector.counted("events_published") == 300, what="the events")
    for command in worker_programs.values():
        mailer.add_replica(command)
    mailer.wait(lambda it: it.steps("began", attempt=2), "a retry")
    assert "skip 300" in _run(stream, "restart", "mailer", "--from", "now", "--yes")
    users.replace_one({"_id": 1}, {})
    mailer.wait(lambda it: it.steps("handled"), "the next change")
    assert all(it.poll() is None for it in mailer.replicas.values()), mailer.log


def test_a_replica_of_the_last_release_keeps_running_through_a_restart(start_stream, serve):
    release = released_checkout(LAST_RELEASE)
    path, program = release / "clients/python", release / "tests/conformance/worker.py"
    stream = start_stream()
    stream.insert([1])
    mailer = _mailer(serve, stream, concurrency=4)
    mailer.add_replica(["env", f"PYTHONPATH={path}", sys.executable, program])
    mailer.wait(lambda it: it.steps("handled"), "the change")
    assert "mailer: will continue" in _run(stream, *_REPLAY)
    mailer.wait(lambda it: len(it.steps("handled")) == 2, "the replay")
