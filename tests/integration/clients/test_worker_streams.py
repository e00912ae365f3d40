"""A worker neither repeats nor skips a stream's history, whatever replaces the stream."""

import re
import signal
from datetime import UTC, datetime
from functools import partial

import pytest
from tests.conformance.services import Services, serve, start_stream, worker_permissions
from tests.conformance.streams import LinkedStream, UnlinkedStream
from tests.support.released import LAST_RELEASE, released_version
from tests.support.servers import OLD_SERVERS
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

__all__ = ["serve", "start_stream"]

pytestmark = pytest.mark.short_timers("watches", "retries")

_PARTITIONS = {"NATS_SUBJECT": "{stream}.{collection}.{operation}.{partition:4}"}
_RECORD = {"_id": {"kind": "workers", "name": "cs"}}


def _remembered(stream):
    record = stream.deployment.db.cs_resume_tokens.find_one(_RECORD) or {}
    return {it["name"] for it in record.get("workers", ())}


def _wait_for_backlogs(stream, services, *, seq):
    """Wait until the record says that each worker has handled its events before `seq`."""

    def starts():
        record = stream.deployment.db.cs_resume_tokens.find_one(_RECORD) or {}
        return {it["name"] for it in record.get("backlogs", ()) if it["seq"] >= seq}

    wait_until(lambda: starts() >= {it.name for it in services}, what="the workers' progress")


def _wait_remembered(stream, services):
    names = {it.name for it in services}
    wait_until(lambda: _remembered(stream) == names, what=f"the record to have {names}")


def _run(stream, *command):
    done = stream.deployment.run("workers", *command, "--yes")
    assert done.returncode == 0, done.stderr


def _stopped_mailers(stream, serve, **options):
    """Return how to start workers from now, which have handled a user and are remembered."""
    stream.insert(["before the worker"])
    start = partial(serve, stream.nats, fromNow=True, **options)
    services = start().pull(stream)
    stream.insert(["handled"])
    _wait_for_backlogs(stream, services.expect(["handled"]).stop(), seq=stream.last_seq + 1)
    assert stream.connector.terminate() == 0  # so that its checkpoint is current
    return start


def _signal(services, number):
    for process in (it for each in services for it in each.replicas.values()):
        process.send_signal(number)


@pytest.mark.parametrize(
    ("version", "settings"),
    [(None, _PARTITIONS), *(pytest.param(it, {}, marks=NIGHTLY) for it in (None, *OLD_SERVERS))],
)
@pytest.mark.parametrize("is_declared", [False, True], ids=["missing", "declared"])
def test_a_stopped_worker_gets_all_changes_of_the_stream_that_replaces_a_lost_one(
    version, settings, is_declared, start_stream, serve
):
    """Either `mnc` creates the stream at its start, or an operator replaces it while `mnc` runs."""
    stream = start_stream(version, **settings)
    start = _stopped_mailers(stream, serve)
    config = stream.ask("STREAM.INFO.cs")["config"]
    if is_declared:
        stream.connector = stream.deployment.start_ready()
        stream.connector.pause()
    stream.ask("STREAM.DELETE.cs")
    stream.users.insert_many({"_id": it} for it in range(8))
    if is_declared:
        stream.ask("STREAM.CREATE.cs", config)
        stream.connector.resume()
    else:
        stream.connector = stream.deployment.start_ready()
    wait_until(lambda: stream.connector.counted("events_published") >= 8, what="the events")
    services = start().expect(range(8)).stop()
    restored = [it["worker"] for it in stream.connector.log("worker.restored")]
    assert sorted(restored) == sorted(it.name for it in services)
    assert not any("missed" in it.log for it in services)
    assert not _with_lost_events(stream)


def _with_lost_events(stream):
    """Return the problems of the workers that have lost events."""
    troubles = stream.connector.get("/status").json()["troubles"]
    return [it["problem"] for it in troubles if it["code"] == "consumer_lost_events"]


