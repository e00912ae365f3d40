"""`mnc serve` exits on invalid settings, but waits for unavailable servers."""

import pytest
from tests.support.forked import run_mnc
from tests.support.guarded import SECRET
from tests.support.servers import start_mongod_alone
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

_QUIET_S = 5.0
_QUIET_LINES = 6
"""The most lines that a waiting connector may log in `_QUIET_S` seconds, including startup."""

_NOTICED_S = 30.0
"""The time allowed for reporting an unresponsive server. A rejection is reported at once."""

_WAITED_S = 45.0
"""The time allowed for noticing an operator's fix. A connector retries at least every 30 s."""


def _health(connector):
    """Return the HTTP status of `/health`, and the states of NATS and MongoDB."""
    answer = connector.get("/health")
    return answer.status_code, answer.json()["nats"], answer.json()["mongo"]


def _assert_quiet(connector):
    """Assert that a waiting connector logs only a few lines and passes its liveness probe."""
    connector.run_for(_QUIET_S)
    assert len(connector.said().splitlines()) <= _QUIET_LINES, connector.said()
    assert connector.get("/livez").is_success


def _refused(**settings):
    """Return the error lines with which `mnc serve` rejects these settings."""
    good = {
        "MONGO_URI": "mongodb://127.0.0.1:1/shop",
        "MONGO_WATCH_COLLECTIONS": "users",
        "NATS_SERVER_URL": "nats://127.0.0.1:1",
        "RAFT_CLUSTER_SIZE": "1",
        "HTTP_HOST": "127.0.0.1",
        "HTTP_PORT": "0",
    }
    done = run_mnc("serve", env={**good, **settings})
    assert (done.returncode, done.stdout) == (2, "")
    assert SECRET not in done.stderr
    return done.stderr.splitlines()


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("MONGO_URI", f"mongodb://user:{SECRET}@localhost/shop?tls=ture"),
        ("MONGO_URI", f"mongodb://user:{SECRET}@localhost/shop?tls=true&tlsCAFile=/not/there"),
        ("NATS_SERVER_URL", f"http://user:{SECRET}@localhost"),
        ("RAFT_ELECTION_TIMEOUT_S", "0.01"),
        ("HTTP_HOST", "127.0.0.1:3000"),
        ("MNC_CONFIG", "not-there.toml"),
    ],
)
def test_an_invalid_setting_prints_one_line_and_exits_with_code_2(setting, value):
    """One line on standard error names the setting, without a traceback or a secret."""
    (line,) = _refused(**{setting: value})
    assert line.startswith(f"mnc: {setting}: ")


def test_all_invalid_settings_are_reported_at_once():
    """Each invalid setting gets its own line, so the user can fix them all after one attempt."""
    lines = _refused(HTTP_PORT="x", LOG_LEVEL="loud")
    assert [line.split(": ")[1] for line in lines] == ["HTTP_PORT", "LOG_LEVEL"]


@pytest.mark.short_timers("retries")
def test_serve_waits_for_nats_and_mongodb_and_then_becomes_ready(
    deploy, start_own_mongod, start_own_nats, tmp_path
):
    """/readyz names the missing server, and suggests `rs.initiate()` for a standalone mongod."""
    mongo_port, nats_port = free_port(), free_port()
    connector = deploy(make_stream=False).start(
        MONGO_URI=f"mongodb://127.0.0.1:{mongo_port}/shop",
        NATS_SERVER_URL=f"nats://127.0.0.1:{nats_port}",
    )
    connector.wait_not_ready("NATS can't be reached: connection refused", timeout_s=_NOTICED_S)
    assert _health(connector) == (503, "DOWN", "DOWN")
    _assert_quiet(connector)

    start_own_nats(port=nats_port)
    wait_until(lambda: _health(connector) == (503, "UP", "DOWN"), timeout_s=10, what="NATS UP")
    connector.wait_not_ready("MongoDB can't be reached: connection refused", timeout_s=_NOTICED_S)

    standalone = start_mongod_alone(tmp_path / "mongod", port=mongo_port)
    connector.wait_not_ready("rs.initiate()", timeout_s=_NOTICED_S)
    standalone.stop()
    start_own_mongod(tmp_path / "mongod", port=mongo_port)
    connector.wait_ready(timeout_s=_WAITED_S)
    assert _health(connector) == (200, "UP", "UP")
    assert connector.terminate() == 0


def test_a_wrong_nats_password_is_reported_by_the_readiness_probe(deploy, start_own_nats):
    """The retries don't flood the log, and no output contains the password."""
    server = start_own_nats(
        extra_config=f"authorization {{ users: [{{user: mnc, password: {SECRET}}}] }}"
    )
    url = f"nats://mnc:{SECRET}-wrong@127.0.0.1:{server.port}"
    connector = deploy(make_stream=False).start(NATS_SERVER_URL=url)
    connector.wait_not_ready("authorization violation", timeout_s=_NOTICED_S)
    assert _health(connector) == (503, "DOWN", "UP")
    _assert_quiet(connector)
    pages = [connector.get(path).text for path in ("/readyz", "/status", "/metrics", "/")]
    assert connector.terminate() == 0
    assert SECRET not in "".join(pages) + connector.said()
