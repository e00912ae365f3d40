"""Discovery, the search for collections that match a glob, relies on these MongoDB queries."""

from contextlib import aclosing

import pytest
import trio

from mnc.config import Selection
from mnc.errors import ForeignPositionError
from mnc.model import ALL_DATABASES, ClusterTime, Namespace
from mnc.mongo.discovery.collections import MongoDiscoverySource
from mnc.mongo.discovery.name_history import add_events


async def _seen(source, known, since, *, count):
    """Return the names in `ns` of the first events, apart from the creation of `known` ones."""
    stream = await source.open(known, since=since)
    found = {}
    try:
        while True:
            reply = await stream.next_reply(batch_size=100)
            for change in reply.events:
                namespace = change["ns"]
                is_known = Namespace(namespace["db"], namespace.get("coll")) in known
                if not (is_known and change["operationType"] == "create"):
                    found[namespace.get("coll")] = None
            if len(found) >= count:
                return list(found)
    finally:
        await stream.aclose()


async def test_discovery_lists_the_existing_collections_that_match_its_globs(discovery):
    """Collections that don't match, or that are excluded with `!`, are not listed."""
    for name in ("orders_1", "orders_2", "orders_old", "users"):
        await discovery.insert(name)
    source = discovery.source("orders_*", "!orders_old")
    assert set(await source.existing()) == discovery.namespaces("orders_1", "orders_2")


async def test_the_collections_of_many_databases_are_listed(mongo_client, mongo_connection):
    """Discovery, the search for collections that match a glob, lists those of 40 databases.

    The databases are queried in groups of 16, and no group may be missed.
    """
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


async def test_discovery_finds_new_collections_that_match_its_globs(discovery):
    """Discovery, the change stream that looks for new collections, returns only their events.

    With the globs `orders_*` and `!orders_old`, it omits writes to `users`, to `orders_old`, and to
    collections that mnc already watches.
    """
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


async def test_discovery_reports_only_the_new_collection_among_many_known_ones(discovery):
    """Discovery, the change stream that looks for new collections, omits writes to watched ones.

    Here, 40 collections match the glob and each receives an insert, but mnc already watches 39.
    """
    names = [f"orders_{number}" for number in range(40)]
    source = discovery.source("orders_*")
    start = await source.current_token()
    for name in names:
        await discovery.insert(name)
    known = discovery.namespaces(*names) - discovery.namespaces("orders_7")
    assert await _seen(source, known, start.cluster_time, count=1) == ["orders_7"]


async def test_discovery_sees_a_rename_to_a_name_that_matches_its_globs(mongo_discovery):
    """Discovery, the change stream that looks for new collections, sees a rename into its glob.

    `users` becomes `orders_1`, which matches `orders_*`. The rename event arrives under the old
    name, before anything is written to `orders_1`, and even if mnc knows that name.
    """
    await mongo_discovery.insert("users")
    source = mongo_discovery.source("orders_*")
    start = await source.current_token()
    await trio.to_thread.run_sync(mongo_discovery.changes.database["users"].rename, "orders_1")
    assert await _seen(source, (), start.cluster_time, count=1) == ["users"]
    await mongo_discovery.insert("orders_2")
    known = mongo_discovery.namespaces("orders_1")
    assert await _seen(source, known, start.cluster_time, count=2) == ["users", "orders_2"]


async def test_the_history_of_a_name_tells_a_replacement_from_a_new_collection(mongo_discovery):
    source, database = mongo_discovery.source("orders_*"), mongo_discovery.changes.database
    start = await source.current_token()
    await mongo_discovery.insert("orders_gone")
    await trio.to_thread.run_sync(database["orders_gone"].drop)
    for name in ("orders_created", "orders_replaced"):
        await mongo_discovery.insert(name)
    for name in ("orders_new", "orders_replaced"):
        await trio.to_thread.run_sync(database["orders_created"].aggregate, [{"$out": name}])
    histories = {}
    async with aclosing(await source.open((), since=start.cluster_time)) as stream:
        while (reply := await stream.next_reply(batch_size=100)).events or (
            reply.token.cluster_time < stream.opening_time
        ):
            add_events(histories, reply.events, after=start)
    assert {
        namespace.collection: (history.exists, bool(history.renamed_at), history.was_vacant)
        for namespace, history in histories.items()
        if namespace.collection.startswith("orders_")
    } == {
        "orders_gone": (False, False, False),
        "orders_created": (True, False, False),
        "orders_new": (True, True, True),
        "orders_replaced": (True, True, False),
    }


