"""Probes find the beginning of a real oplog, also behind a mongos."""

import math

import pytest
import trio
from tests.faults.test_lost_history import forget

from mnc.config import Settings
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.oplog.window import find_oplog_start, probe_options


async def _probe(server):
    uri = server.uri.replace("/?", "/shop?")
    settings = Settings(mongo_uri=uri, mongo_watch_collections=("users",))
    mongo = MongoConnection.of(settings, app_name="mnc")
    now_s = (await mongo.cluster_time()).seconds
    await mongo.run(mongo.database.users.insert_one, {})
    source = MongoChangeSource(mongo, options=probe_options(settings.selections))
    start = await find_oplog_start(source, now_s=now_s, position_s=now_s)
    await mongo.close()
    return now_s, start


@pytest.mark.slow
def test_the_oplog_window_is_unlimited_until_the_oplog_is_first_truncated(start_own_mongod):
    """While the oplog still has its first entry, mnc reports an infinite oplog window.

    Once MongoDB has removed old entries, mnc finds the time at which the remaining oplog begins.
    """
    server = start_own_mongod(oplog_size_mb=8, extra_args=("--syncdelay", "1"))
    before_s, start = trio.run(_probe, server)
    assert start.window_s(before_s) == math.inf
    forget(server)
    now_s, start = trio.run(_probe, server)
    assert before_s <= start.kept_s <= now_s
