"""Read what a handler's error says about its cause. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Final

from ..errors import PermanentError, RateLimitError

_CONNECTION_PROBLEM: Final = re.compile("(?i:connect)|gaierror|URLError")
"""The names of Python's errors by which `mnc workers skip` recognises an outage."""
_MAX_DESCRIBED: Final = 10


def is_permanent(error: BaseException) -> bool:
    return any(isinstance(member, PermanentError) for member in members(error))


def requested_wait_s(error: BaseException) -> float | None:
    """Return the time of a rate limit, 0 if it has no usable time, or None for another error."""
    limits = (member for member in members(error) if isinstance(member, RateLimitError))
    return max(map(_wait_s, limits), default=None)


def type_of(error: BaseException) -> str:
    """Return the type for the report, in which a group or a wrapper would hide an outage."""
    names = (type(cause).__name__ for cause in _with_causes(error))
    connection_problems = filter(_CONNECTION_PROBLEM.search, names)
    first_member = next(members(error))
    return next(connection_problems, type(first_member).__name__)


def describe(error: BaseException) -> str:
    """Return the types and messages of an error, its members and its causes, for the log.

    `repr` would omit the causes, and may show other properties, such as a request's headers.
    """
    return "; caused by ".join(map(_summary, _with_causes(error)[:_MAX_DESCRIBED]))


def members(error: BaseException) -> Iterator[BaseException]:
    """Unpack groups, in which a handler with a TaskGroup raises the errors of its tasks."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from members(member)
    else:
        yield error


def _with_causes(error: BaseException) -> list[BaseException]:
    """Return the errors that a traceback would show, the outermost first."""
    found: dict[int, BaseException] = {}  # by identity, because causes can form a cycle
    pending: list[BaseException | None] = [error]
    while pending:
        cause = pending.pop()
        if cause is None or id(cause) in found:
            continue
        found[id(cause)] = cause
        earlier = cause.__cause__ if cause.__suppress_context__ else cause.__context__
        pending.append(earlier)
        if isinstance(cause, BaseExceptionGroup):
            pending += reversed(cause.exceptions)
    return [*found.values()]


def _summary(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception:  # noqa: BLE001 - `__str__` is the user's code
        return type(error).__name__


def _wait_s(limit: RateLimitError) -> float:
    try:
        wait_s = float(limit.retry_after_s or 0)
    except OverflowError:  # an integer beyond a float's range
        return math.inf
    except (TypeError, ValueError):
        return 0
    return 0 if math.isnan(wait_s) else max(wait_s, 0)
