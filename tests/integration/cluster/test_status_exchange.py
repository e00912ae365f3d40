"""Instances exchange the status of their collections over a real NATS server."""

from uuid import uuid4

import pytest
import trio
from nats.protocol.command import pub_cmd

from mnc.cluster.status_exchange import StatusExchange
from mnc.nats.connection.session import NatsSession

COLLECTIONS = [
    {"collection": f"shop.c{number:04}", "reason": "it failed " * 20} for number in range(1000)
]


@pytest.fixture
async def join(nats_server, nursery, monkeypatch):
    """Yield a function that adds an instance, which records the status requests it receives."""
    # A second is too short on a busy machine.
    monkeypatch.setattr("mnc.cluster.status_exchange._TIMEOUT_S", 3)
    subject = f"mnc.cluster.test-{uuid4().hex[:12]}.status.scope"

    async def join_one(node, collections=()):
        asked = []

        def tell():
            asked.append(node)
            return iter(collections)

        session = NatsSession([nats_server.url], name=node)
        exchange = StatusExchange(session, subject=subject, node=node, collections=tell)
        await nursery.start(session.run)
        await session.wait_connected()
        nursery.start_soon(exchange.run)
        await trio.testing.wait_all_tasks_blocked()
        await session.call(lambda client: client.flush())
        return session, exchange, asked

    with trio.fail_after(20):
        yield join_one
        nursery.cancel_scope.cancel()


async def test_a_status_request_returns_the_collections_of_all_other_instances(join):
    """A reply arrives complete even if it exceeds the maximum size of a NATS message."""
    _, exchange, asked_a = await join("a")
    _, _, asked_b = await join("b", COLLECTIONS * 5)
    _, _, asked_c = await join("c")
    assert await exchange.ask({"b", "c"}) == {"b": COLLECTIONS * 5, "c": []}
    assert (asked_a, asked_b, asked_c) == ([], ["b"], ["c"])


async def test_an_instance_that_does_not_reply_is_omitted_from_the_status(join):
    """The web UI and `mnc status` show the other instances instead of waiting indefinitely."""
    _, exchange, _ = await join("a")
    await join("b", COLLECTIONS)
    assert await exchange.ask({"b", "earlier version"}) == {"b": COLLECTIONS}


async def test_a_status_request_with_a_reply_subject_outside_the_cluster_is_ignored(join):
    """A forged request must not make an instance publish its status into the event stream."""
    _, exchange, _ = await join("a")
    session, _, asked = await join("b", COLLECTIONS)
    session.send_now([pub_cmd(exchange.subject, "cs.users.insert.1", b"")])
    assert await exchange.ask({"b"}) == {"b": COLLECTIONS}
    assert asked == ["b"]
