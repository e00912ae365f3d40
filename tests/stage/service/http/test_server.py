"""The HTTP server: binding its socket, limiting connections, and shutting down."""

import errno
import os
import socket
import time
from contextlib import AsyncExitStack, suppress
from importlib.metadata import version

import httpx
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs
from tests.stage.service.http.serving import FakeProbes, is_alive, start_server
from tests.support.http_client import HTTP_OPTIONS

from mnc.errors import ConfigError
from mnc.service.http import server
from mnc.service.http.app import build_app

GET_LIVEZ = b"GET /livez HTTP/1.1\r\nHost: test\r\n\r\n"


@pytest.fixture
async def connect():
    """Return a function that opens a connection, which is closed after the test."""
    async with AsyncExitStack() as streams:

        async def open_one(port):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            return await streams.enter_async_context(stream)

        yield open_one


async def test_a_port_in_use_causes_a_one_line_error_with_a_remedy():
    """The error names HTTP_PORT, and advises stopping the other process or using a free port.

    The port is taken on 127.0.0.1, and binding to either 127.0.0.1 or 0.0.0.0 gives that error.
    """
    with server.bind("127.0.0.1", 0) as taken:
        port = taken.getsockname()[1]
        for host in ("127.0.0.1", "0.0.0.0"):
            with pytest.raises(server.AddressUnavailableError) as raised:
                server.bind(host, port)
            assert str(raised.value) == (
                f"HTTP_PORT: port {port} is in use by another process; "
                "stop that process, or set HTTP_PORT to a free port"
            )


@pytest.mark.parametrize(
    ("code", "setting"),
    [
        (errno.EADDRINUSE, "HTTP_PORT"),
        (errno.EACCES, "HTTP_PORT"),
        (errno.EPERM, "HTTP_PORT"),
        (errno.EADDRNOTAVAIL, "HTTP_HOST"),
        (socket.EAI_NONAME, "HTTP_HOST"),
    ],
)
async def test_a_bind_error_names_the_setting_and_a_remedy(code, setting):
    """Each error code of the operating system is attributed to HTTP_PORT or HTTP_HOST."""
    explained = server._explain(OSError(code, "objection"), "example.test", 80)
    assert str(explained).startswith(f"{setting}: ")
    assert explained.remedy


@pytest.mark.parametrize(
    ("host", "error"),
    [
        ("192.0.2.1", server.AddressUnavailableError),
        ("2001:db8::1", server.AddressUnavailableError),
        ("[::1]", ConfigError),
        ("not a host", ConfigError),
    ],
)
async def test_an_unusable_listen_address_causes_a_one_line_error(host, error):
    """A malformed address is an invalid setting, but the machine may still get a missing one."""
    with pytest.raises(error, match=r"^HTTP_HOST: ") as raised:
        server.bind(host, 0)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
async def test_a_wildcard_address_listens_on_both_ipv4_and_ipv6(nursery, host):
    """Both `0.0.0.0` and `::` accept IPv4 clients, and IPv6 clients if the machine has IPv6."""
    listening = server.bind(host, 0)
    port = listening.getsockname()[1]
    await nursery.start(server.serve, build_app(FakeProbes()), listening)
    hosts = ["127.0.0.1", *(["[::1]"] if _has_ipv6_loopback() else [])]
    with trio.fail_after(30):
        async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
            for address in hosts:
                assert (await client.get(f"http://{address}:{port}/livez")).status_code == 200


def _has_ipv6_loopback():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


async def test_the_oldest_connection_is_closed_at_the_connection_limit(
    nursery, connect, monkeypatch
):
    """The new client is served, and the remaining connections stay open."""
    monkeypatch.setattr(server, "_KEEP_ALIVE_S", 60)  # or others may be idle for too long
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 3)
    port = await start_server(nursery)
    with trio.fail_after(30):
        oldest, *others = [await connect(port) for _ in range(3)]
        assert await is_alive(port)
        assert await oldest.receive_some() == b""
        for stays in others:
            assert await _is_served(stays)


@pytest.mark.slow
async def test_a_client_that_sends_its_headers_too_slowly_is_disconnected(nursery, connect):
    """The client sends one byte every 50 ms, and the server doesn't wait for it to finish."""
    port = await start_server(nursery)
    with trio.fail_after(90):
        slow = await connect(port)
        with pytest.raises(trio.BrokenResourceError):
            await _trickle(slow, b"GET /livez HTTP/1.1\r\nX-Slow: " + b"z" * 1000)


