"""A worker reports missed changes, and raises no false alarms."""

import asyncio
import json
import shutil
import signal
from datetime import UTC, datetime
from functools import partial
from itertools import count

import mnc_client
import nats
import pytest
from tests.conformance.services import TIMEOUT_S, serve, start_stream, unlinked, worker_permissions
from tests.conformance.streams import UnlinkedStream
from tests.support.asyncio_loop import run_asyncio
from tests.support.jetstream import publish_message
from tests.support.servers import OLD_SERVERS

__all__ = [
    "serve",
    "start_stream",
    "unlinked",
]

_MISSED = "ChangesLost.*may have missed changes"
_PARTITIONS = {"NATS_SUBJECT": "{stream}.{collection}.{operation}.{partition:4}"}
_LAYOUTS = pytest.mark.parametrize("settings", [{}, _PARTITIONS], ids=["whole", "partitions"])


def _purge(stream):
    stream.ask("STREAM.PURGE.cs", {"filter": "cs.users.>"})


@_LAYOUTS
def test_a_worker_reports_unhandled_changes_that_were_purged_while_it_was_stopped(
    settings, start_stream, serve
):
    """A purge advances the worker's durable JetStream consumer past the removed messages.

    The consumer then looks caught up, but the restarted worker must still report the loss. A purge
    of changes that were already handled is not reported.
    """
    stream = start_stream(**settings)
    stream.insert(["before the worker"])
    _purge(stream)
    stream.insert([1, 2])
    serve(stream.nats, stopsIfLost=True).expect([1, 2]).stop()
    _purge(stream)  # removes only handled changes
    stream.insert([3])
    serve(stream.nats, stopsIfLost=True).expect([3]).stop()
    stream.insert([4, 5])
    _purge(stream)
    serve(stream.nats, stopsIfLost=True).expect_exit(1, _MISSED)
    stream.insert([6])
    serve(stream.nats).reach_log(_MISSED).expect([6]).stop()
    stream.insert([7])
    serve(stream.nats, stopsIfLost=True).expect([7]).stop()


def test_a_worker_reports_the_purge_of_changes_that_it_left_unfinished_at_shutdown(
    start_stream, serve
):
    """A worker stops with fetched but unhandled changes, and the stream is then purged.

    JetStream counts those changes as delivered, but the restarted worker must report them as lost.
    """
    stream = start_stream()
    stream.insert([1], failures=99)
    stream.insert([2])
    start = partial(serve, stream.nats, concurrency=4, stopsIfLost=True)
    start().expect([2]).stop()
    stream.insert([3])
    start().expect([3]).stop()
    _purge(stream)
    start().expect_exit(1, _MISSED)


def test_a_worker_reports_a_loss_when_it_drops_a_buffered_change_that_was_purged(
    start_stream, serve
):
    """A worker holds a change in memory for a retry when the stream is purged.

    The worker discards its copy at shutdown, or when the handler fails again. JetStream can no
    longer redeliver the change, so the worker must log it as missed.
    """
    stream = start_stream()
    stream.insert([1], failures=99)
    stream.insert([2])
    stopping = serve(stream.nats, concurrency=4, ackWaitMs=600_000)
    running = serve(stream.nats, concurrency=4, suffix="_running").expect([2])
    stopping.expect([2])
    _purge(stream)
    stopping.stop().reach_log(_MISSED)
    running.reach_log(_MISSED)


def test_a_running_worker_reports_a_single_removed_event(start_stream, serve, tmp_path):
    """One unread event is deleted from the stream, and the consuming worker notices the gap.

    The application's callback for lost changes can stop the worker before it handles the next
    event.
    """
    stream = start_stream()
    stream.insert([1], gate=str(tmp_path / "gate"))
    services = serve(stream.nats, stopsIfLost=True).reach("began")
    stream.insert([2, 3, 4])
    stream.ask("STREAM.MSG.DELETE.cs", {"seq": stream.events()[2].stream_seq})
    (tmp_path / "gate").touch()
    services.expect_exit(1, _MISSED).expect([1, 2])


def test_replicas_stuck_on_failing_changes_report_the_purge_of_their_backlog(start_stream, serve):
    """Two processes of a worker keep retrying changes that fail, and then the stream is purged.

    The worker must log that it missed changes, and continue with those published after the purge.
    """
    stream = start_stream(**_PARTITIONS)
    stream.insert(range(200), failures=99)
    services = serve(stream.nats, replicas=2, retryDelayMs=500).reach("began", attempt=2)
    _purge(stream)
    stream.insert(range(200, 210))
    services.reach_log(_MISSED).expect(range(200, 210))


