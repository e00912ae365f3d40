"""Dropped and re-created collections and databases: the change stream ends, the lanes don't."""

import pytest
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
    """Give one of the collections another name, so that the next write creates it anew."""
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
    """While others write on, whatever happens to a collection costs none of their changes."""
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


def test_drops_while_the_connector_is_down_lose_nothing(deploy):
    """The checkpoints go with a dropped database: the position markers are enough."""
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
