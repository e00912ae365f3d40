"""One HTTP client for polling, because a new one needs 40 ms to read the certificates."""

import httpx
from tests.support.waiting import HANG_S

HTTP_OPTIONS = {"timeout": HANG_S, "trust_env": False}
"""The options for a test's own httpx client, such as one that signs in and keeps the cookie."""

HTTP = httpx.Client(**HTTP_OPTIONS, limits=httpx.Limits(max_keepalive_connections=0))
"""Keeps no connections alive, because they may be closed by the time they are reused."""
