"""Every way to log in and every use of TLS, on real servers that demand it."""

import itertools
import json
import random
import time
from collections.abc import Mapping
from functools import cache
from typing import NamedTuple
from urllib.parse import quote
from uuid import uuid4

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.values import event
from tests.support.credentials import Authority, Operator, UserKey
from tests.support.servers import reload, websocket_url
from trio_util import run_and_cancelling

from mnc.config import load_settings
from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsRefusedError
from mnc.model import StreamSeq
from mnc.nats.connection.session import NatsSession
from mnc.nats.stream import JetStream
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position

_STREAM = "Shop"
_MARKER = "Shop_position.users"
"""Permissions need the capitals, which nats-py doesn't keep in its errors."""
_USER = {"NATS_USER": "mnc", "NATS_PASSWORD": "secret"}
_USER_CONFIG = "{ user: mnc, password: secret }"
_ACK_TIMEOUT_S = 1.0
_TEST_TIMEOUT_S = 30.0


class Connector:
    """A session and its stream, from variables of the environment, as `mnc serve` has them."""

    def __init__(self, variables):
        required = {"MONGO_URI": "mongodb://h/test", "MONGO_WATCH_COLLECTIONS": "users"}
        settings = load_settings({**required, **variables})
        self.session = NatsSession(settings.nats_servers, name="test", security=settings)
        self.stream = JetStream(
            self.session,
            subjects=StreamSubjects(_STREAM),
            ack_timeout_s=_ACK_TIMEOUT_S,
        )

    async def store(self, number):
        await self.stream.ensure()
        writer = self.stream.open("users")
        marker = await writer.read_position()
        stored = event(number, stream=_STREAM)
        batch = Batch(
            events=[stored],
            collection="users",
            marker=Marker(position=Position(token=stored.token)),
            expected_seq=StreamSeq(0) if marker is None else marker.stream_seq,
        )
        await writer.publish(batch)

    async def reason(self, part):
        """Return why there is no connection, once that has `part` in it."""
        while part not in (  # noqa: ASYNC110 - nobody is told of a reason
            reason := self.session.last_error or ""
        ):
            await trio.sleep(0.02)
        return reason


@pytest.fixture
async def connect(nursery):
    """Give the function that starts sessions, and fail a test that hangs."""

    async def start(url, **variables):
        connector = Connector({"NATS_SERVER_URL": url, **variables})
        await nursery.start(connector.session.run)
        return connector

    async def expire():
        await trio.sleep(_TEST_TIMEOUT_S)
        raise trio.TooSlowError

    nursery.start_soon(expire)
    return start


class Login(NamedTuple):
    """What a server demands, and what answers it."""

    server_config: str
    secret: str
    setting: str
    """What a refusal should point at."""
    variables: Mapping[str, str]
    user_info: str = ""

    def url(self, server):
        return server.url.replace("://", f"://{self.user_info}")


def _creds_file(folder):
    operator, path = Operator(), folder / f"{uuid4().hex}.creds"
    creds = operator.creds()
    path.write_text(creds)
    setting = "NATS_CREDS_FILE"
    return Login(operator.server_config(), creds, setting, {setting: str(path)})


def _nkey(_):
    key, setting = UserKey(), "NATS_NKEY_SEED"
    config = f"authorization {{ users: [ {{ nkey: {key.public} }} ] }}"
    return Login(config, key.seed, setting, {setting: key.seed})


def _password(_):
    password = f"p@ss/{uuid4().hex}"
    config = f'authorization {{ user: mnc, password: "{password}" }}'
    variables = {"NATS_USER": "mnc", "NATS_PASSWORD": password}
    return Login(config, password, "NATS_USER", variables)


def _token(_):
    token, setting = f"t@k/{uuid4().hex}", "NATS_TOKEN"
    return Login(f'authorization {{ token: "{token}" }}', token, setting, {setting: token})


def _password_in_the_url(_):
    login = _password(_)
    info = f"mnc:{quote(login.secret, safe='')}@"
    return login._replace(setting="NATS_SERVER_URL", variables={}, user_info=info)


def _token_in_the_url(_):
    login = _token(_)
    info = f"{quote(login.secret, safe='')}@"
    return login._replace(setting="NATS_SERVER_URL", variables={}, user_info=info)


