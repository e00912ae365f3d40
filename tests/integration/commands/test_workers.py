"""`mnc workers` repairs real workers, and first shows which changes they will skip or repeat."""

import json
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker


def _partitions(count):
    return {"NATS_SUBJECT": f"{{stream}}.{{collection}}.{{operation}}.{{partition:{count}}}"}


def _run(deployment, *command, exit_code=0):
    done = deployment.run("workers", *command)
    assert done.returncode == exit_code, done.stderr
    return done.stderr + done.stdout


def _publish(deployment, connector, ids):
    before = connector.counted("events_published")
    deployment.db.users.insert_many({"_id": it} for it in ids)
    wait_until(lambda: connector.counted("events_published") == before + len(ids), what="events")


@pytest.mark.short_timers("workers")
@pytest.mark.parametrize(
    ("subjects", "options"),
    [({}, {"concurrency": 4}), pytest.param(_partitions(3), {}, marks=pytest.mark.nightly)],
    ids=["window", "partitions"],
)
def test_the_skip_command_skips_only_the_change_that_the_worker_is_stuck_on(
    deploy, subjects, options
):
    """`mnc workers skip` unblocks a worker, a client application that handles each change.

    The worker's handler keeps failing on one insert. After the skip, all other changes are handled,
    including a later change of the same document.
    """
    deployment = deploy(collections=("users",), **subjects)
    connector = deployment.start_ready()
    _publish(deployment, connector, ["before the worker"])
    with RunningWorker(deployment, from_now=True, **options) as worker:
        deployment.db.users.insert_many(
            [{"_id": "bad", "poison": 1}, *({"_id": it} for it in range(9))]
        )
        deployment.db.users.replace_one({"_id": "bad"}, {})

        def stuck_on():
            shown = json.loads(deployment.run("workers", "show", "mailer", "--json").stdout)
            return shown["state"] == "stuck" and shown["failing"] and shown["change"]

        change = wait_until(stuck_on, timeout_s=60, what="the stuck worker")
        assert (change["operation"], change["id"]) == ("insert", "bad")
        assert "nothing was changed" in _run(deployment, "skip", "mailer", exit_code=1)
        another = "--sequence", str(change["sequence"] - 1)
        assert "nothing was skipped" in _run(
            deployment, "skip", "mailer", *another, "-y", exit_code=1
        )
        assert "bad" not in worker.handled
        assert "the insert of the document bad" in _run(deployment, "skip", "mailer", "-y")
        worker.wait_for(["bad", *range(9)])


def test_the_workers_command_can_restart_repartition_and_remove_a_worker(deploy):
    """`mnc workers` manages the JetStream consumers of a worker, a client that handles changes.

    `restart` moves the worker back to a given time. `repartition` keeps its pending changes when
    the subjects go from two partitions to three. `remove` deletes its consumers once it has
    stopped.
    """
    deployment = deploy(collections=("users",), **_partitions(2))
    connector = deployment.start_ready()
    _publish(deployment, connector, range(10))
    between = datetime.now(UTC).isoformat()
    _publish(deployment, connector, range(10, 20))
    with RunningWorker(deployment) as worker:
        worker.wait_for(range(20))
        assert "is running" in _run(deployment, "remove", "mailer", "-y", exit_code=1)
    said = _run(deployment, "restart", "mailer", "--from", between, "-y")
    assert "repeat 10 changes and skip 0" in said
    assert "10 changes in 2 partitions" in said

    connector.terminate()
    connector = deployment.start_ready(**_partitions(3))
    _publish(deployment, connector, range(20, 30))
    assert "20 changes in 1 partition" in _run(deployment, "repartition", "mailer", "-y")
    with RunningWorker(deployment) as worker:
        worker.wait_for(range(10, 30))
    assert {*worker.handled} == {*range(10, 30)}

    _publish(deployment, connector, range(30, 40))
    assert "10 changes in 3 partitions" in _run(deployment, "repartition", "mailer", "-y")
    with RunningWorker(deployment) as worker:
        worker.wait_for(range(30, 40))
    assert {*worker.handled} == {*range(30, 40)}
    assert "removed 3 consumers" in _run(deployment, "remove", "mailer", "-y")
    left = ask_jetstream(deployment.nats_url, f"CONSUMER.NAMES.{deployment.stream}", None)
    assert "mailer" not in str(left)


