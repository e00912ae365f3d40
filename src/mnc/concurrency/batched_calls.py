"""Coalesce concurrent requests to a server into one command."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Generic, TypeVar

import trio

from mnc.errors import MncError

_MAX_BATCH = 500
"""The most calls in a command. Thousands of writes would always miss its deadline."""
_Argument = TypeVar("_Argument")
_Result = TypeVar("_Result")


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
