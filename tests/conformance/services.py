"""Run a service with workers in each language, on the packages that `harness.py` installs.

Each language has a worker program with this protocol:

- Its argument is a JSON object with `url`, `name` and the keys of `_DEFAULTS`. With `skips`, it
  has a callback for giving up. With `decodes`, it reads the stream with a consumer of its own.
  `collection` is a string or a list. With `broken`, its handler always fails. With `stopsIfLost`,
  its callback for missed changes ends the worker. With `bson`, each step also has `bson_id` and
  `bson_document`, which it has converted back to canonical Extended JSON.
  With `orders`, the key of a change is its document's `order`; the function fails without one.
  With `endGate`, the call for a snapshot's end waits until that file exists.
  With `stores`, it reports each change after storing it as JSON and restoring it.
- The document directs the handler: it waits until the file `gate` exists, kills its process if the
  document has `kills`, and fails in the first `failures` attempts and while the file `outage`
  exists. With `unskippable`, giving up fails too. A batch does that for each change in turn, and is
  handled as a whole or not at all. `takesMs` makes a call slow. While the file `limit` exists, the
  handler reports a rate limit with the time `retryAfterMs`, and `invalid` is a permanent failure.
- It writes each new phase to standard error, as in `phase: running`.
- It prints a line with the change for each step: `began`, `handled` or `skipped`. The replicas of
  a service append to one file, which therefore has the true order.
- It shuts down at SIGTERM, once it has written `started: PID` to standard error. After an error, it
  prints that and exits with 1.
"""

import json
import re
from collections import Counter
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from tests.conformance.harness import permitted_subjects
from tests.conformance.streams import LinkedStream, UnlinkedStream
from tests.support.consumers import CLIENT_VERSION, run_tool
from tests.support.forked import start_program
from tests.support.jetstream import ask_jetstream
from tests.support.manual import permissions_block
from tests.support.waiting import wait_until

_HERE = Path(__file__).parent
_SUFFIXES = {"python": "py", "javascript": "mjs", "go": "go"}
TIMEOUT_S = 90
ACK_WAIT_S = 6
_DEFAULTS = {
    "collection": "users",
    "fromNow": False,
    "startSequence": 0,
    "retryDelayMs": 20,
    "maxAttempts": 0,
    "skips": False,
    "acceptUnreadable": False,
    "ackWaitMs": ACK_WAIT_S * 1000,
    "decodes": False,
    "operations": [],
    "waitForStream": False,
    "concurrency": 1,
    "batchSize": 0,
    "window": 0,
    "timeoutMs": 0,
    "broken": False,
    "stopsIfLost": False,
    "bson": False,
}


def worker_permissions(*, has_partitions=False, has_several_collections=False, inbox="_INBOX"):
    """Return exactly what the manual grants a worker."""
    block = permissions_block("a worker")
    if not has_several_collections:
        block = _without_subject(block, "only with several collections or a glob")
        if not has_partitions:
            block = _without_subject(block, "only with partitions")
    return permitted_subjects(block, inbox)


def _without_subject(block, comment):
    before, after = re.split(rf"# {comment}\n.*\n", block)
    return before + after


def install_program(drivers, language, name, source):
    """Put a program beside a driver, where it finds the client, and return its command."""
    *runtime, driver = drivers[language]
    folder = driver.parent / name if language == "go" else driver.parent
    folder.mkdir(exist_ok=True)
    program = folder / f"{name}.{_SUFFIXES[language]}"
    program.write_text(source)
    if language != "go":
        return [*runtime, program]
    if (module := "example.com/mnc/mncbson") in source:
        edits = (f"-require={module}@v{CLIENT_VERSION}", f"-replace={module}=./mnc-client/mncbson")
        run_tool("go", "mod", "edit", *edits, cwd=driver.parent)
        run_tool("go", "mod", "tidy", cwd=driver.parent)
    run_tool("go", "build", cwd=folder)
    return [folder / name]


@pytest.fixture(scope="session")
def worker_programs(drivers):
    return {
        language: install_program(drivers, language, "worker", (_HERE / f"worker.{it}").read_text())
        for language, it in _SUFFIXES.items()
        if language in drivers
    }


