"""Look up the names of NATS servers through `mnc.support.name_lookup`."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

import trio

from mnc.nats.connection.newer_pythons import trio_asyncio
from mnc.nats_login.urls import WEBSOCKET_PORTS, split_nats_login
from mnc.support import name_lookup

NO_DNS: Final = (
    "DNS doesn't answer, so the host of NATS_SERVER_URL can't be looked up: check this machine's "
    "name servers"
)

_DEFAULT_PORT: Final = 4222


def servers_in(urls: Sequence[str]) -> Sequence[name_lookup.Server]:
    """Return the hosts and ports of valid URLs."""
    bare, _ = split_nats_login(urls)  # urlsplit takes brackets in a password for an IPv6 address
    return [
        (it.hostname, it.port or WEBSOCKET_PORTS.get(it.scheme, _DEFAULT_PORT))
        for it in map(urlsplit, bare)
        if it.hostname
    ]


async def getaddrinfo(host: str, port: int, **options: int) -> list[Any]:
    """Replace the method of trio-asyncio's loop, which can't be cancelled. Runs in asyncio."""

    def look_up() -> list[Any] | Exception:
        try:
            return name_lookup.getaddrinfo(host, port, **options)
        except (OSError, ValueError) as error:
            return error  # if it were raised during a cancellation, it would end the whole loop

    in_thread = partial(trio.to_thread.run_sync, look_up, abandon_on_cancel=True)
    found = await trio_asyncio.trio_as_aio(in_thread, loop=asyncio.get_running_loop())()
    if isinstance(found, Exception):
        raise found
    return list(found)
