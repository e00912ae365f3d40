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
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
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


async def test_a_snapshot_request_stays_pending_until_the_owner_completes_it(
    store, requests, users
):
    """An `mnc snapshot` request stays in the checkpoint until that same request is marked as done.

    Neither saving a new position nor completing an earlier snapshot request removes it.
    """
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


async def test_cli_commands_can_read_a_collections_state_from_a_damaged_checkpoint(
    requests, users, mongo_client, database
):
    """If a checkpoint's `snapshot` field is malformed, commands see no running snapshot.

    A command must not crash with a traceback. Reporting the damage is left to `mnc serve`.
    """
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
async def test_the_forget_command_replaces_a_damaged_request(
    store, requests, users, mongo_client, damage
):
    """`mnc forget` works even if the checkpoint has a malformed snapshot, rewind or pause request.

    Until then, the malformed request can be read without an error, but is never carried out.
    """
    documents = mongo_client[users.database][TOKENS_COLLECTION]
    await trio.to_thread.run_sync(documents.update_many, {}, {"$set": damage | {"token": 7}})
    state = await requests.state(users)
    assert state.reached is None
    assert state.is_copying == state.is_running == ("paused" not in damage)
    assert not await store.all_requests()
    assert await requests.forget(users)
    assert (await requests.state(users)).is_forgetting
    assert (await store.all_requests())[users].forget is not None


async def test_a_damaged_request_causes_an_error_only_for_its_own_collection(
    store, requests, users, mongo_client, database
):
    """A malformed `mnc snapshot` request makes loading that collection's checkpoint fail.

    Listing all pending requests skips the malformed one, and returns those of other collections.
    """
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


async def test_requests_for_an_unwatched_collection_are_rejected(store, requests, database):
    """Commands such as `mnc pause` store their request in the collection's checkpoint.

    A collection that was never watched has no checkpoint, and no position to create one from.
    """
    others = Namespace(database=database, collection="others")
    assert not await requests.snapshot(others)
    assert not await requests.pause(others)
    assert not await requests.rewind(others, to=datetime.now(UTC) - timedelta(seconds=1))
    assert await store.load(others) is None


async def test_checkpoints_and_requests_apply_only_to_the_stream_that_a_collection_is_routed_to(
    requests, users, mongo_connection, mongo_store, database
):
    """After a collection is configured for another JetStream stream, it gets a new checkpoint.

    Its checkpoint for the old stream, and a snapshot request stored there, are ignored.
    """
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


async def test_a_snapshot_can_be_requested_for_a_collection_in_any_database(
    store, requests, database
):
    """The request is stored and found again, also outside the database of the checkpoints."""
    namespaces = {Namespace("crm", "users"), Namespace(database, "a.b"), Namespace("crm", "a.b")}
    for namespace in namespaces:
        await store.create(namespace, checkpoint(1, stream_seq=0))
        assert await requests.snapshot(namespace)
    assert set(await store.all_requests()) == namespaces


async def test_a_pause_lasts_until_the_collection_is_resumed(store, requests, users):
    """`mnc pause` and `mnc resume` each store a request, which the collection's owner confirms.

    The collection counts as paused, or as running again, only after that confirmation. A confirmed
    pause stays in the checkpoint.
    """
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


async def test_a_pause_can_be_restored_into_a_checkpoint_that_already_exists(store, users):
    """If a paused collection's checkpoint is lost, mnc copies the pause back from the marker.

    That must work even if another process has already recreated the checkpoint without the pause.
    """
    for _ in range(2):
        await store.create(users, checkpoint(1, stream_seq=0), pause=Adoption())
    found, waiting = await store.load_with_requests(users)
    assert (found.progress, waiting) == (
        checkpoint(1, stream_seq=0),
        Requests(pause="pause", pause_changed_at=waiting.pause_changed_at),
    )


@pytest.mark.parametrize("was_paused", [False, True])
async def test_restoring_an_earlier_pause_does_not_override_a_later_resume(
    store, requests, users, was_paused
):
    """A starting lane may copy an earlier pause, for example from the marker, into its checkpoint.

    If an operator runs `mnc resume` after mnc has read that pause but before it is copied, the
    collection must stay resumed.
    """
    if was_paused:
        await requests.pause(users)
    assert await requests.resume(users)
    resumed_at = (await store.inspect(users))[1].pause_changed_at
    for instead_of in (None, resumed_at - 1, resumed_at):
        first = checkpoint(1, stream_seq=0)
        _, waiting = await store.create(users, first, pause=Adoption(instead_of))
        assert waiting.must_pause == (instead_of == resumed_at)