@pytest.mark.parametrize("settings", [_PARTITIONS, pytest.param({}, marks=NIGHTLY)])
def test_a_backlog_that_is_lost_with_the_stream_stays_reported_until_its_rewind(
    settings, start_stream, serve
):
    """The automatic snapshot ends `stream_lost`, but sends no mail."""
    stream = start_stream(MONGO_SNAPSHOT="when_needed", **settings)
    start = _stopped_mailers(stream, serve, operations=["insert"])
    stream.connector = stream.deployment.start_ready()
    stream.insert(["waiting"])
    assert stream.connector.terminate() == 0  # mnc need not have seen that event waiting
    stream.ask("STREAM.DELETE.cs")
    stream.connector = stream.deployment.start_ready()
    stream.connector.wait_for_log("snapshot.completed")
    wait_until(lambda: "stream_lost" not in stream.connector.get("/status").text, what="the repair")

    services = start(stopsIfLost=True).expect_exit(1, "unhandled changes since")
    problems = _with_lost_events(stream)
    assert len(problems) == len(services)
    services = start().reach_log("unhandled changes since")
    since = min(re.search(r"from (\S+) to", it)[1] for it in problems)
    done = stream.deployment.run("rewind", "users", "--to", since)
    assert done.returncode == 0, done.stderr
    services.reach("handled", key="waiting").stop()
    wait_until(lambda: not _with_lost_events(stream), what="the end of the problems")
    start(stopsIfLost=True).pull(stream).stop()


def test_a_running_worker_reports_each_loss_of_its_stream(start_stream, serve):
    """The second time, the restored consumer has the same start and floor as the lost one."""
    stream = start_stream()
    services = serve(stream.nats, fromNow=True, concurrency=4).pull(stream)
    for losses in (1, 2):
        _wait_remembered(stream, services)
        _signal(services, signal.SIGSTOP)  # otherwise a replica may create the consumer
        assert stream.connector.terminate() == 0
        stream.ask("STREAM.DELETE.cs")
        stream.connector = stream.deployment.start_ready()
        stream.insert([losses])
        _signal(services, signal.SIGCONT)
        services.wait(lambda it, n=losses: it.log.count("was recreated") == n, "the report")
        services.expect(range(1, losses + 1))


def test_a_replica_that_is_busy_while_its_stream_is_replaced_reports_the_loss(
    start_stream, serve, tmp_path
):
    """Its next pull gets a message from the restored consumer, before it looks at the stream."""
    stream = start_stream()
    services = serve(stream.nats, fromNow=True, ackWaitMs=60_000).pull(stream)
    _wait_remembered(stream, services)
    stream.insert(["slow"], gate=str(tmp_path / "gate"))
    services.reach("began", key="slow")
    assert stream.connector.terminate() == 0
    stream.ask("STREAM.DELETE.cs")
    stream.connector = stream.deployment.start_ready()
    # Until the consumer has passed the slow change's number, NATS ignores its acknowledgement.
    # Some clients would then look at the stream first.
    stream.insert(range(10))
    serve(stream.nats, ackWaitMs=60_000).expect(range(10)).stop()
    stream.insert(["new"])
    (tmp_path / "gate").touch()
    services.reach_log("was recreated").expect(["slow", "new"])


def test_a_restart_of_a_restored_worker_reports_no_loss(start_stream, serve):
    """The consumer keeps `mnc.restored`, but the replica has joined it in that very stream."""
    stream = start_stream()
    start = _stopped_mailers(stream, serve)
    stream.ask("STREAM.DELETE.cs")
    stream.connector = stream.deployment.start_ready()
    stream.insert(["new"])
    services = start().expect(["new"])
    for each in services:
        _run(stream, "restart", each.name, "--from", "start")
        assert "mnc.restored" in each.info(stream)["config"]["metadata"]
    services.expect(["new", "new"]).stop()
    assert not any("missed" in it.log for it in services)


def test_a_removed_worker_stays_removed_and_a_rollback_keeps_the_others(start_stream, serve):
    """One worker is deleted in NATS while `mnc` runs, and one by the command while it doesn't."""
    stream = start_stream()
    deleted, removed, kept = (
        serve(stream.nats, replicas=0, name=name)[0] for name in ("deleted", "removed", "kept")
    )
    for each in (deleted, removed, kept):
        process = each.add_replica()
        each.wait(lambda it: it.info(stream).get("num_waiting"), "a pull")
        process.kill()
    _wait_remembered(stream, [deleted, removed, kept])
    stream.ask("CONSUMER.DELETE.cs.deleted")
    _wait_remembered(stream, [removed, kept])
    assert stream.connector.terminate() == 0

    stream.connector = stream.deployment.start_ready(**released_version(LAST_RELEASE))
    stream.insert([1])
    assert stream.connector.terminate() == 0
    assert not stream.connector.log("lane.failed")

    _run(stream, "remove", "removed")
    stream.ask("STREAM.DELETE.cs")
    stream.deployment.start_ready()
    assert stream.ask("CONSUMER.NAMES.cs")["consumers"] == ["kept"]


