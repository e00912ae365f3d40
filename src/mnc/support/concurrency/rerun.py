"""Restart a task whenever the value that it depends on changes."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from trio_util import AsyncValue, run_and_cancelling

_Result = TypeVar("_Result")


async def run_with_each(
    value: AsyncValue[_Result], run: Callable[[_Result], Awaitable[None]]
) -> None:
    """Run `run` with the current value, and cancel and restart it whenever the value changes."""
    while True:
        current = value.value
        async with run_and_cancelling(run, current):
            await value.wait_value(lambda new: new is not current)  # noqa: B023 - awaited here