async def test_a_request_that_meets_the_idle_timeout_is_either_answered_or_ignored(
    nursery, connect, monkeypatch
):
    """A browser repeats an unanswered request on a new connection, even a POST."""
    monkeypatch.setattr(server, "_KEEP_ALIVE_S", 0.3)
    handled, answered, inner = [], 0, build_app(FakeProbes())

    async def app(scope, receive, send):
        handled.append(scope)
        await inner(scope, receive, send)

    port = await start_server(nursery, app)
    with trio.fail_after(30):
        clients = [await connect(port) for _ in range(30)]
        await trio.testing.wait_all_tasks_blocked()
        for client in clients:  # without a checkpoint, as if the process were frozen
            os.write(client.socket.fileno(), GET_LIVEZ)
        time.sleep(0.3)  # noqa: ASYNC251
        for client in clients:
            with suppress(trio.BrokenResourceError):
                answered += bool(await client.receive_some())
        await trio.testing.wait_all_tasks_blocked()
    assert len(handled) == answered


_UPGRADE = b"GET /livez HTTP/1.1\r\nHost: test\r\nConnection: Upgrade, HTTP2-Settings\r\n"
_WEBSOCKET = (
    b"GET /livez HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"
)
_CHUNKED = b"POST /health HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("request_bytes", "logged"),
    [
        # This one raises an error in hypercorn, see its issue 225.
        (_UPGRADE + b"Upgrade: h2c\r\nHTTP2-Settings: a\r\n\r\n", ["http.connection_failed"]),
        (b"GET /li\0vez HTTP/1.1\r\n: no name\r\n\r\n", []),
        (b"GET /livez HTTP/1.1\r\nX-Long: " + b"x" * 200_000, []),
        (_CHUNKED + b"zz\r\nhello\r\n0\r\n\r\n", []),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\x04\x01\xff\0\0\0\x01test", []),
    ],
    ids=["h2c", "bad head", "long head", "bad chunk", "HTTP/2"],
)
async def test_a_malformed_request_closes_only_its_own_connection(connect, request_bytes, logged):
    """The server logs at most one line, and keeps serving other clients."""
    with trio.fail_after(30), capture_logs() as lines:
        async with trio.open_nursery() as serving:
            port = await start_server(serving)
            stream = await connect(port)
            with suppress(trio.BrokenResourceError):
                await stream.send_all(request_bytes)
                async for _ in stream:
                    pass
            assert await is_alive(port)
            serving.cancel_scope.cancel()
    assert [line["event"] for line in lines] == logged


async def test_a_websocket_upgrade_with_a_body_gets_a_400(nursery, connect):
    """The server responds with 400 instead of just closing the connection.

    A reverse proxy would report a connection that closes without a response as a server error.
    """
    with trio.fail_after(30):
        stream = await connect(await start_server(nursery))
        await stream.send_all(_WEBSOCKET + b"Content-Length: 5\r\n\r\nhello")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 400 ")


async def test_shutdown_does_not_wait_for_idle_connections(connect, monkeypatch):
    """Idle connections are closed before the keep-alive timeout or the grace period expires."""
    monkeypatch.setattr(server, "_KEEP_ALIVE_S", 60)
    monkeypatch.setattr(server, "_GRACE_S", 60)
    with trio.fail_after(30):
        async with trio.open_nursery() as serving:
            port = await start_server(serving)
            fresh, used = await connect(port), await connect(port)
            assert await _is_served(used)
            serving.cancel_scope.cancel()
        assert await fresh.receive_some() == b""
        assert await used.receive_some() == b""


async def test_shutdown_completes_a_request_in_progress(connect):
    """A client whose request is being handled still gets the whole response."""
    asked, go_on = trio.Event(), trio.Event()

    async def check():
        asked.set()
        await go_on.wait()

    with trio.fail_after(30):
        async with trio.open_nursery() as serving:
            port = await start_server(serving, build_app(FakeProbes(checks={"nats": check})))
            client = await connect(port)
            await client.send_all(b"GET /health HTTP/1.1\r\nHost: test\r\n\r\n")
            await asked.wait()
            serving.cancel_scope.cancel()
            go_on.set()
        answer = b"".join([data async for data in client])
    assert answer.startswith(b"HTTP/1.1 200")
    assert answer.endswith(b'{"nats":"UP"}')


@pytest.mark.slow
async def test_shutdown_does_not_hang_on_a_client_that_stops_reading(connect):
    """The client requests 64 MiB of metrics, and reads only the first byte."""
    app = build_app(FakeProbes(exposition=[bytes(2**20)] * 64))
    with trio.fail_after(30):
        async with trio.open_nursery() as serving:
            port = await start_server(serving, app)
            client = await connect(port)
            await client.send_all(b"GET /metrics HTTP/1.1\r\nHost: test\r\n\r\n")
            await client.receive_some(1)
            serving.cancel_scope.cancel()


async def test_the_installed_hypercorn_is_the_reviewed_version():
    """The HTTP server uses private APIs of hypercorn, which must be reviewed at each upgrade."""
    assert version("hypercorn") == "0.18.0"


async def _trickle(stream, data):
    for byte in data:
        await stream.send_all(bytes([byte]))
        await trio.sleep(0.05)


async def _is_served(stream):
    await stream.send_all(GET_LIVEZ)
    answer = bytearray()
    while not answer.endswith(b'{"status":"alive"}'):
        data = await stream.receive_some()
        if not data:
            return False
        answer += data
    return True
