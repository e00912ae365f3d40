"""Run tasks: in turns, side by side, in common commands, in threads, or again after a failure."""

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Generic, TypeVar, assert_never

import structlog
import trio
from trio_util import AsyncValue, run_and_cancelling

from mnc.errors import MncError, PositionLostError, Recovery, isolated

_ITEMS_PER_TURN = 20
"""Starting a collection takes a tenth of a millisecond, and there may be thousands."""

_AT_ONCE: Final = 64
"""Enough to share commands (`BatchedCalls`), and few enough for large answers. Many more would time
out on a busy machine."""

_MAX_BATCH = 500
"""The most calls in a command. Thousands of writes would always miss its deadline."""

_Item = TypeVar("_Item")
_Argument = TypeVar("_Argument")
_Result = TypeVar("_Result")


async def in_turns(items: Iterable[_Item]) -> AsyncIterator[_Item]:
    """Yield `items`, and let other tasks run after every few of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _ITEMS_PER_TURN == 0:
            await trio.lowlevel.checkpoint()


async def for_each(
    items: Collection[_Item], do: Callable[[_Item], Awaitable[object]], *, at_once: int = _AT_ONCE
) -> None:
    """Call `do` with each item, `at_once` at the same time.

    After an MncError it begins with no other item, and raises the first error when the calls in
    progress have ended.
    """
    remaining = iter(items)
    errors: list[MncError] = []

    async def do_next() -> None:
        for item in remaining:
            try:
                await do(item)
            except MncError as error:
                errors.append(error)
            if errors:
                break

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(items), at_once)):
            nursery.start_soon(do_next)
    if errors:
        raise errors[0]


class BatchedCalls(Generic[_Argument, _Result]):
    """Send the arguments of several callers in one command.

    A command costs both sides about a third of a millisecond, however little it asks for, and
    thousands of collections that start together need the same few commands. So one command is sent
    at a time, and the calls that come meanwhile share the next one.

    Invariants: one command is in progress at a time, and it began after each of its calls. While
    calls wait, one of them is the sender.
    """

    def __init__(self, send: Callable[[Sequence[_Argument]], Awaitable[Sequence[_Result]]]) -> None:
        """`send` returns a result for each argument, in the same order."""
        self._send = send
        self._sender: _Call[_Argument, _Result] | None = None
        self._waiting: dict[_Call[_Argument, _Result], None] = {}
        """All calls without a result, the oldest first."""

    async def __call__(self, argument: _Argument) -> _Result:
        """Return the result for `argument`. Raises the error of its command.

        After an unexpected error, each call gets a command of its own.

        Cancellation: the command may still take effect, and the other calls repeat it.
        """
        call = _Call[_Argument, _Result](argument)
        self._waiting[call] = None
        self._sender = self._sender or call
        try:
            # Not a lock, which would wake one call in each turn of the event loop.
            if self._sender is not call:
                await call.woken.wait()
            if self._sender is call:
                await trio.lowlevel.checkpoint()  # for those that come at the same time
                while call in self._waiting:
                    await self._send_oldest()
        finally:
            self._waiting.pop(call, None)
            if self._sender is call:
                self._sender = next(iter(self._waiting), None)
                if self._sender is not None:
                    self._sender.woken.set()
        if call.error is not None:
            raise call.error
        (result,) = call.results
        return result

    async def _send_oldest(self) -> None:
        """Send one command for the calls that have waited longest."""
        oldest = next(iter(self._waiting))
        calls = list(islice(self._waiting, 1 if oldest.is_alone else _MAX_BATCH))
        try:
            results = await self._send([call.argument for call in calls])
        except MncError as error:
            for call in calls:
                call.error = error
        except Exception:  # unforeseen, so perhaps one argument has caused it
            if len(calls) == 1:
                raise
            for call in calls:
                call.is_alone = True
            return
        else:
            for call, result in zip(calls, results, strict=True):
                call.results = (result,)
        for call in calls:
            self._waiting.pop(call, None)
            call.woken.set()


@dataclass(slots=True, eq=False)
class _Call(Generic[_Argument, _Result]):
    argument: _Argument
    results: Sequence[_Result] = ()
    """The result, once there is one."""
    error: MncError | None = None
    is_alone: bool = False
    """Whether it gets a command of its own, because an argument has made a common one fail."""
    woken: trio.Event = field(default_factory=trio.Event)
    """Set when there is a result, or when the call has to send the next command."""


_INLINE_BYTES = 32 * 1024
"""Up to this size, events are encoded on the event loop, which takes about a millisecond.

