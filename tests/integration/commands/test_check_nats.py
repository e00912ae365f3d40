"""`mnc check` says what a NATS server, an account or a stream lacks, and what to do about it."""

import json
import re

import pytest
from tests.integration.checking import create_stream, run_check
from tests.support.guarded import SECRET
from tests.support.jetstream import ask_jetstream
from tests.support.servers import DENYING, OLD_SERVERS, login


def test_a_server_without_jetstream_is_a_problem(settings, start_own_nats):
    plain = start_own_nats(jetstream=False)
    checked = run_check({**settings, "NATS_SERVER_URL": plain.url}, "--json")
    assert checked.code == 1
    assert checked.level("NATS", "reachable") == "ok"
    assert "--jetstream" in checked.text("NATS", "JetStream")


def test_what_nats_refuses_is_a_problem(settings, start_own_nats):
    """A wrong password, missing permissions and an account without JetStream are told apart."""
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
    stream = settings["NATS_STREAM_NAME"]
    denied = f"$JS.API.STREAM.CREATE.{stream}, {stream}.users.*.*, {stream}_position.users"
    assert some.code == 1
    assert denied in some.text("NATS", "permissions")
    other = check("other")
    assert other.code == 1
    assert "enable JetStream for the account" in other.text("NATS", "JetStream")


def test_what_a_transform_moves_is_told(settings, nats_server):
    """Events may go elsewhere; position markers would be lost there."""
    stream = settings["NATS_STREAM_NAME"]
    transform = {"src": f"{stream}.>", "dest": "moved.>"}
    create_stream(nats_server.url, stream, subjects=[f"{stream}.>"], subject_transform=transform)
    assert "moved.>" in run_check(settings, "--json").text("NATS", "subjects")
    ask_jetstream(nats_server.url, f"STREAM.DELETE.{stream}")
    transform = {"src": ">", "dest": "moved.>"}
    create_stream(nats_server.url, stream, subjects=[f"{stream}.>"], subject_transform=transform)
    checked = run_check(settings, "--json")
    assert checked.code == 1
    assert "position markers" in checked.text("NATS", "stream")


def test_a_stream_that_refuses_updates_is_a_problem(settings, nats_server):
    """The collection would stop at the second update of a document; the remedy is accepted."""
    url, stream = nats_server.url, settings["NATS_STREAM_NAME"]
    limits = {"discard": "new", "discard_new_per_subject": True, "max_msgs_per_subject": 1}
    made = create_stream(url, stream, subjects=[f"{stream}.>"], max_bytes=2**30, **limits)
    checked = run_check(settings, "--json")
    assert (checked.code, checked.level("NATS", "limits")) == (1, "problem")
    command = f"nats stream edit {stream} --no-discard-per-subject --max-msgs-per-subject=-1"
    assert command in checked.text("NATS", "limits")
    edited = {**made["config"], "discard_new_per_subject": False, "max_msgs_per_subject": -1}
    assert "error" not in ask_jetstream(url, f"STREAM.UPDATE.{stream}", edited)
    assert run_check(settings, "--json").level("NATS", "limits") == "ok"


def test_copies_of_the_stream_are_told(settings, nats_server):
    """Those that collect position markers are a warning; a filter keeps them out."""
    stream = settings["NATS_STREAM_NAME"]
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
def test_publishing_without_batches_is_a_warning(settings, start_own_nats, version):
    """Or a problem, with NATS_REQUIRE_FENCING. What would help is told."""
    server = start_own_nats(version=version, extra_config=DENYING)
    stream = settings["NATS_STREAM_NAME"]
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


def test_a_stream_in_the_way_is_a_problem(settings):
    url, stream = settings["NATS_SERVER_URL"], settings["NATS_STREAM_NAME"]
    create_stream(url, "other", subjects=[f"{stream}_position.users"])
    try:
        checked = run_check(settings, "--json")
    finally:
        ask_jetstream(url, "STREAM.DELETE.other")
    assert checked.code == 1
    assert "stream other" in checked.text("NATS", "subjects")


def test_a_stream_is_judged_by_its_settings(settings):
    """What an operator chose for the stream, and what that means, is said; nothing is changed."""
    url, stream = settings["NATS_SERVER_URL"], settings["NATS_STREAM_NAME"]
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


