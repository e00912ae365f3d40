"""Read what a handler's error says about its cause. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ..errors import PermanentError, RateLimitError


def is_permanent(error: BaseException) -> bool:
    return any(isinstance(it, PermanentError) for it in _members(error))


def requested_wait_s(error: BaseException) -> float | None:
    """Return the time of a rate limit, 0 if it has no usable time, or None for another error."""
    limits = (it for it in _members(error) if isinstance(it, RateLimitError))
    return max(map(_wait_s, limits), default=None)


def _members(error: BaseException) -> Iterator[BaseException]:
    """Unpack groups, in which a handler with a TaskGroup raises the errors of its tasks."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _members(each)
    else:
        yield error


def _wait_s(limit: RateLimitError) -> float:
    try:
        wait_s = float(limit.retry_after_s or 0)
    except OverflowError:  # an integer beyond a float's range
        return math.inf
    except (TypeError, ValueError):
        return 0
    return 0 if math.isnan(wait_s) else max(wait_s, 0)
