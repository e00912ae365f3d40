"""Start a mongod or a nats-server, for `mnc up` and for the tests.

The servers listen only on 127.0.0.1. A server can be restarted on its data folder with any port.

Each server is a child process that never outlives its parent. It runs in its own session, so that
Ctrl-C reaches only mnc, which then stops the servers in the right order. On Linux, the kernel kills
the child when the *thread* that started it exits, so call these blocking functions from the main
thread.
"""

import itertools
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from pymongo import MongoClient
from pymongo.errors import AutoReconnect, OperationFailure, PyMongoError

from mnc.commands.embedded.programs import find_mongod, find_nats_server
from mnc.errors import MncError

PORTS = range(20_000, 30_000)
"""The ports that servers get. They are below the ephemeral ports of Linux and macOS and the node
ports of Kubernetes, so that nothing takes a server's port while it restarts."""

next_ports = itertools.cycle(random.sample(PORTS, len(PORTS)))
"""The ports that `free_port` tries next. A port isn't reused until all others have been, because
its previous server may only be restarting."""

_START_TIMEOUT_S = 60.0
"""Recovery may take this long on a slow disk. With an empty folder, a start takes a second."""

_PORT_ATTEMPTS = 20
_POLL_INTERVAL_S = 0.01
_LOG_TAIL_BYTES = 64 * 1024
"""How much of the log to search for errors. mongod may log 25 KiB more while it shuts down."""

_LOG_EXCERPT_LINES = 5
_LOG_ERROR_MARKS = ('"s":"E"', '"s":"F"', "[ERR]", "[FTL]")
"""How mongod and nats-server mark errors and fatal errors."""

_P = ParamSpec("_P")
_Server = TypeVar("_Server", bound="ServerProcess")

_RUN_AS_CHILD = Path(__file__).with_name("_run_as_child.py")


class ServerFailedError(MncError, kind="server_failed"):
    """A server exited unexpectedly, or wasn't ready in time."""

    def __init__(self, message: str, *, log_path: Path, log_text: str) -> None:
        lines = log_text.splitlines()
        errors = [line for line in lines if any(mark in line for mark in _LOG_ERROR_MARKS)]
        excerpt = "\n".join((errors or lines)[-_LOG_EXCERPT_LINES:])
        super().__init__(f"{message}. Its log ends with:\n{excerpt}\nThe whole log is {log_path}")
        self.log_path = log_path
        self.log_text = log_text
        self.port_taken = "address already in use" in log_text.lower()
        """Whether another process uses the server's port."""


