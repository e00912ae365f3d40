"""Messaging between instances while processes, NATS servers and connections fail."""

from uuid import uuid4

import pytest
import trio
from structlog.testing import capture_logs
from tests.injection.processes import freeze, thaw
from tests.integration.instances import Instance, start_child
from tests.support.servers import reload

from mnc.cluster.messages import Heard, Hello
from mnc.raft import NodeId

_A, _B = NodeId("a"), NodeId("b")
_TEST_TIMEOUT_S = 30.0
_PAST_SETTLING_S = 1.2
_QUIET_S = 0.5
_MAX_PAYLOAD_BYTES = 1024 * 1024

_DENYING = """
authorization: { users: [{ user: mnc, password: mnc, permissions: { %s } }] }
"""
_ALL = 'publish: ">", subscribe: ">"'


@pytest.fixture
async def join(nats_server, nursery):
    """Let instances join a cluster that no other test uses, on the session's server by default."""
    cluster = f"test-{uuid4().hex[:12]}"

    async def join_one(node, url=nats_server.url, *, name=cluster, **options):
        instance = Instance(url=url, cluster=name, node=node, **options)
        await nursery.start(instance.run)
        return instance

    join_one.cluster = cluster
    with trio.fail_after(_TEST_TIMEOUT_S):
        yield join_one
        nursery.cancel_scope.cancel()


async def _wait_foreign(instance, *, hears=None):
    while not instance.transport.foreign_instances:
        if hears is not None:
            await hears.say_hello()
        await trio.sleep(0.02)


async def test_a_killed_peer_is_reported_as_unreachable_but_a_frozen_peer_is_not(nats_server, join):
    """NATS' "no responders" reply reveals a killed instance at once, which speeds up failover.

    A frozen instance is still subscribed, so it causes no such reply. Only Raft's timeout detects
    it.
    """
    with start_child(nats_server.url, join.cluster, _B) as child:
        a = await join(_A)
        await trio.sleep(_PAST_SETTLING_S)
        freeze(child)
        for _ in range(10):
            await a.probe(_B)
            await a.settle()
        assert a.arrived() == []
        child.kill()
        await a.wait_unreachable(_B)


async def test_instances_exchange_messages_again_after_nats_restarts(start_own_nats, join):
    server = start_own_nats(jetstream=False)
    a = await join(_A, server.url)
    b = await join(_B, server.url)
    killed_at_s = trio.current_time()
    server.kill()
    await a.propose(b"lost", receiver=_B)
    start_own_nats(server.data_dir, port=server.port, jetstream=False)
    for each in (a, b):
        await _wait_renewed(each, since_s=killed_at_s)
    await a.propose(b"1", b"2", receiver=_B)
    assert [await b.next_command() for _ in range(2)] == [b"1", b"2"]
    await b.settle()
    assert b.arrived() == []


async def _wait_renewed(instance, *, since_s):
    """Wait for a connection that was made after `since_s`."""
    while not 0 < instance.session.connected_for_s < trio.current_time() - since_s:
        await instance.session.wait_connected()
        await trio.sleep(0.01)
    await instance.settle()


async def test_no_peer_is_reported_as_unreachable_right_after_a_reconnect(start_own_nats, join):
    """For one second after reconnecting to NATS, an instance reports no peer as unreachable.

    A peer counts as unreachable when NATS answers a message to it with "no responders". After a
    NATS restart, that also happens for healthy peers that haven't resubscribed yet, which could
    cause a needless failover.
    """
    server = start_own_nats(jetstream=False)
    a = await join(_A, server.url)
    await a.wait_unreachable(_B)
    killed_at_s = trio.current_time()
    server.kill()
    start_own_nats(server.data_dir, port=server.port, jetstream=False)
    await _wait_renewed(a, since_s=killed_at_s)
    a.arrived()
    await a.wait_unreachable(_B)
    assert a.session.connected_for_s > 1.0


