"""Run the three clients side by side, installed from the packages of a release.

Each client has a *driver*, a small program with this protocol:

- Its argument is a JSON object with `url`, `stream`, `subject`, `collection`, `position`,
  `complete`, `fromNow`, `unreadable` (whether to deliver such changes), `nak` (whether to call that
  for each change), `inbox` (the prefix) and `creds` (a file, or empty).
  With a collection it reads typed changes, otherwise messages.
- It fetches one batch for each line of its input, so a test decides how slow the consumer is.
  Once its input is closed, it fetches without waiting.
- It prints one line for each batch, `{"items": [...], "position": "..."}`. After an error it prints
  `{"error": kind, "message": "..."}` and exits.
"""

import json
import os
import re
import shutil
import signal
import sys
from base64 import urlsafe_b64encode
from contextlib import ExitStack
from hashlib import sha256
from itertools import count
from pathlib import Path

import pytest
from tests.support.consumers import CLIENT_PACKAGES, CLIENT_VERSION, require_current_node, run_tool
from tests.support.forked import start_program
from tests.support.jetstream import publish_message
from tests.support.manual import permissions_block
from tests.support.waiting import wait_until

_HERE = Path(__file__).parent
_ROOT = _HERE.parents[1]
_TIMEOUT_S = 60


def manual_permissions(inbox="_INBOX"):
    """Return the subjects that the manual permits a follower of `users` with this inbox prefix."""
    return permitted_subjects(permissions_block("a follower or the Postgres sink"), inbox)


def permitted_subjects(block, inbox):
    """Return the subjects in the manual's block for the user `mailer`, with this inbox prefix."""
    publish, subscribe = block.replace("_INBOX_mailer", inbox).split("subscribe:")
    return {
        "publish": re.findall(r'"(.+)"', publish),
        "subscribe": re.findall(r'"(.+)"', subscribe),
    }


def nats_config(**permissions_by_user):
    """Configure `reader`, who has the manual's permissions, and other restricted users.

    A connection without credentials, as the connector and the test have, may do anything.
    """
    users = [
        {"user": user, "password": user, "permissions": permissions}
        for user, permissions in {"reader": manual_permissions(), **permissions_by_user}.items()
    ]
    account = {"jetstream": "enabled", "users": [{"user": "admin", "password": "admin"}, *users]}
    return f"accounts: {json.dumps({'A': account}, indent=1)}\nno_auth_user: admin\n"


PAYLOAD_BUCKET = {"name": "OBJ_cs_payloads", "subjects": ["$O.cs_payloads.>"]}


def store_payload(url, name, payload, *, chunk_bytes=500_000):
    """Store a large payload in PAYLOAD_BUCKET as mnc does, and return the reference to it."""
    nuid, starts = f"{name}:{'w' * 22}-{'n' * 22}", range(0, len(payload), chunk_bytes)
    for start in starts:
        publish_message(url, f"$O.cs_payloads.C.{nuid}", payload[start : start + chunk_bytes])
    meta = json.dumps({"name": name, "nuid": nuid, "size": len(payload), "chunks": len(starts)})
    subject = f"$O.cs_payloads.M.{urlsafe_b64encode(name.encode()).decode()}"
    publish_message(url, subject, meta.encode())
    place = {"bucket": "cs_payloads", "object": name, "sha256": sha256(payload).hexdigest()}
    return json.dumps({"_id": {"_data": "82"}, "payload": place}, separators=(",", ":")).encode()


@pytest.fixture(scope="session")
def client_packages(tmp_path_factory):
    """Return the path of each client's package."""
    folder = tmp_path_factory.mktemp("client-packages")
    run_tool(_ROOT / ".scripts" / "pack_clients", folder, sys.executable, cwd=folder)
    return {language: folder / name for language, name in CLIENT_PACKAGES.items()}


def _install_python(package, folder):
    shutil.copy(_HERE / "driver.py", folder)
    options = ("--quiet", "--no-deps", "--target", folder)
    run_tool(sys.executable, "-m", "pip", "install", *options, package, cwd=folder)
    return [sys.executable, folder / "driver.py"]


def _install_javascript(package, folder):
    require_current_node()
    shutil.copy(_HERE / "driver.mjs", folder)
    (folder / "package.json").write_text("{}")
    packages = (package, "@nats-io/transport-node", "bson")
    run_tool("npm", "install", "--no-audit", "--prefer-offline", *packages, cwd=folder)
    return ["node", folder / "driver.mjs"]


def _install_go(package, folder):
    shutil.copy(_HERE / "driver.go", folder)
    run_tool("tar", "--extract", "--file", package, cwd=folder)
    run_tool("go", "mod", "init", "driver", cwd=folder)
    run_tool("go", "mod", "edit", "-require", f"example.com/mnc@v{CLIENT_VERSION}", cwd=folder)
    run_tool("go", "mod", "edit", "-replace", "example.com/mnc=./mnc-client", cwd=folder)
    run_tool("go", "mod", "tidy", cwd=folder)
    run_tool("go", "build", cwd=folder)
    return [folder / "driver"]


