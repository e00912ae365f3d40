"""JetStream needn't be on the server, or in the account, that mnc connects to."""

import json
import re

import pytest
from tests.integration.checking import create_stream
from tests.integration.published import wait_for_events
from tests.support.jetstream import ask_jetstream, bucket_keys, read_messages
from tests.support.servers import reload
from tests.support.waiting import wait_until

from mnc.encode.subject import StreamSubjects

_ACCOUNTS = """
accounts: {{
  STORE: {{
    jetstream: enabled
    users: [ {{user: store, password: store}} ]
    exports: [ {exports} ]
  }}
  SHOP: {{
    users: [ {{user: shop, password: shop}} ]
    imports: [ {imports} ]
  }}
}}
no_auth_user: store
"""


def _at_a_leaf_node(deploy, start_own_nats):
    """Connect to a leaf node that has a JetStream of its own; the stream is on its hub."""
    hub = start_own_nats(
        extra_config='jetstream { domain: hub }, leafnodes { listen: "127.0.0.1:-1" }'
    )
    (port,) = re.findall(r"leafnode connections on 127.0.0.1:(\d+)", hub.log_text())
    leaf = start_own_nats(
        extra_config=f"""
            server_name: leaf, jetstream {{ domain: leaf }}
            leafnodes {{ remotes: [ {{ url: "nats-leaf://127.0.0.1:{port}" }} ] }}
        """
    )
    leaf.wait_until(lambda: leaf.has_logged("Leafnode connection created"), timeout_s=10)
    return deploy(
        nats_server=hub, make_stream=False, NATS_SERVER_URL=leaf.url, NATS_JS_DOMAIN="hub"
    )


def _in_another_account(deploy, start_own_nats, *, without="", answers="stream"):
    """Connect to an account that imports the API, the subjects of the stream, and the keys."""
    server = start_own_nats(extra_config=_ACCOUNTS.format(exports="", imports=""))
    deployment = deploy(
        nats_server=server,
        make_stream=False,
        NATS_SERVER_URL=server.url.replace("://", "://shop:shop@"),
        NATS_JS_API_PREFIX="JS.store.API",
    )
    stream = deployment.stream
    subjects = {
        "$JS.API.>": "JS.store.API.>",
        "$KV.>": "JS.store.API.$KV.>",
        **{
            it: it
            for it in (
                f"{stream}.>",
                f"{stream}_position.*",
                f"{stream}_deadletter.*",
                f"{stream}_notices.>",
                f"$O.{stream}_payloads.>",
            )
        },
    }
    subjects.pop(without.format(stream=stream), None)
    kind = f", response_type: {answers}"
    exports = [f'{{service: "{it}"{kind if "API" in it else ""}}}' for it in subjects]
    imports = [
        f'{{service: {{account: STORE, subject: "{it}"}}, to: "{to}"}}'
        for it, to in subjects.items()
    ]
    reload(server, _ACCOUNTS.format(exports=", ".join(exports), imports=", ".join(imports)))
    return deployment


@pytest.mark.parametrize("connect", [_at_a_leaf_node, _in_another_account])
def test_the_main_features_work_through_a_leaf_node_or_from_another_account(
    connect, deploy, start_own_nats, tmp_path
):
    """The test covers batches, KV buckets, large payloads, dead letters, notices and the CLI."""
    deployment = connect(deploy, start_own_nats)
    config = tmp_path / "mnc.toml"
    config.write_text('[[collections]]\nmatch = "movies"\nnats_oversize = "deadletter"')
    deployment.settings |= {
        "MNC_CONFIG": str(config),
        "MONGO_SNAPSHOT": "when_needed",
        "NATS_KV_BUCKET": "{collection}",
        "NATS_PAYLOAD": "document",
        "NATS_NOTICES": "true",
    }
    large = "x" * 2_000_000
    users = deployment.db["users"]
    users.insert_many([{"_id": 1}, {"_id": 2, "large": large}])
    # In memory, or most batches would be sent as chains.
    subjects = StreamSubjects(deployment.stream).stored
    create_stream(deployment.nats_url, deployment.stream, subjects=subjects, storage="memory")
    connector = deployment.start_ready()
    deployment.db["movies"].insert_one({"_id": 3, "large": large})
    users.insert_one({"_id": 4})

    def keys():
        return bucket_keys(deployment.nats_url, "users")

    def has_bucket():
        return any(line["bucket"] == "users" for line in connector.log("kv.bucket_created"))

    wait_until(has_bucket, timeout_s=30, what="the bucket")
    wait_until(lambda: keys() == {"1", "2", "4"}, timeout_s=30, what="the documents")
    assert connector.log("stream.mode_chosen")[0]["mode"] == "atomic"

    def dead_letters():
        return deployment.run("dead-letters", "--json").stdout

    wait_until(dead_letters, timeout_s=30, what="the dead letter")
    # Two on a busy machine, where the snapshot may begin after the insert.
    assert {json.loads(line)["id"] for line in dead_letters().splitlines()} == {3}
    checked = deployment.run("check")
    assert checked.returncode == 0, checked.stdout
    assert not re.search("^unknown\tNATS", checked.stdout, re.MULTILINE), checked.stdout
    tailed = deployment.run("tail", "--from", "start", "--until-now", "--json")
    assert large in tailed.stdout
    verified = deployment.run("verify", "users")
    assert verified.returncode == 0, verified.stdout + verified.stderr

    notice_stream = f"{deployment.stream}_notices"

    def has_notice_stream():
        return "config" in ask_jetstream(deployment.nats_url, f"STREAM.INFO.{notice_stream}")

    def told():
        notices = read_messages(deployment.nats_url, notice_stream)
        return {json.loads(notice.payload)["event"] for notice in notices}

    wait_until(has_notice_stream, timeout_s=30, what="the stream of notices")
    wait_until(lambda: told() == {"snapshot_ended"}, timeout_s=30, what="the notices")
    users.drop()
    wait_until(lambda: not keys(), timeout_s=30, what="an empty bucket")
    assert {line["event"] for line in connector.troubles()} == {"publish.dead_lettered"}


