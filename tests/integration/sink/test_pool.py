"""No lock or connection of a sink stalls a failover, whether of the sink or of Postgres."""

import asyncio
import os
import ssl
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
from mnc_postgres import pool
from mnc_postgres.errors import LoginError
from mnc_postgres.pool import LockKey, Plans, Pool
from mnc_postgres.urls import parse_postgres_url
from tests.support.postgres import running_postgres


@pytest.fixture
def _short_idle_timeouts(monkeypatch):
    """Divide the idle timeouts that the sink sets by 30."""
    for name, value in pool._FOR_WRITERS.items():
        if name.startswith("idle_"):
            milliseconds = int(value.removesuffix("s")) * 1000 // 30
            monkeypatch.setitem(pool._FOR_WRITERS, name, f"{milliseconds}ms")


@pytest.mark.usefixtures("_short_idle_timeouts")
@pytest.mark.parametrize("last_statement", ["select", "begin"])
def test_a_frozen_sink_loses_its_lock_within_and_between_transactions(postgres, last_statement):
    """Postgres must end a frozen sink's session, so that a standby sink can lock the table.

    Postgres has separate timeouts for a session that is idle inside or outside a transaction, and
    the sink has to set both.
    """
    key = LockKey("public", uuid4().hex)

    async def take_over():
        frozen, standby = Pool(postgres.tenant_url, 1), Pool(postgres.tenant_url, 1)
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
    connections = Pool(postgres.tenant_url, 1)
    running = asyncio.create_task(connections.run())
    try:
        yield connections
    finally:
        running.cancel()
        await asyncio.wait([running])


def test_a_running_sink_can_unlock_a_table_so_that_a_standby_can_lock_it(postgres):
    """The standby must not have to wait until the first sink disconnects."""
    key = LockKey("public", uuid4().hex)

    async def hand_over():
        async with _running_pool(postgres) as first, _running_pool(postgres) as standby:
            assert await first.try_lock(key)
            assert not await standby.try_lock(key)
            await first.unlock(key)
            assert await standby.try_lock(key)

    asyncio.run(hand_over())


def test_a_read_only_connection_is_replaced(postgres):
    """After a write fails as read-only, the Postgres sink's pool opens a new connection.

    After a failover of Postgres, only a new connection leads to the new primary.
    """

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


async def _as_writer(url, query):
    async with Pool(lambda: url, 1).connection() as connection, connection:
        return await pool.fetch(connection, query)


def test_the_sink_skips_read_only_servers_in_a_postgres_url_with_several_hosts(postgres):
    """After a switchover, the first host in the URL is a read-only standby."""
    with running_postgres() as standby:
        standby.query("alter database postgres set default_transaction_read_only = on")
        url = postgres.tenant_url().replace("@", f"@127.0.0.1:{standby.port},")
        assert asyncio.run(_as_writer(url, "select inet_server_port()")) == [(postgres.port,)]


@pytest.mark.parametrize("rotates", [0, 1])
def test_the_sink_refuses_to_write_through_a_transaction_pooler_and_changes_no_session(
    postgres, rotates
):
    """Behind PgBouncer in transaction mode, the Postgres sink shares sessions with other clients.

    Writing needs session-level locks and timeouts, so the sink fails without changing any session's
    settings. Read-only connections, as for `--verify`, do work.
    """
    changed = (
        "select name from pg_settings where source = 'session' and name ~ 'timeout'"
        " union select name from pg_prepared_statements"
    )

    async def read(url):
        async with await pool.connect(url) as connection:
            return [row for _ in range(12) for row in await pool.fetch(connection, changed)]

    with postgres.pooler(f"pool_mode = transaction\nserver_round_robin = {rotates}") as url:
        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            for each in first, second:
                each.execute("select")
        with pytest.raises(LoginError, match="pooler in transaction mode"):
            asyncio.run(_as_writer(url, "select"))
        assert asyncio.run(read(url)) == []


@pytest.mark.parametrize("size", [1, 5])
def test_a_pooler_in_session_mode_works(postgres, size):
    """The Postgres sink can connect for writing through PgBouncer in session mode.

    The sink opens a second connection to detect the pooler's mode, but must also work if the pool
    has only one session.
    """
    with postgres.pooler(f"pool_mode = session\ndefault_pool_size = {size}") as url:
        assert asyncio.run(_as_writer(url, "show lock_timeout")) == [("2s",)]


def test_a_writer_uses_read_committed_whatever_the_servers_default_is(postgres):
    """Under `repeatable read`, two tables that start together would both create their schema."""
    url = f"{postgres.tenant_url()}?options=-cdefault_transaction_isolation%3Dserializable"

    async def isolation():
        async with Pool(lambda: url, 1).connection() as connection, connection:
            return await pool.fetch(connection, "show transaction_isolation")

    assert asyncio.run(isolation()) == [("read committed",)]


