"""A password that lacks its percent-encoding either works, or the error says to encode it.

No part of it is ever printed, by any program, for any server.
"""

import os
import re
from contextlib import ExitStack

import pytest
from pymongo import MongoClient
from tests.support.connector import ConnectorProcess
from tests.support.forked import run_mnc
from tests.support.guarded import DATABASE, guarded_mongod
from tests.support.sinks import CLIENT_PATH, SINK, postgres, start_process
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import start_nats_server

__all__ = ["postgres", "start_process"]

pytestmark = pytest.mark.own_topology

_HEAD, _TAIL = "kq7tz", "wmxv9"

_TABLE = {
    "@": {"NATS"},
    ":": {"NATS", "Postgres"},
    "/": set(),
    "+": {"NATS", "Postgres"},
    "%": {"NATS"},
    "#": {"MongoDB", "Postgres"},
    "?": {"Postgres"},
    " ": {"MongoDB", "NATS"},
    "%41": set(),  # a valid escape, so the server gets another password
    "%ab": set(),  # an escape that isn't UTF-8
}
"""What is in the middle of the password, and the servers at which the login has to succeed."""

_USERS = {sign: f"user{number}" for number, sign in enumerate(_TABLE)}

_ONLY_LOOPBACK = """
import socket
look_up = socket.getaddrinfo
def only_loopback(host, *arguments, **options):
    if host != "127.0.0.1":
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return look_up(host, *arguments, **options)
socket.getaddrinfo = only_loopback
"""
"""Keeps a program that takes a part of the password for a host away from the network."""

_each_sign = pytest.mark.parametrize("sign", _TABLE)


def _password(sign):
    return f"{_HEAD}{sign}{_TAIL}"


@pytest.fixture(scope="module")
def ports(tmp_path_factory, postgres):
    """Run the servers, each with a user for each password, and with the user `plain`."""
    folder = tmp_path_factory.mktemp("passwords")
    logins = {user: _password(sign) for sign, user in _USERS.items()} | {"plain": "plain"}
    users = ", ".join(f'{{user: {user}, password: "{it}"}}' for user, it in logins.items())
    with guarded_mongod(folder / "mongod") as mongod, ExitStack() as stack:
        config = f"authorization {{ users: [{users}] }}"
        nats = start_nats_server(folder / "nats", extra_config=config)
        stack.callback(nats.kill)
        root = stack.enter_context(MongoClient(mongod.uri))
        for user, password in logins.items():
            root[DATABASE].command("createUser", user, pwd=password, roles=["readWrite"])
            postgres.query(f"create role {user} login password '{password}'")
        yield {"MongoDB": mongod.port, "NATS": nats.port, "Postgres": postgres.port}


@pytest.fixture(scope="module")
def python_path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("loopback")
    (folder / "sitecustomize.py").write_text(_ONLY_LOOPBACK)
    paths = [str(folder), os.environ.get("PYTHONPATH"), CLIENT_PATH["PYTHONPATH"]]
    return os.pathsep.join(filter(None, paths))


@pytest.fixture
def settings(ports, python_path, server, sign):
    """Return the variables of all programs, with the unescaped password in the URL of `server`."""
    login = dict.fromkeys(ports, "plain:plain") | {server: f"{_USERS[sign]}:{_password(sign)}"}
    where = {name: f"{login[name]}@127.0.0.1:{port}" for name, port in ports.items()}
    return {
        "MONGO_URI": f"mongodb://{where['MongoDB']}/{DATABASE}?replicaSet=mnc",
        "NATS_SERVER_URL": f"nats://{where['NATS']}",
        "POSTGRES_URL": f"postgresql://{where['Postgres']}/postgres",
        "MONGO_WATCH_COLLECTIONS": "users",
        "RAFT_CLUSTER_SIZE": "1",
        "PYTHONPATH": python_path,
    }


def _judge(said, *, has_logged_in, must_log_in):
    assert not re.search(f"{_HEAD}|{_TAIL}|Traceback", said), said
    assert has_logged_in or ("percent-encode" in said and not must_log_in), said


@_each_sign
@pytest.mark.parametrize("server", ["MongoDB", "NATS"])
def test_the_service_logs_in_or_says_to_encode_the_password(settings, tmp_path, server, sign):
    connector = ConnectorProcess(settings, log_path=tmp_path / "log")

    def is_settled():
        has_started = connector.log("service.started")
        has_failed = not connector.is_alive or "percent-encode" in connector.said()
        return has_failed or (has_started and not connector.reasons())

    try:
        wait_until(is_settled, timeout_s=60, what="a login or the remedy")
        has_logged_in, shown = "percent-encode" not in connector.said(), ""
        if has_logged_in or connector.log("service.started"):
            shown = "".join(connector.get(it).text for it in ("/readyz", "/status", "/page.json"))
    finally:
        connector.kill()
    _judge(
        connector.said() + shown, has_logged_in=has_logged_in, must_log_in=server in _TABLE[sign]
    )


@_each_sign
@pytest.mark.parametrize("server", ["MongoDB", "NATS"])
def test_the_commands_log_in_or_say_to_encode_the_password(settings, server, sign):
    config, check = (run_mnc(command, env=settings) for command in ("config", "check"))
    said = config.stdout + config.stderr + check.stdout + check.stderr
    _judge(said, has_logged_in=check.returncode == 0, must_log_in=server in _TABLE[sign])


@_each_sign
@pytest.mark.parametrize("server", ["NATS", "Postgres"])
def test_the_sink_logs_in_or_says_to_encode_the_password(settings, start_process, server, sign):
    """After both logins, `--verify` finds that there is no table."""
    sink = start_process([*SINK, "users", "--verify"], settings)
    assert sink.exit_code() == 1
    must_log_in = server in _TABLE[sign]
    _judge(sink.said, has_logged_in="there is no table" in sink.said, must_log_in=must_log_in)


@pytest.mark.parametrize(("server", "sign"), [("MongoDB", " ")])
def test_a_plus_still_stands_for_a_space_at_mongodb(settings):
    """That is how `urllib.parse.quote_plus`, which pymongo recommends, encodes a space."""
    uri = settings["MONGO_URI"].replace(" ", "+")
    assert run_mnc("check", env=settings | {"MONGO_URI": uri}).returncode == 0
