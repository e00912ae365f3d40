"""Replace the pooled connections of a client that stays open, which pymongo has no call for."""

from typing import Any

from pymongo import MongoClient


def renew_connections(client: MongoClient[Any]) -> None:
    """Use new connections to all servers from now on. Running calls continue."""
    # pymongo's monitors may add and remove servers at any time.
    for server in list(client._topology._servers.values()):  # noqa: SLF001
        server.pool.reset_without_pause()


def interrupt_calls(client: MongoClient[Any], address: tuple[str, int | None]) -> None:
    """Interrupt all calls that wait for a server, and use new connections to that server."""
    server = client._topology._servers.get(address)  # noqa: SLF001
    if server is not None:
        server.pool.reset(interrupt_connections=True)
