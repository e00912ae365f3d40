"""Requests of operators stay in MongoDB until the owner has carried them out."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest
import trio
from pymongo.collection import Collection
from pymongo.errors import BulkWriteError
from tests.contract.stores import TOKENS_COLLECTION
from tests.fakes.values import checkpoint, token
from tests.support.servers import skipped_on_mongos

from mnc.errors import (
    CheckpointRefusedError,
    CheckpointUnavailableError,
    PositionLostError,
    RewindLostError,
)
from mnc.model import ClusterTime, Namespace, Rewind, Snapshot, StreamSeq
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.read.change_stream import MongoChangeSource
from mnc.position.inputs import Policy, Stored
from mnc.position.model import LaneProgress, PartialSnapshot
from mnc.position.plan import Adoption
from mnc.position.relocation.choice import choose
from mnc.position.relocation.records import Elsewhere
from mnc.position.requests import NO_REQUESTS, Requests


@pytest.fixture
def requests(mongo_connection):
    return MongoRequests(mongo_connection, collection=TOKENS_COLLECTION, stream_of=lambda _: "cs")


@pytest.fixture
def store(mongo_store):
    return mongo_store.store()


@pytest.fixture
async def users(store, database):
    users = Namespace(database=database, collection="users")
    await store.create(users, checkpoint(1, stream_seq=0))
    return users


async def test_a_request_stays_until_it_is_answered(store, requests, users):
    """Checkpoints don't remove it, and the answer to an earlier one neither."""
    assert await store.all_requests() == {}
    assert await requests.snapshot(users)
    _, first = await store.load_with_requests(users)
    await trio.sleep(0.002)  # its number is the time in milliseconds
    assert await requests.snapshot(users, documents_per_s=7)
    await store.save(users, checkpoint(2, stream_seq=7))
    await store.finish(users, first)
    found, second = await store.load_with_requests(users)
    assert found.progress == checkpoint(2, stream_seq=7)
    assert second.snapshot.number > first.snapshot.number
    assert second.snapshot.documents_per_s == 7
    assert await store.all_requests() == {users: second}
    await store.finish(users, second)
    assert await store.load_with_requests(users) == (found, NO_REQUESTS)


async def test_commands_work_with_a_damaged_checkpoint(requests, users, mongo_client, database):
    """The lane names the damage, and a command must not end with a traceback."""
    documents = mongo_client[database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_many, {}, {"$set": {"snapshot": False}})
    assert not (await requests.state(users)).is_copying


@pytest.mark.parametrize(
    "damage",
    [
        {"snapshotRequestedAt": "now"},
        {"rewindTo": False},
        {"snapshotCancelledAt": 0},
        {"paused": {"isResumed": False}},
    ],
    ids=str,
)
async def test_forget_replaces_a_damaged_request(store, requests, users, mongo_client, damage):
    """Until then, the owner rejects the checkpoint, and commands see a pending request."""
    documents = mongo_client[users.database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_many, {}, {"$set": damage | {"token": 7}})
    state = await requests.state(users)
    assert state.reached is None
    assert state.is_copying == state.is_running == ("paused" not in damage)
    assert not await store.all_requests()
    assert await requests.forget(users)
    assert (await requests.state(users)).is_forgetting
    assert (await store.all_requests())[users].forget is not None


async def test_a_damaged_request_is_an_error_of_its_collection(
    store, requests, users, mongo_client, database
):
    """Those of the others still count."""
    orders = Namespace(database=database, collection="orders")
    await store.create(orders, checkpoint(1, stream_seq=0))
    for namespace in (users, orders):
        assert await requests.snapshot(namespace)
    damage = {"$set": {"snapshotRequestedAt": "now"}}
    documents = mongo_client[database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_one, {"_id.collection": "users"}, damage)
    assert (await store.all_requests()).keys() == {orders}
    with pytest.raises(CheckpointRefusedError, match="users"):
        await store.load_with_requests(users)


async def test_an_unwatched_collection_takes_no_request(store, requests, database):
    """Nothing is written, because a token document needs a position."""
    others = Namespace(database=database, collection="others")
    assert not await requests.snapshot(others)
    assert not await requests.pause(others)
    assert not await requests.rewind(others, to=datetime.now(UTC) - timedelta(seconds=1))
    assert await store.load(others) is None


