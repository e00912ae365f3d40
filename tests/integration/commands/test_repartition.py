"""What `mnc workers repartition` reads, while the replicas are stopped and waiting for it."""

import json
from contextlib import closing

import pytest
from tests.support.jetstream import last_of_subject
from tests.support.nats_reader import Connection
from tests.support.soak import variants
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker


def _start(deployment, partitions):
    subject = f"{{stream}}.{{collection}}.{{operation}}.{{partition:{partitions}}}"
    return deployment.start_ready(NATS_SUBJECT=subject)


def _publish(deployment, connector, ids):
    total = connector.counted("events_published") + len(ids)
    for each in ids:
        deployment.db.users.update_one({"_id": each}, {"$inc": {"n": 1}}, upsert=True)
    wait_until(lambda: connector.counted("events_published") == total, what="the events")


@pytest.mark.parametrize("changes", [[4], *variants([4, 2], [4, 3])], ids=str)
def test_the_handled_changes_of_an_intact_worker_are_not_read_again(deploy, changes):
    """The partition of the document 1 is quiet, so its ack floor is as old as the worker."""
    deployment = deploy(collections=("users",))
    connector, stream = _start(deployment, 2), deployment.stream
    _publish(deployment, connector, [1, *[4] * 20, 5])
    with RunningWorker(deployment) as worker:
        worker.wait_for([1, 5])
    handled_seq = last_of_subject(deployment.nats_url, stream, f"{stream}.users.>").stream_seq
    _publish(deployment, connector, [1])
    for partitions in changes:
        assert connector.terminate() == 0
        connector = _start(deployment, partitions)
        _publish(deployment, connector, [1, 2])

    with closing(Connection(deployment.nats_url, 60)) as requests:
        requests.subscribe("$JS.API.CONSUMER.CREATE.>")
        requests.publish("$JS.API.INFO", b"")
        requests.receive()  # the server has the subscription
        result = deployment.run("workers", "repartition", "mailer", "--yes")
        assert "repeat 0 changes and skip 0" in result.stderr
        assert f"{1 + 2 * len(changes)} changes in 1 partition" in result.stdout
        reader = json.loads(requests.receive().payload)["config"]
    assert reader["headers_only"]
    assert reader["opt_start_seq"] > handled_seq
