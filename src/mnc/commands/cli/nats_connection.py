"""Connects a command to NATS and the stream."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from mnc.config import Settings
from mnc.errors import NatsUnavailableError
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi


@asynccontextmanager
async def connected_stream(
    settings: Settings, command: str, timeout_s: float, *, stream: str = ""
) -> AsyncIterator[StreamApi]:
    """Connect to `stream` or NATS_STREAM_NAME. Raises NatsUnavailableError after `timeout_s`."""
    session = NatsSession(settings.nats_servers, name=command, security=settings)
    await session.wait_for_dns()
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        with trio.move_on_after(timeout_s) as scope:
            await session.wait_connected()
        if scope.cancelled_caught:
            raise NatsUnavailableError(
                f"NATS can't be reached: {session.last_error or 'no answer in time'}",
                remedy="run `mnc check`",
            )
        yield StreamApi(session, stream=stream or settings.nats_stream_name, timeout_s=timeout_s)
        nursery.cancel_scope.cancel()
