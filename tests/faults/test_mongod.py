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


def test_killed_reads_are_resumed(deploy):
    """An administrator who kills the connector's cursor or operation costs no event."""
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
def test_crashes_of_mongod_under_writes_leave_the_stream_exact(
    deploy, start_own_mongod, seed, rounds
):
    """A server that is killed and comes back gives every event that it had committed, once."""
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


def test_a_read_ends_with_its_server_even_if_its_connection_stays(deploy, start_own_mongod):
    """As when the machine lost its power: nothing says that the reply will never come."""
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


def test_an_overloaded_mongod_is_left_alone(deploy, start_own_mongod):
    """MongoDB 8.2 and newer refuse work then: the pauses grow, and what was written arrives."""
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
