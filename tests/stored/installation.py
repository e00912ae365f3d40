"""The installation that `record.py` runs with an old commit, and the tests with today's code.

Three instances watch four collections, each of which leaves other data behind:

| Collection | Has |
| --- | --- |
| `users` | a bucket, a large payload, a follower, the worker `mailer`, the sink and its views |
| `orders` | a pause, custom subjects whose partitions have changed, and the worker `billing` |
| `movies` | an unfinished snapshot |
| `reviews` | a change of tenant, and a current checkpoint; the tests purge its marker |
"""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryFile

from pymongo import MongoClient
from tests.support.connector import ConnectorProcess
from tests.support.forked import run_mnc, start_program
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.servers import mongodb_program
from tests.support.sinks import CLIENT_PATH, SinkProcess
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import start_mongod, start_nats_server

DATABASE = "shop"
COLLECTIONS = ("users", "orders", "movies", "reviews")
STREAM = "cs"
TIMEOUT_S = 90

MAX_PAYLOAD_BYTES = 8192
"""So low that a large payload keeps a fixture small."""

_CONSUMERS = Path(__file__).with_name("consumers.py")


class Installation(ExitStack):
    """Servers and programs with their data in `folder`. All are killed when the block ends.

    The methods that run a program take its `version`: the result of `released_version`, or nothing
    for today's code.
    """

    def __init__(self, folder, settings):
        super().__init__()
        self.folder, self.settings = folder, settings
        self.instances = []
        self._starts = 0

    def start_servers(self):
        mongod = start_mongod(self.folder / "mongodb", program=mongodb_program(), oplog_size_mb=64)
        self.callback(mongod.kill)
        self.nats = start_nats_server(
            self.folder / "nats", extra_config=f"max_payload: {MAX_PAYLOAD_BYTES}"
        )
        self.callback(self.nats.kill)
        self.mongo = self.enter_context(MongoClient(mongod.uri))
        self.db = self.mongo[DATABASE]
        self._urls = {"MONGO_URI": mongod.database_uri(DATABASE), "NATS_SERVER_URL": self.nats.url}

    def _environment(self):
        return self.settings | self._urls | {"MNC_CONFIG": str(self.folder / "mnc.toml")}

    # --- the connector ---------------------------------------------------------------------------

    def start_instances(self, count, version=None):
        self.instances = []
        for number in range(count):
            self._starts += 1
            own = {
                "RAFT_CLUSTER_SIZE": str(count),
                "RAFT_NODE_NAME": f"mnc-{number}",
                "RAFT_LOG_PATH": str(self.folder / "raft" / str(number)),
            }
            instance = ConnectorProcess(
                self._environment() | own | (version or {}),
                log_path=self.folder / f"mnc-{self._starts}.log",
            )
            self.callback(instance.kill)
            self.instances.append(instance)

    def wait_for_lanes(self):
        names = {f"{DATABASE}.{name}" for name in COLLECTIONS}

        def have_started():
            lanes = [lane for it in self.instances for lane in it.collections()]
            states = [lane["state"] for lane in lanes if lane["collection"] in names]
            started = [it for it in states if it in {"capturing", "copying", "paused"}]
            return len(started) == len(states) == len(COLLECTIONS)

        wait_until(have_started, timeout_s=TIMEOUT_S, what="a lane for each collection")

    def mnc(self, *arguments, version=None):
        done = run_mnc(*arguments, env=self._environment() | (version or {}), timeout_s=TIMEOUT_S)
        assert done.returncode == 0, (done.stdout, done.stderr)
        return done.stdout

    # --- consumers -------------------------------------------------------------------------------

    def consume(self, *arguments, version=None):
        """Run `consumers.py`, and return its result."""
        command = [sys.executable, _CONSUMERS, self.nats.url, *arguments]
        with TemporaryFile("w+") as output:
            process = start_program(
                command, env=version or CLIENT_PATH, output=output.fileno(), errors=2
            )
            self.callback(process.kill)
            if code := process.wait(TIMEOUT_S):
                raise subprocess.CalledProcessError(code, command)
            output.seek(0)
            return json.load(output)

    def start_sink(self, command, postgres_url, version=None):
        urls = {"NATS_SERVER_URL": self.nats.url, "POSTGRES_URL": postgres_url}
        sink = SinkProcess(command, urls | (version or CLIENT_PATH), self.folder)
        self.callback(sink.kill)
        return sink

    # --- the stream ------------------------------------------------------------------------------

    def jetstream(self, verb, body=None):
        answer = ask_jetstream(self.nats.url, verb, body)
        assert "error" not in answer, answer
        return answer

    def events(self, collection):
        """Return the operation and the id of each of a collection's events about a document."""
        found = []
        for message in read_messages(self.nats.url, STREAM):
            tokens = message.subject.split(".")
            if tokens[:2] == [STREAM, collection] and "Mnc-Skip-If" not in message.headers:
                key, operation = sorted(tokens[-2:])  # in either order; digits sort first
                if key.isdecimal():
                    found.append((operation, int(key)))
        return found

    def wait_for_event(self, collection, operation, key):
        wait_until(
            lambda: (operation, key) in self.events(collection),
            timeout_s=TIMEOUT_S,
            what=f"the {operation} of {key} in {collection}",
        )