@contextmanager
def _asking(deployment, *command):
    """Run a command up to its question."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    arguments = [sys.executable, "-m", "mnc", "workers", *command]
    with subprocess.Popen(arguments, env=deployment.settings, text=True, **pipes) as process:
        assert any("[y/N]" in line for line in process.stderr)
        yield process


def test_a_replica_that_a_command_has_not_seen_at_first_is_still_respected(deploy):
    """It was between two pulls, or as here, it has started while the question was open."""
    deployment = deploy(collections=("users",))
    _publish(deployment, deployment.start_ready(), ["first"])
    with RunningWorker(deployment) as worker:
        worker.wait_for(["first"])
    with (
        _asking(deployment, "remove", "mailer") as removal,
        _asking(deployment, "restart", "mailer", "--from", "start") as restart,
        RunningWorker(deployment) as worker,
    ):
        assert "mailer is running" in removal.communicate("y\n")[1]
        said, complaint = restart.communicate("y\n")
        assert "with 1 change" in said, complaint
        worker.wait_for(["first"])


def test_a_restart_of_a_stopped_worker_does_not_wait_for_a_changes_retry(deploy):
    """NATS keeps the change from the command until then, as if a call were running."""
    deployment = deploy(collections=("users",))
    deployment.start_ready()
    deployment.db.users.insert_one({"poison": 1})
    with RunningWorker(deployment, retry_delay_s=3600):
        show = partial(_run, deployment, "show", "mailer", "--json")
        wait_until(lambda: json.loads(show())["failing"], timeout_s=60, what="the failure")
    assert "skip 1" in _run(deployment, "restart", "mailer", "--from", "now", "-y")


@pytest.mark.nightly
def test_a_restart_counts_the_unhandled_changes_of_the_slowest_partition(deploy):
    """Otherwise it would announce fewer skipped changes than the worker loses."""
    deployment = deploy(collections=("users",), **_partitions(2))
    _publish(deployment, deployment.start_ready(), ["first"])
    with RunningWorker(deployment) as worker:
        # The ids 0 to 3 share one partition, and 4 is in the other.
        deployment.db.users.insert_many([{"_id": 0, "poison": 1}, {"_id": 1}, {"_id": 4}])
        worker.wait_for(["first", 4])
    said = _run(deployment, "restart", "mailer", "--from", "now", "-y")
    assert "repeat 0 changes and skip 2" in said


_INTERRUPTED = """
import os, sys
from mnc.commands.cli.workers import workers
from mnc.workers import requests

async def ask_and_signal(api, *request, ask=requests._ask, **options):
    await ask(api, *request, **options)
    for number in sys.argv[1:] if request == ("DELETE", "mailer") else ():
        os.kill(os.getpid(), int(number))

