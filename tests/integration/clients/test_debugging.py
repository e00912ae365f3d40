"""An event from production can be found with `mnc tail`, and fed to a handler in a test."""

import os
import pty
import re
from contextlib import suppress

from mnc_client import restore_change
from tests.support.forked import ForkedProcess
from tests.support.waiting import wait_until


def _on_terminal(deployment, *command):
    screen, terminal = pty.openpty()
    env = {"PATH": os.environ["PATH"], "NO_COLOR": "1", **deployment.settings}
    process, shown = ForkedProcess(command, env=env, output=terminal, errors=terminal), b""
    try:
        assert process.wait(60) == 0
    finally:
        process.kill()
        os.close(terminal)
    os.set_blocking(screen, False)
    with suppress(OSError):  # the end of a terminal's output
        while chunk := os.read(screen, 4096):
            shown += chunk
    os.close(screen)
    return re.sub(r"\x1b\[[0-9;]*m", "", shown.decode())


def test_tail_shows_a_large_updates_sequence_and_fields_and_its_line_restores_the_change(deploy):
    deployment = deploy(collections=["users"])
    connector, users = deployment.start_ready(), deployment.db.users
    document = {"_id": 1, "text": "x" * 1_200_000, "role": "admin", "count": 2**60 + 1}
    users.insert_one(document)
    users.update_one({"_id": 1}, {"$set": {"role": "guest"}})
    wait_until(lambda: connector.counted("events_published") == 2, what="the events")
    tail = "tail", "--from", "start", "--until-now", "--id", "1"

    change = restore_change(deployment.run(*tail, "--json").stdout.splitlines()[-1])
    assert (change.action, change.id, change.updated_fields) == ("upsert", 1, {"role": "guest"})
    assert change.bson_document == document | {"role": "guest"}
    assert f"seq {change.sequence}  role" in _on_terminal(deployment, *tail)