def test_a_worker_reports_changes_that_expire_while_its_backlog_grows(
    start_stream, serve, tmp_path
):
    """The marker of an idle collection stays the stream's first message."""
    stream, sizes = start_stream(NATS_STREAM_MAX_AGE="5s"), count(1)
    services = serve(stream.nats, ackWaitMs=600_000).pull(stream)
    stream.insert([1], gate=str(tmp_path / "never"))

    def has_reported(service):
        stream.users.insert_many({} for _ in range(next(sizes) // 10 + 1))
        return "may have missed changes" in service.log

    services.reach("began").wait(has_reported, "the report")


def test_a_worker_reports_changes_that_a_size_limit_removes_as_fast_as_they_arrive(
    unlinked, monkeypatch
):
    """The handler hangs, so no delivery shows the gap, and the backlog never shrinks."""
    monkeypatch.setattr("mnc_client.worker.group.QUIET_S", 0.5)
    unlinked.limit(max_msgs=5)
    unlinked.publish({"_id": 0})

    async def run():
        began, lost, stop = asyncio.Event(), asyncio.Event(), asyncio.Event()

        async def handle(_):
            began.set()
            await stop.wait()

        async def on_lost(_):
            lost.set()

        async with await nats.connect(unlinked.nats.url) as client, asyncio.TaskGroup() as tasks:
            worker = client.jetstream(), "cs", "users", "slow", handle
            tasks.create_task(mnc_client.work(*worker, stop=stop, on_lost=on_lost))
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await began.wait()
                    await asyncio.to_thread(unlinked.publish, *({"_id": it} for it in range(1, 20)))
                    await lost.wait()
            finally:
                stop.set()

    run_asyncio(run())


def test_a_worker_reports_that_the_stream_lost_acknowledged_messages(start_stream, serve, tmp_path):
    """In a power failure, NATS can lose the newest messages although it had confirmed storing them.

    Older servers then leave the worker's JetStream consumer at a sequence number beyond the end of
    the stream, which the worker must report as lost changes.
    """
    stream = start_stream(OLD_SERVERS[2])
    stream.insert([0])
    (folder,) = stream.nats.data_dir.glob("**/streams/cs/msgs")
    services = serve(stream.nats).expect([0])
    stream.restart_nats(is_crash=False)
    shutil.copytree(folder, tmp_path / "earlier")
    stream.insert(range(1, 10))
    assert not any("missed" in it.log for it in services.reach("handled", key="9"))
    stream.nats.stop()
    shutil.rmtree(folder)
    shutil.move(tmp_path / "earlier", folder)
    stream.restart_nats()
    services.reach_log(_MISSED + ".*lost acknowledged messages")


def test_a_worker_reports_reused_sequence_numbers_that_a_search_by_time_misses(
    start_own_nats, serve, tmp_path
):
    """The search of this server, and of 2.12.1, takes a removed marker for an old message."""
    start_nats = partial(start_own_nats, version=OLD_SERVERS[1])
    stream = UnlinkedStream(start_nats, worker=worker_permissions())
    (folder,) = stream.nats.data_dir.glob("**/streams/cs/msgs")
    stream.restart_nats(is_crash=False)
    shutil.copytree(folder, tmp_path / "earlier")

    def publish_linked(key, link):
        event = json.dumps({"operationType": "delete", "documentKey": {"_id": key}}).encode()
        publish_message(stream.nats.url, f"cs.users.delete.{key}", event, {"Mnc-Previous": link})
        rollup = {"Nats-Rollup": "sub"}
        publish_message(stream.nats.url, "cs_position.users", b'{"previous": -1}', rollup)

    publish_linked(0, "0")
    services = serve(stream.nats).expect([0]).pull(stream)
    replicas = [process for each in services for process in each.replicas.values()]
    handled_seq, handled_at = stream.last_seq - 1, datetime.now(UTC).isoformat()
    for process in replicas:
        process.send_signal(signal.SIGSTOP)
    stream.nats.stop()
    shutil.rmtree(folder)
    shutil.move(tmp_path / "earlier", folder)
    stream.restart_nats()
    publish_linked(1, "0")
    publish_linked(2, "-2")
    by_time = {"deliver_policy": "by_start_time", "opt_start_time": handled_at}
    search = stream.ask("CONSUMER.CREATE.cs", {"stream_name": "cs", "config": by_time})
    assert search["delivered"]["stream_seq"] >= handled_seq, "the search has found the event"
    for process in replicas:
        process.send_signal(signal.SIGCONT)
    services.reach_log(_MISSED + ".*lost acknowledged messages")


def test_a_worker_from_now_continues_at_the_start_of_a_recreated_stream(unlinked, serve):
    """That stream begins with the repair. A replica that ends at the loss keeps this start too."""
    unlinked.insert(["old"])
    running = serve(unlinked.nats, replicas=2, fromNow=True).pull(unlinked, 2)
    start_ending = partial(serve, unlinked.nats, suffix="_ending", fromNow=True, stopsIfLost=True)
    ending = start_ending().pull(unlinked)
    unlinked.delete()
    unlinked.create()
    unlinked.insert(["repair"])
    running.expect(["repair"]).reach_log(_MISSED + ".*recreated").pull(unlinked, 2).stop()
    ending.expect_exit(1, _MISSED + ".*recreated")
    start_ending().expect(["repair"])


@pytest.mark.parametrize("earlier", [1, 9])
def test_a_standby_from_now_creates_its_worker_at_the_start_of_a_recreated_stream(
    start_own_nats, serve, earlier
):
    """The standby's own start is a sequence number of the lost stream, which may be the longer."""
    permissions = worker_permissions(has_several_collections=True)
    stream = UnlinkedStream(start_own_nats, worker=permissions)
    stream.insert(range(earlier))
    serve(stream.nats, fromNow=True).pull(stream).stop()
    standbys = serve(stream.nats, fromNow=True, collection=["users", "orders"])
    standbys.reach_log("stands by")
    replicas = [process for each in standbys for process in each.replicas.values()]
    for process in replicas:
        process.send_signal(signal.SIGSTOP)
    stream.delete()
    stream.create()
    stream.insert(["repair"])
    for process in replicas:
        process.send_signal(signal.SIGCONT)
    standbys.expect(["repair"])


def test_a_partitioned_worker_exits_if_only_its_first_jetstream_consumer_was_deleted(
    start_stream, serve
):
    """A worker keeps its progress in one JetStream consumer for each partition of a collection.

    If it simply recreated the deleted consumer, that partition would start over while the others
    resumed where they had stopped.
    """
    stream = start_stream(**_PARTITIONS)
    stream.insert(range(8))
    for each in serve(stream.nats).expect(range(8)).stop():
        stream.ask(f"CONSUMER.DELETE.cs.{each.name}")
    serve(stream.nats).expect_exit(1, "only a part of the changes")
