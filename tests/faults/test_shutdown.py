"""SIGTERM shuts the connector down cleanly, even with events in flight."""

import pytest
from tests.support.waiting import wait_until

BACKLOG = 5_000


def test_sigterm_during_a_backlog_checkpoints_the_published_events_and_exits_cleanly(deploy):
    """The connector exits before the backlog is finished, and the next run publishes the rest."""
    deployment = deploy(PUBLISH_MAX_INFLIGHT_BYTES="1MiB")
    deployment.start_ready().terminate()
    for first in range(0, BACKLOG, 1000):
        name = deployment.collections[first // 1000 % 2]
        deployment.db[name].insert_many({"n": n} for n in range(first, first + 1000))
    connector = deployment.start()
    wait_until(lambda: connector.counted("events_published"), timeout_s=30, what="a first batch")
    assert connector.terminate() == 0
    stored = len(deployment.oracle.messages())
    assert 0 < stored < BACKLOG, "it didn't end in the middle"
    for name in deployment.collections:
        document = deployment.checkpoint_document(name)
        # The checkpoint may be ahead of the marker if the collection had nothing to publish.
        assert document["token"] >= deployment.marker_token(name)
    deployment.start()
    deployment.finish(BACKLOG)


@pytest.mark.sample
def test_a_second_sigterm_exits_without_waiting_for_an_unreachable_nats(deploy, start_own_nats):
    """The connector abandons its pending events, and the next run publishes them."""
    server = start_own_nats()
    deployment = deploy(nats_server=server, SHUTDOWN_TIMEOUT_S="600")
    connector = deployment.start_ready()
    server.kill()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(100)
        wait_until(lambda: connector.counted("events_captured") > 0, timeout_s=10, what="an event")
        connector.request_end()
        connector.wait_for_log("service.stopping")
        assert connector.terminate() == 0
        start_own_nats(server.data_dir, port=server.port)
        deployment.start()
    deployment.finish(writer.events)
