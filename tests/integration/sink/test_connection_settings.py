"""The same variables connect `mnc` and the sink to NATS in the same way, as the server sees it."""

import asyncio
import json

import pytest
import trio
from mnc_postgres.environment import read_secret, with_context
from mnc_postgres.errors import LoginError
from mnc_postgres.nats_connection import open_jetstream
from mnc_postgres.options import parse
from tests.support.credentials import Authority, UserKey
from tests.support.http_client import HTTP

from mnc.commands.embedded.servers import free_port, start_nats_server
from mnc.config import load_settings
from mnc.errors import ConfigError
from mnc.nats.connection.session import NatsSession

_URL = "NATS_SERVER_URL"
_PLAIN = {_URL: "nats://127.0.0.1:{port}"}
_ANN = {"NATS_USER": "ann", "NATS_PASSWORD": "p@ss"}
_NAMED = {"NATS_TLS_HOSTNAME": "localhost"}

_TABLE = {
    "only a URL": (_PLAIN, None, "guest"),
    "no scheme": ({_URL: "127.0.0.1:{port}"}, None, "guest"),
    "a login in the URL": ({_URL: "nats://ann:p%40ss@127.0.0.1:{port}"}, None, "ann"),
    "a user": (_PLAIN | _ANN, None, "ann"),
    "a seed in a file": (_PLAIN | {"NATS_NKEY_SEED_FILE": "{seed}"}, None, "{nkey}"),
    "tls://": ({_URL: "tls://localhost:{port}"}, None, "guest with TLS"),
    "only a TLS host name": (_PLAIN | _NAMED, None, "guest with TLS"),
    "only an authority": (
        {_URL: "localhost:{port}", "NATS_TLS_CA_FILE": "{ca}"},
        None,
        "guest with TLS",
    ),
    "wss://": ({_URL: "wss://localhost:{ws_port}/nats"}, None, "guest with TLS"),
    "wss:// and a name": ({_URL: "wss://127.0.0.1:{ws_port}"} | _NAMED, None, "guest with TLS"),
    "wss:// and a query": ({_URL: "wss://localhost:{ws_port}/a b?c=d@e"}, None, "guest with TLS"),
    "ws:// and a name": ({_URL: "ws://127.0.0.1:{ws_port}"} | _NAMED, None, "guest with TLS"),
    "two logins": ({_URL: "ann:p%40ss@localhost:{port},guest:g@127.0.0.1:{port}"}, None, "ann"),
    "a context": (
        {},
        {"url": "localhost:{port}", "user": "ann", "password": "p@ss", "ca": "file://{ca}"},
        "ann with TLS",
    ),
    "a context with a seed": (_PLAIN, {"url": "127.0.0.1:1", "nkey": "{seed}"}, "{nkey}"),
    "a user beside a context": (_PLAIN | _ANN, {"nkey": "{seed}"}, "ann"),
    "a user beside a context's URL": (_ANN, {"url": "nats://guest:g@127.0.0.1:{port}"}, "ann"),
    "a context beside a query with an @": (
        {_URL: "wss://localhost:{ws_port}/?c=d@e"},
        {"user": "ann", "password": "p@ss"},
        "ann with TLS",
    ),
    "a context with a proxy": (_PLAIN, {"socks_proxy": "127.0.0.1:1"}, "rejected"),
    "a missing authority": (_PLAIN | {"NATS_TLS_CA_FILE": "{ca}.missing"}, None, "rejected"),
}
"""For each case: the environment variables, the NATS CLI context, and the expected login."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Run a server on which TLS and a login are optional; yield the table's placeholders."""
    folder, key = tmp_path_factory.mktemp("settings"), UserKey()
    authority, ws_port, http_port = Authority(folder / "authority"), free_port(), free_port()
    tls = authority.issue("localhost").server_config(authority.path)
    (folder / "seed").write_text(key.seed)
    config = f"""
        {tls}
        allow_non_tls: true
        http: "127.0.0.1:{http_port}"
        websocket {{ listen: "127.0.0.1:{ws_port}", {tls} }}
        authorization {{ users: [
            {{user: guest, password: g}}, {{user: ann, password: "p@ss"}}, {{nkey: {key.public}}}
        ] }}
        no_auth_user: guest
    """
    process = start_nats_server(folder / "nats", extra_config=config)
    ports = {"port": process.port, "ws_port": ws_port, "http_port": http_port}
    yield ports | {"ca": authority.path, "seed": folder / "seed", "nkey": key.public}
    process.kill()


def _newest_connection(server):
    url = f"http://127.0.0.1:{server['http_port']}/connz?auth=true"
    found = HTTP.get(url).json()["connections"][-1]
    return found.get("authorized_user", "guest") + (" with TLS" if "tls_version" in found else "")


def _connect_mnc(env, server):
    async def connect():
        async with trio.open_nursery() as nursery:
            await nursery.start(session.run)
            await session.wait_connected()
            nursery.cancel_scope.cancel()
            return _newest_connection(server)

    others = {"MONGO_URI": "mongodb://127.0.0.1:1/shop", "MONGO_WATCH_COLLECTIONS": "users"}
    settings = load_settings(env | others)
    session = NatsSession(settings.nats_servers, name="mnc", security=settings)
    return trio.run(connect)


def _connect_sink(env, server):
    async def connect():
        async with open_jetstream(options.nats_url(), options.environment):
            return _newest_connection(server)

    options = parse(["users"], with_context(env))
    return asyncio.run(connect())


@pytest.mark.parametrize("connect", [_connect_mnc, _connect_sink], ids=["mnc", "sink"])
@pytest.mark.parametrize("row", _TABLE)
def test_mnc_and_the_sink_interpret_the_nats_connection_settings_in_the_same_way(
    server, tmp_path, monkeypatch, connect, row
):
    """The connector and the Postgres sink get the same NATS_* variables and NATS CLI context.

    Both must connect in the same way, or both must reject the settings.
    """
    variables, context, expected = _TABLE[row]
    monkeypatch.setenv("SSL_CERT_FILE", str(server["ca"]))
    env = {name: value.format(**server) for name, value in variables.items()}
    if context is not None:
        path = tmp_path / "nats" / "context" / "prod.json"
        path.parent.mkdir(parents=True)
        path.write_text(json.dumps({name: it.format(**server) for name, it in context.items()}))
        env |= {"NATS_CONTEXT": "prod", "XDG_CONFIG_HOME": str(tmp_path)}
    try:
        found = connect(env, server)
    except* (ConfigError, LoginError):
        found = "rejected"
    assert found == expected.format(**server)


def test_the_sink_rejects_a_huge_secret_file_without_reading_it():
    with pytest.raises(LoginError, match="the file '/dev/zero' is larger than 64 MiB"):
        read_secret({"NATS_TOKEN_FILE": "/dev/zero"}, "NATS_TOKEN")