A thread would add a third of a millisecond, which is much for a single event.
"""


async def run_encoding(encode: Callable[[], _Result], *, size_bytes: int) -> _Result:
    """Call `encode`, which encodes `size_bytes`, where that delays others least."""
    if size_bytes <= _INLINE_BYTES:
        return encode()
    # With a limiter of its own, it never waits for other threads.
    return await trio.to_thread.run_sync(encode, limiter=trio.CapacityLimiter(1))


class CachedAnswer(Generic[_Result]):
    """An answer for all who ask while it is found out, in case many people or probes do."""

    def __init__(self, ask: Callable[[], Awaitable[_Result]], *, reuse_s: float = 1.0) -> None:
        """Use an answer again for `reuse_s`; with 0, only for those who wait for it."""
        self._ask = ask
        self._reuse_s = reuse_s
        self._lock = trio.Lock()
        self._answers: list[_Result] = []
        """The last one."""
        self._answered_at = -math.inf

    async def get(self) -> _Result:
        """Return the answer.

        Cancellation: the next waiting caller asks again.
        """
        asked_at = trio.current_time()
        async with self._lock:
            if not self._answers or asked_at - self._answered_at > self._reuse_s:
                self._answers = [await self._ask()]
                self._answered_at = trio.current_time()
            (answer,) = self._answers
            if not (self._reuse_s or self._lock.statistics().tasks_waiting):
                self._answers.clear()  # it may have megabytes
            return answer


async def run_with_each(
    value: AsyncValue[_Result], run: Callable[[_Result], Awaitable[None]]
) -> None:
    """Run `run` with the value. Cancel it when the value changes, and run it with the new one."""
    while True:
        current = value.value
        async with run_and_cancelling(run, current):
            await value.wait_value(lambda new: new is not current)  # noqa: B023 - awaited here


# --- after a failure -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Delays that double from `first_s` up to `max_s`.

    Each is shortened by up to half at random, so that many lanes or instances don't retry at once.
    This is all that mnc would use of a retry library, because its loops do other work in between.
    """

    first_s: float
    max_s: float

    def delay_s(self, attempt: int, rng: random.Random) -> float:
        """Return the delay before an attempt, counted from 1."""
        return self.longest_s(attempt) * rng.uniform(0.5, 1.0)

    def longest_s(self, attempt: int) -> float:
        """Return the longest possible delay before an attempt."""
        # Without the bound, the float would overflow at about the thousandth attempt.
        return min(self.max_s, self.first_s * 2.0 ** min(attempt - 1, 64))


RESTART: Final = Backoff(first_s=0.1, max_s=30.0)


def count_failures(error: MncError, *, previous: int, ran_s: float) -> int:
    """Return how many failures came in a row, including this one.

    `previous` is the last result for an error with the same recovery. The row ends once a lane has
    run for a minute, or ten times as long as its last delay, so that a lane with unrelated faults
    waits for a tenth of the time at most. An unexpected error is rarely unrelated to the last one.
    """
    healthy_after_s = 60.0
    if error.recovery is not Recovery.UNKNOWN:
        delay_s = _backoff_of(error).longest_s(previous)
        healthy_after_s = min(healthy_after_s, 10 * delay_s)
    return 1 if ran_s >= healthy_after_s else previous + 1


def restart_delay_s(
    error: MncError, *, attempt: int, rng: random.Random, lost_history: str = "stop"
) -> float | None:
    """Return the seconds until the next start, or None if the lane stays stopped.

    Unless `lost_history` is "stop", the next start replaces a lost position.
    """
    match error.recovery:
        case Recovery.RETRY | Recovery.RECONNECT | Recovery.UNKNOWN:
            return _backoff_of(error).delay_s(attempt, rng)
        case Recovery.WAIT:
            return RESTART.max_s * rng.uniform(0.5, 1.0)
        case Recovery.STOP if lost_history == "stop" or not isinstance(error, PositionLostError):
            return None
        case Recovery.STOP:
            return RESTART.delay_s(attempt, rng)
        case _:
            assert_never(error.recovery)


def _backoff_of(error: MncError) -> Backoff:
    if error.backoff_s:  # the server is overloaded
        return Backoff(first_s=error.backoff_s, max_s=10.0)  # as in MongoDB's drivers
    if error.recovery is Recovery.RECONNECT:
        return Backoff(first_s=0.1, max_s=2.0)  # attempts to reconnect cost little
    return RESTART


async def keep_running(run: Callable[[], Awaitable[None]]) -> None:
    """Run a task until it returns. If it fails, log each error once, and start it again."""
    rng = random.Random()  # noqa: S311 - jitter, no secret
    attempt, logged = 0, ""
    while True:
        began_at = trio.current_time()
        with isolated() as outcome:
            await run()
        error = outcome.error
        if error is None:
            return
        if str(error) != logged:
            logged = str(error)
            structlog.get_logger().error("service.task_failed", **error.fields)
        ran_s = trio.current_time() - began_at
        attempt = count_failures(error, previous=attempt, ran_s=ran_s)
        await trio.sleep(RESTART.delay_s(attempt, rng))