requests._ask = ask_and_signal
workers(["restart", "mailer", "--from", "start", "-y"])
"""


def test_an_interrupted_restart_does_not_lose_the_worker(deploy):
    """A worker without consumers would start afresh, and with `from_now` skip its backlog.

    The signals arrive just after the deletion. A killed command can be repeated, and the other
    signals don't stop it.
    """
    deployment = deploy(collections=("users",))
    _publish(deployment, deployment.start_ready(), range(3))
    with RunningWorker(deployment, from_now=True):
        pass
    for signals, exit_code in (([SIGKILL], -SIGKILL), ([SIGINT, SIGTERM, SIGHUP], 0)):
        command = [sys.executable, "-c", _INTERRUPTED, *map(str, signals)]
        assert subprocess.call(command, env=deployment.settings, timeout=90) == exit_code
    row = json.loads(_run(deployment, "--json"))
    assert (row["partitions"], row["backlog"]) == (2, 3)


_WITH_A_FAST_CLOCK = """
import time
time.time = lambda now=time.time: now() + 7200
from mnc.__main__ import main
main()
"""


@pytest.mark.nightly
def test_a_restart_takes_its_times_from_the_servers_clock(deploy):
    """A start in the stream's future would skip the backlog."""
    deployment = deploy(collections=("users",))
    connector = deployment.start_ready()
    with RunningWorker(deployment):
        pass
    _publish(deployment, connector, range(3))
    command = [sys.executable, "-c", _WITH_A_FAST_CLOCK, "workers", "restart", "mailer", "-y"]
    said = subprocess.check_output([*command, "--ago", "1h"], env=deployment.settings, text=True)
    assert "with 3 changes" in said
    later = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
    assert "server's clock" in _run(deployment, "restart", "mailer", "--from", later, exit_code=2)


def _without_permission_to_create(deploy, start_own_nats):
    denied = 'permissions: {publish: {deny: "$JS.API.CONSUMER.CREATE.*.*"}}'
    users = f'{{user: mnc, password: "a-password", {denied}}}, {{user: test, password: test}}'
    server = start_own_nats(extra_config=f"authorization: {{users: [{users}]}}\nno_auth_user: test")
    login = {"NATS_USER": "mnc", "NATS_PASSWORD": "a-password"}
    return deploy(collections=("users",), nats_server=server, **login)


def test_restarting_a_worker_keeps_its_consumer_if_the_nats_user_may_not_recreate_it(
    deploy, start_own_nats
):
    """`mnc workers restart` deletes and recreates the JetStream consumer of a client application.

    Without the permission to create consumers, the command must fail before deleting anything,
    because the consumer holds the application's progress.
    """
    deployment = _without_permission_to_create(deploy, start_own_nats)
    connector = deployment.start_ready()
    with RunningWorker(deployment):
        pass
    _publish(deployment, connector, range(3))
    said = _run(deployment, "restart", "mailer", "--from", "now", "-y", exit_code=1)
    assert "repeat 0 changes and skip 3" in said
    assert "CONSUMER.CREATE" in said
    assert "\tmailer\tusers\tnot running\t3\t" in _run(deployment)


@pytest.mark.nightly
@pytest.mark.one_partition
def test_a_worker_that_cannot_be_repartitioned_gets_its_changes_by_a_restart_and_a_rewind(deploy):
    """If `mnc workers repartition` fails, the suggested remedy delivers the unhandled changes.

    With the new NATS_SUBJECT, the orders of a tenant named `users` would match the worker's old
    filter. After `mnc workers restart --from now` and `mnc rewind`, the worker gets the changes
    that were published under either layout.
    """
    deployment = deploy(
        collections=("users", "orders"), make_stream=False, MONGO_WATCH_OPERATIONS="insert"
    )
    connector = deployment.start_ready()
    _publish(deployment, connector, ["handled"])
    with RunningWorker(deployment) as worker:
        worker.wait_for(["handled"])
    stopped_at = datetime.now(UTC)
    _publish(deployment, connector, ["old subject"])
    assert connector.terminate() == 0
    deployment.settings["NATS_SUBJECT"] = "{stream}.{field:tenant}.{collection}.{id}"
    _publish(deployment, deployment.start_ready(), ["new subject"])
    assert "`--from now`" in _run(deployment, "repartition", "mailer", "-y", exit_code=1)
    _run(deployment, "restart", "mailer", "--from", "now", "-y")
    rewound = deployment.run("rewind", "users", "--to", f"{stopped_at:%FT%TZ}")
    assert rewound.returncode == 0, rewound.stderr
    assert "will receive the messages: mailer" in rewound.stderr
    assert (
        "will receive the messages: mailer"
        in deployment.run("snapshot", "users", "--where", '{"_id": 0}').stderr
    )
    with RunningWorker(deployment) as worker:
        worker.wait_for(["old subject", "new subject"])


