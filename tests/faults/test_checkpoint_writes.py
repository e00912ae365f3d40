"""Failed checkpoint writes cause no loss or duplicates, because the stream holds the position."""

import time

import pytest
from tests.support.deployment import DUPLICATE_WINDOW_S
from tests.support.servers import failing
from tests.support.waiting import wait_until

OUT_OF_DISK_SPACE = 14031
"""An error code that drivers don't interpret as a server shutdown."""


def failing_checkpoint_writes(deployment):
    """Make MongoDB refuse the connector's writes, but nobody else's."""
    return failing(deployment.client, "update", "findAndModify", code=OUT_OF_DISK_SPACE)


def tokens(deployment):
    documents = [deployment.checkpoint_document(name) for name in deployment.collections]
    return [document and document["token"] for document in documents]


@pytest.mark.sample
def test_a_crash_after_failed_checkpoint_writes_causes_no_duplicates(deploy):
    """`mnc` resumes from the position in the stream, not from the outdated checkpoint in MongoDB.

    The restart comes after JetStream's duplicate window, so deduplication can't hide a mistake.
    """
    deployment = deploy()
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(50)
        with failing_checkpoint_writes(deployment):
            connector.wait_for_log("checkpoint.failing")
            assert "checkpoint_error" in connector.get("/status").text
            behind = tokens(deployment)
            connector.wait_for_more(100)
            connector.kill()
            forgotten_at = time.monotonic() + 10 * DUPLICATE_WINDOW_S
            wait_until(
                lambda: time.monotonic() > forgotten_at,
                timeout_s=60,
                what="the stream to forget the message ids",
            )
            connector = deployment.start_ready()
            connector.wait_for_log("checkpoint.failing")
            assert tokens(deployment) == behind
        connector.wait_for_log("checkpoint.recovered")
    deployment.finish(writer.events)


def test_capture_does_not_start_until_the_first_checkpoint_is_saved(deploy):
    """Without a saved start position, a crash before the first event would skip changes."""
    deployment = deploy()
    with failing_checkpoint_writes(deployment):
        connector = deployment.start()
        connector.wait_not_ready("OutOfDiskSpace", timeout_s=20)
        assert not connector.log("capture.opened")
    connector.wait_ready()
    connector.kill()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(50)
    deployment.start()
    deployment.finish(writer.events)
