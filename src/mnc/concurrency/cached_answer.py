"""Share the result of an expensive query among concurrent callers, and cache it briefly."""

import math
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

_Result = TypeVar("_Result")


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
