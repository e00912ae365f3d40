"""Coalesce concurrent requests to a server into one command."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Generic, TypeVar

import trio

from mnc.errors import MncError

_MAX_BATCH = 500
"""The maximum number of calls per command. A command with thousands of writes would time out."""
_Argument = TypeVar("_Argument")
_Result = TypeVar("_Result")


class BatchedCalls(Generic[_Argument, _Result]):
    """Coalesces the calls of concurrent tasks into one command to a server.

    A command costs the client and the server about a third of a millisecond, however little it asks
    for, and thousands of collections that start together need the same few commands. So only one
    command is in flight at a time, and the calls that arrive meanwhile share the next command.

    There is no background task: one of the waiting callers, the *sender*, sends commands until its
    own call has a result, and then hands that role to the oldest waiting call. A command always
    starts after each of its calls was made, so no caller gets a result that predates its call.
    """

    def __init__(self, send: Callable[[Sequence[_Argument]], Awaitable[Sequence[_Result]]]) -> None:
        """`send` returns a result for each argument, in the same order."""
        self._send = send
        self._sender: _Call[_Argument, _Result] | None = None
        self._waiting: dict[_Call[_Argument, _Result], None] = {}
        """All calls without a result, the oldest first."""

    async def __call__(self, argument: _Argument) -> _Result:
        """Return the result for `argument`.

        If a shared command raises MncError, all of its calls raise that error. After any other
        exception, each call is retried alone, so that only the call with the bad argument fails.

        Cancellation: the command may still take effect. If the sender is cancelled, the next sender
        repeats the command for the other calls.
        """
        call = _Call[_Argument, _Result](argument)
        self._waiting[call] = None
        self._sender = self._sender or call
        try:
            # An event per call: a lock would wake only one caller per turn of the event loop, which
            # is slow for large batches.
            if self._sender is not call:
                await call.woken.wait()
            if self._sender is call:
                await trio.lowlevel.checkpoint()  # let concurrent callers join the command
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
        except Exception:  # unexpected, so a single argument may be the cause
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
    """Empty until the call succeeds, and then its one result, which may be None."""
    error: MncError | None = None
    is_alone: bool = False
    """Whether the call is retried alone, because a shared command failed unexpectedly."""
    woken: trio.Event = field(default_factory=trio.Event)
    """Set when there is a result, or when the call has to send the next command."""