def test_sslrootcert_system_trusts_the_authorities_that_python_trusts(tmp_path, monkeypatch):
    """The OpenSSL in psycopg's wheel knows no authority unless the environment names them."""
    data, certificate = tmp_path / "data", tmp_path / "certificate"
    subject = ["-subj", "/CN=db", "-addext", "subjectAltName=IP:127.0.0.1"]
    files = ["-keyout", data, "-out", certificate]
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *files]
    subprocess.run(command, check=True, capture_output=True)
    paths = ssl.get_default_verify_paths()._replace(cafile=str(certificate), capath=None)
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)

    async def is_encrypted(url):
        async with await pool.connect(f"{url}?sslrootcert=system") as connection:
            return connection.pgconn.ssl_in_use

    with running_postgres() as server, patch.dict(os.environ):
        os.environ.pop("SSL_CERT_FILE", None)
        for name, path in ("server.key", data), ("server.crt", certificate):
            target = Path(server.query("show data_directory")[0][0], name)
            target.write_bytes(path.read_bytes())
            target.chmod(0o600)
            os.chown(target, target.parent.stat().st_uid, -1)
        server.query("alter system set ssl = on")
        server.crash()
        server.start()
        assert asyncio.run(is_encrypted(server.tenant_url()))


@pytest.mark.parametrize(
    ("rest", "expected"),
    [
        (":hunter2@db/shop?schema=public", "option schema: .* use --schema"),
        (":hunter2@db/shop?sslmode=require&pgbouncer=true", "option pgbouncer"),
        (":a/b?hunter2=c@db/shop", "percent-encode"),
        ("@db/shop?password=a&hunter2=b", "percent-encode"),
    ],
)
def test_an_unknown_option_of_the_url_is_named_unless_it_may_be_a_password(rest, expected):
    """Users copy their application's URL, to which Prisma adds options of its own."""
    with pytest.raises(LoginError, match=expected) as raised:
        parse_postgres_url(f"postgresql://user{rest}")
    assert "hunter2" not in str(raised.value)


def _with_pool(postgres, scenario, size=3, **options):
    async def run():
        connections = Pool(postgres.tenant_url, size, **options)
        running = asyncio.create_task(connections.run())

        async def session_of(table, **options):
            async with connections.connection(plans=Plans(table, 10), **options) as connection:
                await connection.execute("select")
                return connection.info.backend_pid

        try:
            async with asyncio.timeout(60):
                await scenario(connections, session_of)
        finally:
            running.cancel()

    asyncio.run(run())


def test_a_table_stays_with_the_session_that_has_its_plans(postgres, monkeypatch):
    monkeypatch.setattr(pool, "_PATIENCE_S", 60)

    async def scenario(_, session_of):
        tables = [*"abcdefgh"]
        first = await asyncio.gather(*map(session_of, tables))
        assert len({*first}) == 3
        assert await asyncio.gather(*map(session_of, tables[::-1])) == first[::-1]

    _with_pool(postgres, scenario)


@pytest.mark.parametrize(("patience_s", "is_bulk"), [(0.01, False), (600, True)])
def test_a_table_leaves_a_session_that_another_table_occupies(
    postgres, monkeypatch, patience_s, is_bulk
):
    """The other table may be locked, or both may have a backlog."""
    monkeypatch.setattr(pool, "_PATIENCE_S", patience_s)

    async def scenario(connections, session_of):
        usual = await session_of("a")
        assert await session_of("b") == await session_of("a", is_bulk=is_bulk) == usual
        async with connections.connection(plans=Plans("b", 10)):
            assert await session_of("a", is_bulk=is_bulk) != usual

    _with_pool(postgres, scenario)


def test_a_full_session_is_replaced_unless_it_holds_the_locks(postgres):
    key = LockKey("public", uuid4().hex)

    async def scenario(connections, session_of):
        assert await connections.try_lock(key)
        a, b, c, d, e = [await session_of(it) for it in "abcde"]
        assert (a, c, len({a, c, e})) == (b, d, 3)
        assert await session_of("f", pinned=True) == c
        assert connections.holds(key)

    _with_pool(postgres, scenario, size=2, plan_bytes=40)


def test_a_task_that_is_cancelled_as_its_turn_comes_passes_the_connection_on(postgres):
    async def scenario(connections, session_of):
        async with connections.connection():
            first, second = (asyncio.create_task(session_of(it)) for it in "ab")
            await asyncio.sleep(0)
        first.cancel()
        assert await second

    _with_pool(postgres, scenario, size=1)
