"""A cluster relies on this behaviour of group registers, the fake and the real one."""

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


async def test_a_record_reads_as_it_was_stored(registers):
    record = _record("first")
    assert await registers.register().store(record) == record
    assert await registers.register().read() == record


async def test_a_later_generation_replaces_an_earlier_one(registers):
    second = _record("second", generation=2)
    await registers.register().store(_record("first"))
    assert await registers.register().store(second) == second
    assert await registers.register().store(_record("late")) == second
    assert await registers.register().read() == second


async def test_records_stored_at_the_same_time_agree(registers):
    """One instance wins, and all get its record."""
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


async def test_clusters_and_streams_are_kept_apart(registers):
    await registers.register().store(_record("first"))
    assert await registers.register(cluster="other").read() is None
    assert await registers.register(stream="other").read() is None
    other = _record("second")
    assert await registers.register(cluster="other").store(other) == other
    assert await registers.register().read() == _record("first")


@pytest.mark.parametrize("steps", range(4))
async def test_a_cancelled_call_stores_the_record_or_not(registers, steps):
    """The record that is read afterwards stays."""
    async with run_and_cancelling(registers.register().store, _record("first")):
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
    stored = await registers.register().store(_record("second"))
    assert stored in (_record("first"), _record("second"))
    assert await registers.register().read() == stored


async def test_a_record_is_stored_beside_the_checkpoint_collection(
    mongo_register, mongo_store, mongo_client, database
):
    """They share a collection, and neither is taken for the other."""
    await mongo_register.register().store(_record("first"))
    assert await mongo_store.store().load(NAMESPACE) is None
    await mongo_store.store().save(NAMESPACE, checkpoint(5, stream_seq=7))
    assert await mongo_register.register().read() == _record("first")
    documents = mongo_client[database][TOKENS_COLLECTION]
    found = await trio.to_thread.run_sync(
        lambda: [each["_id"] for each in documents.find({"_id.collection": {"$exists": True}})]
    )
    assert found == [{"stream": "cs", "database": "test", "collection": "users"}]


async def test_the_newest_epoch_of_the_checkpoint_collection_is_found(mongo_register, mongo_store):
    """The group record has no epoch, and the collection may be empty."""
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
async def test_a_damaged_record_is_an_error(mongo_register, mongo_client, database, damage):
    """It isn't taken for a missing one."""
    register = mongo_register.register()
    await register.store(_record("first"))
    documents = mongo_client[database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_one, {}, damage)
    with pytest.raises(CheckpointError):
        await register.read()
    with pytest.raises(CheckpointError):
        await register.store(_record("second"))


async def test_a_record_is_read_from_the_current_primary(mongo_register, mongod, database):
    """A replaced primary that doesn't know it yet must not return an older record."""
    await mongo_register.register().store(_record("first"))  # or a mongos would ask no shard
    await trio.to_thread.run_sync(note_operations, mongod, database)
    await mongo_register.register().read()
    notes = await trio.to_thread.run_sync(noted_operations, mongod, database)
    [seen] = [note for note in notes if note["command"].get("find") == TOKENS_COLLECTION]
    assert seen["command"]["readConcern"]["level"] == "linearizable"


async def test_unreachable_mongodb_is_an_error():
    """The error says that it heals by itself."""
    connection = MongoConnection("mongodb://127.0.0.1:1/test", app_name="contract")
    register = MongoRegisterHarness(connection).register()

    async def fails(call):
        with pytest.raises(CheckpointUnavailableError):
            await call()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fails, register.read)
        nursery.start_soon(fails, lambda: register.store(_record("second")))
    await connection.close()
