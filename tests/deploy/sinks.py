"""What a deployed Postgres sink needs: a stream with a snapshot of `users`, and a Postgres."""

import subprocess
from contextlib import contextmanager, suppress

import httpx
import pytest
from tests.support.http_client import HTTP
from tests.support.postgres import running_postgres
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

ODD_NAMES = ["*", "!audit", "order items", "007", "no", "a: b", "#x", "--verify", "{{ x }}"]
ODD_NAMES += ["$(POSTGRES_URL_FILE)", "$$", "%n", "it's", '"a"', "a\\nb", " é😀 "]
"""Collection names that YAML, Helm, Kubernetes, systemd or a shell could misinterpret."""

_TIMEOUT_S = 60

_SETTINGS = {
    "NATS_PAYLOAD": "document",
    "MONGO_SNAPSHOT": "when_needed",
    "MONGO_WATCH_OPERATIONS": (
        "insert,update,replace,delete,drop,rename,dropDatabase,snapshotBegin,snapshotEnd"
    ),
}


class SinkServers:
    """The servers around a sink, and a free port for its HTTP server."""

    def __init__(self, deployment, postgres):
        self.stream, self.http_port = deployment.stream, free_port()
        self._deployment, self._postgres = deployment, postgres

    def write_urls(self, folder):
        """Write the files of a Secret, or of /etc/mnc-postgres."""
        (folder / "postgres-url").write_text(self._postgres.url() + "\n")
        (folder / "nats-server-url").write_text(self._deployment.nats_url + "\n")

    def get(self, path):
        return HTTP.get(f"http://127.0.0.1:{self.http_port}{path}")

    @contextmanager
    def replicating(self, command, *, env=None, table="users"):
        """Run a sink, and wait until it is ready and has filled the table. Send SIGTERM on exit."""

        def has_replicated():
            assert sink.poll() is None, "the sink has exited"
            with suppress(httpx.TransportError):
                rows = self._postgres.query(f"select document->>'name' from {table}")  # noqa: S608
                return rows == [("Ada",)] and self.get("/readyz").status_code == 200
            return False

        with subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL) as sink:
            try:
                wait_until(has_replicated, timeout_s=_TIMEOUT_S, what="a ready sink and its row")
                yield
                sink.terminate()
                assert sink.wait(_TIMEOUT_S) == 0
            finally:
                sink.kill()


@pytest.fixture
def sink_servers(deploy):
    deployment = deploy(collections=["users"], **_SETTINGS)
    deployment.db["users"].insert_one({"name": "Ada"})
    deployment.start()
    with running_postgres() as postgres:
        postgres.query("create schema sink")
        yield SinkServers(deployment, postgres)
