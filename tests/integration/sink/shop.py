"""A table with views, which a test writes as the sink does, and keeps step by step."""

import asyncio
import logging
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import bson
import psycopg
import pytest
from bson import ObjectId, json_util
from mnc_client import Change
from mnc_postgres import schema
from mnc_postgres.plan import plan_batch
from mnc_postgres.pool import Pool, connect
from mnc_postgres.status import TableStatus
from mnc_postgres.table import Table
from mnc_postgres.views import check, keeper
from nats.aio.msg import Msg

from mnc.encode.bson_json import to_plain_json
from mnc.encode.document_id import encode_document_id

DIALECTS = {
    "relaxed": json_util.dumps,
    "canonical": lambda it: json_util.dumps(it, json_options=json_util.CANONICAL_JSON_OPTIONS),
    "plain": lambda document: to_plain_json(bson.decode(bson.encode(document))).decode(),
}


class Shop:
    """The table `orders` and its views in `analytics`, in a database of their own."""

    def __init__(self, postgres):
        name = f"test_{uuid4().hex[:12]}"
        postgres.query(f"create database {name}", as_tenant=True)
        self.url, self.dialect, self._seq = postgres.tenant_url(name), "relaxed", 0
        self.db = psycopg.connect(self.url, autocommit=True, options="-c jit=off")
        self._runner, self._pool = asyncio.Runner(), Pool(lambda: self.url, 1)
        self.start()

    def run(self, function, *arguments):
        async def with_connection():
            async with self._pool.connection() as connection:
                await connection.execute("reset role")  # the keeper has its own session
                return await function(connection, *arguments)

        return self._runner.run(with_connection())

    def start(self, collection="orders", view_schema="analytics", home="public"):
        """Begin as a new process does."""
        table = schema.table_for(collection)

        async def create(connection):
            return await schema.create(connection, schema.Names(home, table), collection)

        self.table = Table(self.run(create), collection, warn=print)
        self.run(self.table.load)
        self.views = keeper.TableViews(self.table, view_schema, TableStatus(table, table))

    def log_in(self, url):
        """Restart with another URL."""
        self.run(psycopg.AsyncConnection.close)
        self._pool = Pool(lambda: url, 1)
        self.start()

    def close(self):
        self.run(psycopg.AsyncConnection.close)
        self._runner.close()
        self.db.close()

    def write(self, *documents, deleted=()):
        batch = [
            Change("insert", "upsert", Msg(None), encode_document_id(it["_id"]), self._text(it))
            for it in ({"_id": ObjectId()} | each for each in documents)
        ]
        batch += [Change("delete", "delete", Msg(None), encode_document_id(it)) for it in deleted]
        for change in batch:
            change.sequence = self._seq = self._seq + 1
        progress = replace(self.table.progress, position=f"{self._seq}@1@1@{self._seq}@0@0@1")
        self.run(self.table.write, plan_batch(batch, progress, "orders", None))

    def _text(self, document):
        return DIALECTS[self.dialect](document).encode()

    def step(self):
        self.views.note_batch([], is_written=True, is_plain=self.dialect == "plain")
        self.run(self.views.step)

    def keep(self, *documents, deleted=()):
        """Write a batch, and let the keeper catch up."""
        self.write(*documents, deleted=deleted)
        self.step()
        while self.views.phase is keeper.Phase.BUSY:
            self.step()

    def query(self, statement):
        return self.db.execute(statement).fetchall()

    def rows(self, view="orders"):
        """Return a view's rows in the order of their writes: their values, and an array's keys."""
        cursor = self.db.execute(f'select * from analytics."{view}" order by _seq, 1')
        names = [it.name for it in cursor.description]
        hidden = {"_seq", "_synced_at", *([] if "_position" in names else ["_row_id"])}
        return [
            {k: v for k, v in zip(names, row, strict=True) if v is not None and k not in hidden}
            for row in cursor
        ]

    def columns(self):
        """Return the names and types of each view's columns."""
        return dict(
            self.query(
                "select relname, array_agg(array[attname::text, atttypid::regtype::text]"
                " order by attnum) from pg_class join pg_attribute on attrelid = pg_class.oid"
                " where relnamespace = 'analytics'::regnamespace and attnum > 0"
                " and relname <> 'mnc_progress' group by 1"
            )
        )

    def stored_views(self):
        """Return the views that read typed rows."""
        query = "select viewname from pg_views where definition ~ 'mnc_typed_' order by 1"
        return [name for (name,) in self.query(query)]

    def is_current(self):
        """Return whether the next step would move `views_until` on."""
        self.db.execute("update orders_progress set views_until = null")
        self.keep()
        return self.query("select views_until is not null from orders_progress") == [(True,)]

    def check(self):
        async def run():
            async with await connect(self.url) as connection:
                return await check.check_views(connection, self.table.layout)

        return self._runner.run(run())


@pytest.fixture
def shop(postgres, monkeypatch, caplog):
    for name in "_CHECK_S", "_SNAPSHOT_PAUSE_S":
        monkeypatch.setattr(keeper, name, 0)
    monkeypatch.setattr(keeper, "_SEARCH_SHARE", float("inf"))
    monkeypatch.setattr(check, "_CATCH_UP_S", 0)
    caplog.set_level(logging.INFO)
    with closing(Shop(postgres)) as shop:
        yield shop
