"""Resuming relies on this behaviour of the checkpoint store, on MongoDB and on its fake."""

from dataclasses import replace
from functools import partial

import pytest
import trio
from tests.contract.stores import TOKENS_COLLECTION
from tests.fakes.tokens import high_water_mark
from tests.fakes.values import NAMESPACE, checkpoint, marked, saved
from trio_util import run_and_cancelling

from mnc.errors import CheckpointError, CheckpointRefusedError
from mnc.model import NO_MESSAGE, ClusterTime, Epoch, Namespace, ResumeToken, Snapshot, StreamSeq
from mnc.nats.markers.marker_format import MarkerContent
from mnc.position.model import BucketGeneration, LaneProgress, Position
from mnc.position.requests import NO_REQUESTS

_OTHER = Namespace(database="test", collection="movies")


async def test_creating_a_checkpoint_does_not_overwrite_an_existing_one(stores):
    """Later calls of `create` return the existing checkpoint, even if theirs is further ahead."""
    first = checkpoint(5, stream_seq=0)
    for number in (5, 9, 1):
        created, requests = await stores.store().create(NAMESPACE, checkpoint(number, stream_seq=0))
        assert (created.progress, requests) == (first, NO_REQUESTS)
    assert (await stores.store().load(NAMESPACE)).progress == first


async def test_concurrent_creators_all_get_the_same_checkpoint(stores):
    """Eight tasks race to store a collection's first checkpoint, each with a different position.

    Only one position is stored, and every task receives that position instead of its own.
    """
    results = []

    async def create(number):
        stored, _ = await stores.store().create(NAMESPACE, checkpoint(number, stream_seq=0))
        results.append(stored.progress)

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(create, number)
    assert len(results) == 8
    assert len(set(results)) == 1
    assert (await stores.store().load(NAMESPACE)).progress == results[0]


async def test_resetting_a_checkpoint_succeeds_only_if_it_still_has_the_expected_value(stores):
    """A reset is a compare-and-swap: it ignores a checkpoint that has changed or is missing."""
    store, later = stores.store(), checkpoint(9, stream_seq=7)
    await store.reset(NAMESPACE, checkpoint(5, stream_seq=3), instead_of=saved(later))
    assert await store.load(NAMESPACE) is None
    await store.save(NAMESPACE, later)
    await store.reset(
        NAMESPACE, checkpoint(5, stream_seq=3), instead_of=saved(checkpoint(9, stream_seq=6))
    )
    assert (await store.load(NAMESPACE)).progress == later
    await store.reset(NAMESPACE, checkpoint(5, stream_seq=3), instead_of=saved(later))
    assert (await store.load(NAMESPACE)).progress == checkpoint(5, stream_seq=3)
    earlier = checkpoint(2, stream_seq=3)
    await store.reset(
        NAMESPACE, earlier, instead_of=saved(checkpoint(5, stream_seq=3)), is_first=True
    )
    assert (await store.load(NAMESPACE)).first.position == earlier.position


@pytest.mark.parametrize("order", [1, -1])
async def test_a_former_owner_cannot_overwrite_the_checkpoint_of_a_running_snapshot(stores, order):
    """A late save by a collection's previous owner doesn't erase the new owner's snapshot.

    The checkpoint records the running snapshot and its query. An overwrite would lose the query,
    and make `mnc snapshot --wait` return too early.
    """
    store, new = stores.store(), checkpoint(5, stream_seq=4, epoch=2)
    new = replace(new, position=new.position.begin(Snapshot(new.position.token, where="{}")))
    for each in [new, checkpoint(9, stream_seq=3, epoch=1)][::order]:
        await store.save(NAMESPACE, each)
    assert (await store.load(NAMESPACE)).progress == new


_TOKEN = ResumeToken("82" + "0" * 16 + "2B", type_bits=b"\x82\xc0\x1e")
_SNAPSHOT = Snapshot(since=_TOKEN, documents=7, after="CgAAAA==")


