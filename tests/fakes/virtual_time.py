"""Virtual time: a test's hours pass in an instant, and a test that hangs fails at once."""

import random
from functools import wraps
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import trio
from trio._core import _run  # to seed it: there is no public way
from trio.testing import MockClock

from mnc.nats.read import oldest_event

BEGIN_S = 1_700_000_000
"""The Unix time at which virtual time begins."""

_TIMEOUT_S = 86_400
"""In virtual time; reached when nothing else is left to wait for."""


def unix_time():
    """Return the virtual time as the fake servers' clocks show it."""
    return BEGIN_S + trio.current_time()


async def _run_inline(function, *args, **_):
    await trio.lowlevel.checkpoint()
    return function(*args)


def run_in_virtual_time(function, *args, **kwargs):
    """Run `function` with a clock that jumps to the next deadline whenever every task waits.

    Tasks that can run at the same time do so in an order that is random, and always the same.
    A `random.Random()` without a seed repeats too, so the jitter of every backoff does.
    `trio.to_thread` uses no thread: the clock would run on for as long as the thread takes.
    """
    _run._r.seed(0)
    in_order = patch.object(_run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)  # not by memory address
    seeds, seed = count(), random.Random.seed

    def seed_repeatably(generator, given=None):
        seed(generator, next(seeds) if given is None else given)

    async def bounded():
        with trio.fail_after(_TIMEOUT_S):
            return await function(*args, **kwargs)

    with (
        in_order,
        patch.object(random.Random, "seed", seed_repeatably),
        patch.object(trio.to_thread, "run_sync", _run_inline),
        # This module compares the process's clock with the times in resume tokens.
        patch.object(oldest_event, "time", SimpleNamespace(time=unix_time)),
    ):
        return trio.run(bounded, clock=MockClock(autojump_threshold=0))


def virtual_time(test):
    @wraps(test)
    def run(*args, **kwargs):
        run_in_virtual_time(test, *args, **kwargs)

    return run
