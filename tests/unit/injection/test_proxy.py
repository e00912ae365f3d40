"""The fault injection proxy really applies each fault, which all fault tests rely on."""

from contextlib import suppress

import pytest
import trio
from tests.injection import faults
from tests.injection.proxy import Proxy

HOST = "127.0.0.1"
TIMEOUT_S = 20
A_WHILE_S = 0.1
"""Longer than a byte takes when nothing is wrong."""

EACH_WAY = pytest.mark.parametrize("direction", faults.BOTH_WAYS)


class Pair:
    """Both ends of a connection through the proxy."""

    def __init__(self, client, server):
        self.client = client
        self.server = server

    def ends(self, direction):
        """Return the sender and the receiver of a direction."""
        ends = self.client, self.server
        return ends if direction == "to_server" else ends[::-1]

    async def passes(self, direction, *, within_s=10):
        source, sink = self.ends(direction)
        await source.send_all(b"?")
        with trio.move_on_after(within_s):
            return await sink.receive_some(1) == b"?"
        return False

    async def is_held(self, direction):
        """Return whether no byte arrives for a while."""
        return not await self.passes(direction, within_s=A_WHILE_S)


class Link:
    """A proxy, and connections through it."""

    def __init__(self, proxy, listener):
        self.proxy = proxy
        self._listener = listener
        self._opened = []

    async def connect(self):
        client = await trio.open_tcp_stream(HOST, self.proxy.port)
        self._opened += client, await self._listener.accept()
        return Pair(*self._opened[-2:])

    def close(self):
        for stream in self._opened:
            stream.socket.close()


@pytest.fixture
async def link(nursery):
    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    proxy = Proxy(listener.socket.getsockname()[1], seed=1)
    await nursery.start(proxy.run)
    nursery.cancel_scope.deadline = trio.current_time() + TIMEOUT_S
    link = Link(proxy, listener)
    yield link
    nursery.cancel_scope.cancel()
    link.close()
    await listener.aclose()


async def read_to_end(stream):
    """Return the remaining bytes, and whether the stream ended with "eof" or "reset"."""
    content = b""
    with suppress(trio.BrokenResourceError):
        async for data in stream:
            content += data
        return content, "eof"
    return content, "reset"


def other(direction):
    return "to_client" if direction == "to_server" else "to_server"


@EACH_WAY
async def test_the_delay_and_throttle_faults_slow_down_traffic(link, direction):
    """The fault injection proxy can add latency to, or limit the bandwidth of, a TCP connection.

    Each fault is injected in one direction, and traffic still flows in the other.
    """
    pair = await link.connect()
    source, sink = pair.ends(direction)
    for fault, at_least_s in (
        (faults.Delay(delay_s=0.2, jitter_s=0.05, directions=(direction,)), 0.15),
        (faults.Throttle(bytes_per_s=100_000, directions=(direction,)), 0.25),
    ):
        link.proxy.inject(fault)
        assert await pair.passes(other(direction))
        began_at = trio.current_time()
        await source.send_all(bytes(30_000))
        received = 0
        while received < 30_000:
            received += len(await sink.receive_some())
        assert trio.current_time() - began_at > at_least_s
        link.proxy.inject(faults.Heal())


@EACH_WAY
async def test_the_swallow_fault_drops_bytes_and_healing_resets_the_affected_connections(
    link, direction
):
    """The fault injection proxy silently discards TCP data from a `Swallow` until the next `Heal`.

    A connection that lost bytes is then reset, because real TCP never continues after a gap. A
    connection that lost no bytes stays open.
    """
    pair, idle = await link.connect(), await link.connect()
    link.proxy.inject(faults.Swallow(directions=(direction,)))
    assert await pair.is_held(direction)
    assert await pair.passes(other(direction))
    link.proxy.inject(faults.Heal())
    for end in (pair.client, pair.server):
        assert await read_to_end(end) == (b"", "reset")
    assert await idle.passes(direction)


@pytest.mark.parametrize("cut", [False, True])
async def test_the_refuse_fault_rejects_new_connections_until_it_is_healed(link, cut):
    """The fault injection proxy rejects new TCP connections from a `Refuse` until the next `Heal`.

    `Refuse(cut=True)` also resets the existing connections, which otherwise keep working.
    """
    pair = await link.connect()
    link.proxy.inject(faults.Refuse(cut=cut))
    with pytest.raises(OSError, match="all attempts to connect"):
        await link.connect()
    if cut:
        assert (await read_to_end(pair.client))[1] == "reset"
    else:
        assert await pair.passes("to_server")
    link.proxy.inject(faults.Heal())
    assert await (await link.connect()).passes("to_server")
