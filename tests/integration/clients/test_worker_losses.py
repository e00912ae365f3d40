"""A worker reports missed changes, and raises no false alarms."""

import shutil
from functools import partial

import pytest
from tests.conformance.services import serve, start_stream
from tests.support.servers import OLD_SERVERS

__all__ = [
    "serve",
    "start_stream",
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
    """A purge also moves the consumer, which then looks as if it had caught up."""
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
    """JetStream counts those changes as delivered, although they were never handled."""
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
    """The worker drops such a change at shutdown, or earlier if the handler fails on it."""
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
    """The callback for lost changes can stop the worker before it handles the next event."""
    stream = start_stream()
    stream.insert([1], gate=str(tmp_path / "gate"))
    services = serve(stream.nats, stopsIfLost=True).reach("began")
    stream.insert([2, 3, 4])
    stream.ask("STREAM.MSG.DELETE.cs", {"seq": stream.events()[2].stream_seq})
    (tmp_path / "gate").touch()
    services.expect_exit(1, _MISSED).expect([1, 2])


def test_replicas_stuck_on_failing_changes_report_the_purge_of_their_backlog(start_stream, serve):
    stream = start_stream(**_PARTITIONS)
    stream.insert(range(200), failures=99)
    services = serve(stream.nats, replicas=2, retryDelayMs=500).reach("began", attempt=2)
    _purge(stream)
    stream.insert(range(200, 210))
    services.reach_log(_MISSED).expect(range(200, 210))


def test_a_worker_reports_that_the_stream_lost_acknowledged_messages(start_stream, serve, tmp_path):
    """After a power failure, older NATS servers leave the consumer ahead of the stream's end."""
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


def test_a_partitioned_worker_exits_if_only_its_first_jetstream_consumer_was_deleted(
    start_stream, serve
):
    """Otherwise the worker would start over for only a part of the changes."""
    stream = start_stream(**_PARTITIONS)
    stream.insert(range(8))
    for each in serve(stream.nats).expect(range(8)).stop():
        stream.ask(f"CONSUMER.DELETE.cs.{each.name}")
    serve(stream.nats).expect_exit(1, "only a part of the changes")