def test_without_the_permission_to_restore_a_worker_mnc_publishes_and_names_the_remedy(
    start_own_nats, deploy, serve
):
    denied = {"publish": {"deny": ["$JS.API.CONSUMER.CREATE.cs.*"]}}
    users = {"worker": worker_permissions(), "least-privilege": denied}
    stream = LinkedStream(start_own_nats, deploy, users)
    start = _stopped_mailers(stream, serve)
    stream.ask("STREAM.DELETE.cs")
    login = dict.fromkeys(("NATS_USER", "NATS_PASSWORD"), "least-privilege")
    stream.connector = stream.deployment.start_ready(**login)
    stream.insert(["missed"])
    services = start().pull(stream).stop()
    warnings = stream.connector.log("worker.not_restored")
    assert sorted(it["worker"] for it in warnings) == sorted(it.name for it in services)
    (warning,) = (it for it in warnings if it["worker"] == services[0].name)
    assert "CONSUMER.CREATE" in warning["reason"]
    _run(stream, *re.search("`mnc workers (.*?)`", warning["remedy"])[1].split())
    Services(start()[:1]).expect(["missed"])


def _replace_by_mirror(stream):
    """Replace the stream by one with its messages and their times, but without its consumers."""
    stream.wait_for_next_second()
    config = stream.ask("STREAM.INFO.cs")["config"]
    last_seq = stream.last_seq

    def promote_mirror(name, origin, promoted):
        stream.ask(f"STREAM.CREATE.{name}", {"name": name, "mirror": {"name": origin}})
        state = lambda: stream.ask(f"STREAM.INFO.{name}")["state"]  # noqa: E731
        wait_until(lambda: state()["last_seq"] == last_seq, what="the mirror")
        stream.ask(f"STREAM.DELETE.{origin}")
        stream.ask(f"STREAM.UPDATE.{name}", promoted)

    promote_mirror("spare", "cs", {"name": "spare"})
    promote_mirror("cs", "spare", config)


def test_a_running_worker_ends_in_a_promoted_mirror_and_its_remedy_skips_and_repeats_nothing(
    start_stream, serve
):
    stream = start_stream()
    stream.insert(["before the worker"])
    services = serve(stream.nats, fromNow=True, concurrency=4).pull(stream)
    stream.insert(["handled"])
    _wait_remembered(stream, services.expect(["handled"]))
    assert stream.connector.terminate() == 0
    handled_until = datetime.now(UTC).isoformat()
    _signal(services, signal.SIGSTOP)  # a real mirror is complete before it gets the address
    _replace_by_mirror(stream)
    _signal(services, signal.SIGCONT)
    stream.connector = stream.deployment.start_ready()
    stream.insert(["later"])
    services.expect_exit(1, "a mirror.*--from TIME").expect(["handled"])
    warned = partial(stream.connector.log, "worker.not_restored")
    wait_until(lambda: len(warned()) == len(services), what="a warning for each worker")

    restarted = Services(serve(stream.nats, fromNow=True)[:1]).pull(stream)
    _run(stream, "restart", restarted[0].name, "--from", handled_until)
    restarted.expect(["later"])


def test_a_worker_and_its_standby_end_in_a_mirror_that_begins_after_their_start(
    start_own_nats, serve
):
    """Retention has removed all that was older, so only a recent look reveals the copy."""
    permissions = worker_permissions(has_several_collections=True)
    stream = UnlinkedStream(start_own_nats, worker=permissions)
    stream.insert(["old"])
    working = serve(stream.nats, ackWaitMs=600_000).expect(["old"])
    standbys = serve(stream.nats, collection=["users", "orders"]).reach_log("stands by")
    stream.ask("STREAM.PURGE.cs")
    stream.insert(["handled"])
    working.expect(["old", "handled"])
    _signal(working, signal.SIGSTOP)
    asked = lambda: stream.ask("INFO")["api"]["total"]  # noqa: E731
    since = asked()
    wait_until(lambda: asked() > since + 100, what="the standbys' next looks")
    _signal(standbys, signal.SIGSTOP)
    _replace_by_mirror(stream)
    _signal([*working, *standbys], signal.SIGCONT)
    working.expect_exit(1, "a mirror").expect(["old", "handled"])
    standbys.expect_exit(1, "a mirror").expect([])
