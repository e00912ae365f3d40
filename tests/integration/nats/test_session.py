"""A NATS session's reconnects and backpressure, against fake servers."""

from functools import partial

import trio

from mnc.nats.connection.session import NatsSession

_TEST_TIMEOUT_S = 30.0
_PIECE = b"x" * 1024 * 1024
_PIECES = 64
"""More than the buffers of two sockets hold."""


async def test_the_session_reconnects_after_a_truncated_server_greeting():
    """The server closes the connection at various points of its INFO line."""
    greeting = b'INFO {"server_id":"x","max_payload":1}'
    cuts = [b"", b"I", b"INFO", b"INFO ", greeting[:20], greeting, b"+OK\r\n"]

    async def greet(stream):
        if cuts:
            await stream.send_all(cuts.pop())
        else:
            listening.cancel()
        await stream.aclose()

    with trio.fail_after(_TEST_TIMEOUT_S), trio.CancelScope() as listening:
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(partial(trio.serve_tcp, greet, 0, host="127.0.0.1"))
            port = listeners[0].socket.getsockname()[1]
            session = NatsSession([f"nats://127.0.0.1:{port}"], name="test")
            nursery.start_soon(session.run)
    assert session.last_error is not None


async def test_sending_blocks_while_the_server_is_not_reading(nursery):
    """The session applies backpressure instead of buffering an unlimited amount of data."""
    reads = trio.Event()

    async def serve(stream):
        await stream.send_all(b'INFO {"server_id":"x","max_payload":1}\r\n')
        for _ in range(2):  # after the login, and after the subscriptions
            while b"PING" not in await stream.receive_some():
                pass
            await stream.send_all(b"PONG\r\n")
        await reads.wait()
        async for _ in stream:
            await stream.send_all(b"PONG\r\n")  # a slow machine would be taken for a dead one

    async def send():
        for _ in range(_PIECES):
            await session.send([_PIECE])
            sent.append(_PIECE)

    with trio.fail_after(_TEST_TIMEOUT_S):
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        port = listeners[0].socket.getsockname()[1]
        session = NatsSession([f"nats://127.0.0.1:{port}"], name="test")
        await nursery.start(session.run)
        await session.wait_connected()
        sent = []
        async with trio.open_nursery() as sending:
            sending.start_soon(send)
            await trio.sleep(0.5)
            assert len(sent) < _PIECES
            reads.set()
        nursery.cancel_scope.cancel()