async def test_each_collection_has_its_own_stream(
    requests, users, mongo_connection, mongo_store, database
):
    orders = Namespace(database=database, collection="orders")
    await mongo_store.store().create(orders, checkpoint(1, stream_seq=0))
    for namespace in (users, orders):
        assert await requests.snapshot(namespace)

    def stream_of(namespace):
        return "own" if namespace == orders else "cs"

    store = MongoCheckpointStore(
        mongo_connection, collection=TOKENS_COLLECTION, stream_of=stream_of
    )
    requests = MongoRequests(mongo_connection, collection=TOKENS_COLLECTION, stream_of=stream_of)
    assert list(await store.watched_since(database)) == [users]
    assert list(await store.all_requests()) == [users]
    assert await store.load(orders) is None
    await store.save(orders, checkpoint(2, stream_seq=0))
    assert await requests.snapshot(orders)
    assert set(await store.watched_since(database)) == {users, orders}
    assert set(await store.all_requests()) == {users, orders}
    assert (await mongo_store.store("own").load(orders)).progress == checkpoint(2, stream_seq=0)


async def test_requests_are_of_any_database(store, requests, database):
    namespaces = {Namespace("crm", "users"), Namespace(database, "a.b"), Namespace("crm", "a.b")}
    for namespace in namespaces:
        await store.create(namespace, checkpoint(1, stream_seq=0))
        assert await requests.snapshot(namespace)
    assert set(await store.all_requests()) == namespaces


async def test_a_pause_lasts_until_it_is_lifted(store, requests, users):
    """Whoever asked hears when the collection has stopped, and when it runs again."""
    assert await requests.pause(users)
    assert await requests.pause(users)
    _, asked = await store.load_with_requests(users)
    paused_at = asked.pause_changed_at
    assert asked == Requests(pause="pause", pause_changed_at=paused_at)
    assert not (await requests.state(users)).is_paused
    await store.finish(users, asked)
    assert (await requests.state(users)).is_paused
    assert (await store.load_with_requests(users))[1] == replace(asked, pause="paused")
    assert await requests.resume(users)
    _, asked = await store.load_with_requests(users)
    assert asked.pause == "resume"
    assert asked.pause_changed_at >= paused_at
    assert not (await requests.state(users)).is_running
    await store.finish(users, asked)
    assert (await requests.state(users)).is_running


async def test_a_pause_outlives_its_checkpoint_document(store, users):
    """Which is made again after the database was dropped, perhaps by somebody else."""
    for _ in range(2):
        await store.create(users, checkpoint(1, stream_seq=0), pause=Adoption())
    found, waiting = await store.load_with_requests(users)
    assert (found.progress, waiting) == (
        checkpoint(1, stream_seq=0),
        Requests(pause="pause", pause_changed_at=waiting.pause_changed_at),
    )


@pytest.mark.parametrize("was_paused", [False, True])
async def test_a_pause_is_not_adopted_over_a_later_resume(store, requests, users, was_paused):
    """An operator may resume the collection between the read and the write."""
    if was_paused:
        await requests.pause(users)
    assert await requests.resume(users)
    resumed_at = (await store.inspect(users))[1].pause_changed_at
    for instead_of in (None, resumed_at - 1, resumed_at):
        first = checkpoint(1, stream_seq=0)
        _, waiting = await store.create(users, first, pause=Adoption(instead_of))
        assert waiting.must_pause == (instead_of == resumed_at)


@pytest.mark.parametrize("writes_before", [0, 1])
async def test_a_pause_that_is_adopted_during_a_resume_does_not_outlast_it(
    store, users, mongo_connection, writes_before
):
    """A starting lane has read an earlier pause, and stores it between the writes of `mnc resume`.

    The command would report no error, and the collection would stay paused.
    """
    writes = count()

    class OvertakenConnection:
        database = mongo_connection.database

        async def ask_store(self, *call):
            if next(writes) == writes_before:
                await store.create(users, checkpoint(1, stream_seq=0), pause=Adoption())
            return await mongo_connection.ask_store(*call)

    requests = MongoRequests(
        OvertakenConnection(), collection=TOKENS_COLLECTION, stream_of=lambda _: "cs"
    )
    assert await requests.resume(users)
    assert next(writes) > writes_before
    assert not (await store.inspect(users))[1].must_pause


