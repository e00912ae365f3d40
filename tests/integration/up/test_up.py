"""`mnc up` as a user runs it: servers, connector, samples and view in one process."""

import os
import pty
import re
import signal
import sys
from contextlib import closing, contextmanager, suppress

import pytest
from pymongo import MongoClient
from tests.support.forked import ForkedProcess, PipedProcess, run_mnc
from tests.support.http_client import HTTP
from tests.support.jetstream import count_events
from tests.support.servers import has_ended
from tests.support.waiting import wait_until

from mnc.commands.embedded.programs import CURRENT, install
from mnc.commands.embedded.servers import start_mongod

_TIMEOUT_S = 60
_SOON_S = 20
_HIDE_CURSOR, _SHOW_CURSOR = b"\x1b[?25l", b"\x1b[?25h"
_ENVIRON = {"PATH": os.environ["PATH"]}

_EVERYTHING = {
    (collection, operation)
    for collection in ("users", "movies")
    for operation in ("insert", "update", "replace", "delete")
}

pytestmark = [
    pytest.mark.nats,
    pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc"),
]


@pytest.fixture(scope="module", autouse=True)
def _installed():
    """Install MongoDB first, because that may take longer than a test waits."""
    install()


def _command(data_dir, *arguments):
    """Return the arguments of `mnc` for free ports, unless `arguments` name others."""
    ports = ("--mongo-port", "0", "--nats-port", "0", "--http-port", "0")
    return ["up", "--data-dir", str(data_dir), *ports, *arguments]


class _Up:
    """One run of `mnc up` that watches `users` and writes to a file."""

    def __init__(self, data_dir, log_dir, path):
        self._out, self._err = log_dir / "up.out", log_dir / "up.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self.process = ForkedProcess(
                _command(data_dir, "--collections", "users"),
                env={"PATH": str(path)},
                output=out.fileno(),
                errors=err.fileno(),
            )

    @property
    def errors(self):
        return self._err.read_text()

    def rows(self):
        assert self.process.poll() is None, self.errors
        return [re.split(r"\s+", it) for it in self._out.read_text().split("\n")[:-1]]

    def place(self, name):
        """Return one of the addresses that `mnc up` prints at startup."""
        return wait_until(
            lambda: next((row[1].strip(",") for row in self.rows() if row[0] == name), ""),
            timeout_s=_TIMEOUT_S,
            what=f"the address of {name}",
        )

    def insert(self, document_id):
        """Insert a user, and return the ids of all events that are shown by then."""
        ready = self.place("HTTP") + "readyz"
        wait_until(lambda: HTTP.get(ready).is_success, timeout_s=_TIMEOUT_S, what="readiness")
        with MongoClient(self.place("MongoDB")) as client:
            client.get_default_database()["users"].insert_one({"_id": document_id})
        return wait_until(self.inserted, timeout_s=_TIMEOUT_S, what="an event")

    def inserted(self):
        return [row[3] for row in self.rows() if row[1:3] == ["users", "insert"]]

    def servers(self):
        task = f"/proc/{self.process.pid}/task/{self.process.pid}/children"
        with open(task) as children:  # noqa: PTH123
            return [int(pid) for pid in children.read().split()]


@contextmanager
def _up(data_dir, *, log_dir, path=_ENVIRON["PATH"]):
    """Run `mnc up`; it is killed at the end, and its servers with it."""
    run = _Up(data_dir, log_dir, path)
    try:
        yield run
    finally:
        run.process.kill()
        run.process.wait()


def test_the_demo_prints_every_operation_and_exits_when_its_output_is_closed(tmp_path):
    """A pipeline such as `mnc up --demo | head` must exit with code 0."""
    seen = set()
    with closing(PipedProcess(*_command(tmp_path / "data", "--demo"), env=_ENVIRON)) as run:
        for line in run.stdout:
            seen.add(tuple(line.split("\t")[1:3]))
            if seen >= _EVERYTHING:
                break
        run.stdout.close()
        assert run.wait(_TIMEOUT_S) == 0
        assert run.stderr.read() == f"mnc: stopped; the data stays in {tmp_path / 'data'}\n"


@pytest.mark.sample
def test_up_resumes_without_duplicates_after_it_was_killed(tmp_path):
    """SIGKILL also stops the embedded servers, and the next run shows only new events."""
    with _up(tmp_path / "data", log_dir=tmp_path) as first:
        assert first.insert(1) == ["1"]
        servers = first.servers()
        assert len(servers) == 2
        first.process.kill()
        wait_until(lambda: all(map(has_ended, servers)), timeout_s=_SOON_S, what="their end")
    with _up(tmp_path / "data", log_dir=tmp_path) as second:
        assert second.insert(2) == ["2"]
        assert count_events(second.place("NATS"), "cs") == 2


def test_up_upgrades_a_data_folder_from_mongodb_6(tmp_path):
    """An earlier mnc version embedded MongoDB 6. No change is lost or duplicated by the upgrade."""
    data, old = tmp_path / "data", install("6.0") / "bin"
    install("7.0")
    with _up(data, log_dir=tmp_path, path=old) as first:
        assert first.insert(1) == ["1"]
    between = start_mongod(data / "mongod", program=old / "mongod")
    with MongoClient(between.uri) as client:
        client["mnc"]["users"].insert_one({"_id": 2})
    between.stop()
    with _up(data, log_dir=tmp_path, path="") as second:
        second.insert(3)
        wait_until(
            lambda: second.inserted() == ["2", "3"], timeout_s=_SOON_S, what="each event, once"
        )
        assert f"from MongoDB 6.0 to {CURRENT};" in second.errors
        with MongoClient(second.place("MongoDB")) as client:
            assert client["mnc"]["users"].distinct("_id") == [1, 2, 3]
        assert count_events(second.place("NATS"), "cs") == 3