@pytest.mark.nightly
def test_a_release_can_add_a_collection_and_be_rolled_back_without_losing_the_backlog(deploy):
    deployment = deploy(collections=("users", "refunds"), **_partitions(2))
    connector = deployment.start_ready()
    with RunningWorker(deployment, from_now=True):
        deployment.db.refunds.insert_one({"_id": "old refund"})
        wait_until(lambda: connector.counted("events_published") == 1, what="the refund")
    _publish(deployment, connector, range(5))
    misspelt = _run(deployment, "set-collections", "mailer", "users,refnds", "-y", exit_code=1)
    assert "no position marker for refnds" in misspelt
    deployment.db.refunds.insert_one({"_id": "refund"})
    wait_until(lambda: connector.counted("events_published") == 7, what="the second refund")
    added = _run(deployment, "set-collections", "mailer", "users, refunds", "-y")
    assert "refunds will apply to the changes since 20" in added
    assert "start with 6 changes, of which it repeats 0, and skip 0" in added
    with RunningWorker(deployment, collection=["users", "refunds"], from_now=True) as worker:
        worker.wait_for(["refund"])
    assert worker.handled == [*range(5), "refund"]

    _publish(deployment, connector, ["during the rollback"])
    deployment.db.refunds.insert_one({"_id": "late refund"})
    wait_until(lambda: connector.counted("events_published") == 9, what="the third refund")
    removed = _run(deployment, "set-collections", "mailer", "users", "-y")
    assert "start with 1 change, of which it repeats 0, and skip 1" in removed
    with RunningWorker(deployment, from_now=True) as worker:
        worker.wait_for(["during the rollback"])
    assert worker.handled == ["during the rollback"]


def test_new_consumers_are_announced_to_repeat_what_has_overtaken_a_failing_change(deploy):
    """The new list has a glob, whose collections the worker must then receive."""
    deployment = deploy(collections=("users", "shop_1"))
    deployment.start_ready()
    with RunningWorker(deployment, concurrency=4) as worker:
        deployment.db.users.insert_many([{"poison": 1}, *({"_id": it} for it in range(30))])
        worker.wait_for(range(30))
    for start, effect in (("start", "30 changes and skip 0"), ("now", "0 changes and skip 1\n")):
        assert f"repeat {effect}" in _run(
            deployment, "restart", "mailer", "--from", start, exit_code=1
        )
    said = _run(deployment, "set-collections", "mailer", "users,shop_*", "-y")
    assert "start with 31 changes, of which it repeats 30" in said
    deployment.db.shop_1.insert_one({"_id": "sale"})
    with RunningWorker(deployment, collection=["users", "shop_*"], concurrency=4) as worker:
        worker.wait_for([*range(30), "sale"])


def test_a_user_who_may_only_acknowledge_can_skip_and_learns_what_is_missing(
    deploy, start_own_nats
):
    deployment = _without_permission_to_create(deploy, start_own_nats)
    deployment.start_ready()
    with RunningWorker(deployment, concurrency=4):
        deployment.db.users.insert_many(
            {"_id": it, "poison": 1} for it in range(2)
        )  # one partition

        def failing():
            shown = json.loads(deployment.run("workers", "show", "mailer", "--json").stdout)
            return shown["failing"][1:] and [str(it["sequence"]) for it in shown["failing"]]

        first, second = wait_until(failing, timeout_s=60, what="the report")
        said = _run(deployment, "skip", "mailer", "--sequence", second, "-y")
        assert all(it in said for it in ("CONSUMER.CREATE", "restart it", "skipped 1 change\n"))
        assert "restart" not in _run(deployment, "skip", "mailer", "--sequence", first, "-y")
