"""A Postgres server that a test may crash and start again."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
from tests.support.missing import skip_or_fail
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

_OWNER = {"user": "postgres"} if os.getuid() == 0 else {}
"""Postgres never runs as root."""

_LOGINS = """local all postgres trust
host all,replication postgres 127.0.0.1/32 trust
host all all 127.0.0.1/32 scram-sha-256
"""

TENANT = "tenant"
"""What a managed Postgres offers: a role that may own databases and create roles. Its password is
`secret`."""


class Postgres:
    """A server on which `postgres` needs no password, and everybody else does."""

    def __init__(self, programs, folder):
        self.programs = programs
        self.data = folder / "data"
        self.port = free_port()
        self._folder = folder
        self.initialize()
        self.start()
        self.query(f"create role {TENANT} login createrole createdb password 'secret'")
        self.query(f"alter database postgres owner to {TENANT}")

    def initialize(self):
        """Give a stopped server a new data directory."""
        shutil.rmtree(self.data, ignore_errors=True)
        self.shell(
            'initdb --auth=trust --username=postgres --encoding=UTF8 --no-locale --no-sync "$DATA"',
            DATA=self.data,
        )
        (self.data / "pg_hba.conf").write_text(_LOGINS)

    def shell(self, script, **variables):
        """Run commands as the server's user, with its programs on PATH."""
        result = subprocess.run(
            ["/bin/bash", "-euo", "pipefail", "-c", script],
            env={"PATH": f"{self.programs}:{os.environ['PATH']}", **variables},
            cwd=self._folder,
            capture_output=True,
            text=True,
            check=False,
            **_OWNER,
        )
        assert result.returncode == 0, result.stdout + result.stderr

    def url(self, login="postgres", database="postgres"):
        return f"postgresql://{login}@127.0.0.1:{self.port}/{database}"

    def tenant_url(self, database="postgres"):
        return self.url(f"{TENANT}:secret", database)

    def start(self):
        options = ["-p", str(self.port), "-h", "127.0.0.1", "-k", "", "-c", "fsync=off"]
        options += ["-c", "wal_level=logical"]
        command = [self.programs / "postgres", "-D", self.data, *options]
        self._server = subprocess.Popen(command, cwd=self._folder, **_OWNER)
        self._wait_for(self.url())

    def _wait_for(self, url):
        ready = [self.programs / "pg_isready", "--quiet", "--dbname", url]
        wait_until(
            lambda: subprocess.run(ready, check=False).returncode == 0,
            timeout_s=60,
            what="Postgres",
        )

    @contextmanager
    def pooler(self, settings):
        """Run PgBouncer, and yield its URL. Skips the test if it isn't installed."""
        program, port = Path("/usr/sbin/pgbouncer"), free_port()
        if not program.exists():
            skip_or_fail("pgbouncer isn't installed")
        config = self._folder / "pooler.ini"
        config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port} user={TENANT} password=secret\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = any\n{settings}\n"
        )
        url = f"postgresql://{TENANT}@127.0.0.1:{port}/postgres"
        with subprocess.Popen([program, config], cwd=self._folder, **_OWNER) as process:
            try:
                self._wait_for(url)
                yield url
            finally:
                process.kill()

    def stop(self):
        """End all sessions, and shut down cleanly."""
        self._server.send_signal(signal.SIGINT)
        self._server.wait()

    def crash(self):
        """Kill all of its processes without a checkpoint, so that the next start has to recover."""
        self._server.send_signal(signal.SIGQUIT)
        self._server.wait()

    def query(self, statement, database="postgres", *, as_tenant=False):
        """Return the rows of some statements, or None if a table is missing."""
        url = self.tenant_url(database) if as_tenant else self.url(database=database)
        with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:
            try:
                cursor = connection.execute(statement)
            except psycopg.errors.UndefinedTable:
                return None
            return cursor.fetchall() if cursor.description else []


def _server_program():
    """Return the newest program `postgres`, unless MNC_TEST_POSTGRES names another; or None."""
    if chosen := os.environ.get("MNC_TEST_POSTGRES"):
        return Path(chosen)
    return max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)


def is_postgres_before(major):
    """Return whether the tests run on an older version. False if Postgres isn't installed."""
    if not (program := _server_program()):
        return False
    version = subprocess.check_output([program, "--version"], text=True)
    return int(re.search(r"\d+", version)[0]) < major


@contextmanager
def running_postgres():
    """Run a new server. Skips the test if Postgres isn't installed."""
    if not (program := _server_program()):
        skip_or_fail("postgres isn't installed")
    with tempfile.TemporaryDirectory(prefix="mnc-postgres-") as folder:
        if _OWNER:
            shutil.chown(folder, "postgres")
        server = Postgres(program.parent, Path(folder))
        try:
            yield server
        finally:
            server.crash()
