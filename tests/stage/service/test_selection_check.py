"""mnc polls whether a named collection is a view, and polls less often if there are many."""

from contextlib import asynccontextmanager

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from trio_util import AsyncValue, run_and_cancelling

from mnc.config import Settings
from mnc.lifecycle import Lifecycles
from mnc.service.selection_check import SelectionCheck


class _Mongo:
    """A connection that only answers with the types of collections."""

    client = None

    def __init__(self):
        self.views = set()
        self.listings = 0

    async def ask_source(self, *_):
        return ()

    async def run(self, _function, _client, _database, names):
        self.listings += 1
        return dict.fromkeys(self.views.intersection(names), "view")


@asynccontextmanager
async def _checking(watched, owned):
    settings = Settings(
        mongo_uri="mongodb://127.0.0.1:27017/test",
        mongo_watch_collections=tuple(watched),
        nats_server_url="nats://127.0.0.1:4222",
        nats_stream_name="cs",
    )
    mongo, lanes = _Mongo(), Lifecycles()
    for name in owned:
        lanes.open(ns(name))
    check = SelectionCheck(mongo, AsyncValue(settings.selections), lanes)
    async with run_and_cancelling(check.run):
        yield mongo, check


@pytest.mark.parametrize(("count", "noticed_s"), [(2, 6), (5000, 16)])
@virtual_time
async def test_the_check_for_views_runs_less_often_with_many_watched_collections(count, noticed_s):
    """A periodic check reports a watched name that is a MongoDB view, which has no change stream.

    Listing 5,000 collections costs CPU, so the check then runs every 15 seconds instead of every 5.
    Once a view is reported, a fix is noticed promptly.
    """
    names = [f"c{number}" for number in range(count)]
    async with _checking(names, names) as (mongo, check):
        await trio.sleep(60)
        assert mongo.listings <= 60 / (noticed_s - 1)
        mongo.views.add("c1")
        await trio.sleep(noticed_s)
        assert "c1 is a view" in check.problems()[0].message
        mongo.views.clear()
        await trio.sleep(6)
        assert not check.problems()


@virtual_time
async def test_the_check_for_views_skips_databases_that_a_glob_selects():
    """With `tenant*.users`, mnc doesn't list each database to warn about watched MongoDB views.

    Globs never match views, and listing one database per customer would be expensive.
    """
    owned = [f"tenant{number}.users" for number in range(100)]
    async with _checking(["tenant*.users"], owned) as (mongo, _):
        await trio.sleep(60)
    assert mongo.listings == 0
