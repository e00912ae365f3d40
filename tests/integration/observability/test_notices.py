"""A cluster publishes each notice to NATS once, and an example forwards notices to a chat."""

import json
import sys
import time
from pathlib import Path

import pytest
from tests.integration.clients.test_examples import running
from tests.support.cluster import Cluster
from tests.support.http_server import http_server
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.waiting import wait_until

_EXAMPLE = Path(__file__).parents[3] / "examples" / "python" / "tell_chat.py"

_TOLD_AGAIN_S = 7
"""Long enough for the next owner to have published a duplicate notice."""


@pytest.fixture
def chat():
    """Serve a fake chat webhook; yield its URL and the list of texts that it receives."""
    texts = []

    def receive(body):
        texts.append(json.loads(body)["text"])
        return 200, b""

    with http_server(receive) as url:
        yield f"{url}/", texts


@pytest.mark.short_timers("notices", "retries")
def test_a_cluster_publishes_each_operator_notice_only_once(deploy, start_own_nats, tmp_path, chat):
    """Notices are messages on NATS that alert operators, for example that a collection has stopped.

    A full stream stops a collection, and its owner is then killed. The new owner hits the same
    error, but must not publish the notice again.
    """
    server = start_own_nats()
    settings = {"NATS_NOTICES": "true", "NATS_STREAM_NAME": "cs", "NATS_STREAM_MAX_AGE": "7d"}
    deployment = deploy(nats_server=server, make_stream=False, **settings)
    deployment.stream = "cs"
    deployment.db["users"].insert_many([{}, {}])
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_whole()
    cluster.wait_working()
    wait_until(
        lambda: "config" in ask_jetstream(server.url, "STREAM.INFO.cs_notices"),
        timeout_s=30,
        what="the stream",
    )

    def told():
        """Return the notices about collections. The full stream has a notice of its own."""
        found = [json.loads(it.payload) for it in read_messages(server.url, "cs_notices")]
        found = [it for it in found if it["event"] != "stream_filling"]
        return [(it["event"], it["collection"].partition(".")[2]) for it in found]

    def failing():
        """Return the numbers of the instances that report a full stream."""
        return [
            number
            for number, instance in cluster.instances.items()
            if any("maximum bytes" in reason for reason in instance.reasons())
        ]

    url, texts = chat
    with running([sys.executable, _EXAMPLE], server.url, url):
        assert deployment.run("snapshot", "users").returncode == 0
        wait_until(lambda: told() == [("snapshot_ended", "users")], timeout_s=30, what="its end")
        wait_until(lambda: texts, timeout_s=30, what="the chat")
        assert texts[0].endswith(".users has ended: 2 documents published")
        info = "CONSUMER.INFO.cs_notices.chat"
        wait_until(lambda: not ask_jetstream(server.url, info)["num_ack_pending"], what="an ack")
    config = ask_jetstream(server.url, "STREAM.INFO.cs")["config"]
    # The stream becomes full while the example isn't running.
    full = {**config, "max_bytes": 1, "discard": "new"}
    assert "error" not in ask_jetstream(server.url, "STREAM.UPDATE.cs", full)
    deployment.db["movies"].insert_one({})
    wait_until(lambda: ("stopped", "movies") in told(), timeout_s=60, what="the notice")
    with running([sys.executable, _EXAMPLE], server.url, url):
        cluster.kill(failing()[0])
        wait_until(failing, timeout_s=60, what="another owner")
        time.sleep(_TOLD_AGAIN_S)
        assert any("maximum bytes" in text for text in texts)
        assert all(texts)
        ask_jetstream(server.url, "STREAM.UPDATE.cs", config)
        wait_until(lambda: ("recovered", "movies") in told(), timeout_s=150, what="its recovery")
    assert told() == [("snapshot_ended", "users"), ("stopped", "movies"), ("recovered", "movies")]
