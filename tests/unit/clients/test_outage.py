"""The Python client forces a reconnect of the application's NATS connection only if it is dead.

The application may use that connection for other work, which a needless reconnect would disrupt.
"""

import asyncio
from types import SimpleNamespace

import pytest
from mnc_client.outage import Outage, SilenceError
from nats.errors import FlushTimeoutError


class _Connection:
    is_connected = True

    def __init__(self, link):
        self._link, self.stats = link, {"reconnects": 0, "in_msgs": 0}

    async def flush(self, _):
        self.stats["in_msgs"] += self._link == "congested"
        if self._link != "healthy":
            raise FlushTimeoutError

    async def force_reconnect(self):
        self.stats["reconnects"] += 1


@pytest.mark.parametrize(("link", "reconnects"), [("healthy", 0), ("congested", 0), ("dead", 1)])
def test_a_jetstream_timeout_forces_a_reconnect_only_if_the_connection_is_dead(link, reconnects):
    """After a request times out, the Python client keeps a healthy or merely slow connection."""
    connection = _Connection(link)
    outage = Outage(SimpleNamespace(_nc=connection), "cs", is_stream_known=True)
    asyncio.run(outage.wait(SilenceError()))
    assert connection.stats["reconnects"] == reconnects
