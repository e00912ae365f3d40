"""One HTTP client for polling, because a new one needs 40 ms to read the certificates."""

import httpx

HTTP = httpx.Client(timeout=5, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
"""Keeps no connections alive, because they may be closed by the time they are reused."""