@pytest.mark.parametrize("writes_before", [0, 1])
async def test_a_resume_takes_effect_even_if_an_earlier_pause_is_restored_concurrently(
    store, users, mongo_connection, writes_before
):
    """A starting lane may copy an earlier pause, for example from the marker, into its checkpoint.

    Here that happens between the MongoDB writes of `mnc resume`. If the pause survived, the command
    would report success and the collection would stay paused.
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
    """`mnc resume` on a collection that isn't paused stores no pending request in its checkpoint.

    The command would wait for such a request, and the checkpoint couldn't be cleaned up after a
    drop.
    """
    assert await requests.resume(users)
    assert (await requests.state(users)).is_running
    assert (await store.inspect(users))[1].is_empty


@pytest.mark.parametrize("end", [MongoRequests.resume, MongoRequests.forget])
async def test_a_pause_follows_a_collection_to_a_new_stream_until_a_later_resume_or_forget(
    mongo_connection, database, end
):
    """A paused collection stays paused when it is configured for another JetStream stream.

    A later `mnc resume` or `mnc forget` ends the pause, even if it was run while the collection
    used a third stream. A pause by another connector is never inherited.
    """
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


async def test_saving_a_checkpoint_keeps_the_record_of_earlier_partial_snapshots(store, users):
    """A checkpoint lists past partial snapshots, which published only documents matching a query.

    mnc needs those queries to repeat the snapshots if the stream is restored from an older backup.
    """
    snapshots = (PartialSnapshot(token(2), 1_700_000_000_000, '{"a":{"$gt":1}}'),)
    await store.remember_snapshots(users, snapshots)
    await store.save(users, checkpoint(9, stream_seq=5))
    assert (await store.load(users)).partial_snapshots == snapshots


async def test_a_second_rewind_is_rejected_while_one_is_pending_or_running(store, requests, users):
    """Allowing only one rewind at a time ensures that none is carried out twice."""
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
async def test_a_rewind_to_a_time_before_the_start_of_the_oplog_is_rejected(
    requests, users, monkeypatch
):
    """The error reports the time at which the oplog begins."""

    async def check_history(*_):
        raise PositionLostError("lost")

    monkeypatch.setattr(MongoChangeSource, "check_history", check_history)
    with pytest.raises(CheckpointRefusedError, match="it begins at 20"):
        await requests.rewind(users, to=datetime.now(UTC) - timedelta(seconds=1))


async def test_a_snapshot_request_with_a_query_is_validated_stored_and_can_be_cancelled(
    store, requests, users
):
    """An invalid query is rejected immediately, because it would later stop the collection."""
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
async def test_finding_pending_requests_needs_no_collection_scan(store, requests, users):
    """Servers with `notablescan` reject queries that use no index."""
    assert await requests.pause(users)
    assert await requests.snapshot(users, where='{"name": "Zoe"}')
    assert list(await store.all_requests()) == [users]


async def test_saving_a_checkpoint_is_retried_after_a_duplicate_key_error(
    store, users, monkeypatch
):
    """Two concurrent upserts may both try to insert, and MongoDB then rejects the second."""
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


async def test_a_former_owner_cannot_confirm_a_later_pause_or_resume_request(
    store, requests, users
):
    """`mnc pause` and `mnc resume` wait until the collection's owner confirms the request.

    A former owner's late confirmation of an earlier request must not count, or `mnc pause` would
    return while the new owner still publishes.
    """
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


async def test_a_former_owner_cannot_complete_or_fail_a_repeated_rewind_request(
    store, requests, users
):
    """An operator runs `mnc rewind` twice with the same target time, so the requests look alike.

    A former owner's late report of success or failure for the first must not affect the second.
    """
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


async def test_a_former_owner_cannot_erase_the_record_of_later_partial_snapshots(store, users):
    """A checkpoint lists past partial snapshots, which published only documents matching a query.

    A write based on an outdated copy of that list is rejected. If an entry were lost, mnc couldn't
    repeat its snapshot after the stream is restored from a backup.
    """
    first, second = (PartialSnapshot(token(n), n, f'{{"a":{n}}}') for n in (2, 3))
    read = await store.load(users)
    await store.remember_snapshots(users, [first], instead_of=read)
    await store.remember_snapshots(users, [first, second], instead_of=await store.load(users))
    with pytest.raises(CheckpointUnavailableError):
        await store.remember_snapshots(users, [first], instead_of=read)
    assert (await store.load(users)).partial_snapshots == (first, second)


async def test_a_replaced_single_instance_cannot_overwrite_the_checkpoint_of_a_running_snapshot(
    mongo_store, users
):
    """A late save by an old `mnc serve` process doesn't erase its successor's running snapshot.

    An overwrite would lose the snapshot's query, and make `mnc snapshot --wait` return too early.
    In a cluster, the epoch (a number that increases with each new owner) identifies the old
    process. Single instances all have epoch 0, so the late save is recognised by its lower stream
    sequence number. The successor can still complete its own snapshot with a lower number, as it
    must after the stream was recreated.
    """
    former, owner = mongo_store.store(), mongo_store.store()
    await former.save(users, checkpoint(2, stream_seq=3, epoch=0))
    begun = checkpoint(5, stream_seq=4, epoch=0)
    begun = replace(begun, position=begun.position.begin(Snapshot(token(5), where="{}")))
    await owner.save(users, begun)
    await former.save(users, checkpoint(9, stream_seq=3, epoch=0))
    assert (await owner.load(users)).progress == begun
    await owner.save(users, checkpoint(8, stream_seq=0, epoch=0))
    assert (await owner.load(users)).position.backfill is None


async def test_an_instance_waits_until_a_request_is_announced(store, requests, users):
    """The wait ends for each new request, and not again for one that a poll has found."""
    await store.all_requests()
    for request in (requests.pause, requests.resume):
        with trio.move_on_after(0.5) as quiet:
            await store.wait_for_announcement()
        assert quiet.cancelled_caught
        await request(users)
        with trio.fail_after(30):
            await store.wait_for_announcement()
        assert users in await store.all_requests()


@pytest.mark.parametrize("end", [MongoRequests.cancel, MongoRequests.forget])
async def test_a_snapshot_that_never_began_is_recorded_as_cancelled(store, requests, users, end):
    """No owner sees the request, so the command that removes it records the outcome."""
    await end(requests, users)
    assert (await store.load(users)).outcomes == ()
    await requests.snapshot(users)
    await end(requests, users)
    [outcome] = (await store.load(users)).outcomes
    assert (outcome.kind, outcome.state, outcome.count) == ("snapshot", "cancelled", 0)
