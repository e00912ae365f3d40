"""The group register, in MongoDB and as a fake, stores which Raft group is the current one.

The register is one document in the checkpoint collection. Instances read it to form or join a
cluster, so they must all see the same record.
"""

import pytest
import trio
from tests.contract.group_registers import MongoRegisterHarness
from tests.contract.stores import TOKENS_COLLECTION
from tests.fakes.values import NAMESPACE, checkpoint
from tests.support.reads import note_operations, noted_operations
from trio_util import run_and_cancelling

from mnc.errors import CheckpointError, CheckpointUnavailableError
from mnc.model import SINGLE_INSTANCE, GroupId, GroupRecord
from mnc.mongo.connection.client import MongoConnection
from mnc.raft import NodeId


def _record(group, *, generation=1):
    return GroupRecord(
        group=GroupId(group),
        generation=generation,
        voters=frozenset({NodeId("b"), NodeId("a"), NodeId(group)}),
        state=b'{"any":"\xff\x00 bytes"}',
    )


async def test_a_raft_group_record_is_read_exactly_as_it_was_stored(registers):
    record = _record("first")
    assert await registers.register().store(record) == record
    assert await registers.register().read() == record


async def test_a_raft_group_record_of_a_later_generation_replaces_an_earlier_one(registers):
    """MongoDB stores which Raft group is the cluster's current one, with a generation number.

    The number increases whenever a new group replaces the old one. A late write with a lower number
    is ignored.
    """
    second = _record("second", generation=2)
    await registers.register().store(_record("first"))
    assert await registers.register().store(second) == second
    assert await registers.register().store(_record("late")) == second
    assert await registers.register().read() == second


async def test_instances_that_register_a_raft_group_concurrently_agree_on_one_record(registers):
    """One write succeeds, and every instance gets that record back."""
    for generation in range(1, 13):
        results = []

        async def found(number, generation, results):
            record = _record(f"group-{number}", generation=generation)
            results.append(await registers.register().store(record))

        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(found, number, generation, results)
        assert len(results) == 8
        assert len(set(results)) == 1
        assert await registers.register().read() == results[0]


async def test_raft_group_records_are_separate_for_each_cluster_and_stream(registers):
    """MongoDB holds one Raft group record for each pair of mnc cluster name and stream name."""
    await registers.register().store(_record("first"))
    assert await registers.register(cluster="other").read() is None
    assert await registers.register(stream="other").read() is None
    other = _record("second")
    assert await registers.register(cluster="other").store(other) == other
    assert await registers.register().read() == _record("first")


@pytest.mark.parametrize("steps", range(4))
async def test_a_cancelled_write_leaves_the_raft_group_record_consistent(registers, steps):
    """The cancelled write may or may not be applied, but the next write and read agree."""
    async with run_and_cancelling(registers.register().store, _record("first")):
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
    stored = await registers.register().store(_record("second"))
    assert stored in (_record("first"), _record("second"))
    assert await registers.register().read() == stored


async def test_the_raft_group_record_and_checkpoints_coexist_in_one_collection(
    mongo_register, mongo_store, mongo_client, database
):
    """Neither kind of document is mistaken for the other."""
    await mongo_register.register().store(_record("first"))
    assert await mongo_store.store().load(NAMESPACE) is None
    await mongo_store.store().save(NAMESPACE, checkpoint(5, stream_seq=7))
    assert await mongo_register.register().read() == _record("first")
    documents = mongo_client[database][TOKENS_COLLECTION]
    found = await trio.to_thread.run_sync(
        lambda: [each["_id"] for each in documents.find({"_id.collection": {"$exists": True}})]
    )
    assert found == [{"stream": "cs", "database": "test", "collection": "users"}]


async def test_the_newest_epoch_is_the_highest_among_all_checkpoints(mongo_register, mongo_store):
    """The highest epoch in use can be read from MongoDB, and is 0 if there are no checkpoints.

    An epoch is a number that increases each time the leader assigns a collection to an owner. Each
    checkpoint records its owner's epoch.
    """
    register = mongo_register.register()
    assert await register.newest_epoch() == SINGLE_INSTANCE
    await register.store(_record("first"))
    assert await register.newest_epoch() == SINGLE_INSTANCE
    for name, epoch in {"users": 7, "movies": 9, "orders": 8}.items():
        await mongo_store.store().save(
            NAMESPACE._replace(collection=name), checkpoint(5, stream_seq=1, epoch=epoch)
        )
    assert await register.newest_epoch() == 9


@pytest.mark.parametrize(
    "damage",
    [
        {"$unset": {"group": ""}},
        {"$set": {"generation": "many"}},
        {"$set": {"voters": None}},
        {"$set": {"state": "text"}},
    ],
    ids=str,
)
async def test_a_damaged_raft_group_record_raises_an_error(
    mongo_register, mongo_client, database, damage
):
    """A damaged record must not be treated as missing and then overwritten."""
    register = mongo_register.register()
    await register.store(_record("first"))
    documents = mongo_client[database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_one, {}, damage)
    with pytest.raises(CheckpointError):
        await register.read()
    with pytest.raises(CheckpointError):
        await register.store(_record("second"))


async def test_the_raft_group_record_is_read_with_linearizable_read_concern(
    mongo_register, mongod, database
):
    """A deposed primary that hasn't noticed the failover must not return a stale record."""
    await mongo_register.register().store(_record("first"))  # otherwise a mongos queries no shard
    await trio.to_thread.run_sync(note_operations, mongod, database)
    await mongo_register.register().read()
    notes = await trio.to_thread.run_sync(noted_operations, mongod, database)
    [seen] = [note for note in notes if note["command"].get("find") == TOKENS_COLLECTION]
    assert seen["command"]["readConcern"]["level"] == "linearizable"


async def test_the_group_register_raises_a_transient_error_if_mongodb_is_unreachable():
    """Reading or writing the Raft group's record in MongoDB fails with a retryable error."""
    connection = MongoConnection("mongodb://127.0.0.1:1/test", app_name="contract")
    register = MongoRegisterHarness(connection).register()

    async def fails(call):
        with pytest.raises(CheckpointUnavailableError):
            await call()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fails, register.read)
        nursery.start_soon(fails, lambda: register.store(_record("second")))
    await connection.close()
