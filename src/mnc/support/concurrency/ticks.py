"""Let periodic jobs wake the process together.

Most of an idle process's CPU goes into waking up with cold caches, and a dozen jobs with timers of
their own would each pay for that. Trio's clock has a random offset, so instances don't wake at the
same time.
"""

import trio


def next_tick(interval_s: float) -> float:
    """Return the whole second on trio's clock that is nearest to `interval_s` from now.

    A shorter interval ends at one of its own multiples instead. `interval_s` must be positive.
    """
    tick_s = min(interval_s, 1.0)
    return round((trio.current_time() + interval_s) / tick_s) * tick_s


async def sleep_to_tick(interval_s: float) -> None:
    """Sleep for `interval_s`, give or take half a second; see `next_tick`."""
    await trio.sleep_until(next_tick(interval_s))
