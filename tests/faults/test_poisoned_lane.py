"""An event that NATS rejects stops only its own collection, and `/readyz` reports the reason."""

import pytest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("retries")

MIB = 1024 * 1024


def test_an_event_over_max_payload_blocks_only_its_own_collection(deploy, start_own_nats):
    """With NATS_OVERSIZE=stop, the collection retries until the server's limit is raised."""
    server = start_own_nats()  # its max_payload is 1 MiB
    deployment = deploy(nats_server=server, NATS_OVERSIZE="stop")
    poisoned, other = deployment.collections
    connector = deployment.start_ready()
    deployment.db[poisoned].insert_one({"large": "x" * 2 * MIB})
    connector.wait_not_ready("max_payload", timeout_s=10)
    (reason,) = connector.reasons()
    assert f"{deployment.database}.{poisoned} " in reason
    assert "NATS_OVERSIZE" in reason
    deployment.db[poisoned].insert_many({"n": n} for n in range(10))
    deployment.db[other].insert_many({"n": n} for n in range(10))
    wait_until(
        lambda: len(deployment.oracle.messages()) == 10, timeout_s=10, what="the other collection"
    )
    server.stop()
    start_own_nats(server.data_dir, port=server.port, extra_config="max_payload: 8MB")
    connector.wait_ready(timeout_s=45)
    deployment.finish(21)
    assert len(connector.log("service.started")) == 1
