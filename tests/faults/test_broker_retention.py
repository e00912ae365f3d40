"""A stream with limits can run for ever: nothing is lost or repeated, and nothing keeps growing."""

from tests.live_consumer import LiveConsumer


def test_a_full_stream_whose_events_expire_repeats_nothing(deploy, start_own_nats):
    """The stream is full in the middle of a batch, and is empty when the lane tries again."""
    limits = {"NATS_STREAM_MAX_AGE": "12s", "NATS_STREAM_MAX_BYTES": "1MiB"}
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False, **limits)
    connector = deployment.start_ready()
    with LiveConsumer(server.url, deployment.stream) as consumer:
        deployment.db.users.insert_many([{"_id": number} for number in range(2000)])
        connector.wait_not_ready("maximum bytes exceeded")
        report = consumer.report(deployment.oracle.committed(), timeout_s=120)
    assert report.is_exact, report
