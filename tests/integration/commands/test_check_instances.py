"""`mnc check` reports how many instances of a cluster are running, without joining it."""

import pytest
import trio
from tests.integration.checking import run_check
from tests.integration.instances import Instance
from tests.support.cluster import SIZE
from tests.support.servers import login

from mnc.cluster.messages import Stamp, scope
from mnc.commands.check.cluster import check_instances
from mnc.nats.connection.session import NatsSession
from mnc.raft import NodeId

_DENYING = """
authorization: { users: [{ user: mnc, password: mnc, permissions: {
    publish: ">", subscribe: { allow: ">", deny: "mnc.cluster.>" } } }] }
"""


def _settings(uri, url, stream):
    return {
        "MONGO_URI": uri,
        "NATS_SERVER_URL": url,
        "NATS_STREAM_NAME": stream,
        "RAFT_CLUSTER_SIZE": str(SIZE),
        "RAFT_CLUSTER_NAME": stream,
    }


@pytest.mark.parametrize("others", [1, 2])
async def test_check_counts_the_instances_that_are_waiting_to_form_a_cluster(
    nats_server, stream_name, nursery, others
):
    """`mnc check` warns with a count such as "2 of 3 instances" while instances are missing.

    An instance with a different RAFT_CLUSTER_SIZE isn't counted.
    """
    instances = [
        Instance(url=nats_server.url, cluster=stream_name, node=NodeId(f"n{number}"))
        for number in range(others)
    ]
    instances.append(
        Instance(url=nats_server.url, cluster=stream_name, node=NodeId("other"), size=5)
    )

    async def say_hello(instance):
        while True:
            await instance.say_hello()
            await trio.sleep(0.5)

    session = NatsSession([nats_server.url], name="check")
    with trio.fail_after(30):
        await nursery.start(session.run)
        for instance in instances:
            await nursery.start(instance.run)
            nursery.start_soon(say_hello, instance)
        await session.wait_connected()
        stamp = Stamp(size=SIZE, scope=scope(database="shop", stream="cs"))
        finding = await check_instances(session, cluster=stream_name, stamp=stamp)
    assert (finding.level, finding.found) == ("warning", f"{others} of {SIZE} instances")
    assert f"when {SIZE} instances run" in finding.remedy


def test_check_fails_if_the_nats_user_may_not_subscribe_to_the_cluster_subjects(
    mongod, database, start_own_nats
):
    """Instances that can't receive each other's messages never form a cluster."""
    server = start_own_nats(extra_config=_DENYING)
    url = login(server.url, "mnc")
    checked = run_check(_settings(mongod.database_uri(database), url, database), "--json")
    assert checked.code == 1
    assert checked.level("settings", "instances") == "problem"
    assert f"mnc.cluster.{database}.>" in checked.text("settings", "instances")