def test_up_validates_collection_settings_and_reports_the_settings_it_ignores(tmp_path):
    """An invalid NATS_SUBJECT is rejected, and NATS_NOTICES is reported as ignored."""
    settings = {"NATS_SUBJECT": "users", "NATS_NOTICES": "true"}
    (file := tmp_path / "mnc.toml").write_text('mongo_uri = "${SHOP_URI}"')
    refused = run_mnc(*_command(tmp_path / "data", "--config", str(file)), env=_ENVIRON | settings)
    assert "up ignores NATS_NOTICES, mongo_uri;" in refused.stderr
    assert refused.returncode == 2
    assert "NATS_SUBJECT: " in refused.stderr


def test_up_rejects_a_folder_or_port_in_use_and_exits_if_a_server_dies(tmp_path):
    """When mongod is killed, `mnc up` reports it, stops NATS and exits with code 1."""
    with _up(tmp_path / "data", log_dir=tmp_path) as run:
        port = run.place("HTTP").partition("127.0.0.1:")[2].partition("/")[0]
        refused = run_mnc(*_command(tmp_path / "data"), env={})
        assert refused.returncode == 1
        assert f"process {run.process.pid}" in refused.stderr
        assert len(refused.stderr.splitlines()) == 1
        refused = run_mnc(*_command(tmp_path / "other", "--mongo-port", port), env={})
        assert refused.returncode == 2
        assert f"--mongo-port: another process uses port {port}" in refused.stderr

        servers = run.servers()
        os.kill(servers[0], signal.SIGKILL)
        assert run.process.wait(_TIMEOUT_S) == 1
        assert "mongod exited" in run.errors
        assert "Traceback" not in run.errors
        assert all(map(has_ended, servers))


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--collections", "users,users"], "2 times"),
        (["--collections", ""], "empty"),
        (["--demo", "--collections", "orders"], "needs one of them"),
        (["--http-port", "99999"], "99999"),
    ],
)
def test_invalid_arguments_are_rejected_before_the_data_folder_is_created(
    tmp_path, arguments, problem
):
    refused = run_mnc(*_command(tmp_path / "data", *arguments), env={})
    assert refused.returncode == 2
    assert problem in refused.stderr
    assert not (tmp_path / "data").exists()


class _Terminal:
    """A terminal that `mnc up --demo` runs on, and what was drawn on it."""

    def __init__(self, data_dir):
        self.drawn = b""
        self._controller, terminal = pty.openpty()
        self.process = ForkedProcess(
            _command(data_dir, "--demo"),
            env={**_ENVIRON, "TERM": "xterm-256color"},
            output=terminal,
            errors=terminal,
        )
        os.close(terminal)

    def read_until(self, text):
        while text not in self.drawn:
            self.drawn += os.read(self._controller, 65536)

    def read_to_end(self):
        """Read until all writers have closed the terminal, which Linux signals with an error."""
        with suppress(OSError):
            while True:
                self.drawn += os.read(self._controller, 65536)

    def hang_up(self):
        """Close the terminal. Idempotent."""
        if self._controller >= 0:
            os.close(self._controller)
        self._controller = -1


@pytest.fixture
def terminal(tmp_path):
    """Run `mnc up --demo` on a terminal; it is killed at the end."""
    running = _Terminal(tmp_path / "data")
    yield running
    running.process.kill()
    running.process.wait()
    running.hang_up()


def test_up_shows_a_live_view_on_a_terminal_and_restores_the_cursor_on_exit(terminal, tmp_path):
    terminal.read_until(b"2 events")
    terminal.process.send_signal(signal.SIGINT)
    terminal.read_to_end()
    assert terminal.process.wait(_TIMEOUT_S) == 0
    assert b"mongosh" in terminal.drawn
    assert terminal.drawn.rindex(_SHOW_CURSOR) > terminal.drawn.rindex(_HIDE_CURSOR)
    assert b"the data stays in" in terminal.drawn
    assert "service.stopped" in (tmp_path / "data" / "mnc.log").read_text()


def test_up_keeps_publishing_after_its_terminal_is_closed(terminal, tmp_path):
    """Losing the terminal stops only the live view, and the failure is logged."""
    terminal.read_until(b"2 events")
    [url] = set(re.findall(rb"http://127.0.0.1:\d+", terminal.drawn))
    terminal.hang_up()
    log = tmp_path / "data" / "mnc.log"
    wait_until(lambda: "view.failed" in log.read_text(), timeout_s=_SOON_S, what="its failure")

    def published():
        collections = HTTP.get(f"{url.decode()}/status").json()["collections"]
        return sum(collection["events_published"] for collection in collections)

    before = published()
    wait_until(lambda: published() > before, timeout_s=_SOON_S, what="more events to arrive")
    terminal.process.send_signal(signal.SIGTERM)
    assert terminal.process.wait(_TIMEOUT_S) == 0
    assert "service.stopped" in log.read_text()
