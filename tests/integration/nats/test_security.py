"""NATS authentication, permissions and TLS, on real servers that enforce them."""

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
"""Has a capital letter, because permissions are case-sensitive and nats-py lowercases errors."""
_USER = {"NATS_USER": "mnc", "NATS_PASSWORD": "secret"}
_USER_CONFIG = "{ user: mnc, password: secret }"
_ACK_TIMEOUT_S = 1.0
_TEST_TIMEOUT_S = 30.0


class Connector:
    """A session and its stream, configured from environment variables as in `mnc serve`."""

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
        """Wait until the session's last error contains `part`, and return that error."""
        while part not in (  # noqa: ASYNC110 - there is no event to wait for
            reason := self.session.last_error or ""
        ):
            await trio.sleep(0.02)
        return reason


@pytest.fixture
async def connect(nursery):
    """Return a function that starts a session, and fail the test if it hangs."""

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
    """A server's authentication configuration, and the client settings that satisfy it."""

    server_config: str
    secret: str
    setting: str
    """The setting that the error for a rejected login should name."""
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
async def test_a_rejected_login_is_explained_and_retried_until_it_succeeds(
    make, tmp_path, start_own_nats, connect
):
    """The error names the setting to check, and neither the error nor the log has the secret."""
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
    """After NATS rejects a login, mnc rereads the credentials file, so no restart is needed."""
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
async def test_rotated_credentials_are_reread_from_the_url_file_config_file_or_nats_context(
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
    while connector.session.connected_for_s:  # noqa: ASYNC110 - there is no event to wait for
        await trio.sleep(0.02)
    await connector.store(2)


async def test_a_changed_server_url_is_reread_from_its_file(tmp_path, start_own_nats, connect):
    """`mnc` rereads NATS_SERVER_URL_FILE when it reconnects, so a new URL needs no restart.

    If the file holds an invalid URL, mnc reports that without the password, and keeps retrying.
    """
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


async def test_an_expired_jwt_is_replaced_from_the_creds_file(tmp_path, start_own_nats, connect):
    """When the server disconnects a client whose JWT has expired, mnc rereads NATS_CREDS_FILE."""
    operator = Operator()
    server = start_own_nats(extra_config=operator.server_config())
    path = tmp_path / "user.creds"
    path.write_text(operator.creds(expires_at_s=time.time() + 3))
    connector = await connect(server.url, NATS_CREDS_FILE=str(path))
    await connector.store(1)
    assert "check NATS_CREDS_FILE" in await connector.reason("expired")
    path.write_text(operator.creds())
    await connector.store(2)


async def test_publishing_resumes_after_a_revoked_login_is_restored(start_own_nats, connect):
    """The NATS client closes permanently when its login is revoked, so mnc creates a new one."""
    config = f"authorization {_USER_CONFIG}"
    server = start_own_nats(extra_config=config)
    connector = await connect(server.url, **_USER)
    await connector.store(1)
    reload(server, config.replace("secret", "another"))
    assert "check NATS_USER" in await connector.reason("authorization violation")
    reload(server, config)
    await connector.store(2)


async def test_the_session_connects_if_one_of_two_servers_is_down(start_own_nats, connect):
    """NATS_SERVER_URL lists two servers, and mnc logs in to the one that is running.

    The credentials appear only in the dead server's URL, but apply to both servers.
    """
    dead = start_own_nats()
    dead.kill()
    live = start_own_nats(extra_config=f"authorization {_USER_CONFIG}")
    dead_url = dead.url.replace("://", "://mnc:secret@")
    connector = await connect(f"{dead_url},{live.url}")
    await connector.store(1)


async def test_each_tls_error_names_the_setting_that_fixes_it(tmp_path, start_own_nats, connect):
    """The test fixes one setting at a time, and finally replaces the certificate in place."""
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


async def test_mnc_can_connect_to_a_server_that_expects_the_tls_handshake_first(
    tmp_path, start_own_nats, connect
):
    """Without NATS_TLS_HANDSHAKE_FIRST, the connection fails and the error suggests setting it."""
    authority = _authority(tmp_path)
    tls = authority.issue("127.0.0.1").server_config(authority.path, "handshake_first: true")
    server = start_own_nats(extra_config=tls)
    ca = str(authority.path)
    connector = await connect(server.url, NATS_TLS_CA_FILE=ca)
    assert "set NATS_TLS_HANDSHAKE_FIRST=true" in await connector.reason("greeting")
    connector = await connect(server.url, NATS_TLS_CA_FILE=ca, NATS_TLS_HANDSHAKE_FIRST="true")
    await connector.store(1)


async def test_handshake_first_against_a_server_that_does_not_expect_it_is_explained(
    tmp_path, start_own_nats, connect
):
    """The error suggests unsetting NATS_TLS_HANDSHAKE_FIRST, whether or not the server has TLS."""
    authority = _authority(tmp_path)
    tls = authority.issue("127.0.0.1").server_config(authority.path)
    for server in (start_own_nats(), start_own_nats(extra_config=tls)):
        connector = await connect(
            server.url, NATS_TLS_CA_FILE=str(authority.path), NATS_TLS_HANDSHAKE_FIRST="true"
        )
        await connector.reason("unset NATS_TLS_HANDSHAKE_FIRST")


async def test_a_secure_websocket_uses_the_ca_file_and_the_credentials(
    tmp_path, start_own_nats, connect
):
    """Over wss://, an untrusted certificate and a missing login are each reported with a fix."""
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
async def test_no_credentials_are_sent_in_plain_text_if_the_settings_require_tls(
    setting, tmp_path, start_own_nats, connect
):
    """A `tls://` URL or a CA file makes mnc reject a server without TLS before logging in."""
    server = start_own_nats(extra_config=f"authorization {_USER_CONFIG}\ntrace: true")
    if setting == "NATS_SERVER_URL":
        connector = await connect(server.url.replace("nats://", "tls://"), **_USER)
    else:
        ca = str(_authority(tmp_path).path)
        connector = await connect(server.url, **_USER, NATS_TLS_CA_FILE=ca)
    await connector.reason("the settings require TLS")
    assert "CONNECT" not in server.log_text()
    await (await connect(server.url, **_USER)).store(1)
    assert "CONNECT" in server.log_text()  # proves that the log would have shown a login


async def test_a_denied_subject_is_named_in_the_error_and_works_once_it_is_permitted(
    start_own_nats, connect
):
    """A denied publish or subscription raises a specific error instead of a plain timeout."""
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


async def test_a_session_can_be_cancelled_in_any_connection_state(start_own_nats):
    """A session, which keeps mnc connected to NATS, must not hang or fail when it is cancelled.

    Fifteen sessions are cancelled at random times while their login is revoked and restored.
    """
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
