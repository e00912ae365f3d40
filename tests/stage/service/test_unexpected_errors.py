"""An unexpected exception affects only the collection or task in which it occurs."""

from contextlib import contextmanager
from itertools import pairwise
from unittest.mock import patch

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.values import ns, why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World

from mnc.lifecycle import Capturing
from mnc.nats.writers import CollectionWriter
from mnc.support.backoff import keep_running

pytestmark = pytest.mark.usefixtures("injected_bugs")

_QUIET = ("movies", "orders", "films")
_DATA = "".join(("docu", "ment"))


class _UnforeseenError(Exception):
    """An error of a library, with a document in its text."""

    def __init__(self):
        super().__init__(_DATA)


@contextmanager
def _broken(owner, name, concerns):
    """Make a method raise whenever `concerns` returns true for its arguments."""
    method = getattr(owner, name)

    def fail(*args, **kwargs):
        if concerns(*args, **kwargs):
            raise _UnforeseenError
        return method(*args, **kwargs)

    with patch.object(owner, name, fail):
        yield


@contextmanager
def _unreadable(source):
    """Make every change stream reply fail that would contain the last event of `users`."""
    token = source.tokens("users")[-1]
    source.unreadable[token] = _UnforeseenError()
    yield
    del source.unreadable[token]


def _unanswerable(world):
    """Store a request for `users`, and make its removal fail."""
    world.checkpoints.ask("users", cancel=1)
    return _broken(world.store, "finish", _is_users)


def _is_users(namespace, *_, **__):
    return namespace.collection == "users"


def _has_users(_writer, batch):
    return batch.collection == "users" and batch.events


@pytest.mark.parametrize(
    "broken",
    [
        lambda *_: _broken(CollectionWriter, "read_position", lambda it: it.collection == "users"),
        lambda world, _: _broken(world.store, "load_with_requests", _is_users),
        lambda world, _: _unanswerable(world),
        lambda world, _: _broken(world.source, "open", lambda opened, **_: ns("users") in opened),
        lambda world, _: _unreadable(world.source),
        lambda _, settings: _broken(settings, "encode", lambda _, it: _is_users(it)),
        lambda *_: _broken(CollectionWriter, "publish", _has_users),
    ],
    ids=[
        "find the marker",
        "find the checkpoint",
        "answer requests",
        "open",
        "read",
        "encode",
        "publish",
    ],
)
@virtual_time
async def test_an_unexpected_error_stops_only_the_affected_collection(broken):
    """The traceback is logged once, without document data. The lane retries and loses nothing."""
    world = World()
    async with Process(world, "users", *_QUIET):
        await trio.sleep(2)
    world.write("users", *_QUIET, "users", count=2)
    process = Process(world, "users", *_QUIET)
    with capture_logs() as lines, broken(world, process.builder.settings):
        async with process:
            await trio.sleep(5)
            earlier = len(_failures(lines))
            for _ in range(240):
                world.write("users", *_QUIET)
                await trio.sleep(0.5)
                assert {process.lanes[name].state for name in _QUIET} == {Capturing()}
                assert "unexpected _UnforeseenError" in why_unready(process.lanes["users"])
            assert world.is_exact(*_QUIET)
            assert {it["collection"] for it in _failures(lines)[earlier:]} == {"test.users"}
            assert 4 <= len(_failures(lines)) - earlier <= 12
            broken_off = world.stored("users")
    tracebacks = [line["exception"] for line in lines if "exception" in line]
    assert len([it for it in lines if "exception" in it and it["collection"] == "test.users"]) == 1
    assert all("in fail" in it or "in next_reply" in it for it in tracebacks)
    assert _DATA not in str(lines)
    assert broken_off == world.expected("users")[: len(broken_off)]
    async with Process(world, "users", *_QUIET) as process:
        await trio.sleep(5)
        assert process.is_ready
    assert world.is_exact("users", *_QUIET)


def _failures(lines):
    return [line for line in lines if line["event"] == "lane.failed"]


@virtual_time
async def test_live_changes_are_published_while_a_snapshot_fails_with_an_unexpected_error():
    """The error is logged once, and the snapshot completes when the error no longer occurs."""
    world = World()
    world.source.insert("users", 100)
    process = Process(world, "users", "movies", snapshot_first=True)
    async with process:
        with capture_logs() as lines, _broken(process.builder.documents, "read", _is_users):
            for _ in range(100):
                await trio.sleep(1)
                token = world.source.write("users", document_id=1)
            await trio.sleep(1)
            assert world.stored("users")[-1] == token
            assert "_UnforeseenError" in why_unready(process.lanes["users"])
            assert process.lanes["movies"].state == Capturing()
        await trio.sleep(31)
        assert process.is_ready
    assert world.latest("users") == world.committed("users")
    (line,) = [it for it in lines if "exception" in it]
    assert line["event"] == "snapshot.refused"


@virtual_time
async def test_events_are_published_while_saving_checkpoints_fails_with_an_unexpected_error():
    """The marker still records the position, so the instance reports the error and stays ready."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(2)
        with capture_logs() as lines, _broken(world.store, "save", _is_users):
            for _ in range(60):
                world.write("users")
                await trio.sleep(1)
            assert process.is_ready
            assert (
                "_UnforeseenError" in process.lanes["users"].listener.status()["checkpoint_error"]
            )
        assert world.is_exact("users")
        await trio.sleep(10)
        assert "checkpoint_error" not in process.lanes["users"].listener.status()
    assert [it["event"] for it in lines if "exception" in it] == ["checkpoint.failing"]


@virtual_time
async def test_a_failing_background_task_is_restarted_with_backoff():
    """An error that repeats is logged only once, with its traceback."""
    errors = [KeyError()] * 12 + [ValueError()] * 2
    started_at = []

    async def run():
        started_at.append(trio.current_time())
        if errors:
            raise errors.pop(0)

    with capture_logs() as lines:
        await keep_running(run)
    pauses = [end - begin for begin, end in pairwise(started_at)]
    assert len(pauses) == 14
    assert pauses[0] <= 0.1
    assert all(15 <= pause <= 30 for pause in pauses[-3:])
    assert [line["event"] for line in lines] == ["service.task_failed"] * 2
    assert "KeyError" in lines[0]["exception"]
    assert "ValueError" in lines[1]["exception"]


@virtual_time
async def test_a_failing_background_task_can_be_cancelled_during_its_backoff():
    """The restart loop, `keep_running`, must not swallow the cancellation."""

    async def run():
        raise KeyError

    with trio.move_on_after(100) as scope:
        await keep_running(run)
    assert scope.cancelled_caught


async def test_a_keyboard_interrupt_does_not_restart_a_background_task():
    """`KeyboardInterrupt` propagates, so that the process can exit."""

    async def run():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await keep_running(run)