def _client_certificate(folder):
    name, authority = f"{uuid4().hex}@mnc.test", _shared_authority(folder)
    shown = authority.issue(name)
    tls = authority.issue("127.0.0.1").server_config(authority.path, "verify_and_map: true")
    return Login(
        f'{tls} authorization {{ users: [ {{ user: "{name}" }} ] }}',
        shown.key.read_text(),
        "NATS_TLS_CERT_FILE",
        {
            "NATS_TLS_CA_FILE": str(authority.path),
            "NATS_TLS_CERT_FILE": str(shown.cert),
            "NATS_TLS_KEY_FILE": str(shown.key),
        },
    )


def _authority(folder):
    return Authority(folder / f"authority-{uuid4().hex[:8]}")


@cache
def _shared_authority(folder):
    return _authority(folder)


_IN_A_FILE = {
    _creds_file: "NATS_CREDS_FILE",
    _nkey: "NATS_NKEY_SEED_FILE",
    _password: "NATS_PASSWORD_FILE",
    _token: "NATS_TOKEN_FILE",
}
_LOGINS = [*_IN_A_FILE, _password_in_the_url, _token_in_the_url, _client_certificate]


def _name(login):
    return login.__name__.strip("_")


@pytest.mark.parametrize("make", _LOGINS, ids=_name)
async def test_a_refused_login_is_explained_and_tried_until_it_is_accepted(
    make, tmp_path, start_own_nats, connect
):
    """The reason names the setting and has no secret; events are stored once a server accepts."""
    accepted, refused = make(tmp_path), make(tmp_path)
    server = start_own_nats(extra_config=accepted.server_config)
    with capture_logs() as logs:
        connector = await connect(refused.url(server), **refused.variables)
        reason = await connector.reason(refused.setting)
        assert refused.secret not in reason + repr(logs)
        server.kill()
        start_own_nats(server.data_dir, port=server.port, extra_config=refused.server_config)
        await connector.store(1)
        assert refused.secret not in repr(logs)


@pytest.mark.parametrize("make", _IN_A_FILE, ids=_name)
async def test_a_renewed_secret_is_read_from_its_file(make, tmp_path, start_own_nats, connect):
    old, new = make(tmp_path), make(tmp_path)
    server = start_own_nats(extra_config=new.server_config)
    path = tmp_path / "secret"
    path.write_text(old.secret)
    user = {name: value for name, value in old.variables.items() if name == "NATS_USER"}
    connector = await connect(server.url, **user, **{_IN_A_FILE[make]: str(path)})
    await connector.reason(old.setting)
    path.unlink()
    await connector.reason("can't read the file")
    path.write_text(new.secret)
    await connector.store(1)


@pytest.mark.parametrize(
    ("make", "source"),
    [
        (_password_in_the_url, "NATS_SERVER_URL_FILE"),
        (_token_in_the_url, "MNC_CONFIG"),
        (_password, "NATS_CONTEXT"),
    ],
)
async def test_a_rotated_login_is_read_from_wherever_it_came(
    make, source, tmp_path, start_own_nats, connect
):
    """Kubernetes updates a mounted secret in place; the old login is revoked afterwards."""
    old, new = make(tmp_path), make(tmp_path)
    server = start_own_nats(extra_config=old.server_config)
    path = tmp_path / "nats" / "context" / "prod.json"
    path.parent.mkdir(parents=True)

    def save(login):
        url = login.url(server)
        texts = {
            "NATS_SERVER_URL_FILE": f"{url}\n",
            "MNC_CONFIG": f'nats_server_url = "{url}"',
            "NATS_CONTEXT": json.dumps({"url": url, "user": "mnc", "password": login.secret}),
        }
        path.write_text(texts[source])

    save(old)
    value = "prod" if source == "NATS_CONTEXT" else str(path)
    connector = await connect("", XDG_CONFIG_HOME=str(tmp_path), **{source: value})
    await connector.store(1)
    save(new)
    reload(server, new.server_config)
    while connector.session.connected_for_s:  # noqa: ASYNC110 - nobody is told of the end
        await trio.sleep(0.02)
    await connector.store(2)


