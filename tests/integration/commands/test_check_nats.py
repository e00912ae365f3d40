"""`mnc check` reports what a NATS server, an account or a stream lacks, and how to fix it."""

import json
import re

import pytest
from tests.integration.checking import create_stream, run_check
from tests.support.guarded import SECRET
from tests.support.jetstream import ask_jetstream
from tests.support.servers import DENYING, OLD_SERVERS, login


def test_check_fails_on_a_server_without_jetstream(settings, start_own_nats):
    plain = start_own_nats(jetstream=False)
    checked = run_check({**settings, "NATS_SERVER_URL": plain.url}, "--json")
    assert checked.code == 1
    assert checked.level("NATS", "reachable") == "ok"
    assert "--jetstream" in checked.text("NATS", "JetStream")


def test_check_reports_why_nats_denies_access(settings, stream, start_own_nats):
    """A wrong password, missing permissions and disabled JetStream each get their own message."""
    server = start_own_nats(
        extra_config=f"""accounts {{
            A {{ jetstream: enabled, users: [
                {{user: all, password: {SECRET}}},
                {{user: some, password: {SECRET}, permissions: {{publish: {{
                    allow: ["$SYS.REQ.USER.INFO", "$JS.API.>"], deny: "$JS.API.STREAM.CREATE.>"
                }}}}}},
            ]}},
            B {{ users: [{{user: other, password: {SECRET}}}] }},
        }}"""
    )

    def check(user, password=SECRET):
        url = f"nats://{user}:{password}@127.0.0.1:{server.port}"
        return run_check({**settings, "NATS_SERVER_URL": url}, "--json", "--timeout", "2")

    assert check("all").code == 0
    wrong = check("all", f"{SECRET}-wrong")
    assert wrong.code == 1
    assert "authorization violation" in wrong.text("NATS", "reachable")
    some = check("some")
    denied = f"$JS.API.STREAM.CREATE.{stream}, {stream}.users.*.*.*, {stream}_position.users"
    assert some.code == 1
    assert denied in some.text("NATS", "permissions")
    other = check("other")
    assert other.code == 1
    assert "enable JetStream for the account" in other.text("NATS", "JetStream")


def test_check_reports_a_subject_transform_and_fails_if_it_applies_to_markers(
    settings, stream, nats_server
):
    """A stream's `subject_transform` rewrites the subjects under which messages are stored.

    `mnc check` accepts a transform of events. It fails if markers are rewritten too, because mnc
    couldn't find its positions after a restart.
    """
    transform = {"src": f"{stream}.>", "dest": "moved.>"}
    create_stream(nats_server.url, stream, subjects=[f"{stream}.>"], subject_transform=transform)
    assert "moved.>" in run_check(settings, "--json").text("NATS", "subjects")
    ask_jetstream(nats_server.url, f"STREAM.DELETE.{stream}")
    transform = {"src": ">", "dest": "moved.>"}
    create_stream(nats_server.url, stream, subjects=[f"{stream}.>"], subject_transform=transform)
    checked = run_check(settings, "--json")
    assert checked.code == 1
    assert "position markers" in checked.text("NATS", "stream")


def test_check_fails_if_the_stream_rejects_a_second_message_on_a_subject(
    settings, stream, nats_server
):
    """With `discard_new_per_subject` and one message per subject, a stream would stall mnc.

    Two updates of a document have the same subject, so NATS would reject the second. The check
    passes once the stream is edited as `mnc check` suggests.
    """
    url = nats_server.url
    limits = {"discard": "new", "discard_new_per_subject": True, "max_msgs_per_subject": 1}
    made = create_stream(url, stream, subjects=[f"{stream}.>"], max_bytes=2**30, **limits)
    checked = run_check(settings, "--json")
    assert (checked.code, checked.level("NATS", "limits")) == (1, "problem")
    command = f"nats stream edit {stream} --no-discard-per-subject --max-msgs-per-subject=-1"
    assert command in checked.text("NATS", "limits")
    edited = {**made["config"], "discard_new_per_subject": False, "max_msgs_per_subject": -1}
    assert "error" not in ask_jetstream(url, f"STREAM.UPDATE.{stream}", edited)
    assert run_check(settings, "--json").level("NATS", "limits") == "ok"