async def test_resuming_a_running_collection_leaves_no_request(store, requests, users):
    """A request would keep the command waiting, and a dropped collection from being released."""
    assert await requests.resume(users)
    assert (await requests.state(users)).is_running
    assert (await store.inspect(users))[1].is_empty


@pytest.mark.parametrize("end", [MongoRequests.resume, MongoRequests.forget])
async def test_a_pause_in_another_stream_is_found_until_a_later_command(
    mongo_connection, database, end
):
    """The collection has been in three streams, and another connector's pause never applies."""
    users = Namespace(database=database, collection="users")

    async def connect(stream, connector="ours"):
        place = {"collection": TOKENS_COLLECTION, "stream_of": lambda _: stream}
        store = MongoCheckpointStore(mongo_connection, **place, connector=connector)
        await store.save(users, checkpoint(1, stream_seq=0))
        return store, MongoRequests(mongo_connection, **place)

    async def inherited_pause():
        elsewhere = Elsewhere(await store.other_checkpoints(users))
        return choose(Stored(), elsewhere, Policy(namespace=users, connector="ours")).pause

    (_, first), (_, second) = await connect("first"), await connect("second")
    _, foreign = await connect("reports", connector="theirs")
    store, _ = await connect("cs")
    await foreign.pause(users)
    assert await inherited_pause() is None
    await first.pause(users)
    assert await inherited_pause() == Adoption(stream="first")
    await trio.sleep(0.002)  # commands are ordered by their time in milliseconds
    await end(second, users)
    assert await inherited_pause() is None


async def test_partial_snapshots_outlast_later_checkpoints(store, users):
    """Their queries are needed after a restore of the stream, however much later that is."""
    snapshots = (PartialSnapshot(token(2), 1_700_000_000_000, '{"a":{"$gt":1}}'),)
    await store.remember_snapshots(users, snapshots)
    await store.save(users, checkpoint(9, stream_seq=5))
    assert (await store.load(users)).partial_snapshots == snapshots


async def test_a_rewind_is_requested_once(store, requests, users):
    """Another one has to wait until it has ended, so that none is carried out twice."""
    time = datetime.now(UTC) - timedelta(seconds=1)  # earlier tests may have filled the oplog
    assert await requests.rewind(users, to=time)
    _, asked = await store.load_with_requests(users)
    assert asked.rewind.to == ClusterTime(int(time.timestamp()), 0)
    with pytest.raises(CheckpointRefusedError, match="in progress"):
        await requests.rewind(users, to=time)
    position = (await store.load(users)).position
    begun = Rewind(position.token, token(0), request=asked.rewind.number)
    under_way = LaneProgress(position=position.begin(begun), stream_seq=StreamSeq(1))
    await store.save(users, under_way)
    found, waiting = await store.load_with_requests(users)
    assert (found.progress, waiting) == (under_way, asked)
    await store.finish(users, asked)
    assert not await store.all_requests()
    with pytest.raises(CheckpointRefusedError, match="in progress"):
        await requests.rewind(users, to=time)


@skipped_on_mongos("nothing says how far the oplogs of the shards reach back")
async def test_a_rewind_needs_the_oplog(requests, users, monkeypatch):
    """The refusal says since when there are changes."""

    async def check_history(*_):
        raise PositionLostError("lost")

    monkeypatch.setattr(MongoChangeSource, "check_history", check_history)
    with pytest.raises(CheckpointRefusedError, match="it begins at 20"):
        await requests.rewind(users, to=datetime.now(UTC) - timedelta(seconds=1))


async def test_a_snapshot_of_some_documents(store, requests, users):
    """A wrong query is refused at once, because it would stop the collection."""
    with pytest.raises(CheckpointRefusedError, match=r"unknown.*\$near2"):
        await requests.snapshot(users, where='{"a": {"$near2": 1}}')
    with pytest.raises(CheckpointRefusedError, match="select fewer documents"):
        await requests.snapshot(users, where=json.dumps({"a": "x" * 16_000}))
    assert await requests.snapshot(users, where='{"a": "Zoë"}')
    _, asked = await store.load_with_requests(users)
    assert asked.snapshot.where == r'{"a":"Zo\u00eb"}'
    with pytest.raises(CheckpointRefusedError, match="in progress"):
        await requests.snapshot(users, where='{"a": 2}')
    assert await requests.cancel(users)
    _, asked = await store.load_with_requests(users)
    assert asked == Requests(cancel=asked.cancel)
    await store.finish(users, asked)
    assert not (await requests.state(users)).is_copying