async def test_a_new_address_is_read_from_its_file(tmp_path, start_own_nats, connect):
    """A wrong value is reported without its password, and doesn't end the session."""
    old = start_own_nats(extra_config=f"authorization {_USER_CONFIG}")
    path = tmp_path / "url"
    path.write_text(old.url)
    connector = await connect("", NATS_SERVER_URL_FILE=str(path))
    await connector.reason("requires a login")
    path.write_text("nats://mnc:hunter2@127.0.0.1:port")
    assert "hunter2" not in await connector.reason("the new value in its file is invalid")
    path.write_text(old.url.replace("://", "://mnc:secret@"))
    await connector.store(1)
    path.write_text(start_own_nats().url)
    old.kill()
    await connector.reason("refused")
    await connector.store(1)


async def test_a_login_that_expires_is_renewed(tmp_path, start_own_nats, connect):
    """When the server ends a session whose JWT has expired, the next one is read from the file."""
    operator = Operator()
    server = start_own_nats(extra_config=operator.server_config())
    path = tmp_path / "user.creds"
    path.write_text(operator.creds(expires_at_s=time.time() + 3))
    connector = await connect(server.url, NATS_CREDS_FILE=str(path))
    await connector.store(1)
    assert "check NATS_CREDS_FILE" in await connector.reason("expired")
    path.write_text(operator.creds())
    await connector.store(2)


async def test_a_login_that_is_revoked_and_granted_again_goes_on(start_own_nats, connect):
    """A server that ends the session for good makes the client useless, not the connector."""
    config = f"authorization {_USER_CONFIG}"
    server = start_own_nats(extra_config=config)
    connector = await connect(server.url, **_USER)
    await connector.store(1)
    reload(server, config.replace("secret", "another"))
    assert "check NATS_USER" in await connector.reason("authorization violation")
    reload(server, config)
    await connector.store(2)


async def test_one_live_server_of_two_is_enough(start_own_nats, connect):
    """Of several URLs those are used that answer; one that names a login is enough for all."""
    dead = start_own_nats()
    dead.kill()
    live = start_own_nats(extra_config=f"authorization {_USER_CONFIG}")
    dead_url = dead.url.replace("://", "://mnc:secret@")
    connector = await connect(f"{dead_url},{live.url}")
    await connector.store(1)


async def test_each_thing_that_tls_lacks_is_explained(tmp_path, start_own_nats, connect):
    """One setting after the other, until the connection is made; a renewed certificate is read."""
    authority, other = _authority(tmp_path), _authority(tmp_path)
    tls = authority.issue("nats.test").server_config(authority.path, "verify: true")
    server = start_own_nats(extra_config=tls)

    async def is_told(reason, advice, **settings):
        connector = await connect(server.url, **settings)
        assert advice in await connector.reason(reason)
        return connector

    await is_told("not trusted", "check NATS_TLS_CA_FILE")
    await is_told("not trusted", "check NATS_TLS_CA_FILE", NATS_TLS_CA_FILE=str(other.path))
    settings = {"NATS_TLS_CA_FILE": str(authority.path)}
    await is_told("for another name", "check NATS_TLS_HOSTNAME", **settings)
    settings["NATS_TLS_HOSTNAME"] = "nats.test"
    await is_told("requires a client certificate", "set NATS_TLS_CERT_FILE", **settings)
    shown = other.issue("mnc@mnc.test")
    settings |= {"NATS_TLS_CERT_FILE": str(shown.cert), "NATS_TLS_KEY_FILE": str(shown.key)}
    connector = await is_told(
        "rejects the client certificate", "check NATS_TLS_CERT_FILE", **settings
    )
    renewed = authority.issue("mnc@mnc.test")
    renewed.key.rename(shown.key)
    renewed.cert.rename(shown.cert)
    await connector.store(1)


async def test_tls_may_begin_with_the_handshake(tmp_path, start_own_nats, connect):
    """A server with handshake_first is reached with the setting; the reason asks for it else."""
    authority = _authority(tmp_path)
    tls = authority.issue("127.0.0.1").server_config(authority.path, "handshake_first: true")
    server = start_own_nats(extra_config=tls)
    ca = str(authority.path)
    connector = await connect(server.url, NATS_TLS_CA_FILE=ca)
    assert "set NATS_TLS_HANDSHAKE_FIRST=true" in await connector.reason("greeting")
    connector = await connect(server.url, NATS_TLS_CA_FILE=ca, NATS_TLS_HANDSHAKE_FIRST="true")
    await connector.store(1)


