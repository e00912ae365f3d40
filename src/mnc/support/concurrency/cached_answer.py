"""Share the result of an expensive query among concurrent callers, and cache it briefly."""

import math
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

_Result = TypeVar("_Result")


class CachedAnswer(Generic[_Result]):
    """Runs one query at a time, and gives its result to every caller that was waiting.

    This keeps many browsers or probes from multiplying the load on the servers.
    """

    def __init__(self, ask: Callable[[], Awaitable[_Result]], *, reuse_s: float = 1.0) -> None:
        """Cache a result for `reuse_s`. With 0, only callers that were already waiting share it."""
        self._ask = ask
        self._reuse_s = reuse_s
        self._lock = trio.Lock()
        self._answers: list[_Result] = []
        """The cached result, if any. A list, because None can be a result."""
        self._answered_at = -math.inf

    async def get(self) -> _Result:
        """Return the cached result, or run the query.

        Cancellation: the next waiting caller runs the query again.
        """
        asked_at = trio.current_time()
        async with self._lock:
            if not self._answers or asked_at - self._answered_at > self._reuse_s:
                self._answers = [await self._ask()]
                self._answered_at = trio.current_time()
            (answer,) = self._answers
            if not (self._reuse_s or self._lock.statistics().tasks_waiting):
                self._answers.clear()  # nobody will reuse the result, which may be megabytes
            return answer
