"""SIGHUP either shuts the process down or makes it reload its configuration file."""

import os
import signal

import pytest
import trio
from trio_util import AsyncValue

from mnc.commands.cli import signals


@pytest.mark.parametrize(
    ("has_terminal", "has_file", "ends"),
    [(False, True, False), (True, True, True), (False, False, True)],
)
async def test_sighup_requests_a_reload_only_with_a_config_file_and_no_terminal(
    monkeypatch, has_terminal, has_file, ends
):
    """In all other cases SIGHUP shuts mnc down, so closing a terminal leaves no process behind."""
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
