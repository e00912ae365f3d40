"""Discovery relies on this behaviour of its sources, the fake and the real one."""

import pytest
import trio

from mnc.config import Selection
from mnc.errors import ForeignPositionError
from mnc.model import ALL_DATABASES, ClusterTime, Namespace
from mnc.mongo.read.discovery import MongoDiscoverySource


async def _seen(source, known, since, *, count):
    stream = await source.open(known, since=since)
    found = {}
    try:
        while True:
            reply = await stream.next_reply(batch_size=100)
            for change in reply.events:
                namespace = change["ns"]
                found[namespace.get("coll")] = None
            if len(found) >= count:
                return list(found)
    finally:
        await stream.aclose()


async def test_existing_collections_are_listed(discovery):
    """Only those that the selection matches are listed."""
    for name in ("orders_1", "orders_2", "orders_old", "users"):
        await discovery.insert(name)
    source = discovery.source("orders_*", "!orders_old")
    assert set(await source.existing()) == discovery.namespaces("orders_1", "orders_2")


async def test_the_collections_of_many_databases_are_listed(mongo_client, mongo_connection):
    """They are asked for some databases at a time, and none is left out."""
    home = mongo_connection.database.name
    names = {f"{home}_{number}" for number in range(40)}
    selection = Selection.of([f"{home}_*.orders"], database=ALL_DATABASES)
    source = MongoDiscoverySource(mongo_connection, selection)
    try:
        for name in names:
            await trio.to_thread.run_sync(mongo_client[name].create_collection, "orders")
        assert set(await source.existing()) == {Namespace(name, "orders") for name in names}
    finally:
        for name in names:
            await trio.to_thread.run_sync(mongo_client.drop_database, name)


async def test_new_collections_are_found(discovery):
    """The stream has the events of matching collections, without the known ones."""
    source = discovery.source("orders_*", "!orders_old")
    await discovery.insert("orders_0")
    start = await source.current_token()
    for name in ("orders_1", "users", "orders_old", "orders_2", "orders_1"):
        await discovery.insert(name)
    since = start.cluster_time
    assert await _seen(source, (), since, count=2) == ["orders_1", "orders_2"]
    assert await _seen(source, discovery.namespaces("orders_1"), since, count=1) == ["orders_2"]
    await discovery.insert("orders_3")
    known = discovery.namespaces("orders_1", "orders_2")
    assert await _seen(source, known, since, count=1) == ["orders_3"]


async def test_of_many_known_collections_none_is_found_again(discovery):
    names = [f"orders_{number}" for number in range(40)]
    source = discovery.source("orders_*")
    start = await source.current_token()
    for name in names:
        await discovery.insert(name)
    known = discovery.namespaces(*names) - discovery.namespaces("orders_7")
    assert await _seen(source, known, start.cluster_time, count=1) == ["orders_7"]


async def test_a_rename_shows_both_names(mongo_discovery):
    """The new name is found before anything is written to it."""
    await mongo_discovery.insert("users")
    source = mongo_discovery.source("orders_*")
    start = await source.current_token()
    await trio.to_thread.run_sync(mongo_discovery.changes.database["users"].rename, "orders_1")
    assert await _seen(source, (), start.cluster_time, count=1) == ["users"]
    await mongo_discovery.insert("orders_2")
    known = mongo_discovery.namespaces("orders_1")
    assert await _seen(source, known, start.cluster_time, count=1) == ["orders_2"]


async def test_the_end_of_a_known_collection_is_shown(mongo_discovery):
    """Discovery releases a collection after its drop or rename."""
    names, database = ["orders_1", "orders_2", "orders_3"], mongo_discovery.changes.database
    known = mongo_discovery.namespaces(*names)
    source = mongo_discovery.source("orders_*")
    start = await source.current_token()
    for name in names:
        await mongo_discovery.insert(name)
    await trio.to_thread.run_sync(database["orders_2"].drop)
    await trio.to_thread.run_sync(database["orders_3"].rename, "archive")
    assert await _seen(source, known, start.cluster_time, count=2) == ["orders_2", "orders_3"]
    among = mongo_discovery.namespaces("orders_1", "orders_2")
    assert await source.existing(among=among) == [Namespace(database.name, "orders_1")]