class Service:
    """The replicas of one worker."""

    def __init__(self, command, options, journal):
        self.name, self._command, self._options = options["name"], command, options
        self._journal, self._errors = journal, journal.with_suffix(".errors")
        self.replicas = {}
        """The processes by their ids."""

    def add_replica(self, command=None, **options):
        arguments = [*(command or self._command), json.dumps(self._options | options)]
        with self._journal.open("ab") as stdout, self._errors.open("ab") as stderr:
            process = start_program(arguments, output=stdout.fileno(), errors=stderr.fileno())
        self.replicas[process.pid] = process
        return process

    def has_started(self):
        """Return whether each running replica handles SIGTERM, even one that has had no work."""
        running = (it for it in self.replicas.values() if it.poll() is None)
        return all(f"started: {it.pid}\n" in self.log for it in running)

    def steps(self, step=None, **fields):
        *lines, _ = self._journal.read_bytes().split(b"\n")
        wanted = fields | ({"step": step} if step else {})
        return [it for it in map(json.loads, lines) if all(it[k] == v for k, v in wanted.items())]

    def handled(self):
        """Count how often each change was handled."""
        return Counter(it["event_id"] for it in self.steps("handled"))

    def info(self, stream, suffix=""):
        return ask_jetstream(stream.nats.url, f"CONSUMER.INFO.cs.{self.name}{suffix}")

    @property
    def log(self):
        return self._errors.read_text()

    def wait(self, condition, what):
        def holds():
            is_running = any(it.poll() is None for it in self.replicas.values())
            found = condition(self)
            assert found or is_running, f"{self.name}: {self.log}"
            return found

        wait_until(holds, timeout_s=TIMEOUT_S, what=f"{what} in {self.name}")

    def kill(self):
        for process in self.replicas.values():
            process.kill()
            process.wait()


class Services(list):
    """One service for each language."""

    def wait(self, condition, what):
        for each in self:
            each.wait(condition, what)
        return self

    def reach(self, step, **fields):
        return self.wait(lambda it: it.steps(step, **fields), f"{step} {fields}")

    def reach_log(self, pattern):
        return self.wait(lambda it: re.search(pattern, it.log), f"the log line {pattern}")

    def add_replicas(self, command=None, **options):
        return [each.add_replica(command, **options) for each in self]

    def pull(self, stream, replicas=1):
        """Wait until that many replicas of each service are waiting for a message."""
        return self.wait(lambda it: it.info(stream).get("num_waiting") == replicas, "pulls")

    def expect(self, keys):
        """Assert that each service handles exactly the changes with these keys, in any order."""
        self.wait(lambda it: len(it.steps("handled")) >= len(keys), f"{len(keys)} changes")
        for each in self:
            found = sorted(it["key"] for it in each.steps("handled"))
            assert found == sorted(map(str, keys)), each.name
        return self

    def expect_exit(self, status, naming=""):
        for each in self:
            assert {it.wait(TIMEOUT_S) for it in each.replicas.values()} == {status}, each.log
            assert re.search(naming, each.log), each.log
        return self

    def stop(self):
        for each in self.wait(Service.has_started, "the replicas to start"):
            for process in each.replicas.values():
                process.terminate()
        return self.expect_exit(0)


@pytest.fixture
def serve(worker_programs, tmp_path):
    """Start a service in each language. Its worker is named after the language and `suffix`."""
    numbers = count()
    with ExitStack() as cleanup:

        def start(nats, *, replicas=1, user="worker", suffix="", **options):
            url = nats.url.replace("://", f"://{user}:{user}@")
            services = Services()
            for language, command in worker_programs.items():
                name = options.get("name", language + suffix)
                own = _DEFAULTS | options | {"url": url, "name": name}
                journal = tmp_path / f"{language}-worker-{next(numbers)}.jsonl"
                services.append(Service(command, own, journal))
                cleanup.callback(services[-1].kill)
                for _ in range(replicas):
                    services[-1].add_replica()
            return services

        yield start


@pytest.fixture
def start_stream(start_own_nats, deploy):
    def start(version=None, **settings):
        has_partitions = "partition" in settings.get("NATS_SUBJECT", "")
        users = {"worker": worker_permissions(has_partitions=has_partitions)}
        return LinkedStream(partial(start_own_nats, version=version), deploy, users, **settings)

    return start


@pytest.fixture
def unlinked(start_own_nats):
    return UnlinkedStream(start_own_nats, worker=worker_permissions(has_partitions=False))
