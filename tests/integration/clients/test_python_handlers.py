"""The contract of `mnc_client/worker/calls.py`, with handlers that use the real libraries.

asyncio's cancellation differs among the versions of Python, and CI runs these tests on each.
"""

import asyncio
import copy
import dataclasses
import gc
import pickle
import threading
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from multiprocessing import get_context
from types import SimpleNamespace

import anyio
import nats
import pytest
from mnc_client import (
    ChangesLostError,
    PermanentError,
    RateLimitError,
    WorkerState,
    changes,
    follow,
    work,
)
from tests.conformance.services import TIMEOUT_S, unlinked
from tests.support import handlers
from tests.support.asyncio_loop import run_asyncio
from tests.support.http_server import http_server
from tests.support.jetstream import publish_message
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

__all__ = ["unlinked"]

_HANG = "hang"


class _Panic(BaseException):
    """Like gevent's Timeout, or a panic in a Rust extension."""


class _FalsyError(Exception):
    def __len__(self):
        return 0


@asynccontextmanager
async def _working(stream, handler, **options):
    """Run a worker, and stop it after the block unless it has ended."""
    async with asyncio.timeout(TIMEOUT_S), await nats.connect(stream.nats.url) as client:
        stop, state = asyncio.Event(), WorkerState()
        options = {"retry_delay_s": 0.01, "stop": stop, "state": state, **options}
        task = asyncio.create_task(work(client.jetstream(), "cs", "users", "a", handler, **options))

        async def until(condition):
            while not condition():
                assert not task.done(), task
                await asyncio.sleep(0.01)

        try:
            yield SimpleNamespace(task=task, stop=stop, state=state, until=until)
        finally:
            if not task.done():
                stop.set()
                await task


def _work_until(condition, stream, handler, **options):
    async def main():
        async with _working(stream, handler, **options) as worker:
            await worker.until(condition)

    run_asyncio(main())


def _work_to_the_end(stream, handler, **options):
    """Return the worker's state, whose error `work` must have raised."""

    async def main():
        async with _working(stream, handler, **options) as worker:
            await asyncio.wait([worker.task])
            assert worker.task.exception() is worker.state.error
            return worker.state

    return run_asyncio(main())


def _unhandled(stream):
    info = stream.ask("CONSUMER.INFO.cs.a")
    return info["num_pending"] + info["num_ack_pending"]


# --- each library, with each outcome -------------------------------------------------------------


@pytest.fixture
def api():
    """Answer the requests for a key with its `statuses` in turn, and then with 200."""
    api = SimpleNamespace(statuses={}, requests=Counter(), released=threading.Event())

    def answer(body):
        api.requests[key := body.decode()] += 1
        status = (api.statuses.get(key) or [200]).pop(0)
        if status == _HANG:
            api.released.wait()
        return 200 if status == _HANG else status, b""

    with http_server(answer) as api.url:
        yield api
        api.released.set()


@pytest.fixture(scope="module")
def pool():
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        yield pool


@pytest.fixture(
    params=[
        handlers.with_task_group,
        handlers.with_gather,
        handlers.with_timeout,
        handlers.with_anyio,
        handlers.with_httpx,
        handlers.returning_when_cancelled,
        handlers.blocking,
        handlers.with_process_pool,
    ]
)
def handler(request, api, pool):
    needs_pool = request.param is handlers.with_process_pool
    return partial(request.param, *[pool] * needs_pool, api.url)


def test_each_kind_of_error_has_its_effect(handler, api, unlinked):
    """Only the ordinary error uses an attempt, and only the permanent one isn't retried."""
    api.statuses = {"1": [503], "2": [429, 429], "3": [400], "4": [503, 503]}
    unlinked.insert([1, 2, 3, 4, 5])
    given_up = []

    async def give_up(change, _):
        with suppress(TimeoutError):  # a leftover cancellation turns it into CancelledError
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        given_up.append((change.id, change.attempt))

    _work_until(lambda: api.requests["5"], unlinked, handler, max_attempts=2, on_give_up=give_up)
    assert api.requests == {"1": 2, "2": 3, "3": 1, "4": 2, "5": 1}
    assert (given_up, _unhandled(unlinked)) == ([(3, 1), (4, 2)], 0)


