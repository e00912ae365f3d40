"""Large events behind a leaf node, whose hub disconnects it if a message is too large."""

import json

from tests.support.jetstream import bucket_keys, publish_message, read_messages
from tests.support.leaf_node import LeafNode
from tests.support.waiting import wait_until

_TEXT = "x" * 850_000
"""A text that fits into a NATS message, but not once it is encoded in base64."""


def _deploy_behind(leaf, deploy, **settings):
    return deploy(
        nats_server=leaf.hub,
        make_stream=False,
        NATS_SERVER_URL=leaf.url,
        NATS_JS_DOMAIN="hub",
        **settings,
    )


def test_large_events_never_disconnect_the_leaf_node_from_its_hub(deploy, start_own_nats):
    """Nothing that mnc sends for an 850 kB document exceeds the hub's message size limit.

    mnc connects through a NATS leaf node, which the hub would disconnect for such a message. The
    document fits the limit, but not once it is encoded in base64. The test covers publishing before
    and after a restart, a key-value bucket, the web UI and the CLI commands.
    """
    leaf = LeafNode(start_own_nats)
    deployment = _deploy_behind(
        leaf,
        deploy,
        NATS_KV_BUCKET="{collection}",
        NATS_PAYLOAD="document",
        MONGO_SNAPSHOT="when_needed",
        HTTP_SHOW_DOCUMENTS="true",
    )
    url, users = deployment.nats_url, deployment.db["users"]
    for number in (1, 2):
        connector = deployment.start_ready()
        if number == 1:
            wait_until(lambda: len(connector.log("kv.bucket_created")) == 2, what="the buckets")  # noqa: B023
        users.insert_one({"_id": number, "text": _TEXT})
        wait_until(lambda: str(number) in bucket_keys(url, "users"), timeout_s=60, what="the key")  # noqa: B023
        if number == 1:
            assert connector.terminate() == 0
    wait_until(lambda: "xxxx" in connector.get("/page.json").text, timeout_s=60, what="the web UI")
    for command in (["check"], ["verify", "users"]):
        result = deployment.run(*command)
        assert result.returncode == 0, result.stdout + result.stderr
    tailed = deployment.run(
        "tail", "--from", "start", "--until-now", "--collection", "users", "--json"
    )
    assert _TEXT in tailed.stdout
    publish_message(url, f"{deployment.stream}_deadletter.other", json.dumps(_TEXT).encode())
    (letter,) = (it for it in read_messages(url, deployment.stream) if "deadletter" in it.subject)
    discarded = deployment.run("dead-letters", "discard", str(letter.stream_seq))
    assert discarded.returncode == 0, discarded.stderr
    assert not connector.troubles()
    assert leaf.disconnects == 0


def test_events_over_the_max_payload_of_the_hub_go_to_the_object_store(deploy, start_own_nats):
    """`mnc` connects to a NATS leaf node whose hub accepts smaller messages than the leaf does.

    mnc must detect the hub's limit of 100 kB and put larger events in the object store. It must
    also use smaller chunks than usual there, so that each chunk fits the limit.
    """
    leaf = LeafNode(start_own_nats, hub_max_payload=100_000)
    deployment = _deploy_behind(leaf, deploy, NATS_ACK_TIMEOUT_S="2")
    connector = deployment.start_ready()
    for name in deployment.collections:
        deployment.db[name].insert_many([{"text": _TEXT}, {"text": 2 * _TEXT}, {}])
    events = 3 * len(deployment.collections)
    wait_until(
        lambda: connector.counted("events_published") == events, timeout_s=120, what="the events"
    )
    (found,) = connector.log("nats.hub_limit_found")
    assert 80_000 < found["max_bytes"] <= 100_000
    assert "--max-msg-size" in found["remedy"]
    tailed = deployment.run("tail", "--from", "start", "--until-now", "--json")
    assert tailed.stdout.count(_TEXT) == events