async def test_discovery_sees_the_drop_or_rename_of_a_known_collection(mongo_discovery):
    """Discovery, the change stream that looks for new collections, also sees watched ones vanish.

    It omits writes to watched collections, but returns their drops and renames, so that mnc can
    stop watching a collection that no longer exists.
    """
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


async def test_discovery_can_resume_after_a_dropped_database_invalidates_its_change_stream(
    discovery,
):
    """Discovery, the change stream that looks for new collections, survives a database drop.

    The drop invalidates the change stream. A new one that starts just after the invalidation finds
    the next collection that is created.
    """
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


async def test_discovery_rejects_a_start_time_in_the_future(discovery):
    """Discovery, the change stream that looks for new collections, can't start in the future.

    A position an hour ahead of the cluster time probably comes from another MongoDB cluster, so it
    raises an error. MongoDB would accept the position and deliver nothing until that time, and new
    collections would silently go unnoticed.
    """
    source = discovery.source("*")
    now = (await source.current_token()).cluster_time
    with pytest.raises(ForeignPositionError):
        await _seen(source, (), ClusterTime(now.seconds + 3600, 1), count=1)


async def test_discovery_ignores_views_and_time_series_collections(mongo_discovery):
    """Discovery, the search for collections that match a glob, skips views and time series.

    MongoDB emits no change events for their documents.
    """
    source = mongo_discovery.source("*")
    start = await source.current_token()

    def create():
        mongo_discovery.changes.database.create_collection("plain")
        mongo_discovery.changes.database.create_collection("seen", viewOn="plain", pipeline=[])
        mongo_discovery.changes.database.create_collection(
            "weather", timeseries={"timeField": "at"}
        )
        mongo_discovery.changes.database.command({"insert": "plain", "documents": [{"_id": 1}]})
        mongo_discovery.changes.database["plain"].aggregate([{"$merge": "copied"}])
        mongo_discovery.changes.database.command("collMod", "seen", viewOn="copied", pipeline=[])
        mongo_discovery.changes.database.drop_collection("seen")
        mongo_discovery.changes.database.create_collection("last")

    await trio.to_thread.run_sync(create)
    assert set(await source.existing()) == mongo_discovery.namespaces("plain", "copied", "last")
    seen = await _seen(source, mongo_discovery.namespaces("copied"), start.cluster_time, count=2)
    assert seen == ["plain", "last"]


async def test_thousands_of_globs_and_exclusions_are_applied(mongo_discovery):
    """Together, the 4,000 patterns far exceed MongoDB's size limit for a regular expression."""
    numbers = [f"{number:06}" for number in range(2000)]
    entries = [*(f"import_{it}*" for it in numbers), *(f"!import_{it}_old" for it in numbers)]
    source = mongo_discovery.source(*entries)
    start = await source.current_token()
    wanted = ["import_000000", "import_001999_new"]
    for name in ("import_000000_old", "import_001999_old", "import_002000", *wanted):
        await mongo_discovery.insert(name)
    assert await _seen(source, (), start.cluster_time, count=2) == wanted


async def test_a_glob_with_many_wildcards_causes_no_catastrophic_backtracking(mongo_discovery):
    """A glob with 13 wildcards works even if a long collection name almost matches it.

    Discovery, the change stream that looks for new collections, filters names with a regex made
    from the glob. Heavy backtracking would exceed MongoDB's regex limit and fail that stream.
    """
    source = mongo_discovery.source("*a" * 12 + "*b")
    start = await source.current_token()
    for name in ("ba" * 50, "a" * 12 + "b"):
        await mongo_discovery.insert(name)
    assert await _seen(source, (), start.cluster_time, count=1) == ["a" * 12 + "b"]


async def test_globs_match_the_same_collection_names_in_mongodb_as_in_python(mongo_discovery):
    """Names may contain characters that are special in globs or regular expressions."""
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