async def test_a_handshake_that_the_server_does_not_expect_is_explained(
    tmp_path, start_own_nats, connect
):
    """The reason asks to unset the setting for a server that greets first, with TLS or without."""
    authority = _authority(tmp_path)
    tls = authority.issue("127.0.0.1").server_config(authority.path)
    for server in (start_own_nats(), start_own_nats(extra_config=tls)):
        connector = await connect(
            server.url, NATS_TLS_CA_FILE=str(authority.path), NATS_TLS_HANDSHAKE_FIRST="true"
        )
        await connector.reason("unset NATS_TLS_HANDSHAKE_FIRST")


async def test_a_websocket_takes_logins_and_certificates(tmp_path, start_own_nats, connect):
    """With wss://, the connection is encrypted from the beginning."""
    authority = _authority(tmp_path)
    tls = authority.issue("127.0.0.1").server_config(authority.path)
    server = start_own_nats(
        extra_config=f"""websocket {{ listen: "127.0.0.1:-1", {tls} }}
            authorization {_USER_CONFIG}"""
    )
    url = websocket_url(server)
    connector = await connect(url, **_USER)
    assert "check NATS_TLS_CA_FILE" in await connector.reason("not trusted")
    ca = str(authority.path)
    connector = await connect(url, NATS_TLS_CA_FILE=ca)
    assert "set NATS_CREDS_FILE" in await connector.reason("requires a login")
    connector = await connect(url, NATS_TLS_CA_FILE=ca, **_USER)
    await connector.store(1)


@pytest.mark.parametrize("setting", ["NATS_SERVER_URL", "NATS_TLS_CA_FILE"])
async def test_no_credentials_go_to_a_server_without_tls(
    setting, tmp_path, start_own_nats, connect
):
    """Where TLS is asked for, a server without it gets no password and no event."""
    server = start_own_nats(extra_config=f"authorization {_USER_CONFIG}\ntrace: true")
    if setting == "NATS_SERVER_URL":
        connector = await connect(server.url.replace("nats://", "tls://"), **_USER)
    else:
        ca = str(_authority(tmp_path).path)
        connector = await connect(server.url, **_USER, NATS_TLS_CA_FILE=ca)
    await connector.reason("the settings require TLS")
    assert "CONNECT" not in server.log_text()
    await (await connect(server.url, **_USER)).store(1)
    assert "CONNECT" in server.log_text()  # so that the one before was worth something


async def test_a_missing_permission_is_named_and_noticed_when_granted(start_own_nats, connect):
    """What the user may not do is an error of its own, not a silence; a grant ends it."""
    config = "authorization {{ users: [{{ user: mnc, password: secret, permissions: {{{}}} }}] }}"
    server = start_own_nats(extra_config=config.format(""))
    connector = await connect(server.url, **_USER)
    await connector.store(1)
    for denied, named in (
        (f'publish: {{ deny: "{_MARKER}" }}', f"publishing to {_MARKER}"),
        ('subscribe: { deny: "_INBOX.>" }', "subscribing to _INBOX.>"),
    ):
        reload(server, config.format(denied))
        with pytest.raises(NatsRefusedError) as caught:
            await connector.store(2)
        assert named in str(caught.value)
    reload(server, config.format(""))
    await connector.store(2)


async def test_a_session_ends_whenever_it_is_cancelled(start_own_nats):
    """Refused, connecting, connected or closing: no session outlives its cancellation."""
    config = f"authorization {_USER_CONFIG}"
    server = start_own_nats(extra_config=config)
    rng = random.Random(4)

    async def live(seconds):
        connector = Connector({"NATS_SERVER_URL": server.url, **_USER})
        with trio.move_on_after(seconds):
            await connector.session.run()

    async def revoke_and_grant():
        for changed in itertools.cycle([config.replace("secret", "another"), config]):
            await trio.sleep(rng.uniform(0.1, 0.8))
            reload(server, changed)

    with trio.fail_after(_TEST_TIMEOUT_S):
        async with run_and_cancelling(revoke_and_grant), trio.open_nursery() as sessions:
            for _ in range(15):
                sessions.start_soon(live, rng.uniform(0, 5))