@pytest.mark.usefixtures("no_table_scans")
async def test_requests_are_found_by_an_index(store, requests, users):
    """Some servers refuse other queries."""
    assert await requests.pause(users)
    assert await requests.snapshot(users, where='{"name": "Zoe"}')
    assert list(await store.all_requests()) == [users]


async def test_an_older_checkpoint_that_is_inserted_meanwhile_is_replaced(
    store, users, monkeypatch
):
    """Two first writes may both try to insert, and then MongoDB refuses the one that is later."""
    duplicate = BulkWriteError({"writeErrors": [{"index": 0, "code": 11000, "errmsg": ""}]})
    answers = [duplicate]
    bulk_write = Collection.bulk_write

    def refuse_once(self, *writes, **options):
        if answers:
            raise answers.pop()
        return bulk_write(self, *writes, **options)

    monkeypatch.setattr(Collection, "bulk_write", refuse_once)
    await store.save(users, checkpoint(2, stream_seq=7))
    assert (await store.load(users)).progress == checkpoint(2, stream_seq=7)


# --- a former owner that wakes up ----------------------------------------------------------------


async def _later():
    await trio.sleep(0.002)  # commands are told apart by their time in milliseconds


async def test_a_former_owner_does_not_answer_a_later_pause_or_resume(store, requests, users):
    """`mnc pause` would return while the present owner is still publishing."""
    earlier = []
    for command in (requests.pause, requests.resume):
        await command(users)
        earlier.append((await store.inspect(users))[1])
        await store.finish(users, earlier[-1])
    await _later()
    for command, read in zip((requests.pause, requests.resume), earlier, strict=True):
        await command(users)
        await store.finish(users, Requests(pause=read.pause), among=read)
        assert (await store.inspect(users))[1].pause == read.pause


async def test_a_former_owner_does_not_touch_a_repeated_rewind(store, requests, users):
    """The same target gives the same number, as when an operator repeats the command."""
    to = datetime.now(UTC)
    await trio.sleep(0.002)
    assert await requests.rewind(users, to=to)
    _, first = await store.inspect(users)
    await store.finish(users, first)
    await _later()
    assert await requests.rewind(users, to=to)
    await store.finish(users, Requests(rewind=first.rewind), among=first)
    await store.note_lost_rewind(users, RewindLostError("lost"), read=first)
    _, second = await store.inspect(users)
    assert second.rewind == first.rewind
    assert not (await requests.state(users)).rewind_error
    await store.note_lost_rewind(users, RewindLostError("lost"), read=second)
    assert (await requests.state(users)).rewind_error == "lost"


async def test_a_former_owner_does_not_erase_later_partial_snapshots(store, users):
    """After a restore of the stream, their documents would be missing without a report."""
    first, second = (PartialSnapshot(token(n), n, f'{{"a":{n}}}') for n in (2, 3))
    read = await store.load(users)
    await store.remember_snapshots(users, [first], instead_of=read)
    await store.remember_snapshots(users, [first, second], instead_of=await store.load(users))
    with pytest.raises(CheckpointUnavailableError):
        await store.remember_snapshots(users, [first], instead_of=read)
    assert (await store.load(users)).partial_snapshots == (first, second)


async def test_a_former_single_instance_does_not_hide_a_backfill(mongo_store, users):
    """It has no epoch. The present owner ends the backfill, even if its fence has gone back."""
    former, owner = mongo_store.store(), mongo_store.store()
    await former.save(users, checkpoint(2, stream_seq=3, epoch=0))
    begun = checkpoint(5, stream_seq=4, epoch=0)
    begun = replace(begun, position=begun.position.begin(Snapshot(token(5), where="{}")))
    await owner.save(users, begun)
    await former.save(users, checkpoint(9, stream_seq=3, epoch=0))
    assert (await owner.load(users)).progress == begun
    await owner.save(users, checkpoint(8, stream_seq=0, epoch=0))
    assert (await owner.load(users)).position.backfill is None
