"""Handlers as applications write them. Each posts its change's key to a URL.

A process pool imports this module again, so it imports nothing else of the tests.
"""

import asyncio
import ssl
import urllib.request
from contextlib import suppress
from urllib.error import HTTPError

import anyio
import httpx
from mnc_client import PermanentError, RateLimitError

_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Saves each client from loading the certificates."""


def _check(status):
    if status == 429:
        raise RateLimitError(retry_after_s=0.01)
    if status == 400:
        raise PermanentError("no address")
    if status != 200:
        raise OSError(f"the status is {status}")


async def with_httpx(url, change):
    async with httpx.AsyncClient(verify=_TLS, trust_env=False, timeout=3600) as client:
        _check((await client.post(url, content=change.key)).status_code)


async def with_task_group(url, change):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(with_httpx(url, change))
        tasks.create_task(asyncio.sleep(0))


async def with_anyio(url, change):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(with_httpx, url, change)
        tasks.start_soon(anyio.sleep, 0)


async def with_gather(url, change):
    await asyncio.gather(with_httpx(url, change), asyncio.sleep(0))


async def with_timeout(url, change):
    async with asyncio.timeout(3600):
        await with_httpx(url, change)


async def returning_when_cancelled(url, change):
    with suppress(asyncio.CancelledError):
        await with_httpx(url, change)


def blocking(url, change):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(url, change.key.encode())
    except HTTPError as error:
        response = error
    with response:
        _check(response.status)


async def with_process_pool(pool, url, change):
    await asyncio.get_running_loop().run_in_executor(pool, blocking, url, change)