def test_a_call_that_exceeds_its_timeout_has_failed(handler, api, unlinked):
    api.statuses = {"1": [_HANG, _HANG]}
    unlinked.insert([1])
    state = _work_to_the_end(unlinked, handler, timeout_s=0.1, max_attempts=2)
    assert repr(state.error) == "TimeoutError('the handler has exceeded its timeout of 0.1 s')"
    assert (state.failures, _unhandled(unlinked)) == (2, 1)


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["graceful", "interrupted"])
def test_a_stop_awaits_a_call_and_an_interruption_leaves_its_change(
    is_interrupted, handler, api, unlinked
):
    """An earlier failure doesn't affect the stop, and an interruption isn't an attempt."""
    api.statuses = {"1": [503, _HANG]}
    unlinked.insert([1])
    given_up = []

    async def main():
        options = {"max_attempts": 2, "on_give_up": lambda change, _: given_up.append(change)}
        async with _working(unlinked, handler, **options) as worker:
            await worker.until(lambda: api.requests["1"] == 2)
            worker.task.cancel()
            await asyncio.sleep(0)
            (worker.task.cancel if is_interrupted else api.released.set)()
            await asyncio.wait([worker.task])
            assert worker.task.cancelled()
            return worker.state

    state = run_asyncio(main())
    assert (state.phase, state.failures, given_up) == ("stopped", int(is_interrupted), [])
    assert _unhandled(unlinked) == int(is_interrupted)


@pytest.mark.parametrize("cause", ["scope", "stop and scope", "sibling"])
def test_an_anyio_task_group_awaits_and_acknowledges_the_running_calls(cause, unlinked):
    """AnyIO repeats its cancellation. The connection is closed within the cancelled scope too."""
    unlinked.insert([1, 2])
    began, ended, state = [], [], WorkerState()

    async def main():
        stop, may_end = asyncio.Event(), asyncio.Event()

        async def handle(change):
            began.append(change.id)
            await may_end.wait()
            await asyncio.sleep(0.05)  # AnyIO cancels again in each turn of the event loop
            ended.append(change.id)

        async def serve():
            client = await nats.connect(unlinked.nats.url)
            options = {"concurrency": 2, "stop": stop, "state": state}
            try:
                async with client:
                    await work(client.jetstream(), "cs", "users", "a", handle, **options)
            finally:
                # The cancellation interrupts nats-py's close(), which then leaves the socket open.
                client._transport.close()

        async with asyncio.timeout(TIMEOUT_S), anyio.create_task_group() as group:
            group.start_soon(serve)
            await asyncio.to_thread(wait_until, lambda: len(began) == 2, what="two calls")
            may_end.set()
            if cause == "sibling":
                raise LookupError
            if cause == "stop and scope":
                stop.set()
                await asyncio.sleep(0.01)
            group.cancel_scope.cancel()

    with pytest.RaisesGroup(LookupError) if cause == "sibling" else nullcontext():
        run_asyncio(main())
    assert (sorted(ended), state.phase, _unhandled(unlinked)) == ([1, 2], "stopped", 0)


# --- what a function raises or returns -----------------------------------------------------------


def _raise(error):
    raise error


def _generate():
    yield


async def _generate_asynchronously():
    yield


async def _fail_later():
    raise KeyError


_MISHAPS = [
    (lambda: _raise(_Panic()), _Panic),
    (lambda: _raise(BaseExceptionGroup("", [_Panic()])), BaseExceptionGroup),
    (lambda: _raise(_FalsyError()), _FalsyError),
    (lambda: _raise(asyncio.CancelledError()), RuntimeError),
    (lambda: _raise(GeneratorExit()), RuntimeError),
    (lambda: next(iter(())), RuntimeError),
    (_generate, TypeError),
    (_generate_asynchronously, TypeError),
]


@pytest.mark.parametrize("function", ["def", "async def", "order_by"])
def test_every_mishap_is_a_failed_attempt(function, unlinked):
    unlinked.insert(range(len(_MISHAPS)))
    errors = {}

    def misbehave(change):
        return _MISHAPS[change.id][0]()

    async def misbehave_asynchronously(change):
        return misbehave(change)

    _work_until(
        lambda: len(errors) == len(_MISHAPS),
        unlinked,
        {"def": misbehave, "async def": misbehave_asynchronously, "order_by": id}[function],
        order_by=misbehave if function == "order_by" else None,
        max_attempts=1,
        on_give_up=lambda change, error: errors.update({change.id: type(error)}),
    )
    assert errors == {number: kind for number, (_, kind) in enumerate(_MISHAPS)}