def test_a_demanded_size_is_asked_for_until_it_is_set(settings, start_own_nats):
    """An account that demands a size is recognised, and the advice is enough as it stands."""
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
    fitting = run_check(settings | {"NATS_STREAM_MAX_BYTES": "10GiB"}, "--json")
    assert fitting.code == 0
    assert "stream size" not in fitting.stdout
    assert fitting.level("NATS", "server storage") == "unknown"


def test_changes_that_nats_would_reject_are_problems(settings, start_own_nats):
    """The stream and its payload bucket exist, and each reserve 4 of the account's 10 MiB."""
    server = start_own_nats(
        extra_config="""accounts: {A: {jetstream: {max_file: 10MB, max_bytes_required: true}
            users: [{user: operator, password: operator}, {user: mnc, password: mnc,
                permissions: {publish: {deny: "$JS.API.STREAM.UPDATE.>"}}}]}}
            no_auth_user: operator"""
    )
    settings |= {"NATS_SERVER_URL": server.url}
    stream, own = settings["NATS_STREAM_NAME"], {"description": ", kept by mnc", "max_bytes": 2**22}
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
def test_only_a_payload_bucket_in_use_follows_the_settings(
    settings, start_own_nats, oversize, is_changed
):
    """The check must not announce a change that `mnc serve` never makes."""
    url, stream = start_own_nats().url, settings["NATS_STREAM_NAME"]
    bucket = f"OBJ_{stream}_payloads"
    create_stream(url, stream, subjects=[f"{stream}.>"], description=", kept by mnc")
    create_stream(url, bucket, subjects=["payloads"], description=", kept by mnc")
    settings |= {"NATS_SERVER_URL": url, "NATS_OVERSIZE": oversize, "NATS_STREAM_MAX_AGE": "7d"}
    said = run_check(settings, "--json").stdout
    assert f"stream {stream} has no maximum age" in said
    assert (f"stream {bucket} has no maximum age" in said) == is_changed


def test_leaf_nodes_are_no_problem(settings, start_own_nats):
    """At a leaf node and at its hub, the answers of the other one don't count."""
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
        create_stream(server.url, settings["NATS_STREAM_NAME"], subjects=["events.>"])
        for _ in range(3):  # whoever answers first
            checked = run_check({**settings, "NATS_SERVER_URL": server.url}, "--json")
            assert checked.code == 0, checked.stdout
            assert checked.level("NATS", "permissions") == "ok"
            assert checked.level("NATS", "replicas") == "ok"


def test_denied_answers_name_the_setting(settings, start_own_nats):
    """A user who may subscribe to another prefix than the default needs NATS_INBOX_PREFIX."""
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


def test_a_denied_bucket_is_a_warning(settings, start_own_nats):
    """It matters once there is a large event, and only to those that go to the object store."""
    server = start_own_nats(
        extra_config=f"""authorization {{ users: [ {{ user: mnc, password: {SECRET},
            permissions: {{ publish: {{ deny: "$O.>" }} }} }} ] }}"""
    )
    settings |= {"NATS_SERVER_URL": f"nats://mnc:{SECRET}@127.0.0.1:{server.port}"}
    checked = run_check(settings, "--json")
    assert checked.level("NATS", "permissions") == "warning"
    assert f"$O.{settings['NATS_STREAM_NAME']}_payloads.C.>" in checked.text("NATS", "permissions")
    other = run_check({**settings, "NATS_OVERSIZE": "deadletter"}, "--json")
    assert other.level("NATS", "permissions") == "ok"


def test_a_context_connects_and_is_named(settings, tmp_path):
    """The finding says which settings come from it, and from which file."""
    url = settings.pop("NATS_SERVER_URL")
    folder = tmp_path / "nats" / "context"
    folder.mkdir(parents=True)
    (folder / "prod.json").write_text(json.dumps({"url": url, "description": "the shop"}))
    settings |= {"XDG_CONFIG_HOME": str(tmp_path), "NATS_CONTEXT": "prod"}
    checked = run_check(settings, "--json")
    assert checked.code == 0, checked.stdout
    named = checked.text("settings", "context")
    assert named.startswith(f"NATS_SERVER_URL from {folder / 'prod.json'}")