def _assert_publishes(deployment):
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({})
    wait_until(lambda: connector.counted("events_published"), what="the acknowledgement")
    assert len(wait_for_events(deployment, 1)) == 1


@pytest.mark.setting("NATS_JS_DOMAIN")
def test_events_reach_the_stream_in_another_domain(deploy, start_own_nats):
    """With NATS_JS_DOMAIN, mnc connects to a leaf node and publishes to JetStream on the hub."""
    _assert_publishes(_at_a_leaf_node(deploy, start_own_nats))


@pytest.mark.setting("NATS_JS_API_PREFIX")
def test_events_reach_the_stream_in_another_account(deploy, start_own_nats):
    """With NATS_JS_API_PREFIX, mnc uses the JetStream API that another NATS account exports."""
    _assert_publishes(_in_another_account(deploy, start_own_nats))


def test_a_subject_that_the_nats_account_does_not_import_is_reported_by_name(
    deploy, start_own_nats
):
    """The stream is in another NATS account, and mnc's account doesn't import the event subjects.

    `/readyz` and `mnc check` name those subjects. Otherwise the events would go nowhere, and the
    operator would only see errors about incomplete batches.
    """
    deployment = _in_another_account(deploy, start_own_nats, without="{stream}.>")
    connector = deployment.start()
    connector.wait_not_ready(f"nobody receives messages to {deployment.stream}.*.*.*")
    checked = deployment.run("check")
    assert checked.returncode == 1
    assert f"nobody receives messages to {deployment.stream}.*.*.*" in checked.stdout


@pytest.mark.short_timers("retries")
def test_a_leaf_node_stream_with_overlapping_subjects_blocks_readiness_until_deleted(
    deploy, start_own_nats
):
    """`mnc` publishes through a leaf node to the hub, but a leaf stream has the same subjects.

    Such a stream may be left from before NATS_JS_DOMAIN was set. It would also store and
    acknowledge the events, so an acknowledgement wouldn't prove that the hub has them.
    """
    deployment = _at_a_leaf_node(deploy, start_own_nats)
    leaf = deployment.settings["NATS_SERVER_URL"]
    create_stream(leaf, "old", subjects=[f"{deployment.stream}.>"])
    connector = deployment.start()
    connector.wait_not_ready("would also be stored in stream old")
    assert "would also be stored in stream old" in deployment.run("check").stdout
    ask_jetstream(leaf, "STREAM.DELETE.old")
    connector.wait_ready(timeout_s=60)


def test_a_singleton_export_of_the_jetstream_api_allows_publishing_but_not_reading(
    deploy, start_own_nats
):
    """The stream's NATS account exports the JetStream API with `response_type: singleton`.

    That default allows one reply per request, which is enough to publish but not to fetch a batch
    of messages. The web UI can't list events, and suggests `response_type: stream`.
    """
    deployment = _in_another_account(deploy, start_own_nats, answers="singleton")
    connector = deployment.start_ready()
    deployment.db["users"].insert_many([{}, {}, {}])
    wait_until(lambda: connector.counted("events_published") == 3, timeout_s=30, what="the events")

    def problem():
        return connector.get("/page.json").json()["events"]["problem"] or ""

    wait_until(lambda: "response_type: stream" in problem(), timeout_s=60, what="the reason")


def test_nats_js_domain_may_name_the_domain_of_the_connected_server(deploy, start_own_nats):
    """Some users always set the domain, even if the stream is on the server they connect to."""
    server = start_own_nats(extra_config="jetstream { domain: hub }")
    deployment = deploy(nats_server=server, NATS_JS_DOMAIN="hub")
    deployment.start_ready()
    deployment.db["users"].insert_one({})
    deployment.finish(1)
