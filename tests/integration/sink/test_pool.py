"""No lock or connection of a sink stalls a failover, whether of the sink or of Postgres."""

import asyncio
from contextlib import asynccontextmanager
from uuid import uuid4

import psycopg
import pytest
from mnc_postgres import pool
from mnc_postgres.pool import LockKey, Pool


@pytest.fixture
def _short_idle_timeouts(monkeypatch):
    """Let the timeouts that the sink sets expire 30 times as soon."""
    for name, value in pool._FOR_WRITERS.items():
        if name.startswith("idle_"):
            milliseconds = int(value.removesuffix("s")) * 1000 // 30
            monkeypatch.setitem(pool._FOR_WRITERS, name, f"{milliseconds}ms")


@pytest.mark.usefixtures("_short_idle_timeouts")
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


@asynccontextmanager
async def _running_pool(postgres):
    connections = Pool(postgres.url, 1)
    running = asyncio.create_task(connections.run())
    try:
        yield connections
    finally:
        running.cancel()
        await asyncio.wait([running])


def test_a_running_sink_frees_the_lock_of_a_released_table(postgres):
    """Another sink may be waiting for that table."""
    key = LockKey("public", uuid4().hex, "users")

    async def hand_over():
        async with _running_pool(postgres) as first, _running_pool(postgres) as standby:
            assert await first.try_lock(key)
            assert not await standby.try_lock(key)
            await first.unlock(key)
            assert await standby.try_lock(key)

    asyncio.run(hand_over())


def test_a_standby_for_an_earlier_version_keeps_no_lock(postgres):
    """An attempt takes two locks, and keeping the first would exclude every other standby."""
    key = LockKey("public", uuid4().hex, uuid4().hex)

    async def take_over(earlier):
        async with _running_pool(postgres) as first, _running_pool(postgres) as second:
            earlier.execute("select pg_advisory_lock(hashtext(%s))", [f"copy {key.legacy_name}"])
            assert not await first.try_lock(key)
            earlier.execute("select pg_advisory_unlock_all()")
            assert await second.try_lock(key)

    with psycopg.connect(postgres.url()) as earlier:
        asyncio.run(take_over(earlier))


def test_a_read_only_connection_is_replaced(postgres):
    """After a failover of Postgres, only a new connection leads to the new primary."""

    async def write_twice():
        async with _running_pool(postgres) as connections:

            async def execute(statement):
                async with connections.connection() as connection:
                    await connection.execute(statement)

            await execute("set default_transaction_read_only = on")
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
                await execute("create temporary table notes ()")
            await execute("create temporary table notes ()")

    asyncio.run(write_twice())
