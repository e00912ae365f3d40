"""The commands of the tutorial and the README, typed into a shell beside the demo, work."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest
from pymongo import MongoClient
from tests.support.forked import ForkedProcess
from tests.support.waiting import wait_until

from mnc.commands.embedded.programs import install
from mnc.commands.embedded.servers import free_port

_ROOT = Path(__file__).parents[3]
_TIMEOUT_S = 120

_STEP = re.compile(r"```sh\n(.*?)```\n(?:(?:(?!```).)*```text\n(.*?)```)?", re.DOTALL)
"""Commands, and their output if the page shows one."""

_OBSERVATIONS = ("mnc status", "mnc tail", "mnc workers", "cat worker.log")
"""Commands that the test repeats, because it types faster than a reader."""

_VARYING = re.compile(
    r"\d+:\d\d:\d\d(\.\d+)?|(?<= )\d+\.\d+\.\d+(?=\s)|mnc-[abc]\b(?! has)"
    r"|[\d,.]+ (ms|s|min|bytes|[kKMG]?i?B)\b|caught up|this instance"
)
"""Times, versions, owners, sizes and lags. Counts must match."""

_PROGRESS = re.compile(r"^mnc: \w+: (read the stream|compared|rechecked|waiting)\b.*", re.MULTILINE)
"""What `mnc verify` prints in between if it takes more than a second."""


def _normalised(text):
    text = _PROGRESS.sub("", text)
    lines = (" ".join(line.split()) for line in _VARYING.sub("#", text).splitlines())
    return "".join(f"{line}\n" for line in lines if line)


def _shows(output, shown):
    """Return whether the output has the shown lines. A line of only … stands for any lines."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "…" else re.escape(line).replace("…", ".*") + r"\n"
        for line in _normalised(shown).splitlines()
    )
    return re.search(f"^{pattern}", _normalised(output), re.MULTILINE) is not None


class _Terminal:
    """A bash that writes to a terminal, and prints FAILED after a command that fails."""

    def __init__(self, folder):
        (folder / ".venv").symlink_to(sys.prefix)
        (folder / "clients").symlink_to(_ROOT / "clients")
        site = str(folder / "site")
        environ = {"PATH": os.environ["PATH"], "TMPDIR": str(folder), "PYTHONPATH": site}
        environ |= {"COLUMNS": "100", "LINES": "50", "LANG": "C.UTF-8"}
        # pip must neither change the environment of the tests nor download anything.
        environ |= {"PIP_TARGET": site, "PIP_NO_DEPS": "1", "PIP_NO_BUILD_ISOLATION": "0"}
        self._screen, terminal = pty.openpty()
        self._bash = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env=environ,
            stdin=subprocess.PIPE,
            stdout=terminal,
            stderr=terminal,
            bufsize=0,
            start_new_session=True,
        )
        os.close(terminal)
        self.run("trap 'echo FAILED: $BASH_COMMAND' ERR\n")

    def run(self, commands):
        """Return the output without its colours."""
        self._bash.stdin.write(f"{commands}echo END OF STEP\n".encode())
        output = b""
        while b"END OF STEP" not in output:
            assert select.select([self._screen], [], [], _TIMEOUT_S)[0], (commands, output)
            output += os.read(self._screen, 65536)
        return re.sub(r"\x1b\[[\d;?]*[a-zA-Z]|\r|END OF STEP", "", output.decode())

    def close(self):
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
        os.close(self._screen)


@pytest.fixture
def demo(tmp_path):
    """Run what `.scripts/run` runs, on free ports, and return its first lines."""
    install()
    path = tmp_path / "demo.txt"
    ports = ("--mongo-port", "0", "--nats-port", "0", "--http-port", "0")
    with path.open("wb") as file:
        process = ForkedProcess(
            ["up", "--demo", "--data-dir", str(tmp_path / "data"), *ports],
            env={"PATH": os.environ["PATH"]},
            output=file.fileno(),
            errors=file.fileno(),
        )
    try:
        wait_until(lambda: "insert" in path.read_text(), timeout_s=_TIMEOUT_S, what="the demo")
        yield path.read_text()
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(_TIMEOUT_S)


def _with_ports(page, demo, *http_ports):
    """Return a page with the ports of the demo's servers, and free ones instead of `http_ports`."""
    ports = {
        "27017": re.search(r"mongodb://127.0.0.1:(\d+)", demo)[1],
        "4222": re.search(r"nats://127.0.0.1:(\d+)", demo)[1],
        **{port: str(free_port()) for port in http_ports},
    }
    return re.sub(rf"\b({'|'.join(ports)})\b", lambda it: ports[it[0]], page)


def test_each_step_prints_what_the_tutorial_shows(demo, tmp_path):
    """The test runs the commands of docs/tutorial.md in one shell, as a new user would."""
    page = _with_ports((_ROOT / "docs" / "tutorial.md").read_text(), demo, "3001", "3002", "3003")
    (start, addresses), *steps = _STEP.findall(page)
    assert 1 + sum(bool(shown) for _, shown in steps) == page.count("```text")
    assert start == ".scripts/run\n"
    assert _shows(demo, addresses), demo

    with closing(_Terminal(tmp_path)) as terminal:
        for commands, shown in steps:
            deadline = time.monotonic() + _TIMEOUT_S
            while True:
                output = terminal.run(commands)
                if "FAILED" not in output and _shows(output, shown):
                    break
                assert commands.startswith(_OBSERVATIONS), f"{commands}\n{output}"
                assert time.monotonic() < deadline, f"{commands}\n{output}"


@pytest.mark.nightly
def test_the_readmes_single_instance_gives_way_to_three_that_survive_a_kill(demo, tmp_path):
    """The demo's servers stand for the user's, so this connector needs names of its own."""
    section = (_ROOT / "README.md").read_text().partition("## Use your own data")[2]
    page = _with_ports(f"{section}HTTP_PORT=3000", demo, "3000", "3001", "3002")
    page = page.replace("replicaSet=rs0", "replicaSet=mnc")
    _, settings, single, cluster = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    names = "NATS_STREAM_NAME=own RAFT_CLUSTER_NAME=own"
    others = f"export {names} HTTP_HOST=127.0.0.1 {page.splitlines()[-1]}\n"
    (insert_and_look,) = re.findall(r"```bash\n(.*?)```", page, re.DOTALL)
    uri, changes = re.search(r'MONGO_URI="(.*?)"', settings)[1], count(1)

    def publishes_a_change_of_each_collection():
        with MongoClient(uri) as client:
            for name in ("users", "movies", "orders"):
                client.test[name].insert_one({})
        tail, events = "mnc tail --from start --until-now --json | wc -l\n", 1 + 3 * next(changes)
        wait_until(
            lambda: str(events) in terminal.run(tail).split(), timeout_s=_TIMEOUT_S, what="events"
        )

    with closing(_Terminal(tmp_path)) as terminal:
        output = terminal.run(f". .venv/bin/activate\n{settings}{others}{single}")
        assert "FAILED" not in output, output
        assert re.search(r"`/health` answers `(.*?)`", page)[1] in output
        assert re.search(r"users +insert", terminal.run(insert_and_look))
        publishes_a_change_of_each_collection()
        assert "FAILED" not in terminal.run(cluster)
        publishes_a_change_of_each_collection()
        wait_until(
            lambda: "has not responded" in terminal.run("mnc status\n"),
            timeout_s=_TIMEOUT_S,
            what="the warning about the killed instance",
        )
