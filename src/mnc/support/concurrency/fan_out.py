"""Process thousands of items without stalling the event loop or overloading a server."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from typing import Final, TypeVar

import trio

from mnc.errors import MncError

_ITEMS_PER_TURN = 20
"""How many items `in_turns` yields before it lets other tasks run.

Starting a collection takes 0.1 ms, so this blocks the event loop for about 2 ms at a time, even if
there are thousands.
"""

QUICK_ITEMS: Final = 500
"""The `per_turn` for items that take a few microseconds, which is much less than a turn."""

_AT_ONCE: Final = 64
"""The default concurrency: enough for `BatchedCalls` to coalesce requests, but low enough that
large replies fit in memory and requests don't time out on a busy machine."""

_Item = TypeVar("_Item")


async def in_turns(
    items: Iterable[_Item], *, per_turn: int = _ITEMS_PER_TURN
) -> AsyncIterator[_Item]:
    """Yield `items`, and let other tasks run after every few of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % per_turn == 0:
            await trio.lowlevel.checkpoint()


async def for_each(
    items: Collection[_Item], do: Callable[[_Item], Awaitable[object]], *, at_once: int = _AT_ONCE
) -> None:
    """Call `do` for each item, with at most `at_once` calls running concurrently.

    After an MncError, no further calls start. The first error is raised once the running calls have
    finished.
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
