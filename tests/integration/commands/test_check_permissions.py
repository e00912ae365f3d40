"""`mnc check` names each permission in the manual that the NATS user lacks."""

import json
import re

import pytest
from tests.integration.checking import create_stream, run_check
from tests.support.jetstream import ask_jetstream
from tests.support.manual import all_connector_permissions
from tests.support.servers import login, reload

pytestmark = [pytest.mark.one_stream, pytest.mark.one_partition]  # as in the manual's permissions

_BLOCKS = all_connector_permissions()
_ADVISORY = "$JS.EVENT.ADVISORY.CONSUMER.CREATED.cs.*"

_FEATURES = {
    "NATS_NOTICES": "true",
    "NATS_KV_BUCKET": "{collection}",
    "NATS_PAYLOAD": "document",
    "MONGO_SNAPSHOT": "when_needed",
}
_FOR_SINKS = {"MONGO_WATCH_OPERATIONS": "insert,update,replace,delete,snapshotEnd"}


def _documented(action):
    lists = re.findall(rf"^  {action}: \[\n(.+?)^  \]", _BLOCKS, re.DOTALL | re.MULTILINE)
    return set(re.findall('"(.+)"', "".join(lists).replace("<bucket>", "users")))


def _users(permissions):
    own = json.dumps({"user": "mnc", "password": "mnc", "permissions": permissions})
    users = f"[{own}, {{user: operator, password: operator}}]"
    return f"accounts: {{A: {{jetstream: enabled, users: {users}}}}}\nno_auth_user: operator"


@pytest.fixture
def server(start_own_nats):
    return start_own_nats(extra_config=_users({}))


@pytest.fixture
def check(settings, server):
    """Check a user with the manual's permissions; return the exit code and the texts by level."""

    def run(*, without, **more):
        granted = {it: sorted(_documented(it) - {*without}) for it in ("publish", "subscribe")}
        reload(server, _users(granted))
        own = {"NATS_SERVER_URL": login(server.url, "mnc"), "NATS_STREAM_NAME": "cs"}
        checked = run_check(settings | own | {"NATS_INBOX_PREFIX": "_INBOX_mnc"} | more, "--json")
        assert checked.stdout, checked.stderr
        said = {}
        for it in json.loads(checked.stdout)["findings"]:
            if it["check"] in {"permissions", "also denied"}:
                said[it["level"]] = f"{said.get(it['level'], '')} {it['found']} {it['remedy']}"
        return checked.code, said

    return run


def test_permissions_that_sufficed_for_the_last_mnc_release_cause_no_warning(check):
    """An upgrade of mnc must not make `mnc check` warn about an unchanged NATS user.

    The user lacks a newer, optional permission: subscribing to JetStream's advisories about new
    consumers. The check mentions that permission, but at the level "ok".
    """
    code, said = check(without=[_ADVISORY], **_FEATURES)
    assert (code, [*said]) == (0, ["ok"])
    assert f"may not subscribe to {_ADVISORY}" in said["ok"]


def test_a_missing_permission_is_a_warning_only_if_the_feature_that_needs_it_is_in_use(
    check, server
):
    denied = ["cs_notices.*.*", "$KV.users.>", "$JS.API.STREAM.CREATE.cs_notices"]
    for_consumers = ["cs_freshness", "$JS.API.CONSUMER.LIST.cs"]
    assert [*check(without=denied + for_consumers)[1]] == ["ok"]
    code, said = check(without=[*denied, "cs_deadletter.*"], **_FEATURES)
    assert code == 0
    assert all(it in said["warning"] for it in [*denied, "cs_deadletter.users"])

    create_stream(server.url, "cs", subjects=["cs.>"])
    consumer = {"stream_name": "cs", "config": {"durable_name": "invoicing"}}
    ask_jetstream(server.url, "CONSUMER.CREATE.cs.invoicing", consumer)
    code, said = check(without=for_consumers, **_FOR_SINKS)
    assert code == 0
    assert all(it in said["warning"] for it in for_consumers)


def test_a_missing_essential_permission_does_not_hide_warnings_about_other_permissions(check):
    """`mnc check` reports two missing publish permissions in one run, each with its own severity.

    The marker subject is a problem that fails the check, and the dead-letter subject is a warning.
    """
    code, said = check(without=["cs_position.*", "cs_deadletter.*"])
    assert code == 1
    assert "cs_position.users" in said["problem"]
    assert "cs_deadletter.users" in said["warning"]


def test_publish_permissions_are_checked_even_if_a_glob_matches_no_collection_yet(check):
    code, said = check(without=["cs.*.*.*"], MONGO_WATCH_COLLECTIONS="tenant_*")
    assert code == 0
    assert "cs.*.*.*" in said["warning"]


@pytest.mark.nightly
def test_check_names_each_documented_publish_permission_when_only_that_one_is_missing(check):
    """The test removes each NATS publish permission in the manual in turn, and runs `mnc check`.

    It skips the permissions that are needed only after a move to a new stream or behind a leaf
    node, because this setup involves neither.
    """
    for subject in sorted(_documented("publish")):
        if subject.endswith((".old", "NEXT.OBJ_cs_payloads.*")):
            continue
        features = {
            "cs_freshness": _FOR_SINKS,
            "mnc.cluster.connector.>": {"RAFT_CLUSTER_SIZE": "3"},
        }
        _, said = check(without=[subject], **features.get(subject, _FEATURES))
        assert re.search(re.escape(subject).replace(r"\*", r"\S+"), " ".join(said.values()))


def test_a_denied_request_is_not_blamed_on_the_timeout(settings, server):
    """The command asks for the names once per subject, and NATS doesn't say which it denied."""
    reload(server, _users({"publish": {"deny": ["$JS.API.STREAM.NAMES"]}}))
    checked = run_check(settings | {"NATS_SERVER_URL": login(server.url, "mnc")}, "--json")
    findings = {finding["check"]: finding for finding in json.loads(checked.stdout)["findings"]}
    assert "NATS denies publishing to $JS.API.STREAM.NAMES" in findings["subjects"]["found"]
    assert "the answer to $JS.API.STREAM.NAMES" not in checked.stdout