class ServerProcess:
    """A server that runs as a child process.

    `stop` and `kill` return when the process has ended, and may be called repeatedly.
    """

    def __init__(
        self, name: str, command: Sequence[str | Path], *, port: int, data_dir: Path
    ) -> None:
        self.name = name
        self.port = port
        self.data_dir = data_dir
        self.log_path = data_dir / f"{name}.log"
        """The server's output. A restart in the same folder appends to it."""
        with self.log_path.open("ab") as log:
            self._log_start = log.tell()
            self._popen = subprocess.Popen(  # noqa: S603 - the program and its arguments come from mnc
                [sys.executable, "-I", "-S", _RUN_AS_CHILD, str(os.getpid()), *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.pid = self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process exists, even if it is frozen."""
        return self._popen.poll() is None

    def has_logged(self, text: str) -> bool:
        """Return whether the log since this start contains `text`.

        Unlike `log_text`, this isn't limited to the tail. Once a server is ready, waiting clients
        connect, and their log lines could push the text out of the tail.
        """
        with self.log_path.open("rb") as log:
            log.seek(self._log_start)
            return text.encode() in log.read()

    def log_text(self) -> str:
        """Return the log since this start, at most the last 64 KiB."""
        with self.log_path.open("rb") as log:
            end = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start, end - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace")

    def wait_until(self, ready: Callable[[], bool], *, timeout_s: float = _START_TIMEOUT_S) -> None:
        """Block until `ready()` is true.

        Raises ServerFailedError if the process exits first. After `timeout_s` seconds, kills the
        process and raises ServerFailedError.
        """
        deadline = time.monotonic() + timeout_s
        while not ready():
            if not self.is_alive:
                code = self._popen.returncode
                raise self.failure(f"{self.name} failed to start, with exit code {code}")
            if time.monotonic() > deadline:
                self.kill()
                raise self.failure(f"{self.name} wasn't ready after {timeout_s:g} s")
            time.sleep(_POLL_INTERVAL_S)

    def stop(self, timeout_s: float = 10) -> None:
        """Shut the server down, or kill it after `timeout_s` seconds."""
        self._popen.terminate()
        try:
            self._popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        """Kill the server with SIGKILL, as in a crash."""
        self._popen.kill()
        self._popen.wait()

    @contextmanager
    def killed_after_error(self, problem: str = "") -> Iterator[None]:
        """Kill the server if the block raises.

        A pymongo error becomes a ServerFailedError whose message starts with `problem`.
        """
        try:
            yield
        except BaseException as error:
            self.kill()
            if isinstance(error, PyMongoError):
                raise self.failure(f"{problem}: {error}") from error
            raise

    def failure(self, message: str) -> ServerFailedError:
        """Return an error with `message` and the end of the log."""
        return ServerFailedError(message, log_path=self.log_path, log_text=self.log_text())


_HOST = "127.0.0.1"
_NOT_YET_INITIALIZED = 94
_ALREADY_INITIALIZED = 23


class MongodProcess(ServerProcess):
    """A running mongod: the only member of its replica set, or a standalone server."""

    def __init__(
        self, command: Sequence[str | Path], *, port: int, data_dir: Path, repl_set: str | None
    ) -> None:
        super().__init__("mongod", command, port=port, data_dir=data_dir)
        self.repl_set = repl_set

    @property
    def uri(self) -> str:
        """The connection string, without a database."""
        return self.database_uri("")

    def database_uri(self, database: str) -> str:
        """Return the connection string with `database` as its default database."""
        query = "directConnection=true" if self.repl_set is None else f"replicaSet={self.repl_set}"
        return f"mongodb://{_HOST}:{self.port}/{database}?{query}"


class NatsServerProcess(ServerProcess):
    """A running nats-server."""

    @property
    def url(self) -> str:
        """The URL for clients."""
        return f"nats://{_HOST}:{self.port}"


def on_any_port(start: Callable[_P, _Server]) -> Callable[_P, _Server]:
    """Decorate `start` so that `port=0` picks a free port, and retries if it is taken meanwhile."""

    @wraps(start)
    def start_on_free_port(*args: _P.args, **kwargs: _P.kwargs) -> _Server:
        if kwargs.get("port"):
            return start(*args, **kwargs)
        attempts = itertools.count(1)
        while True:
            kwargs["port"] = free_port()
            try:
                return start(*args, **kwargs)
            except ServerFailedError as error:
                if not error.port_taken or next(attempts) == _PORT_ATTEMPTS:
                    raise

    return start_on_free_port


@on_any_port
def start_mongod(
    data_dir: Path,
    *,
    port: int = 0,
    repl_set: str | None = "mnc",
    oplog_size_mb: int = 512,
    extra_args: Sequence[str] = (),
    program: Path | None = None,
) -> MongodProcess:
    """Start a mongod on `data_dir`, and return when it accepts writes.

    `port=0` picks a free port, and `repl_set=None` starts a standalone server. `oplog_size_mb` only
    affects an empty folder. `program` defaults to `find_mongod()`.

    Raises ServerNotFoundError and ServerFailedError.
    """
    database_dir = data_dir / "db"
    database_dir.mkdir(parents=True, exist_ok=True)
    server = MongodProcess(
        [
            program or find_mongod(),
            *("--dbpath", database_dir, "--bind_ip", _HOST, "--port", str(port), "--nounixsocket"),
            # MongoDB's defaults for memory and disk assume a dedicated machine. With a smaller
            # cache than this, MongoDB 7.0 rejects documents of 16 MB.
            *("--wiredTigerCacheSizeGB", "0.5"),
            *("--wiredTigerEngineConfigString", "log=(prealloc=false,file_max=10MB)"),
            *("--setParameter", "diagnosticDataCollectionEnabled=false"),
            # At SIGTERM a primary waits 15 s for a successor, which can't exist here.
            *("--setParameter", "shutdownTimeoutMillisForSignaledShutdown=0"),
            *(("--replSet", repl_set, "--oplogSize", str(oplog_size_mb)) if repl_set else ()),
            *extra_args,
        ],
        port=port,
        data_dir=data_dir,
        repl_set=repl_set,
    )
    with server.killed_after_error("the replica set can't be initiated"):
        server.wait_until(lambda: server.has_logged('"Waiting for connections"'))
        with MongoClient[dict[str, Any]](_HOST, port, directConnection=True) as client:
            if repl_set is not None:
                server.wait_until(partial(configure, client, repl_set, f"{_HOST}:{port}"))
            server.wait_until(partial(_is_writable, client))
    return server


@on_any_port
def start_nats_server(
    data_dir: Path,
    *,
    port: int = 0,
    jetstream: bool = True,
    extra_config: str = "",
    program: Path | None = None,
) -> NatsServerProcess:
    """Start a nats-server on `data_dir`, and return when clients can connect.

    `port=0` picks a free port. `extra_config` is the content of the server's configuration file.
    `program` defaults to `find_nats_server()`.

    Raises ServerNotFoundError and ServerFailedError.
    """
    data_dir.mkdir(parents=True, exist_ok=True)
    config_path = data_dir / "nats-server.conf"
    config_path.write_text(extra_config)
    server = NatsServerProcess(
        "nats-server",
        [
            program or find_nats_server(),
            *("--config", config_path, "--addr", _HOST, "--port", str(port)),
            *(("--jetstream", "--store_dir", data_dir) if jetstream else ()),
        ],
        port=port,
        data_dir=data_dir,
    )
    with server.killed_after_error():
        server.wait_until(lambda: server.has_logged("Server is ready"))
    return server


def configure(client: MongoClient[dict[str, Any]], name: str, address: str) -> bool:
    """Configure the server at `address` as the only member of the replica set `name`.

    Returns True if the server already has that configuration. Call this until it returns True: a
    server that has just started may not have loaded its configuration yet, and closes its
    connections when it is reconfigured.
    """
    members = [{"_id": 0, "host": address}]
    try:
        config = client.admin.command("replSetGetConfig")["config"]
        if config["members"][0]["host"] == address:
            return True
        # Force is needed, because a member that isn't in the configuration can't be elected.
        changed = {**config, "version": config["version"] + 1, "members": members}
        client.admin.command("replSetReconfig", changed, force=True)
    except AutoReconnect:
        pass
    except OperationFailure as error:
        if error.code != _NOT_YET_INITIALIZED:
            raise
        _initiate(client, {"_id": name, "members": members})
    return False


def _initiate(client: MongoClient[dict[str, Any]], config: Mapping[str, Any]) -> None:
    """Initiate the replica set, unless the server has loaded a configuration in the meantime."""
    try:
        client.admin.command("replSetInitiate", config)
    except AutoReconnect:
        pass
    except OperationFailure as error:
        if error.code != _ALREADY_INITIALIZED:
            raise


def _is_writable(client: MongoClient[dict[str, Any]]) -> bool:
    try:
        return bool(client.admin.command("hello")["isWritablePrimary"])
    except PyMongoError:
        return False


def is_port_taken(port: int) -> bool:
    """Return whether a process listens on this port of 127.0.0.1."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_port() -> int:
    """Return a port of 127.0.0.1 that is free now, and on which a server can restart later."""
    while True:
        port = next(next_ports)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