@pytest.mark.parametrize("function", ["handler", "on_give_up", "on_lost"])
@pytest.mark.parametrize(
    ("mishap", "kind"), [_MISHAPS[0], *_MISHAPS[2:4]], ids=["panic", "falsy", "cancelled"]
)
def test_an_error_that_ends_the_worker_is_logged_and_raised(
    function, mishap, kind, unlinked, caplog
):
    unlinked.insert([1])

    def misbehave(*_):
        mishap()

    def lose_changes(change):
        """Publish an event whose link refers to one that the worker never gets."""
        if change.id == 1:
            event = b'{"operationType":"delete"}'
            seq = str(unlinked.last_seq + 1)
            publish_message(unlinked.nats.url, "cs.other.delete.2", event)
            publish_message(unlinked.nats.url, "cs.users.delete.3", event, {"Mnc-Previous": seq})

    if function == "on_lost":
        state = _work_to_the_end(unlinked, lose_changes, on_lost=misbehave)
    else:
        on_give_up = misbehave if function == "on_give_up" else None
        state = _work_to_the_end(unlinked, misbehave, max_attempts=1, on_give_up=on_give_up)
    assert (state.phase, type(state.error), _unhandled(unlinked)) == ("failed", kind, 1)
    assert "the worker a has ended" in caplog.text


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (SystemExit(3), SystemExit),
        (BaseExceptionGroup("", [KeyboardInterrupt()]), KeyboardInterrupt),
    ],
    ids=["plain", "in a group"],
)
def test_a_request_to_exit_ends_the_program_with_a_log_line(error, kind, unlinked, caplog):
    unlinked.insert([1])
    state = WorkerState()

    async def main():
        async with asyncio.timeout(TIMEOUT_S), await nats.connect(unlinked.nats.url) as client:
            await work(client.jetstream(), "cs", "users", "a", lambda _: _raise(error), state=state)

    with pytest.raises(kind):
        run_asyncio(main())
    assert caplog.text.count(f"the worker a has ended: {kind.__name__}") == 1
    assert (state.phase, _unhandled(unlinked)) == ("failed", 1)


def test_a_handlers_own_cancellations_and_coroutines_stay_within_its_call(unlinked):
    """Neither a pending cancellation nor a PermanentError after the timeout reaches the policy."""
    unlinked.insert([1, 2, 3])
    errors = {}

    async def handle(change):
        if change.id == 1:
            asyncio.current_task().cancel()
            raise OSError
        if change.id == 2:
            return _fail_later()
        try:
            return await asyncio.Event().wait()
        finally:
            raise PermanentError

    async def give_up(change, error):
        errors[change.id] = (type(error), change.attempt)

    options = {"timeout_s": 0.05, "max_attempts": 2, "on_give_up": give_up}
    _work_until(lambda: len(errors) == 3, unlinked, handle, **options)
    assert errors == {1: (OSError, 2), 2: (KeyError, 2), 3: (TimeoutError, 2)}


def test_a_change_is_only_handled_when_the_future_that_its_handler_returns_succeeds(unlinked):
    """`return pool.submit(...)` looks complete, and would acknowledge a change that then fails."""
    unlinked.insert([1, 2])
    errors = {}

    async def give_up(change, error):
        errors[change.id] = type(error)

    with ThreadPoolExecutor() as pool:

        async def handle(change):
            if change.id == 1:
                return pool.submit(_raise, OSError())
            return asyncio.get_running_loop().run_in_executor(pool, _raise, KeyError())

        _work_until(lambda: len(errors) == 2, unlinked, handle, max_attempts=1, on_give_up=give_up)
    assert errors == {1: OSError, 2: KeyError}


def test_a_call_that_blocks_the_event_loop_beyond_its_timeout_has_failed(unlinked):
    unlinked.insert([1])

    async def handle(_):
        time.sleep(0.02)  # noqa: ASYNC251

    state = _work_to_the_end(unlinked, handle, timeout_s=0.01, max_attempts=1)
    assert (type(state.error), _unhandled(unlinked)) == (TimeoutError, 1)


def test_cancelling_all_tasks_is_an_interruption_and_gives_up_nothing(unlinked):
    """`asyncio.run` does that to a background worker when the application's main task ends."""
    unlinked.insert(range(8))
    began, state = [], WorkerState()

    async def handle(change):
        began.append(change)
        await asyncio.Event().wait()

    async def main():
        jetstream = (await nats.connect(unlinked.nats.url)).jetstream()
        options = {"concurrency": 8, "max_attempts": 1, "on_give_up": print, "state": state}
        task = asyncio.create_task(work(jetstream, "cs", "users", "a", handle, **options))
        async with asyncio.timeout(TIMEOUT_S):
            while len(began) < 8:
                await asyncio.wait([task], timeout=0.01)
        for other in asyncio.all_tasks() - {asyncio.current_task()}:
            other.cancel()
        await asyncio.wait([task])
        await jetstream._nc.close()

    run_asyncio(main())
    assert (state.phase, state.failures, _unhandled(unlinked)) == ("stopped", 0, 8)


def test_a_failed_batch_is_logged_with_its_causes(unlinked, caplog):
    """The report's type lets `mnc workers skip` recognise the outage behind the group."""
    unlinked.insert([1, 2])
    url = f"http://127.0.0.1:{free_port()}"

    async def handle(batch):
        await handlers.with_task_group(url, batch[0])

    _work_to_the_end(unlinked, handle, batch_size=2, batch_wait_s=1, max_attempts=1)
    (line,) = (line for line in caplog.messages if "a failed batch of 2" in line)
    assert "; caused by ConnectError: " in line
    report = unlinked.ask("CONSUMER.INFO.cs.a")["config"]["metadata"]["mnc.report"]
    assert "=ConnectError " in report


