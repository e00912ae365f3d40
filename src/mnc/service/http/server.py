"""Serve HTTP with hypercorn, but isolate the connections from each other.

In `hypercorn.trio.serve`, an error in one connection ends the whole server, and some malformed
requests cause one, such as a broken upgrade to HTTP/2 (hypercorn issue 225). That function also
can't cancel a connection whose client doesn't read.

Here, trio accepts the connections, and each connection runs hypercorn's `TCPServer` in its own
nursery. Errors stay within that nursery, and a cancellation closes the socket. If there are too
many connections, the oldest is closed, because it is probably stuck. So probes are answered even if
a client holds many connections open.
"""

import errno
import re
import socket
from functools import partial
from typing import cast

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ConnectionState
from starlette.types import ASGIApp, Receive, Scope, Send

from mnc.errors import ConfigError, MncError, leaves_of

MAX_CONNECTIONS = 100
"""Enough for Kubernetes, Prometheus and a few browsers, while keeping memory bounded."""

_KEEP_ALIVE_S = 2.0
"""How long a connection may be idle, or take to send a request's headers."""

_GRACE_S = 2.0
"""How long pending responses may take when the server stops. A health check takes up to 2 s."""

_WEBSOCKET_DELAY_S = 0.5

_HOST = re.compile(r"[\w.-]+|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(%\S+)?")
"""A host name, an IPv4 address or an IPv6 address, without a scheme, brackets or a port."""


class AddressUnavailableError(MncError):
    """The address can't be bound now. Unlike after a ConfigError, a restart may succeed."""


def bind(host: str, port: int) -> socket.socket:
    """Return a socket that listens on `host`. Port 0 means any free port.

    0.0.0.0 and :: both mean all addresses, IPv4 and IPv6. A host name means its IPv4 address.

    Raises ConfigError if the port is privileged or the host is malformed, and otherwise
    AddressUnavailableError.
    """
    try:
        if host in {"0.0.0.0", "::"} and socket.has_dualstack_ipv6():
            return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise _explain(error, host, port) from error


def _explain(error: OSError, host: str, port: int) -> MncError:
    if error.errno == errno.EADDRINUSE:
        remedy = "stop that process, or set HTTP_PORT to a free port"
        problem = f"HTTP_PORT: port {port} is in use by another process"
        return AddressUnavailableError(problem, remedy=remedy)
    if error.errno in (errno.EACCES, errno.EPERM):
        problem = f"this process may not listen on port {port}"
        return ConfigError("HTTP_PORT", problem, remedy="set HTTP_PORT to 1024 or more")
    remedy = "set HTTP_HOST to an address of this machine, or to 0.0.0.0 for all"
    problem = f"this machine can't listen on {host!r}"
    if _HOST.fullmatch(host):
        # During a boot, an interface may not have its address yet, and DNS may not answer.
        return AddressUnavailableError(f"HTTP_HOST: {problem}", remedy=remedy)
    return ConfigError("HTTP_HOST", problem, remedy=remedy)


async def serve(
    app: ASGIApp,
    listening: socket.socket,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve `app` until cancelled, and then close `listening`.

    `app` gets no lifespan events. Errors of connections are logged at DEBUG. Hypercorn's own log is
    disabled, because it blames the app for malformed requests.

    Cancellation: closes idle connections at once, and the others after their response, or after two
    seconds.
    """
    served = _Connections(app)
    listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
    stopped = trio.Event()

    async def accept(connections: trio.Nursery) -> None:
        try:
            await trio.serve_listeners(served.handle, [listener], handler_nursery=connections)
        finally:
            stopped.set()

    async with trio.open_nursery() as accepting, trio.open_nursery() as connections:
        # Let pending responses finish.
        connections.cancel_scope.shield = True
        accepting.start_soon(accept, connections)
        task_status.started()
        await stopped.wait()
        await served.context.terminated.set()  # closes idle connections at once
        connections.cancel_scope.deadline = trio.current_time() + _GRACE_S


class _Connections:
    def __init__(self, app: ASGIApp) -> None:
        self._app = partial(_answer_websockets_late, app)
        self._config = Config()
        self._config.keep_alive_timeout = _KEEP_ALIVE_S
        self._config.include_server_header = False
        self._config.errorlog = None
        self.context = WorkerContext(max_requests=None)
        self._open: dict[trio.CancelScope, None] = {}
        """The cancel scope of each open connection, oldest first."""

    async def handle(self, stream: trio.SocketStream) -> None:
        """Serve one connection. Raises no errors, whatever the client sends."""
        if len(self._open) == MAX_CONNECTIONS:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.cancel()
        try:
            async with trio.open_nursery() as nursery:
                self._open[nursery.cancel_scope] = None
                nursery.start_soon(_close_when_cancelled, stream)
                try:
                    await self._server(stream).run()
                finally:
                    self._open.pop(nursery.cancel_scope, None)
                nursery.cancel_scope.cancel()
        except* Exception as failure:  # noqa: BLE001 - hypercorn may raise any error
            # Log only the error's type, because its message may contain the client's data.
            name = type(next(leaves_of(failure))).__name__
            structlog.get_logger().debug("http.connection_failed", error=name)

    def _server(self, stream: trio.SocketStream) -> TCPServer:
        # Hypercorn has its own types for the ASGI interface.
        app = ASGIWrapper(cast("ASGIFramework", partial(_answer_if_open, stream, self._app)))
        # Hypercorn also accepts plain streams, although its annotation says only TLS.
        tls_or_plain = cast("trio.SSLStream[trio.SocketStream]", stream)
        return TCPServer(app, self._config, self.context, ConnectionState({}), tls_or_plain)


async def _answer_if_open(
    stream: trio.SocketStream, app: ASGIApp, scope: Scope, receive: Receive, send: Send
) -> None:
    """Call `app`, unless the idle timeout has closed the connection just as the request arrived.

    A browser repeats such a request, so an action of the web UI would be carried out twice.
    """
    if stream.socket.fileno() != -1:
        await app(scope, receive, send)


async def _answer_websockets_late(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Call `app`, but delay WebSocket upgrades so that hypercorn can first reject invalid ones.

    Hypercorn answers an upgrade request that has a body with 400.

    If hypercorn's 400 and the app's 403 are sent at the same time, the client gets neither.
    """
    if scope["type"] == "websocket":
        await trio.sleep(_WEBSOCKET_DELAY_S)
    await app(scope, receive, send)


async def _close_when_cancelled(stream: trio.SocketStream) -> None:
    """Close the socket on cancellation, which also ends hypercorn's shielded sends."""
    try:
        await trio.sleep_forever()
    finally:
        stream.socket.close()