async def test_a_dropped_database_ends_the_stream_once(discovery):
    """Another stream that opens a tick later has the next events."""
    source = discovery.source("*")
    start = await source.current_token()
    await discovery.insert("orders_1")
    await discovery.drop_database()
    known = discovery.namespaces("orders_1")
    stream = await source.open(known, since=start.cluster_time)
    while not (reply := await stream.next_reply(batch_size=100)).invalidated:
        pass
    await stream.aclose()
    await discovery.insert("orders_2")
    ended = reply.token.cluster_time
    since = ClusterTime(ended.seconds, ended.increment + 1)
    assert await _seen(source, known, since, count=1) == ["orders_2"]


async def test_a_time_in_the_future_is_refused(discovery):
    """It may come from another cluster."""
    source = discovery.source("*")
    now = (await source.current_token()).cluster_time
    with pytest.raises(ForeignPositionError):
        await _seen(source, (), ClusterTime(now.seconds + 3600, 1), count=1)


async def test_views_and_time_series_are_ignored(mongo_discovery):
    """They have no change events."""
    source = mongo_discovery.source("*")
    start = await source.current_token()

    def create():
        mongo_discovery.changes.database.create_collection("plain")
        mongo_discovery.changes.database.create_collection("seen", viewOn="plain", pipeline=[])
        mongo_discovery.changes.database.create_collection(
            "weather", timeseries={"timeField": "at"}
        )
        mongo_discovery.changes.database.command({"insert": "plain", "documents": [{"_id": 1}]})
        mongo_discovery.changes.database["plain"].aggregate([{"$out": "copied"}])
        mongo_discovery.changes.database.command("collMod", "seen", viewOn="copied", pipeline=[])
        mongo_discovery.changes.database.drop_collection("seen")
        mongo_discovery.changes.database.create_collection("last")

    await trio.to_thread.run_sync(create)
    assert set(await source.existing()) == mongo_discovery.namespaces("plain", "copied", "last")
    seen = await _seen(source, mongo_discovery.namespaces("copied"), start.cluster_time, count=2)
    assert seen == ["plain", "last"]


async def test_thousands_of_globs_and_exclusions_are_applied(mongo_discovery):
    """Together they exceed MongoDB's limit for one regular expression many times."""
    numbers = [f"{number:06}" for number in range(2000)]
    entries = [*(f"import_{it}*" for it in numbers), *(f"!import_{it}_old" for it in numbers)]
    source = mongo_discovery.source(*entries)
    start = await source.current_token()
    wanted = ["import_000000", "import_001999_new"]
    for name in ("import_000000_old", "import_001999_old", "import_002000", *wanted):
        await mongo_discovery.insert(name)
    assert await _seen(source, (), start.cluster_time, count=2) == wanted


async def test_a_glob_with_many_stars_does_not_backtrack(mongo_discovery):
    """A name that almost matches would exceed MongoDB's limit, and stop all discovery."""
    source = mongo_discovery.source("*a" * 12 + "*b")
    start = await source.current_token()
    for name in ("ba" * 50, "a" * 12 + "b"):
        await mongo_discovery.insert(name)
    assert await _seen(source, (), start.cluster_time, count=1) == ["a" * 12 + "b"]


async def test_the_server_matches_as_python_does(mongo_discovery):
    """Names may contain characters that mean something in globs or regular expressions."""
    entries = ["o*.?", "!*x*", "(a|b)*"]
    names = ["o.1", "oo.é", "o\n.\n", "o1", "ox.1", "o.12", "(a|b)", "(a|b)+", "a", "o.1\n"]
    source = mongo_discovery.source(*entries)
    start = await source.current_token()
    for name in names:
        await mongo_discovery.insert(name)
    selection = Selection.of(entries, database="shop")
    wanted = [name for name in names if selection.wants(Namespace("shop", name))]
    assert 0 < len(wanted) < len(names)
    assert await _seen(source, (), start.cluster_time, count=len(wanted)) == wanted
