"""Faults on MongoDB's side: a cursor or an operation is killed, the server crashes."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from tests.injection.faults import Strand
from tests.injection.proxy import mongo_uri, threaded
from tests.support.deployment import Deployment
from tests.support.reads import find_read, kill_cursor, kill_operation
from tests.support.servers import failing
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

Kill = Callable[[Deployment, dict[str, Any]], object]


def test_capture_resumes_after_its_cursor_or_operation_is_killed(deploy):
    """No event is lost when an administrator kills the connector's change stream in MongoDB."""
    deployment = deploy()
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        for times, kill in enumerate((kill_cursor, kill_operation), 1):

            def is_killed(times=times, kill=kill):
                # Again and again: an operation that was found may have ended before it is killed.
                kill(deployment, find_read(deployment))
                return len(connector.log("lane.failed")) >= times * len(deployment.collections)

            wait_until(is_killed, what="the kill to be noticed")
            connector.wait_ready()
            writer.wait_for_events(50)
    deployment.finish(writer.events)


@pytest.mark.sample
@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 50, marks=SOAK)])
def test_a_mongod_crash_during_writes_causes_no_loss_or_duplicates(
    deploy, start_own_mongod, seed, rounds
):
    """After mongod restarts, every change that it had committed is published exactly once."""
    rng = random.Random(seed)
    server = start_own_mongod()
    deployment = deploy(mongod=server)
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for _ in range(rounds):
            writer.wait_for_events(rng.randrange(200))
            server.kill()
            connector.run_for(rng.uniform(0, 1))
            server = start_own_mongod(server.data_dir, port=server.port)
            connector.wait_ready()
        writer.wait_for_events(50)
    deployment.finish(writer.possible_events)
    assert connector.log("lane.failed")


def test_capture_resumes_when_mongod_dies_without_closing_the_connection(deploy, start_own_mongod):
    """As in a power failure, the pending read gets neither a reply nor a TCP reset."""
    server = start_own_mongod()
    with threaded(server.port) as link:
        deployment = deploy(mongod=server)
        connector = deployment.start_ready(MONGO_URI=mongo_uri(link.port, deployment.database))
        with deployment.writer(seed=1) as writer:
            writer.wait_for_events(50)
            _, port = find_read(deployment)["client"].split(":")
            link.inject(Strand(port=int(port)))
            server.kill()
            start_own_mongod(server.data_dir, port=server.port)
            wait_until(lambda: connector.log("lane.failed"), what="the read to end")
            connector.wait_ready()
            writer.wait_for_events(50)
        deployment.finish(writer.possible_events)


def test_mnc_backs_off_while_mongod_is_overloaded(deploy, start_own_mongod):
    """MongoDB 8.2 and newer reject commands under overload. Retries slow down and lose no event."""
    deployment = deploy(mongod=start_own_mongod(), LOG_LEVEL="debug")
    connector = deployment.start_ready()
    commands = ("aggregate", "find", "getMore", "update")
    # IngressRequestRateLimitExceeded
    refusal = {"code": 462, "errorLabels": ["SystemOverloadedError", "RetryableError"]}

    def has_slowed_down():
        return any(line["retry_in_s"] > 3 for line in connector.log("lane.failed"))

    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(50)
        with failing(deployment.client, *commands, **refusal):
            wait_until(has_slowed_down, timeout_s=40, what="the pauses to grow")
        connector.wait_ready()
        writer.wait_for_events(50)
    deployment.finish(writer.events)


def test_a_change_stream_that_an_election_interrupts_is_resumed(deploy, start_own_mongod):
    """MongoDB 9.0 can end it with InterruptedDueToReplStateChange, here without an error label."""
    deployment = deploy(mongod=start_own_mongod())
    connector = deployment.start_ready()
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(50)
        with failing(deployment.client, "getMore", code=11602, errorLabels=[]):
            connector.wait_for_log("lane.failed")
        connector.wait_ready()
        writer.wait_for_events(50)
    deployment.finish(writer.events)
