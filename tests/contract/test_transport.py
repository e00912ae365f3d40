"""The cluster relies on this behaviour of its network, the fake and the real one."""

import trio

from mnc.cluster.messages import Heard, Hello, Probe, Propose, Unreachable
from mnc.model import GroupId
from mnc.raft import NodeId

_A, _B, _C = NodeId("a"), NodeId("b"), NodeId("c")
_GROUP = GroupId("g1")
_QUIET_S = 0.2
"""How long to wait before concluding that no message will arrive."""


def _hello(sender):
    return Hello(sender=sender, name="pod", group=None, last_term=0, last_index=0, leaderless_s=0.5)


def _proposal(number):
    return Propose(sender=_A, receiver=_B, command=b"%d" % number)


def _heard(message, group=_GROUP):
    return Heard(message=message, group=group)


async def _rest(transport):
    """Return the messages that arrive until there are no more for a while."""
    arrivals = []
    while True:
        with trio.move_on_after(_QUIET_S) as scope:
            arrivals.append(await transport.arrivals.receive())
        if scope.cancelled_caught:
            return arrivals


async def _wait_unreachable(transport, *, sender, receiver):
    """Send until the receiver is reported as unreachable."""
    while True:
        await transport.send([Probe(sender=sender, receiver=receiver)], group=_GROUP)
        with trio.move_on_after(_QUIET_S):
            while await transport.arrivals.receive() != Unreachable(node=receiver):
                pass
            return


async def test_a_cluster_message_reaches_only_the_node_that_it_is_addressed_to(transports):
    """The message arrives with the id of the sender's Raft group."""
    a, b, c = [await transports.connect(node) for node in (_A, _B, _C)]
    await a.send([_proposal(1)], group=_GROUP)
    assert await b.arrivals.receive() == _heard(_proposal(1))
    assert [await _rest(each) for each in (a, b, c)] == [[], [], []]


async def test_a_hello_message_is_broadcast_to_all_other_nodes(transports):
    """A node broadcasts Hello while it is looking for its Raft group or that group's leader."""
    a, b, c = [await transports.connect(node) for node in (_A, _B, _C)]
    await a.send([_hello(_A)], group=None)
    heard = _heard(_hello(_A), None)
    assert [await _rest(each) for each in (a, b, c)] == [[], [heard], [heard]]


async def test_sending_to_a_node_that_never_connected_reports_it_as_unreachable(transports):
    """Only the sender is notified."""
    a, b = await transports.connect(_A), await transports.connect(_B)
    await _wait_unreachable(a, sender=_A, receiver=_C)
    assert await _rest(b) == []


async def test_a_disconnected_node_is_reported_as_unreachable_until_it_reconnects(transports):
    a = await transports.connect(_A)
    await transports.connect(_B)
    await transports.disconnect(_B)
    await _wait_unreachable(a, sender=_A, receiver=_B)
    b = await transports.connect(_B)
    await _rest(a)
    await a.send([_proposal(1)], group=_GROUP)
    assert await b.arrivals.receive() == _heard(_proposal(1))
    assert await _rest(a) == []


async def test_messages_sent_by_a_disconnected_node_are_silently_dropped(transports):
    """Sending without a connection raises no error, and nothing is delivered."""
    a, b = await transports.connect(_A), await transports.connect(_B)
    await transports.disconnect(_A)
    await a.send([_proposal(1), _hello(_A)], group=_GROUP)
    assert await _rest(b) == []


async def test_messages_are_dropped_while_the_receive_queue_is_full(transports):
    """A slow receiver keeps the oldest messages in order, and gets new ones after catching up."""
    a, b = await transports.connect(_A), await transports.connect(_B)
    proposals = [_proposal(number) for number in range(1000)]
    await a.send(proposals, group=_GROUP)
    await _rest(a)
    arrived = await _rest(b)
    assert 1 <= len(arrived) < len(proposals)
    assert arrived[0] == _heard(proposals[0])
    # Messages that arrive while the queue is drained fit again, so the sequence may have gaps.
    sent = iter([_heard(each) for each in proposals])
    assert all(each in sent for each in arrived), "they are out of order"
    await a.send([_proposal(1)], group=_GROUP)
    assert await b.arrivals.receive() == _heard(_proposal(1))


async def test_a_flood_of_hello_broadcasts_does_not_crowd_out_raft_messages(transports):
    """Nodes broadcast Hello to find their group. A Raft proposal arrives despite 1,000 Hellos."""
    a, b = await transports.connect(_A), await transports.connect(_B)
    await a.send([_hello(_A)] * 1000, group=None)
    await _rest(a)
    await a.send([_proposal(1)], group=_GROUP)
    await _rest(a)
    assert (await _rest(b))[-1] == _heard(_proposal(1))
