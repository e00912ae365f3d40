"""Serve `/livez`, `/readyz` and `/metrics` from the event loop, so that a stalled loop shows."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from typing import Final

from mnc_postgres.errors import SetupError
from mnc_postgres.status import TableStatus, metrics

_TIMEOUT_S: Final = 10

Statuses = Callable[[], Sequence[TableStatus]]


async def serve(host: str | None, port: int, statuses: Statuses) -> asyncio.Server:
    """Start the server. Raises SetupError."""
    try:
        return await asyncio.start_server(partial(_answer, statuses), host, port)
    except OSError as error:
        raise SetupError(
            f"can't listen on port {port}: {error.strerror}; change --http-port or --http-host"
        ) from None


def _respond(path: str, statuses: Sequence[TableStatus]) -> tuple[HTTPStatus, list[str]]:
    match path:
        case "/livez":
            return HTTPStatus.OK, ["ok"]
        case "/readyz" if not statuses:
            return HTTPStatus.SERVICE_UNAVAILABLE, ["no collection was found in the stream yet"]
        case "/readyz":
            reasons = [f"{it.collection}: {why}" for it in statuses if (why := it.why_not_ready())]
            return HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK, reasons or ["ok"]
        case "/metrics":
            return HTTPStatus.OK, list(metrics(statuses))
    return HTTPStatus.NOT_FOUND, ["the paths are /livez, /readyz and /metrics"]


async def _answer(
    statuses: Statuses, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer one request. A client that is slow or doesn't speak HTTP is disconnected."""
    with closing(writer), suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
        async with asyncio.timeout(_TIMEOUT_S):
            method, target, _ = (
                (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split(" ", 2)
            )
            status, lines = _respond(target.partition("?")[0], statuses())
            body = "".join(f"{line}\n" for line in lines).encode(errors="replace")
            head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n"
                "Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
                f"Content-Length: {len(body)}\r\n\r\n"
            )
            writer.write(head.encode() + (b"" if method == "HEAD" else body))
            await writer.drain()
