"""`mnc check` prints the plan that `mnc serve` executes, so the two agree on every setup."""

import json
import time
from typing import NamedTuple

import pytest
from tests.integration.checking import create_stream, run_check
from tests.support.jetstream import ask_jetstream, count_events, publish_message
from tests.support.nats_cluster import NatsCluster
from tests.support.servers import OLD_SERVERS, login
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

from mnc.nats.config.stream_config import BATCH_FLAGS, new_config

pytestmark = [pytest.mark.one_stream, pytest.mark.one_partition]  # each setup declares its own

_NO_UPDATE, _NO_CREATE = "$JS.API.STREAM.UPDATE.>", "$JS.API.STREAM.CREATE.>"
_NO_SYS, _NO_LIST = "$SYS.>", "$JS.API.STREAM.LIST"
_TENANTS = {"NATS_SUBJECT": "{stream}.{database}.{collection}.{operation}.{id}"}
_FENCING = {"NATS_REQUIRE_FENCING": "true"}
_DECLARED = {"subjects": ["cs.>", "cs_position.>", "cs_deadletter.>"]}
_MOVING = _DECLARED | {"subject_transform": {"src": "cs.>", "dest": "cs.moved.>"}}
_OWN = new_config("cs", _DECLARED["subjects"]).with_flags(BATCH_FLAGS).fields
_SHORT = {"NATS_STREAM_MAX_AGE": "1s"}


class _Setup(NamedTuple):
    sends: str | None
    """None if nothing can be published."""
    settings: dict | None = None
    denied: tuple[str, ...] = ()
    stream: dict | None = None
    """The configuration that an operator has declared."""
    server: str = "standalone"
    other_stream: str = ""
    """A subject that another stream has."""
    has_backlog: bool = False
    other_problem: str = ""
    """A check that fails although the service publishes."""


_IN_CI = {
    "tenants without the flags": _Setup(None, _TENANTS, (_NO_UPDATE, _NO_SYS), _DECLARED),
    "fencing without $SYS": _Setup("fenced chains", _FENCING, (_NO_SYS, _NO_UPDATE)),
    "a lone cluster name": _Setup("fenced chains", _FENCING, (_NO_SYS,), _DECLARED, "named"),
    "no update": _Setup("chains without markers", None, (_NO_UPDATE,), _DECLARED),
}
_NIGHTLY = {
    "tenants, permissions known": _Setup(None, _TENANTS, (_NO_UPDATE,), _DECLARED),
    "tenants, update allowed": _Setup("fenced chains", _TENANTS, (_NO_SYS,), _DECLARED),
    "no creation": _Setup(None, None, (_NO_CREATE, _NO_SYS)),
    "no subjects": _Setup(None, None, (_NO_UPDATE, _NO_SYS), {"subjects": ["other"]}),
    "short retention": _Setup("atomic batches", {"NATS_STREAM_MAX_AGE": "1h"}),
    "shorter retention, no update": _Setup(
        "fenced chains", _SHORT, (_NO_UPDATE,), _OWN, other_problem="retention"
    ),
    "shorter retention, postponed": _Setup("fenced chains", _SHORT, (), _OWN, has_backlog=True),
    "transform": _Setup("atomic batches", stream=_MOVING),
    "transform, no update": _Setup(None, None, (_NO_UPDATE,), _MOVING),
    "markers taken": _Setup(
        "chains without markers", stream={"subjects": ["cs.>"]}, other_stream="cs_position.x"
    ),
    "a name, no listing": _Setup("atomic batches", None, (_NO_LIST,), _DECLARED, "named"),
    "old": _Setup("chains without markers", server="old"),
    "old, fencing without $SYS": _Setup(None, _FENCING, (_NO_SYS,), server="old"),
    "old, tenants": _Setup(None, _TENANTS, server="old"),
    "cluster": _Setup("atomic batches", _FENCING, server="cluster"),
    "cluster without $SYS": _Setup("single messages", None, (_NO_SYS,), server="cluster"),
    "cluster, fencing without $SYS": _Setup(None, _FENCING, (_NO_SYS,), server="cluster"),
}


def _start_nats(start_own_nats, setup):
    """Return the URL of a server whose default user may do anything."""
    config = f"""accounts {{ A {{ jetstream: enabled, users: [
        {{user: operator, password: operator}},
        {{user: mnc, password: mnc, permissions: {{publish: {{deny: {json.dumps(setup.denied)}}}}}}}
    ]}} }}
    no_auth_user: operator
    """
    if setup.server == "cluster":
        return NatsCluster(start_own_nats, extra_config=config).server("n1").url
    config += "cluster {name: shop}" * (setup.server == "named")
    version = OLD_SERVERS[0] if setup.server == "old" else None
    return start_own_nats(extra_config=config, version=version).url


def _leave_old_backlog(url):
    publish_message(url, "cs.movies.insert.1")
    config = {"durable_name": "slow", "filter_subject": "cs.movies.>", "ack_policy": "explicit"}
    answer = ask_jetstream(url, "CONSUMER.CREATE.cs.slow", {"stream_name": "cs", "config": config})
    assert "error" not in answer, answer
    time.sleep(1)  # the event must be older than the new limit


@pytest.mark.parametrize(
    "setup",
    [
        *(pytest.param(it, id=name) for name, it in _IN_CI.items()),
        *(pytest.param(it, id=name, marks=NIGHTLY) for name, it in _NIGHTLY.items()),
    ],
)
def test_the_check_passes_exactly_if_the_service_publishes_and_names_its_send_path(
    deploy, start_own_nats, setup
):
    url = _start_nats(start_own_nats, setup)
    if setup.stream:
        create_stream(url, "cs", **setup.stream)
    if setup.other_stream:
        create_stream(url, "other", subjects=[setup.other_stream])
    if setup.has_backlog:
        _leave_old_backlog(url)
    deployment = deploy(
        collections=["users"],
        make_stream=False,
        NATS_SERVER_URL=login(url, "mnc"),
        NATS_STREAM_NAME="cs",
        NATS_ACK_TIMEOUT_S="2",
        **setup.settings or {},
    )
    checked = run_check(deployment.settings, "--json")
    assert checked.code == (0 if setup.sends and not setup.other_problem else 1), checked.stdout
    assert not setup.other_problem or checked.level("NATS", setup.other_problem) == "problem"

    connector = deployment.start()
    if setup.sends is None:
        assert checked.level("NATS", "publishing") == "problem"
        connector.wait_for_log("lane.failed")
        assert not connector.log("stream.mode_chosen")
        return
    connector.wait_ready()
    deployment.db.users.insert_one({})
    wait_until(lambda: count_events(url, "cs") == 1 + setup.has_backlog, what="the event")
    (sends,) = {it["sends"] for it in connector.log("stream.mode_chosen")}
    assert sends.startswith(setup.sends)
    assert f"in {sends}" in checked.text("NATS", "publishing").partition(", or ")[0]
