"""The log of `mnc serve` names the collection concerned, and never contains documents."""

from tests.faults.test_checkpoint_writes import failing_checkpoint_writes

_DOCUMENT = "of-the-document"
_OVER_MAX_PAYLOAD = 1_100_000
_LANE = {"lane", "capture", "publish", "checkpoint"}


def test_no_document_or_resume_token_is_logged(deploy):
    """Even at debug level, a dead letter and failing checkpoint writes leak no data into the log.

    The test also checks that every log line about a lane names the lane's collection.
    """
    deployment = deploy(NATS_OVERSIZE="deadletter", LOG_LEVEL="debug", CHECKPOINT_INTERVAL_S="0.1")
    connector = deployment.start_ready()
    users = deployment.db["users"]
    with failing_checkpoint_writes(deployment):
        users.insert_one({"_id": f"id-{_DOCUMENT}", "field": _DOCUMENT})
        users.insert_one({"_id": f"large-{_DOCUMENT}", "large": "x" * _OVER_MAX_PAYLOAD})
        connector.wait_for_log("checkpoint.failing")
        connector.wait_for_log("publish.dead_lettered")
    connector.wait_for_log("checkpoint.recovered")
    deployment.finish(2, dead_letters=1)
    text = connector.said()
    assert _DOCUMENT not in text
    times = {event.place.partition("-")[0] for event in deployment.oracle.committed()}
    assert times  # a token begins with its event's time
    assert not any(time in text for time in times)
    lines = [line for line in connector.lines() if line["event"].split(".")[0] in _LANE]
    expected = {f"{deployment.database}.{name}" for name in deployment.collections}
    assert {line["collection"] for line in lines} == expected