@pytest.mark.parametrize(
    "position",
    [
        Position(token=_TOKEN, epoch=Epoch(2**40)),
        Position(token=high_water_mark(ClusterTime(9, 1)), last_event=ClusterTime(7, 2)),
        Position(token=_SNAPSHOT.token, backfill=_SNAPSHOT),
    ],
    ids=["event", "quiet", "snapshot"],
)
async def test_a_checkpoint_is_loaded_exactly_as_it_was_saved(stores, position):
    """Saving and loading keeps the resume token, snapshot progress and the last event's time.

    On startup, mnc looks for that event in the oplog, to detect that MongoDB is another cluster or
    was restored from a backup. An idle collection's resume token belongs to no event, so the time
    must be stored separately.
    """
    progress = LaneProgress(position=position, stream_seq=StreamSeq(2**60))
    await stores.store("other").create(NAMESPACE, progress)
    assert (await stores.store("other").load(NAMESPACE)).progress == progress
    await stores.store().save(NAMESPACE, progress)
    loaded = await stores.store().load(NAMESPACE)
    assert loaded.progress == progress
    # Tokens are compared without their type bits.
    assert loaded.position.token.type_bits == position.token.type_bits
    assert loaded.position.known_event == position.known_event


async def test_64_bit_integers_loaded_from_a_checkpoint_can_be_encoded_in_a_marker(mongo_store):
    """Numbers in a checkpoint that exceed 32 bits can be copied into a marker's JSON.

    PyMongo returns such numbers as its own `Int64` class rather than as plain `int`. If the JSON
    encoder rejected that class, a lane that resumes from its checkpoint couldn't write a marker.
    """
    token = ResumeToken("82" + "0" * 16 + "2B")
    position = Position(token=token)
    position = position.begin(Snapshot(token, request=2**40))
    await mongo_store.store().save(
        NAMESPACE,
        LaneProgress(
            position=position,
            stream_seq=NO_MESSAGE,
            generation=BucketGeneration("digest", 2**40, "id"),
        ),
    )
    loaded = await mongo_store.store().load(NAMESPACE)
    assert MarkerContent(marked(loaded.progress).marker).encode().count(str(2**40).encode()) == 2


async def _positions_elsewhere(store):
    return {it.stream: it.position for it in await store.other_checkpoints(NAMESPACE)}


async def test_the_store_returns_a_collections_checkpoints_for_all_other_streams(mongo_store):
    """A collection has a separate checkpoint for each JetStream stream that it was published to.

    When the collection moves to a new stream, mnc lists the others to choose where to resume.
    """
    await mongo_store.store("cs").save(NAMESPACE, checkpoint(9, stream_seq=1))
    assert await _positions_elsewhere(mongo_store.store("cs")) == {}
    saved = {f"old{number}": checkpoint(number, stream_seq=1) for number in (3, 5, 4)}
    for stream, progress in saved.items():
        await mongo_store.store(stream).save(NAMESPACE, progress)
    found = await _positions_elsewhere(mongo_store.store("cs"))
    assert found == {stream: it.position for stream, it in saved.items()}


async def test_a_checkpoint_for_another_stream_is_provisional_until_it_records_a_marker(
    mongo_store,
):
    """A checkpoint is listed as provisional if it has no marker's sequence number yet.

    When a collection moves to a new JetStream stream, mnc lists its checkpoints for other streams
    to choose where to resume. An interrupted start leaves a provisional checkpoint, which must not
    take precedence over an older marker.
    """
    await mongo_store.store("interrupted").create(NAMESPACE, checkpoint(5, stream_seq=0))
    await mongo_store.store("used").save(NAMESPACE, checkpoint(5, stream_seq=1))
    found = await mongo_store.store("cs").other_checkpoints(NAMESPACE)
    assert {it.stream: it.is_provisional for it in found} == {"interrupted": True, "used": False}


async def test_listing_the_checkpoints_of_other_streams_tolerates_damaged_ones(
    mongo_store, mongo_client, database
):
    """A damaged checkpoint for another JetStream stream must not stop a collection from starting.

    Every start lists these checkpoints in case the collection has moved between streams, but rarely
    needs their positions.
    """
    tokens = mongo_client[database][TOKENS_COLLECTION]
    for field in ("token", "epoch"):
        await mongo_store.store(f"no_{field}").save(NAMESPACE, checkpoint(5, stream_seq=1))
        tokens.update_one({"_id.stream": f"no_{field}"}, {"$unset": {field: ""}})
    (found,) = await mongo_store.store("cs").other_checkpoints(NAMESPACE)
    assert (found.stream, found.token) == ("no_epoch", checkpoint(5, stream_seq=1).position.token)
    assert isinstance(found.position, CheckpointRefusedError)


