"""SIGTERM ends the connector in an orderly way, whatever it has in hand."""

import pytest
from tests.support.waiting import wait_until

BACKLOG = 5_000


def test_sigterm_in_a_backlog_drains_what_was_captured(deploy):
    """What it captured is stored and checkpointed, it exits with 0, and the next one goes on."""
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
        # Further on for the same marker, where a collection had nothing to store.
        assert document["token"] >= deployment.marker_token(name)
    deployment.start()
    deployment.finish(BACKLOG)


@pytest.mark.sample
def test_a_second_sigterm_waits_for_no_broker(deploy, start_own_nats):
    """What can't be drained is left at once, and is not lost."""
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