def test_a_change_that_would_expire_during_a_rate_limit_ends_a_worker_without_a_window(unlinked):
    """JetStream would count the expired change as acknowledged, so nobody else would notice."""
    unlinked.limit(max_age=600 * 10**9)
    unlinked.insert([1])
    waits_s = [0.01, 900]
    state = _work_to_the_end(
        unlinked, lambda _: _raise(RateLimitError(retry_after_s=waits_s.pop(0)))
    )
    assert isinstance(state.error, ChangesLostError)
    assert ("expires before its next attempt" in str(state.error), waits_s) == (True, [])


# --- what a function gets ------------------------------------------------------------------------


def test_no_edit_reaches_a_retry_or_another_function(unlinked):
    for number in (1, 2):
        event = b'{"operationType":"insert","fullDocument":{"_id":%d}}' % number
        headers = {"Mnc-Id": str(number), "Nats-Msg-Id": f"event {number}"}
        publish_message(unlinked.nats.url, f"cs.users.insert.{number}", event, headers)
    seen, given_up = set(), []

    def spoil(change):
        seen.add((change.id, change.action, change.change_id, str(change.document)))
        change.document.clear()
        change.message.headers.clear()
        change.key = change.action = "none"

    def handle(batch):
        while batch:
            spoil(batch.pop())
        raise OSError

    def give_up(change, _):
        given_up.append(change.id)
        spoil(change)

    options = {"batch_size": 2, "order_by": spoil, "max_attempts": 2, "on_give_up": give_up}
    _work_until(lambda: len(given_up) == 2, unlinked, handle, **options)
    assert seen == {(n, "upsert", f"event {n}", str({"_id": n})) for n in (1, 2)}


def test_what_workers_and_followers_deliver_can_be_pickled_and_copied(unlinked):
    unlinked.insert([1])
    delivered = []

    async def handle(change):
        await change.message.in_progress()  # the original still has its connection
        delivered.append(change)

    async def read():
        async with await nats.connect(unlinked.nats.url) as client:
            async with aclosing(changes(client.jetstream(), "cs", "users")) as batches:
                delivered.extend((await anext(batches))[0])
            async with aclosing(follow(client.jetstream(), "cs", "cs.users.>")) as batches:
                return (await anext(batches))[0][0]

    _work_until(lambda: delivered, unlinked, handle)
    message = run_asyncio(read())
    assert copy.deepcopy(message).data == message.data
    assert len(delivered) == 2
    for change in delivered:
        assert pickle.loads(pickle.dumps(change)).to_json() == change.to_json()  # noqa: S301
        assert copy.deepcopy(change).document == {"_id": 1}
        assert dataclasses.asdict(change)["key"] == "1"


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
def test_each_call_starts_in_the_context_of_the_workers_caller(is_async, unlinked):
    """Otherwise, a log line or a query would carry the tenant or the customer of another call."""
    unlinked.insert(range(4))
    tenant, seen = ContextVar("tenant"), []

    def note(*_):
        seen.append(tenant.get(None))
        tenant.set("another")

    def handle(_):
        note()
        raise PermanentError

    async def handle_asynchronously(change):
        handle(change)

    async def main():
        tenant.set("acme")
        handler = handle_asynchronously if is_async else handle
        async with _working(unlinked, handler, window=9, order_by=note, on_give_up=note) as worker:
            await worker.until(lambda: len(seen) >= 12)

    run_asyncio(main())
    assert set(seen) == {"acme"}


def test_an_abandoned_thread_ends_with_its_call_and_frees_its_connection(unlinked, monkeypatch):
    """Like Django's, this connection belongs to its thread and is part of a reference cycle."""
    monkeypatch.setattr("mnc_client.worker.calls._SWEEP_S", 0.01)
    unlinked.insert([1])
    local, released, closed = threading.local(), threading.Event(), threading.Event()

    class Connection:
        def __del__(self):
            closed.set()

    def handle(_):
        local.connection = Connection()
        local.connection.cycle = local.connection
        released.wait()

    async def give_up(*_):
        released.set()

    options = {"timeout_s": 0.05, "max_attempts": 1, "on_give_up": give_up}
    gc.disable()  # an idle worker allocates too little for a full collection
    try:
        _work_until(closed.is_set, unlinked, handle, **options)
    finally:
        gc.enable()
    assert _unhandled(unlinked) == 0


def test_consecutive_calls_share_a_thread_that_ends_with_the_worker(unlinked):
    unlinked.insert([1, 2, 3])
    threads = []
    _work_until(lambda: threads[2:], unlinked, lambda _: threads.append(threading.current_thread()))
    (thread,) = set(threads)
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
