"""Helpers that run `mnc check` and read its findings."""

import io
import json
import os
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass

import pytest
from tests.support.guarded import SECRET
from tests.support.jetstream import ask_jetstream
from tests.support.logs import unchanged_logging
from tests.support.two_streams import first_stream

from mnc.commands.cli import run


@pytest.fixture
def settings(mongod, nats_server, database):
    """Return settings for the shared servers, a fresh database, and a nonexistent stream."""
    return {
        "MONGO_URI": mongod.database_uri(database),
        "NATS_SERVER_URL": nats_server.url,
        "NATS_STREAM_NAME": database,
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Checked:
    code: int
    stdout: str
    stderr: str

    def level(self, area, check):
        return str(self._finding(area, check)["level"])

    def text(self, area, check):
        finding = self._finding(area, check)
        return f"{finding['found']}; {finding['remedy']}"

    def _finding(self, area, check):
        findings = json.loads(self.stdout)["findings"]
        found = [f for f in findings if (f["area"], f["check"]) == (area, check)]
        # Of two streams, a test examines the second.
        found = [f for f in found if not f["found"].startswith(f"stream {first_stream('')}")]
        assert len(found) == 1, f"{len(found)} findings about {area}, {check}: {self.stdout}"
        return found[0]


def run_check(settings, *args):
    """Run `mnc check` in-process for speed, and assert that it prints no traceback or secret."""
    environ = {
        "RAFT_CLUSTER_SIZE": "1",
        "MONGO_WATCH_COLLECTIONS": "users",
        **settings,
    }
    stdout, stderr = io.StringIO(), io.StringIO()
    with (
        pytest.MonkeyPatch.context() as patch,
        unchanged_logging(),
        redirect_stdout(stdout),
        redirect_stderr(stderr),
    ):
        patch.setattr(os, "environ", environ)
        code = run(["check", *args])
    checked = Checked(code=code, stdout=stdout.getvalue(), stderr=stderr.getvalue())
    assert "Traceback" not in checked.stderr
    assert SECRET not in checked.stdout + checked.stderr
    return checked


def create_stream(url, stream, **config):
    """Create a stream as an operator would, and return JetStream's response."""
    made = ask_jetstream(url, f"STREAM.CREATE.{stream}", {"name": stream, **config})
    assert "error" not in made, made
    return made