@pytest.mark.parametrize("number", [1, 5])
async def test_saving_never_moves_a_checkpoint_backwards(stores, number):
    """Saving an earlier or equal position changes nothing and raises no error."""
    later = checkpoint(5, stream_seq=7)
    await stores.store().save(NAMESPACE, later)
    await stores.store().save(NAMESPACE, checkpoint(number, stream_seq=99))
    assert (await stores.store().load(NAMESPACE)).progress == later


async def test_concurrent_saves_keep_the_checkpoint_that_is_furthest_ahead(stores):
    async with trio.open_nursery() as nursery:
        for number in (3, 8, 1, 5, 2, 7, 4, 6):
            store = stores.store()
            nursery.start_soon(store.save, NAMESPACE, checkpoint(number, stream_seq=number))
    assert (await stores.store().load(NAMESPACE)).progress == checkpoint(8, stream_seq=8)


async def test_checkpoints_are_separate_for_each_collection_and_stream(stores):
    """Saving a checkpoint affects neither other collections nor other streams."""
    await stores.store().save(NAMESPACE, checkpoint(5, stream_seq=7))
    assert await stores.store().load(_OTHER) is None
    assert await stores.store("other").load(NAMESPACE) is None
    await stores.store().save(_OTHER, checkpoint(2, stream_seq=8))
    assert (await stores.store().load(NAMESPACE)).progress == checkpoint(5, stream_seq=7)


async def test_collections_with_a_checkpoint_can_be_listed(stores):
    """Checkpoints for another database or for another JetStream stream are left out."""
    assert list(await stores.store().watched_since(NAMESPACE.database)) == []
    await stores.store().save(NAMESPACE, checkpoint(1, stream_seq=0))
    await stores.store().create(_OTHER, checkpoint(1, stream_seq=0))
    elsewhere = Namespace(database="elsewhere", collection="users")
    await stores.store().save(elsewhere, checkpoint(1, stream_seq=0))
    await stores.store("other").save(NAMESPACE, checkpoint(1, stream_seq=0))
    assert set(await stores.store().watched_since(NAMESPACE.database)) == {NAMESPACE, _OTHER}


@pytest.mark.usefixtures("no_table_scans")
async def test_listing_checkpoints_needs_no_collection_scan(mongo_store):
    """Servers with `notablescan` reject scans, which would break watching collections by glob."""
    store = mongo_store.store()
    await store.save(NAMESPACE, checkpoint(1, stream_seq=0))
    assert list(await store.watched_since(NAMESPACE.database)) == [NAMESPACE]
    found = await _positions_elsewhere(mongo_store.store("other"))
    assert [*found.values()] == [checkpoint(1, stream_seq=0).position]


@pytest.mark.parametrize("steps", range(4))
async def test_a_cancelled_save_does_not_interfere_with_a_later_save(stores, steps):
    """A cancelled save may still be applied, but never replaces a later checkpoint."""
    async with run_and_cancelling(stores.store().save, NAMESPACE, checkpoint(1, stream_seq=1)):
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
    found = await stores.store().load(NAMESPACE)
    assert found is None or found.progress == checkpoint(1, stream_seq=1)
    await stores.store().save(NAMESPACE, checkpoint(2, stream_seq=2))
    assert (await stores.store().load(NAMESPACE)).progress == checkpoint(2, stream_seq=2)


async def test_a_call_that_is_cancelled_before_it_starts_writes_no_checkpoint(stores):
    """The checkpoint store remains usable after the cancellation."""
    store = stores.store()
    for call in (
        partial(store.save, NAMESPACE, checkpoint(1, stream_seq=1)),
        partial(store.create, NAMESPACE, checkpoint(2, stream_seq=2)),
        partial(store.load, NAMESPACE),
    ):
        with trio.CancelScope() as scope:
            scope.cancel()
            await call()
    assert await store.load(NAMESPACE) is None
    await store.save(NAMESPACE, checkpoint(3, stream_seq=3))
    assert (await store.load(NAMESPACE)).progress == checkpoint(3, stream_seq=3)


