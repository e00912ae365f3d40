"""SIGHUP ends a process whose terminal was closed; one without a terminal reads its file again."""

import os
import signal

import pytest
import trio
from trio_util import AsyncValue

from mnc.cli import signals


@pytest.mark.parametrize(
    ("has_terminal", "has_file", "ends"),
    [(False, True, False), (True, True, True), (False, False, True)],
)
async def test_a_hangup(monkeypatch, has_terminal, has_file, ends):
    """A closed terminal must leave no connector behind."""
    monkeypatch.setattr(signals, "_has_terminal", lambda: has_terminal)
    shutdown, hangups = trio.Event(), AsyncValue(0)
    async with trio.open_nursery() as nursery:
        scope = nursery.cancel_scope
        nursery.start_soon(
            signals.shut_down_on_signals, shutdown, scope, hangups if has_file else None
        )
        await trio.testing.wait_all_tasks_blocked()
        os.kill(os.getpid(), signal.SIGHUP)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert shutdown.is_set() == ends
        assert hangups.value == (0 if ends else 1)
        scope.cancel()
