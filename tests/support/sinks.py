"""Run `mnc-postgres` as a process, between a deployment and a Postgres database."""

import json
import re
import sys
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tests.support.forked import start_program
from tests.support.http_client import HTTP
from tests.support.jetstream import ask_jetstream
from tests.support.postgres import running_postgres
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port
from mnc.encode.bson_json import to_plain_json
from mnc.encode.document_id import encode_document_id

_ROOT = Path(__file__).parents[2]
TIMEOUT_S = 90

SINK = (sys.executable, "-m", "mnc_postgres")
CLIENT_PATH = {"PYTHONPATH": str(_ROOT / "clients" / "python")}

OPERATIONS = "insert,update,replace,delete,drop,rename,dropDatabase,snapshotBegin,snapshotEnd"
_FOR_SINKS = {
    "NATS_PAYLOAD": "document",
    "MONGO_SNAPSHOT": "when_needed",
    "MONGO_WATCH_OPERATIONS": OPERATIONS,
}


class SinkProcess:
    """A sink, whose output goes to a file."""

    def __init__(self, command, env, folder):
        self.http_port = None
        self._log_path = folder / f"sink-{uuid4().hex[:8]}.log"
        with self._log_path.open("w") as log:
            self._process = start_program(
                command, env=env, output=log.fileno(), errors=log.fileno()
            )

    @property
    def pid(self):
        return self._process.pid

    @property
    def said(self):
        return self._log_path.read_text()

    def wait_for(self, text, *, times=1):
        def has_said():
            is_running = self._process.poll() is None
            found = self.said.count(text) >= times
            assert found or is_running, f"exit code {self._process.poll()}: {self.said}"
            return found

        wait_until(has_said, timeout_s=TIMEOUT_S, what=repr(text))

    def exit_code(self, number=None):
        if number is not None:
            self._process.send_signal(number)
        code = self._process.wait(TIMEOUT_S)
        assert "Traceback" not in self.said, self.said
        return code

    def signal(self, number):
        self._process.send_signal(number)

    def kill(self):
        self._process.kill()
        self._process.wait()

    def get(self, path):
        return HTTP.get(f"http://127.0.0.1:{self.http_port}{path}")

    def metric(self, name, **labels):
        """Return the value of `mnc_postgres_<name>` with these labels, or None."""
        families = text_string_to_metric_families(self.get("/metrics").text)
        values = (
            sample.value
            for family in families
            for sample in family.samples
            if sample.name == f"mnc_postgres_{name}" and labels.items() <= sample.labels.items()
        )
        return next(values, None)


@pytest.fixture
def start_process(tmp_path):
    """Start processes, which are killed afterwards."""
    with ExitStack() as processes:

        def start_one(command, env):
            process = SinkProcess(command, env, tmp_path)
            processes.callback(lambda: sys.stdout.write(process.said))
            processes.callback(process.kill)
            return process

        yield start_one


@pytest.fixture(scope="session")
def postgres():
    with running_postgres() as server:
        yield server


class World:
    """A deployment, and a database of its own in Postgres."""

    def __init__(self, deployment, postgres, start, encoding):
        self.deployment, self.users = deployment, deployment.db["users"]
        self._postgres, self._start = postgres, start
        name = deployment.database
        postgres.query(
            f"create database {name} template template0 encoding '{encoding}'", as_tenant=True
        )
        self.env = CLIENT_PATH | {
            "NATS_SERVER_URL": deployment.nats_url,
            "NATS_STREAM_NAME": deployment.stream,
            "POSTGRES_URL": postgres.tenant_url(name),
        }

    def sink(self, *arguments, **env):
        return self._start([*SINK, *arguments], self.env | env)

    def monitored_sink(self, *arguments, **env):
        port = free_port()
        sink = self.sink("--http-host=127.0.0.1", f"--http-port={port}", *arguments, **env)
        sink.http_port = port
        return sink

    def url_of(self, role):
        """Create a role with a password, and return the URL with which it logs in."""
        self.query(f"create role {role} login password 'secret'")
        return self._postgres.url(f"{role}:secret", self.deployment.database)

    def wait_for_rows(self, statement, rows):
        wait_until(lambda: self.query(statement) == rows, timeout_s=TIMEOUT_S, what=statement)

    def verify(self, *options):
        """Return the exit code of `--verify`, and the lines of its result."""
        process = self.sink("users", "--verify", *options)
        code = process.exit_code()
        return code, re.findall("^users: (.*)", process.said, re.MULTILINE)

    def query(self, statement, *, as_tenant=False):
        return self._postgres.query(statement, self.deployment.database, as_tenant=as_tenant)

    def snapshot(self):
        assert self.deployment.run("snapshot", "users", "--wait").returncode == 0

    def wait_until_equal(self, name="users"):
        wait_until_equal(self.deployment.db[name], self.query, name)

    def wait_until_complete(self, is_complete):
        self.wait_for_rows("select complete from users_progress", [(is_complete,)])

    def remove(self, subject):
        """Purge the events of `users` with this operation and id."""
        stream = self.deployment.stream
        request = (f"STREAM.PURGE.{stream}", {"filter": f"{stream}.users.{subject}"})
        wait_until(
            lambda: ask_jetstream(self.deployment.nats_url, *request)["purged"],
            timeout_s=TIMEOUT_S,
            what="the event",
        )


def wait_until_equal(collection, query, table, *, where=None):
    def is_equal():
        documents = {
            encode_document_id(each["_id"]): json.loads(to_plain_json(each))
            for each in collection.find(where)
        }
        rows = query(f"select id, coalesce(original::json, document::json) from {table}")  # noqa: S608
        return rows is not None and dict(rows) == documents

    wait_until(is_equal, timeout_s=TIMEOUT_S, what=f"{table} to equal its collection")


@pytest.fixture
def make_world(deploy, postgres, start_process):
    def make(*, encoding="UTF8", own_postgres=None, **settings):
        deployment = deploy(**_FOR_SINKS | settings)
        return World(deployment, own_postgres or postgres, start_process, encoding)

    return make
