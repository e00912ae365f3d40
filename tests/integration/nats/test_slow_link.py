"""A session keeps its connection as long as data is flowing, however slowly."""

import trio
from tests.injection.faults import Throttle
from tests.injection.proxy import THIN_BUFFER_BYTES, Proxy, nats_url
from tests.support.credentials import Authority
from tests.support.jetstream import create_stream, publish_message
from tests.support.servers import websocket_url

from mnc.config import NatsSecurity
from mnc.model import StreamSeq
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.tail import StreamFollower

_ONE_MBIT_PER_S = 125_000
_DOCUMENT = b"x" * 1_000_000
_SUBJECT = "cs.users.insert.1"


def _plain(start_own_nats, _):
    server = start_own_nats()
    return server, server.port, "nats", NatsSecurity()


def _tls(start_own_nats, folder):
    authority = Authority(folder / "authority")
    tls = authority.issue("127.0.0.1").server_config(authority.path, "")
    server = start_own_nats(extra_config=f"{tls}\nallow_non_tls: true")
    return server, server.port, "tls", NatsSecurity(nats_tls_ca_file=str(authority.path))


def _websocket(start_own_nats, _):
    server = start_own_nats(extra_config='websocket { listen: "127.0.0.1:-1", no_tls: true }')
    return server, int(websocket_url(server).rpartition(":")[2]), "ws", NatsSecurity()


async def _connect(nursery, link, url, security):
    await nursery.start(link.run)
    session = NatsSession([url], name="test", security=security)
    await nursery.start(session.run)
    await session.wait_connected()
    return session


async def test_a_large_message_is_published_and_read_over_a_slow_link_without_reconnecting(
    nursery, start_own_nats, tmp_path
):
    """Each transfer takes eight seconds, longer than the usual ping and request timeouts."""

    async def store_and_read(server, port, scheme, security):
        link = Proxy(port, buffer_bytes=THIN_BUFFER_BYTES)
        session = await _connect(nursery, link, f"{scheme}://127.0.0.1:{link.port}", security)
        link.inject(Throttle(bytes_per_s=_ONE_MBIT_PER_S))
        await StreamApi(session, stream="cs").store(_SUBJECT, _DOCUMENT)
        follower = StreamFollower(
            session, stream="cs", subject_filters=["cs.>"], start=StreamSeq(1)
        )
        assert [message.payload for message in await follower.next_batch()] == [_DOCUMENT]
        assert link.statistics().connections_accepted == 1, scheme

    setups = [start(start_own_nats, tmp_path) for start in (_plain, _tls, _websocket)]
    for server, *_ in setups:
        create_stream(server.url, "cs")
    with trio.fail_after(120):
        async with trio.open_nursery() as transfers:
            for setup in setups:
                transfers.start_soon(store_and_read, *setup)


async def test_a_stream_follower_requests_small_batches_on_a_slow_link(nursery, start_own_nats):
    """`StreamFollower`, which reads the stream for `mnc tail`, adapts to a 2 Mbit/s connection.

    A large batch would take longer than the server's `write_deadline`, and NATS would disconnect
    the client as a slow consumer.
    """
    server = start_own_nats(extra_config='write_deadline: "2s"')
    create_stream(server.url, "cs")
    for _ in range(80):
        publish_message(server.url, _SUBJECT, _DOCUMENT[:100_000])
    link = Proxy(server.port)
    session = await _connect(nursery, link, nats_url(link.port), NatsSecurity())
    link.inject(Throttle(bytes_per_s=2 * _ONE_MBIT_PER_S))
    follower = StreamFollower(session, stream="cs", subject_filters=["cs.>"], start=StreamSeq(1))
    with trio.fail_after(120):
        sizes = [len(await follower.next_batch()) for _ in range(4)]
    assert all(0 < size < 10 for size in sizes), sizes
    assert not server.has_logged("Slow Consumer")