def test_check_warns_about_a_mirror_that_also_replicates_position_markers(
    settings, stream, nats_server
):
    """An unfiltered JetStream mirror of mnc's stream copies the markers along with the events.

    `mnc check` suggests a subject filter that selects only the events. A stream that already copies
    through such a filter causes no warning.
    """
    create_stream(nats_server.url, stream, subjects=[f"{stream}.>"])
    source = {"name": stream, "filter_subject": f"{stream}.>"}
    create_stream(nats_server.url, f"{stream}_filtered", sources=[source])
    assert run_check(settings, "--json").level("NATS", "copies") == "ok"
    create_stream(nats_server.url, f"{stream}_mirror", mirror={"name": stream})
    checked = run_check(settings, "--json")
    assert checked.code == 0
    assert checked.level("NATS", "copies") == "warning"
    assert f"the filter subject {stream}.>" in checked.text("NATS", "copies")


@pytest.mark.parametrize("version", [OLD_SERVERS[0], None])
@pytest.mark.one_partition  # other subjects need atomic batches
def test_check_warns_if_atomic_batch_publishing_is_unavailable(
    settings, stream, start_own_nats, version
):
    """The warning suggests a fix. With NATS_REQUIRE_FENCING, the check fails instead."""
    server = start_own_nats(version=version, extra_config=DENYING)
    create_stream(server.url, stream, subjects=[f"{stream}.>"])
    settings = {**settings, "NATS_SERVER_URL": login(server.url, "mnc")}
    checked = run_check(settings, "--json")
    assert checked.code == 0, checked.stdout
    assert checked.level("NATS", "publishing") == "warning"
    assert checked.level("NATS", "permissions") == "ok"
    remedy = f"nats stream edit {stream}" if version is None else "nats-server 2.15.1 or newer"
    assert remedy in checked.text("NATS", "publishing")
    refused = run_check({**settings, "NATS_REQUIRE_FENCING": "true"}, "--json")
    assert refused.code == 1
    assert refused.level("NATS", "publishing") == "problem"


def test_check_fails_if_another_stream_owns_a_subject_that_mnc_needs(settings, stream):
    url = settings["NATS_SERVER_URL"]
    create_stream(url, "other", subjects=[f"{stream}_position.users"])
    try:
        checked = run_check(settings, "--json")
    finally:
        ask_jetstream(url, "STREAM.DELETE.other")
    assert checked.code == 1
    assert "stream other" in checked.text("NATS", "subjects")


def test_check_warns_about_risky_settings_of_an_existing_stream_without_changing_them(
    settings, stream
):
    """An operator has created the stream with interest retention and memory storage."""
    url = settings["NATS_SERVER_URL"]
    chosen = {"retention": "interest", "storage": "memory", "max_msg_size": 1000}
    made = create_stream(url, stream, subjects=[f"{stream}.>"], **chosen)
    checked = run_check(settings, "--json")
    assert ask_jetstream(url, f"STREAM.INFO.{stream}")["config"] == made["config"]
    for check, level, said in (
        ("stream", "warning", f"wasn't created by mnc, which needs {stream}_position.*"),
        ("limits", "warning", "the stream has no consumers"),
        ("storage", "warning", "memory"),
        ("message size", "ok", "in the object store"),
    ):
        assert checked.level("NATS", check) == level
        assert said in checked.text("NATS", check)


def test_check_warns_about_interest_retention_until_the_stream_has_limits_retention(
    settings, stream
):
    """`mnc check` warns about interest retention even if the events have a durable consumer.

    The stream still drops dead letters and markers, which that consumer's filter doesn't match.
    """
    url = settings["NATS_SERVER_URL"]
    week_ns = 7 * 86_400 * 10**9
    made = create_stream(
        url, stream, subjects=[f"{stream}.>"], retention="interest", max_age=week_ns
    )
    config = {"durable_name": "app", "ack_policy": "explicit", "filter_subject": f"{stream}.>"}
    ask_jetstream(url, f"CONSUMER.CREATE.{stream}.app", {"stream_name": stream, "config": config})
    checked = run_check(settings, "--json")
    assert checked.level("NATS", "limits") == "warning"
    assert "drops dead letters" in checked.text("NATS", "limits")
    assert "changes can be skipped" in checked.text("NATS", "limits")
    ask_jetstream(url, f"STREAM.UPDATE.{stream}", made["config"] | {"retention": "limits"})
    assert run_check(settings, "--json").level("NATS", "limits") == "ok"


