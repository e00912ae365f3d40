"""Start, configure and inspect the MongoDB and NATS servers of tests."""

import os
import re
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from pymongo import MongoClient

from mnc.commands.embedded.programs import CURRENT, install
from mnc.commands.embedded.servers import MongodProcess, ServerProcess, on_any_port

FAIL_POINTS = ("--setParameter", "enableTestCommands=1")
"""Lets mongod accept `configureFailPoint`."""

FEW_OPEN_FILES = (
    *("--setParameter", "wiredTigerFileHandleCloseIdleTime=2"),
    *("--setParameter", "wiredTigerFileHandleCloseScanInterval=1"),
)
"""A collection has two files, and by default mongod keeps them open for ten minutes or more."""

_RELOADED = "Reloaded server configuration"

_START_TIMEOUT_S = 60.0


OLD_SERVERS = ("2.10.26", "2.11.11", "2.12.0")
"""Versions of nats-server without atomic batches, and 2.12.0, whose batches take no message ids.

Each has a lock of its own, which `.scripts/venv dev` installs."""

RELEASE = os.environ.get("MNC_TEST_MONGOD") or os.environ.get("MNC_TEST_MONGODB", CURRENT)
"""The MongoDB that tests run on: one of RELEASES, or the path of a mongod."""

OLD_RELEASE = "6.0"
"""The oldest MongoDB that is supported. Its resume tokens have version 1, all later ones have 2."""

DENYING = """
accounts: {
  A: {
    jetstream: enabled
    users: [
      {user: operator, password: operator}
      {user: mnc, password: mnc, permissions: {publish: {deny: ["$JS.API.STREAM.UPDATE.>"]}}}
    ]
  }
}
no_auth_user: operator
"""
"""Configures a server whose operator may do anything, but whose user mnc may not change streams."""


@on_any_port
def start_mongod_alone(data_dir, *args, port=0, release=RELEASE):
    """Start a mongod with these arguments, without initiating its replica set."""
    database_dir = data_dir / "db"
    database_dir.mkdir(parents=True, exist_ok=True)
    server = ServerProcess(
        "mongod",
        [
            mongodb_program(release),
            *("--dbpath", database_dir, "--bind_ip", "127.0.0.1", "--port", str(port)),
            *("--nounixsocket", "--wiredTigerCacheSizeGB", "0.25"),
            *("--wiredTigerEngineConfigString", "log=(prealloc=false,file_max=10MB)"),
            *("--setParameter", "diagnosticDataCollectionEnabled=false"),
            *args,
        ],
        port=port,
        data_dir=data_dir,
    )
    server.wait_until(
        lambda: server.has_logged('"Waiting for connections"'), timeout_s=_START_TIMEOUT_S
    )
    return server


def login(url, user):
    """Return `url` with a user of DENYING in it."""
    return url.replace("://", f"://{user}:{user}@")


def mongodb_program(release=RELEASE, name="mongod"):
    """Return the `mongod` or the `mongos` of a release, and install it the first time."""
    if "/" in release:
        return Path(release).with_name(name)
    return install(release) / "bin" / name


def mongods_of(server):
    return [server] if isinstance(server, MongodProcess) else [it.server for it in server.shards]


def set_parameter(server, **parameter):
    for mongod in mongods_of(server):
        with MongoClient(mongod.uri) as client:
            client.admin.command("setParameter", 1, **parameter)


@contextmanager
def failing(client, *commands, code, app="mnc", mode="alwaysOn", **more):
    """Make MongoDB reject commands of an application, such as "mnc check"."""
    data = {"failCommands": commands, "errorCode": code, "appName": app, **more}
    client.admin.command("configureFailPoint", "failCommand", mode=mode, data=data)
    try:
        yield
    finally:
        client.admin.command("configureFailPoint", "failCommand", mode="off")


def is_sharded():
    """Return whether the fixtures `mongod` and `start_own_mongod` provide sharded clusters."""
    return "MNC_TEST_SHARDED" in os.environ


def put_together(client, *databases):
    """Create databases on one shard, because no collection can be renamed to another shard."""
    for name in databases if is_sharded() else ():
        client.admin.command("enableSharding", name, primaryShard="shard1")


def skipped_on_mongos(reason):
    """Mark a test that needs a replica set, so that it is skipped if `is_sharded`."""
    return pytest.mark.skipif(is_sharded(), reason=f"behind a mongos, {reason}")


def on_mongod(*releases):
    """Run a test that uses the fixture `mongod` on each of these releases."""
    return pytest.mark.parametrize("mongod", dict.fromkeys(releases), indirect=True)


def old_nats_server(version):
    return Path(sys.prefix) / "servers" / f"nats-server-{version}" / "bin" / "nats-server"


def has_ended(pid):
    """Return whether a process has exited, which includes a zombie. Linux only."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return True
    return state == "Z"


def limited_account(max_bytes):
    """Return the configuration of a nats-server whose only account may store `max_bytes`."""
    account = f"{{jetstream: {{max_file: {max_bytes}}}, users: [{{user: app, password: app}}]}}"
    return f"accounts: {{APP: {account}}}\nno_auth_user: app\n"


def reload(server, config):
    """Make a server reload its configuration with another `extra_config`, and wait for that."""

    def times():
        # Search the whole log, because rejected clients add many lines to it.
        return server.log_path.read_text().count(_RELOADED)

    said = times()
    (server.data_dir / "nats-server.conf").write_text(config)
    os.kill(server.pid, signal.SIGHUP)
    server.wait_until(lambda: times() > said, timeout_s=15)


def websocket_url(server):
    found = re.findall(r"Listening for websocket clients on (\S+)", server.log_text())
    return str(found[-1])