async def test_a_replacement_nats_client_restores_each_subscription_once(join):
    """Cluster messages arrive again, without duplicates, after mnc replaces its NATS client.

    The test provokes a protocol error, which closes the first client permanently.
    """
    a = await join(_A)
    b = await join(_B)
    await trio.sleep(_PAST_SETTLING_S)
    closed_at_s = trio.current_time()
    # Something that a server answers with -ERR, which closes the client.
    await b.session.call(lambda client: client._send_command(b"NONSENSE\r\n"))
    await b.session.call(lambda client: client._flush_pending())
    await _wait_renewed(b, since_s=closed_at_s)
    await a.say_hello()
    await a.propose(b"1", receiver=_B)
    await a.settle()
    assert await b.next_command() == b"1"
    await b.settle()
    heard = [each.message for each in b.arrived() if isinstance(each, Heard)]
    assert all(isinstance(message, Hello) for message in heard)
    assert len(b.session._keeper._client._subs) == 4  # including the reply inbox


async def test_sending_does_not_block_while_the_nats_server_is_frozen(start_own_nats, join):
    server = start_own_nats(jetstream=False)
    a = await join(_A, server.url)
    b = await join(_B, server.url)
    freeze(server)
    for number in range(100):
        await a.propose(b"%d" % number + bytes(100_000), receiver=_B)
    thaw(server)
    while True:
        await a.propose(b"now", receiver=_B)
        with trio.move_on_after(_QUIET_S):
            while await b.next_command() != b"now":
                pass
            break


async def test_an_oversized_message_is_dropped_without_affecting_other_messages(join):
    """Two messages exceed NATS' `max_payload`, and the problem is logged only once."""
    with capture_logs() as logs:
        a = await join(_A)
        b = await join(_B)
        too_large = bytes(_MAX_PAYLOAD_BYTES)
        await a.propose(too_large, too_large, b"1", receiver=_B)
        assert await b.next_command() == b"1"
    [entry] = [entry for entry in logs if entry["event"] == "cluster.message_too_large"]
    assert entry["kind"] == "Propose"


async def test_an_instance_with_a_different_cluster_size_is_ignored_and_reported(join):
    """A mismatched RAFT_CLUSTER_SIZE is logged once and listed in the status."""
    with capture_logs() as logs:
        a = await join(_A)
        b = await join(_B, size=5)
        for _ in range(3):
            await b.say_hello()
            await b.propose(b"1", receiver=_A)
        await b.settle()
        await _wait_foreign(a)
        assert a.transport.foreign_instances == {"b": "other size: 5"}
        assert a.arrived() == []
    [entry] = [entry for entry in logs if entry["event"] == "cluster.stranger"]
    assert (entry["sender"], entry["reason"]) == ("b", "other size: 5")


async def test_messages_from_a_cluster_with_a_different_name_are_not_received(join):
    """Clusters with different names can share a NATS server without affecting each other."""
    a = await join(_A)
    b = await join(_B, name="other")
    await b.say_hello()
    await b.propose(b"1", receiver=_A)
    await b.settle()
    await a.settle()
    assert a.arrived() == []
    assert a.transport.foreign_instances == {}


async def test_a_missing_nats_permission_is_reported_until_it_is_granted(start_own_nats, join):
    with capture_logs() as logs:
        server = start_own_nats(
            jetstream=False, extra_config=_DENYING % 'publish: ">", subscribe: "_INBOX.>"'
        )
        url = server.url.replace("://", "://mnc:mnc@")
        a = await join(_A, url)
        b = await join(_B, url)
        await _wait_foreign(a, hears=a)
        reason = f"NATS denies mnc.cluster.{join.cluster}.> to the user of this instance"
        assert a.transport.foreign_instances == {"a": reason}
        reload(server, _DENYING % _ALL)
        while True:
            await a.propose(b"1", receiver=_B)
            with trio.move_on_after(_QUIET_S):
                assert await b.next_command() == b"1"
                break
        while a.transport.foreign_instances:  # noqa: ASYNC110 - the denial expires after a while
            await trio.sleep(0.02)
    assert {entry["subject"] for entry in logs if entry["event"] == "nats.permission_denied"} == {
        f"mnc.cluster.{join.cluster}.>"
    }