def test_check_fails_if_the_account_requires_a_stream_size_limit_and_none_is_set(
    settings, start_own_nats
):
    """Setting NATS_STREAM_MAX_BYTES within the account's quota, as suggested, fixes the check."""
    server = start_own_nats(
        extra_config="accounts: {A: {jetstream: {max_file: 15GB, max_bytes_required: true}, "
        "users: [{user: mnc, password: mnc}]}}\nno_auth_user: mnc"
    )
    settings |= {"NATS_SERVER_URL": server.url}
    checked = run_check(settings, "--json")
    assert checked.code == 1
    assert "set NATS_STREAM_MAX_BYTES" in checked.text("NATS", "stream size")
    too_much = run_check(settings | {"NATS_STREAM_MAX_BYTES": "16GiB"}, "--json")
    assert "has 15 GiB left" in too_much.text("NATS", "stream size")
    twice = run_check(settings | {"NATS_STREAM_MAX_BYTES": "10GiB"}, "--json")
    assert twice.code == 1  # each of the two streams would fit alone
    fitting = run_check(settings | {"NATS_STREAM_MAX_BYTES": "7GiB"}, "--json")
    assert fitting.code == 0
    assert "stream size" not in fitting.stdout
    assert fitting.level("NATS", "server storage") == "unknown"


@pytest.mark.one_stream
@pytest.mark.one_partition  # a rejected update would also leave it without atomic batches
def test_check_reports_stream_setting_changes_that_nats_would_reject(
    settings, stream, start_own_nats
):
    """`mnc check` predicts whether `mnc serve` could apply new settings to the existing stream.

    Four changes must be reported as problems:

    - a size limit of 11 MiB, above the account's quota of 10 MiB;
    - no size limit, although the account requires one;
    - three replicas on a single server;
    - a new maximum age, if the NATS user may not update the stream.

    A limit of exactly 10 MiB passes, although the stream and its object store already reserve 4 MiB
    each.
    """
    server = start_own_nats(
        extra_config="""accounts: {A: {jetstream: {max_file: 10MB, max_bytes_required: true}
            users: [{user: operator, password: operator}, {user: mnc, password: mnc,
                permissions: {publish: {deny: "$JS.API.STREAM.UPDATE.>"}}}]}}
            no_auth_user: operator"""
    )
    settings |= {"NATS_SERVER_URL": server.url}
    own = {"description": ", kept by mnc", "max_bytes": 2**22}
    create_stream(server.url, stream, subjects=[f"{stream}.>"], **own)
    create_stream(server.url, f"OBJ_{stream}_payloads", subjects=["payloads"], **own)

    def problems(**changes):
        findings = json.loads(run_check(settings | changes, "--json").stdout)["findings"]
        return {it["check"] for it in findings if it["level"] == "problem"}

    assert problems(NATS_STREAM_MAX_BYTES="10MiB") == set()
    assert problems(NATS_STREAM_MAX_BYTES="11MiB") == {"stream size"}
    assert problems(NATS_STREAM_MAX_BYTES="0") == {"stream size"}
    assert problems(NATS_STREAM_MAX_BYTES="1MiB", NATS_STREAM_REPLICAS="3") == {"replicas"}
    denied = login(server.url, "mnc")
    assert problems(NATS_STREAM_MAX_AGE="7d", NATS_SERVER_URL=denied) == {"retention"}


@pytest.mark.parametrize(("oversize", "is_changed"), [("objectstore", True), ("stop", False)])
def test_check_announces_a_retention_change_for_the_payload_bucket_only_if_it_is_in_use(
    settings, stream, start_own_nats, oversize, is_changed
):
    """`mnc check` lists the streams to which `mnc serve` would apply a new NATS_STREAM_MAX_AGE.

    The payload bucket is the object store for oversized events. With `NATS_OVERSIZE=stop`, mnc
    neither uses nor changes that bucket, so the check must not list it.
    """
    url = start_own_nats().url
    bucket = f"OBJ_{stream}_payloads"
    create_stream(url, stream, subjects=[f"{stream}.>"], description=", kept by mnc")
    create_stream(url, bucket, subjects=["payloads"], description=", kept by mnc")
    settings |= {"NATS_SERVER_URL": url, "NATS_OVERSIZE": oversize, "NATS_STREAM_MAX_AGE": "7d"}
    said = run_check(settings, "--json").stdout
    assert f"stream {stream} has no maximum age" in said
    assert (f"stream {bucket} has no maximum age" in said) == is_changed