@pytest.mark.parametrize(
    "damage",
    [
        {"$unset": {"token": ""}},
        {"$unset": {"streamSeq": ""}},
        {"$set": {"streamSeq": "many"}},
        {"$set": {"epoch": None}},
        {"$set": {"token": "8"}},
        {"$set": {"token": "not hexadecimal, however long"}},
    ],
    ids=str,
)
async def test_loading_a_damaged_checkpoint_raises_a_checkpoint_error(
    mongo_store, mongo_client, database, damage
):
    store = mongo_store.store()
    await store.save(NAMESPACE, checkpoint(5, stream_seq=7))
    await trio.to_thread.run_sync(mongo_client[database][TOKENS_COLLECTION].update_one, {}, damage)
    with pytest.raises(CheckpointError):
        await store.load(NAMESPACE)


async def test_concurrent_checkpoint_operations_are_batched(mongo_store, mongo_client):
    """Loading, creating or saving 50 checkpoints at once takes fewer than 25 MongoDB commands."""

    async def commands():
        status = await trio.to_thread.run_sync(mongo_client.admin.command, "serverStatus")
        counts = status["metrics"]["commands"]
        return sum(counts[name]["total"] for name in ("find", "findAndModify", "update"))

    store = mongo_store.store()
    names = [Namespace(database="test", collection=f"c{number}") for number in range(50)]
    for call in (
        store.load,
        store.other_checkpoints,
        partial(store.create, progress=checkpoint(4, stream_seq=7)),
        partial(store.save, progress=checkpoint(5, stream_seq=7)),
    ):
        before = await commands()
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(call, name)
        assert await commands() - before < len(names) / 2  # includes a few of the server's own
    for name in names:
        assert (await store.load(name)).progress == checkpoint(5, stream_seq=7)


async def test_a_save_that_mongodb_rejects_does_not_fail_concurrent_saves(
    mongo_store, mongo_client, database
):
    allowed = {"_id.collection": {"$ne": _OTHER.collection}}
    await trio.to_thread.run_sync(
        lambda: mongo_client[database].create_collection(TOKENS_COLLECTION, validator=allowed)
    )
    store = mongo_store.store()
    failed = list[str]()

    async def save(namespace):
        try:
            await store.save(namespace, checkpoint(5, stream_seq=7))
        except CheckpointError:
            failed.append(namespace.collection)

    names = [Namespace(database="test", collection=name) for name in ("a", "b", "c")]
    await store.save(names[0], checkpoint(9, stream_seq=9))
    async with trio.open_nursery() as nursery:
        for name in (names[2], _OTHER, *names):
            nursery.start_soon(save, name)
    assert failed == [_OTHER.collection]
    assert (await store.load(names[0])).progress == checkpoint(9, stream_seq=9)
    assert (await store.load(names[1])).progress == checkpoint(5, stream_seq=7)
    assert await store.load(_OTHER) is None


async def test_cancelling_one_save_does_not_cancel_a_concurrent_save(mongo_store):
    store = mongo_store.store()
    first = Namespace(database="test", collection="first")
    scope = trio.CancelScope()

    async def be_cancelled():
        with scope:
            await store.save(first, checkpoint(1, stream_seq=1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(be_cancelled)
        await trio.lowlevel.checkpoint()
        nursery.start_soon(store.save, _OTHER, checkpoint(2, stream_seq=2))
        await trio.lowlevel.checkpoint()
        scope.cancel()
    assert (await store.load(_OTHER)).progress == checkpoint(2, stream_seq=2)


async def test_many_checkpoints_are_read_at_once(mongo_store, mongo_client, database):
    """`load_all` returns each requested collection's checkpoint, or an error if it is damaged.

    A collection is left out if it has no checkpoint, or only one for another JetStream stream.
    """
    stored, spoilt, elsewhere, missing = (
        Namespace(database="test", collection=name) for name in "abcd"
    )
    store = mongo_store.store()
    await store.save(stored, checkpoint(5, stream_seq=1))
    await store.save(spoilt, checkpoint(6, stream_seq=1))
    await mongo_store.store("other").save(elsewhere, checkpoint(7, stream_seq=1))
    tokens = mongo_client[database][TOKENS_COLLECTION]
    tokens.update_one({"_id.collection": "b"}, {"$unset": {"epoch": ""}})
    found = await store.load_all([stored, spoilt, elsewhere, missing])
    assert found.keys() == {stored, spoilt}
    assert found[stored].progress == checkpoint(5, stream_seq=1)
    assert isinstance(found[spoilt], CheckpointError)
