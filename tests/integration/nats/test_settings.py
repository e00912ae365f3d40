"""Each NATS setting takes effect in `mnc serve`; see `tests/support/setting_coverage.py`.

`test_security.py` has the details of logins and TLS, for a session without the service.
"""

import json
import re

import pytest
from tests.injection.faults import Delay, Heal, Hold
from tests.injection.proxy import nats_url, threaded
from tests.integration.published import stored_events
from tests.support.credentials import Authority, Operator, UserKey
from tests.support.waiting import wait_until

_TOKEN_LOGIN = 'authorization { token: "tøken" }'  # noqa: S105 - for tests


@pytest.fixture
def assert_publishes(deploy, start_own_nats):
    """Return a function that asserts that mnc can publish to a server with a given config."""

    def check(server_config, **settings):
        server = start_own_nats(extra_config=server_config)
        deployment = deploy(nats_server=server, make_stream=False, **settings)
        connector = deployment.start_ready()
        deployment.db["users"].insert_one({})
        wait_until(lambda: connector.counted("events_published"), what="the acknowledgement")

    return check


@pytest.mark.setting(
    "NATS_USER",
    "NATS_PASSWORD",
    "NATS_INBOX_PREFIX",
    "NATS_TLS_CA_FILE",
    "NATS_TLS_CERT_FILE",
    "NATS_TLS_KEY_FILE",
    "NATS_TLS_HOSTNAME",
    "NATS_TLS_HANDSHAKE_FIRST",
)
def test_a_restricted_user_publishes_over_mutual_tls(assert_publishes, tmp_path):
    """The server requires a password, an inbox prefix and every NATS_TLS_* setting.

    The user name, the password and the certificate paths contain non-ASCII characters.
    """
    authority = Authority(tmp_path / "Zertifikate für mnc")
    client = authority.issue("mnc@mnc.test")
    tls = authority.issue("nats.test").server_config(
        authority.path, "verify: true", "handshake_first: true"
    )
    inbox = f"replies.{'x' * 92}"
    user = f"""{{user: 'jürgen', password: 'p"ä\\ss', permissions: {{subscribe: '{inbox}.>'}}}}"""
    assert_publishes(
        f"{tls} authorization {{ users: [{user}] }}",
        NATS_USER="jürgen",
        NATS_PASSWORD='p"ä\\ss',  # noqa: S106 - for this test
        NATS_INBOX_PREFIX=inbox,
        NATS_TLS_CA_FILE=str(authority.path),
        NATS_TLS_CERT_FILE=str(client.cert),
        NATS_TLS_KEY_FILE=str(client.key),
        NATS_TLS_HOSTNAME="nats.test",
        NATS_TLS_HANDSHAKE_FIRST="true",
    )


@pytest.mark.setting("NATS_CREDS_FILE")
def test_mnc_logs_in_with_a_creds_file(assert_publishes, tmp_path):
    operator, path = Operator(), tmp_path / "mnc.creds"
    path.write_text(operator.creds())
    assert_publishes(operator.server_config(), NATS_CREDS_FILE=str(path))


@pytest.mark.setting("NATS_NKEY_SEED")
def test_mnc_logs_in_with_an_nkey_seed(assert_publishes):
    key = UserKey()
    config = f"authorization {{ users: [{{nkey: {key.public}}}] }}"
    assert_publishes(config, NATS_NKEY_SEED=key.seed)


@pytest.mark.setting("NATS_TOKEN")
def test_mnc_logs_in_with_a_token(assert_publishes):
    assert_publishes(_TOKEN_LOGIN, NATS_TOKEN="tøken")  # noqa: S106 - for this test


@pytest.mark.setting("NATS_CONTEXT")
def test_mnc_logs_in_with_a_nats_cli_context(assert_publishes, tmp_path):
    folder = tmp_path / "nats" / "context"
    folder.mkdir(parents=True)
    (folder / "büro.json").write_text(json.dumps({"token": "tøken"}))
    assert_publishes(_TOKEN_LOGIN, NATS_CONTEXT="büro", XDG_CONFIG_HOME=str(tmp_path))


@pytest.mark.setting("NATS_REQUIRE_FENCING")
def test_a_server_without_atomic_batches_is_rejected_if_fencing_is_required(deploy, start_own_nats):
    """NATS 2.11 has no atomic batches, so with NATS_REQUIRE_FENCING, mnc doesn't become ready."""
    deployment = deploy(nats_server=start_own_nats(version="2.11.11"), NATS_REQUIRE_FENCING="true")
    deployment.start().wait_not_ready("atomic batches", timeout_s=30)


@pytest.fixture
def link(nats_server):
    with threaded(nats_server.port) as proxy:
        yield proxy


@pytest.mark.setting("NATS_ACK_TIMEOUT_S")
def test_an_acknowledgement_later_than_the_ack_timeout_causes_a_retry(deploy, link):
    """The timeout is 0.5 s and replies take 0.8 s. The event is still stored only once."""
    deployment = deploy(NATS_SERVER_URL=nats_url(link.port), NATS_ACK_TIMEOUT_S="0.5")
    connector = deployment.start_ready()
    link.inject(Delay(delay_s=0.8, directions=("to_client",)))
    deployment.db["users"].insert_one({})
    connector.wait_for_log("publish.retrying")
    link.inject(Heal())
    deployment.finish(1)


@pytest.mark.setting(
    "PUBLISH_MAX_INFLIGHT_BATCHES", "PUBLISH_MAX_INFLIGHT_BYTES", "SHUTDOWN_TIMEOUT_S"
)
def test_inflight_limits_and_the_shutdown_timeout_hold_while_nats_sends_no_acks(deploy, link):
    """A proxy withholds all replies from NATS while 10 MB of documents are inserted.

    mnc sends at most one batch and buffers at most 2 MiB, following the PUBLISH_MAX_INFLIGHT_*
    settings. At shutdown, it stops waiting for acknowledgements after SHUTDOWN_TIMEOUT_S.
    """
    deployment = deploy(
        NATS_SERVER_URL=nats_url(link.port),
        NATS_ACK_TIMEOUT_S="60",
        PUBLISH_MAX_INFLIGHT_BATCHES="1",
        PUBLISH_MAX_INFLIGHT_BYTES="1MiB",
        SHUTDOWN_TIMEOUT_S="0.5",
    )
    connector = deployment.start_ready()
    for name in deployment.collections:  # a lane's first batch may need other answers first
        deployment.db[name].insert_one({"_id": "first"})
    wait_until(lambda: connector.counted("events_published") == 2, what="the first events")
    link.inject(Hold(directions=("to_client",)))
    for name in deployment.collections:
        deployment.db[name].insert_one({"_id": "held"})
    wait_until(lambda: connector.counted("events_captured") >= 4, what="both events")
    deployment.db["users"].insert_many({"text": "x" * 100_000} for _ in range(100))
    connector.run_for(2)
    # On a busy machine, the connection may time out before even the first batch is sent.
    assert sum(event.subject.endswith(".held") for event in stored_events(deployment)) <= 1
    (held_bytes,) = re.findall(
        r"^mnc_inflight_bytes (.+)", connector.get("/metrics").text, re.MULTILINE
    )
    assert float(held_bytes) <= 2 * 2**20  # of 10 MB that were written
    assert connector.terminate() == 0
    (timed_out,) = connector.log("service.drain_timed_out")
    assert timed_out["timeout_s"] == 0.5