@pytest.fixture(scope="session")
def drivers(client_packages, tmp_path_factory):
    """Install each client as the manual says, and return the commands of the drivers.

    While you work on one client, `MNC_CLIENT=go` saves the time for the others.
    """
    installers = {"python": _install_python, "javascript": _install_javascript, "go": _install_go}
    only = os.environ.get("MNC_CLIENT")
    return {
        language: installers[language](client_packages[language], tmp_path_factory.mktemp(language))
        for language in ([only] if only else installers)
    }


class Consumer:
    """One run of a driver."""

    def __init__(self, language, command, output):
        self.language = language
        self._output, self._errors = output, output.with_suffix(".errors")
        source, requests = os.pipe()
        self._requests = os.fdopen(requests, "wb", buffering=0)
        with self._output.open("wb") as stdout, self._errors.open("wb") as stderr:
            self._process = start_program(
                command, source=source, output=stdout.fileno(), errors=stderr.fileno()
            )
        os.close(source)

    @property
    def reports(self):
        *complete, _ = self._output.read_bytes().split(b"\n")
        return [json.loads(line) for line in complete]

    @property
    def items(self):
        return [item for report in self.reports for item in report.get("items", ())]

    @property
    def position(self):
        return [report["position"] for report in self.reports if "position" in report][-1]

    @property
    def error(self):
        return next((report for report in self.reports if "error" in report), None)

    @property
    def log(self):
        return self._errors.read_text()

    def freeze(self):
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self._process.send_signal(signal.SIGCONT)

    def request_batch(self):
        self._requests.write(b"\n")

    def run(self):
        self._requests.close()

    def wait(self, condition, what):
        """Wait for `condition(self)`, and fail at once if the driver exits before it holds."""

        def holds():
            has_exited = self._process.poll() is not None
            if condition(self):
                return True
            assert not has_exited, f"{self.language}: {self.error or self.log}"
            return False

        wait_until(holds, timeout_s=_TIMEOUT_S, what=f"{what} in {self.language}")

    def kill(self):
        self._process.kill()
        self._process.wait()
        self._requests.close()


class Consumers(list):
    """One consumer for each client. They start paused."""

    def read(self, items):
        """Fetch batches until each consumer has at least so many items in total, then pause."""
        while behind := [each for each in self if len(each.items) < items]:
            before = [len(each.reports) for each in behind]
            for each in behind:
                each.request_batch()
            for each, reports in zip(behind, before, strict=True):
                each.wait(lambda it, n=reports: len(it.reports) > n and not it.error, "a batch")
        return self

    def run(self):
        """Let the consumers fetch without pauses from now on."""
        for each in self:
            each.run()
        return self

    def wait(self, condition, what):
        for each in self:
            each.wait(condition, what)
        return self

    def expect(self, field, values):
        """Assert that each consumer gets exactly the items with these values, and no error."""
        self.wait(lambda it: len(it.items) >= len(values), f"{len(values)} items")
        for each in self:
            found = [item[field] for item in each.items]
            assert (found, each.error) == (values, None), each.language
        return self

    def expect_error(self, kind, *, naming=""):
        """Assert that each consumer ends with this error."""
        self.run().wait(lambda it: it.error, f"the error {kind}")
        for each in self:
            assert each.error["error"] == kind, (each.language, each.error)
            assert re.search(naming, each.error["message"], re.IGNORECASE), (
                each.language,
                each.error,
            )
        return self

    def kill(self):
        """Kill the consumers, and return their positions."""
        for each in self:
            each.kill()
        return [each.position for each in self]


@pytest.fixture
def consume(drivers, tmp_path):
    """Start consumers of the stream `cs`, by default of the typed changes of `users`.

    `positions` has one for each of the `languages`, which are all by default.
    """
    numbers = count()
    with ExitStack() as cleanup:

        def start(nats, positions=None, *, languages=drivers, user="reader", subject="", **options):
            url = nats.url.replace("://", f"://{user}:{user}@") if user else nats.url
            defaults = {
                "stream": "cs",
                "collection": "" if subject else "users",
                "complete": False,
                "fromNow": False,
                "nak": False,
                "unreadable": False,
                "inbox": "_INBOX",
                "creds": "",
            }
            consumers = Consumers()
            for language, position in zip(
                languages, positions or [""] * len(languages), strict=True
            ):
                argument = defaults | options | {"url": url, "subject": subject}
                argument["position"] = position
                output = tmp_path / f"{language}-{next(numbers)}.jsonl"
                command = [*drivers[language], json.dumps(argument)]
                consumers.append(Consumer(language, command, output))
                cleanup.callback(consumers[-1].kill)
            return consumers

        yield start