def test_check_passes_on_both_a_leaf_node_and_its_hub(settings, stream, start_own_nats):
    """A NATS leaf node and its hub each have a stream of the same name.

    Both servers may reply to a request from `mnc check`, in either order. The check must use the
    reply of the server that it is connected to.
    """
    hub = start_own_nats(extra_config='leafnodes { listen: "127.0.0.1:-1" }')
    (port,) = re.findall(r"leafnode connections on 127.0.0.1:(\d+)", hub.log_text())
    leaf = start_own_nats(
        extra_config=f"""
            server_name: leaf
            leafnodes {{ remotes: [ {{ url: "nats-leaf://127.0.0.1:{port}" }} ] }}
        """
    )
    leaf.wait_until(lambda: leaf.has_logged("Leafnode connection created"), timeout_s=10)
    for server in (hub, leaf):
        create_stream(server.url, stream, subjects=["events.>"])
        for _ in range(3):  # either server may reply first
            checked = run_check({**settings, "NATS_SERVER_URL": server.url}, "--json")
            assert checked.code == 0, checked.stdout
            assert checked.level("NATS", "permissions") == "ok"
            assert checked.level("NATS", "replicas") == "ok"


def test_check_suggests_nats_inbox_prefix_if_the_default_inbox_is_denied(settings, start_own_nats):
    """A NATS user who may only subscribe to a custom inbox gets no replies without the setting.

    With the setting, the check passes.
    """
    server = start_own_nats(
        extra_config=f"""authorization {{ users: [ {{ user: mnc, password: {SECRET},
            permissions: {{ publish: ">", subscribe: "_INBOX_mnc.>" }} }} ] }}"""
    )
    settings |= {"NATS_SERVER_URL": f"nats://mnc:{SECRET}@127.0.0.1:{server.port}"}
    checked = run_check(settings, "--json")
    assert checked.code == 1
    assert "NATS denies subscribing to _INBOX.>" in checked.text("NATS", "JetStream")
    assert "NATS_INBOX_PREFIX" in checked.text("NATS", "JetStream")
    assert run_check({**settings, "NATS_INBOX_PREFIX": "_INBOX_mnc"}, "--json").code == 0


def test_a_missing_permission_for_the_payload_bucket_is_only_a_warning(
    settings, stream, start_own_nats
):
    """The payload bucket is the object store for oversized events, so other events don't need it.

    With `NATS_OVERSIZE=deadletter`, the bucket is unused, and `mnc check` doesn't even warn.
    """
    server = start_own_nats(
        extra_config=f"""authorization {{ users: [ {{ user: mnc, password: {SECRET},
            permissions: {{ publish: {{ deny: "$O.>" }} }} }} ] }}"""
    )
    settings |= {"NATS_SERVER_URL": f"nats://mnc:{SECRET}@127.0.0.1:{server.port}"}
    checked = run_check(settings, "--json")
    assert checked.level("NATS", "permissions") == "warning"
    assert f"$O.{stream}_payloads.C.>" in checked.text("NATS", "permissions")
    other = run_check({**settings, "NATS_OVERSIZE": "deadletter"}, "--json")
    assert other.level("NATS", "permissions") == "ok"


def test_check_connects_with_a_nats_cli_context_and_reports_it(settings, tmp_path):
    """The finding names the context's file and the settings that were taken from it."""
    url = settings.pop("NATS_SERVER_URL")
    folder = tmp_path / "nats" / "context"
    folder.mkdir(parents=True)
    (folder / "prod.json").write_text(json.dumps({"url": url, "description": "the shop"}))
    settings |= {"XDG_CONFIG_HOME": str(tmp_path), "NATS_CONTEXT": "prod"}
    checked = run_check(settings, "--json")
    assert checked.code == 0, checked.stdout
    named = checked.text("settings", "context")
    assert named.startswith(f"NATS_SERVER_URL from {folder / 'prod.json'}")
