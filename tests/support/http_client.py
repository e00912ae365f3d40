"""One HTTP client for polling, because a new one needs 40 ms to read the certificates."""

import httpx
from tests.support.waiting import HANG_S

HTTP_OPTIONS = {"timeout": HANG_S, "trust_env": False}
"""For any other client, such as one that keeps cookies. httpx's own timeout is five seconds."""

HTTP = httpx.Client(**HTTP_OPTIONS, limits=httpx.Limits(max_keepalive_connections=0))
"""Keeps no connections alive, because they may be closed by the time they are reused."""
