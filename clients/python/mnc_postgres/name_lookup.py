"""Look up host names with a deadline."""

import asyncio
import socket
import threading
from concurrent.futures import Future
from typing import Any, Final

_DEADLINE_S: Final = 15
"""Enough for the third name server to answer while two are down."""


class EventLoop(asyncio.SelectorEventLoop):
    """A loop whose lookups don't delay the exit, unlike those in the threads of asyncio."""

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> list[Any]:
        """Return the addresses of a host. Raises `socket.gaierror`, also at the deadline."""
        lookup = Future[list[Any]]()
        lookup.set_running_or_notify_cancel()

        def look_up() -> None:
            try:
                lookup.set_result(socket.getaddrinfo(host, port, **options))
            except (OSError, ValueError) as error:
                lookup.set_exception(error)

        threading.Thread(target=look_up, daemon=True).start()
        try:
            async with asyncio.timeout(_DEADLINE_S):
                return await asyncio.wrap_future(lookup)
        except OSError as error:
            if not (isinstance(error, TimeoutError) or error.errno == socket.EAI_AGAIN):
                raise
        problem = "DNS doesn't answer; check this machine's name servers"
        raise socket.gaierror(socket.EAI_AGAIN, problem)
