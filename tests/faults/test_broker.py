"""A NATS outage delays events, but none is lost, duplicated or reordered."""

import random
import shutil

import pytest
from tests.injection.processes import freeze, thaw
from tests.support.soak import SOAK
from tests.support.waiting import wait_until


def test_a_nats_outage_fails_readiness_and_loses_no_event(deploy, start_own_nats):
    """The connector is not ready while NATS is killed or frozen, and catches up afterwards.

    If the connector crashes during the outage, it reads the unpublished events from MongoDB again.
    """
    server = start_own_nats()
    deployment = deploy(nats_server=server, NATS_ACK_TIMEOUT_S="1")
    connector = deployment.start_ready()
    server.kill()
    connector.wait_for_log("nats.disconnected")
    with deployment.writer(seed=2) as writer:
        connector.wait_not_ready("has not been able to publish")
        server = start_own_nats(server.data_dir, port=server.port)
        connector.wait_ready(timeout_s=20)
        writer.wait_for_events(100)
        freeze(server)
        connector.wait_not_ready("has not been able to publish")
        assert connector.get("/health").json()["nats"] == "DOWN"
        thaw(server)
        connector.wait_ready(timeout_s=20)
        writer.wait_for_events(100)
        assert not connector.log("lane.failed")
        freeze(server)
        stored = connector.counted("events_published")
        wait_until(
            lambda: connector.counted("events_captured") > stored + 50,
            timeout_s=10,
            what="events to be captured that can't be published",
        )
        connector.kill()
        thaw(server)
        deployment.start()
    deployment.finish(writer.events)


@pytest.mark.sample
@pytest.mark.parametrize(("seed", "rounds"), [(1, 4), pytest.param(2, 100, marks=SOAK)])
def test_short_outages_mid_batch_leave_the_stream_exact(deploy, start_own_nats, seed, rounds):
    """No event is lost or duplicated when NATS is killed or frozen in the middle of a batch.

    The connector gets no acknowledgement, so it has to find out whether the batch was stored.
    """
    rng = random.Random(seed)
    server = start_own_nats()
    deployment = deploy(nats_server=server, NATS_ACK_TIMEOUT_S="0.2")
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for _ in range(rounds):
            connector.run_for(rng.uniform(0.1, 0.5))
            if rng.random() < 0.3:
                server.kill()
                connector.run_for(rng.uniform(0.0, 0.5))
                server = start_own_nats(server.data_dir, port=server.port)
            else:
                freeze(server)
                connector.run_for(rng.uniform(0.1, 1.5))
                thaw(server)
    deployment.finish(writer.events)
    assert connector.log("publish.recovered"), "no batch was stored without an answer"


def test_missing_events_are_republished_after_nats_is_restored_from_a_backup(
    deploy, start_own_nats, tmp_path
):
    """The running connector notices the gap without waiting for another write to MongoDB.

    It republishes the events even though its checkpoints are already past them. A power failure of
    the NATS server has the same effect as the restore.
    """
    server = start_own_nats()
    deployment = deploy(nats_server=server)
    connector = deployment.start_ready()
    with deployment.writer(seed=4) as writer:
        writer.wait_for_events(100)
        server.stop()
        backup = shutil.copytree(server.data_dir, tmp_path / "backup")
        server = start_own_nats(server.data_dir, port=server.port)
        connector.wait_for_more(50, count="events_checkpointed")  # which the backup doesn't have
    server.kill()
    start_own_nats(backup, port=server.port)
    connector.wait_ready()
    deployment.finish(writer.events)
