"""Capture continues when collections and databases are dropped, renamed and recreated."""

from contextlib import contextmanager

import pytest
from tests.support.servers import is_sharded
from tests.support.soak import SOAK
from tests.support.waiting import wait_until


def insert(deployment, count):
    """Insert and update documents in every collection; return the number of events."""
    for name in deployment.collections:
        collection = deployment.db[name]
        collection.insert_many({"n": n} for n in range(count))
        assert collection.update_many({"n": {"$gte": 0}}, {"$set": {"m": 1}}).acknowledged
    return 2 * count * len(deployment.collections)


def drop_collections(deployment):
    for name in deployment.collections:
        deployment.db.drop_collection(name)


def drop_database(deployment):
    deployment.client.drop_database(deployment.database)


def rename_away(deployment):
    """Rename one of the collections, so that the next write recreates it."""
    deployment.db[deployment.collections[0]].rename("elsewhere", dropTarget=True)


def rename_onto(deployment):
    deployment.db["spare"].insert_one({"_id": "spare"})
    deployment.db["spare"].rename(deployment.collections[0], dropTarget=True)


def swap(deployment):
    source, target = deployment.collections
    deployment.db[source].rename(target, dropTarget=True)


@pytest.mark.sample
@pytest.mark.parametrize("rounds", [1, pytest.param(50, marks=SOAK)])
def test_no_write_is_lost_around_drops_and_renames(deploy, rounds):
    """An application keeps writing while its collections and database are dropped or renamed."""
    deployment = deploy()
    deployment.start_ready()
    harms = [rename_away, rename_onto, swap, drop_collections, drop_database]
    with deployment.writer(seed=1, pause_s=0.001) as writer:
        for harm in harms * rounds:
            writer.wait_for_events(20)
            for name in deployment.collections:  # a rename needs one that is there
                deployment.db[name].insert_one({"by": "the test"})
            harm(deployment)
        writer.wait_for_events(20)
    written = 2 * len(harms) * rounds
    possible = writer.possible_events
    deployment.finish(range(possible.start + written, possible.stop + written))


@contextmanager
def paused_in_a_yield(collection):
    """Pause queries of `collection` after each document, while they hold no lock.

    Yields a function that waits until a query has paused.
    """
    admin = collection.database.client.admin
    hang, only = "setYieldAllLocksHang", {"namespace": collection.full_name}
    usual = admin.command("setParameter", 1, internalQueryExecYieldIterations=1)["was"]
    before = admin.command("configureFailPoint", hang, mode="alwaysOn", data=only)["count"]
    try:
        yield lambda: admin.command(
            "waitForFailPoint", hang, timesEntered=before + 1, maxTimeMS=30_000
        )
    finally:
        admin.command("configureFailPoint", hang, mode="off")
        admin.command("setParameter", 1, internalQueryExecYieldIterations=usual)


@pytest.mark.skipif(is_sharded(), reason="a mongos doesn't pass fail points on to its shards")
@pytest.mark.parametrize("harm", [rename_away, drop_collections, drop_database])
def test_a_write_aborted_by_a_drop_or_rename_has_its_committed_changes_published(deploy, harm):
    """A write to many documents can fail halfway, and the changes that it did make are published.

    A fail point pauses such a write between two documents, while the collection is dropped or
    renamed. The application gets an error, but MongoDB doesn't undo the earlier changes, so
    consumers must receive them.
    """
    deployment = deploy(MONGO_FULL_DOCUMENT="off")  # or a lookup could pause instead of a write
    deployment.start_ready()
    name = deployment.collections[0]
    writer = deployment.writer(seed=1, pause_s=0.001, collections=[name])
    filled = 20
    writer.fill(filled)
    with writer:
        with paused_in_a_yield(deployment.db[name]) as wait_until_paused:
            wait_until_paused()
            harm(deployment)
        writer.wait_for_events(20)
    assert writer.uncertain > 0
    possible = writer.possible_events
    deployment.finish(range(possible.start + filled, possible.stop + filled))


def test_dropping_the_database_while_the_connector_is_down_loses_no_event(deploy):
    """The drop also deletes mnc's checkpoints, so mnc resumes from the positions in the stream."""
    deployment = deploy()
    connector = deployment.start_ready()
    events = insert(deployment, 100)
    wait_until(lambda: connector.counted("events_published") == events, what="all events")
    connector.kill()
    for drop in (drop_collections, drop_database, drop_database):
        drop(deployment)
        events += insert(deployment, 100)
    deployment.start()
    deployment.finish(events)
