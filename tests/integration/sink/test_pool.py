"""Postgres frees the locks of a frozen sink, so that the standby can take over."""

import asyncio
from uuid import uuid4

import pytest
from mnc_postgres import pool
from mnc_postgres.pool import LockKey, Pool


@pytest.fixture(autouse=True)
def _short_idle_timeouts(monkeypatch):
    """Let the timeouts that the sink sets expire 30 times as soon."""
    for name, value in pool._FOR_WRITERS.items():
        if name.startswith("idle_"):
            milliseconds = int(value.removesuffix("s")) * 1000 // 30
            monkeypatch.setitem(pool._FOR_WRITERS, name, f"{milliseconds}ms")


@pytest.mark.parametrize("last_statement", ["select", "begin"])
def test_a_frozen_sink_loses_its_lock_within_and_between_transactions(postgres, last_statement):
    """Postgres has a separate timeout for each of the two."""
    key = LockKey("public", uuid4().hex, "users")

    async def take_over():
        frozen, standby = Pool(postgres.url, 1), Pool(postgres.url, 1)
        running = asyncio.create_task(standby.run())
        assert await frozen.try_lock(key)
        async with frozen.connection() as connection, asyncio.timeout(15):
            await connection.execute(last_statement)
            while not await standby.try_lock(key):  # noqa: ASYNC110 - as the standby does
                await asyncio.sleep(0.1)
            await connection.close()
        assert standby.holds(key)
        running.cancel()

    asyncio.run(take_over())
