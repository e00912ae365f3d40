"""After a snapshot, each document's last message is its latest version, despite any faults."""

import random
from collections import Counter
from functools import partial
from itertools import count

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.nats_session import DENIED, LOST_ACK, STREAM_FULL, broken_after, stored_after
from tests.fakes.values import event, events
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world
from tests.stage.process import Process, World
from tests.support.soak import seeds
from trio_util import run_and_cancelling

from mnc.errors import (
    FenceLostError,
    OutcomeUnknownError,
    SourceUnavailableError,
    StreamFullError,
)
from mnc.lifecycle import Capturing, Copying
from mnc.model import Snapshot, StreamSeq
from mnc.nats.stream import JetStream
from mnc.nats.writers import MAX_BATCH_BYTES, Batch
from mnc.position.model import Marker, Position
from mnc.position.requests import SnapshotRequest

_AWAY = SourceUnavailableError("away")


def _change(world, rng):
    """Update, replace or delete a random document, or insert a new one."""
    present = list(world.source.documents["users"])
    number = rng.choice(present) if present and rng.random() < 0.7 else rng.randrange(10**6)
    operation = rng.choice(("update", "replace", "delete")) if number in present else "insert"
    world.source.write("users", operation=operation, document_id=number)


def _reads(events):
    return Counter(event.subject for event in events if event.operation == "read")


@virtual_time
async def test_live_changes_are_published_during_a_snapshot():
    """Each document is read once and in order, and a change waits for at most one chunk."""
    world = World()
    world.source.insert("users", 600)
    process = Process(world, "users", "movies", snapshot_first=True)
    process.builder.documents.delays_s["users"] = 0.2
    async with process:
        await trio.sleep(0.5)
        while isinstance(process.lanes["users"].state, Copying):
            written = world.source.write("users", document_id=300)
            await trio.sleep(0.3)
            assert world.stream.events[-1].token >= written
        assert process.is_ready
        assert process.lanes["users"].state == Capturing()
    stored = list(world.stream.events)
    assert [event.subject for event in stored if event.operation == "read"] == [
        f"cs.users.read.{number}" for number in range(600)
    ]
    assert any(event.operation == "insert" for event in stored)
    assert [event.token for event in stored] == sorted(event.token for event in stored)
    assert world.latest("users") == world.committed("users")
    marker, document = world.marker("users"), world.checkpoint("users")
    assert marker.position.backfill is document.position.backfill is None


async def _insert_for_ever(world, *, first, per_s):
    for number in count(first):
        world.source.write("users", document_id=number)
        await trio.sleep(1 / per_s)


@virtual_time
async def test_a_snapshot_finishes_even_if_the_collection_keeps_growing():
    """A snapshot reads only the 60 original documents, although inserts with higher ids go on.

    mnc restarts several times during the snapshot, and must not extend it to the new documents.
    """
    world = World()
    world.source.insert("users", 60)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.snapshot("users", documents_per_s=10)
        await trio.sleep(0.5)
    async with run_and_cancelling(partial(_insert_for_ever, world, first=60, per_s=30)):
        for _ in range(4):
            await Process(world, "users").run_for(2)
    assert world.marker("users").position.backfill is None
    assert list(_reads(world.stream.events)) == [f"cs.users.read.{number}" for number in range(60)]


@virtual_time
async def test_a_snapshot_finishes_despite_constant_inserts_into_its_remaining_id_range():
    """A snapshot limited to 10 documents a second ends, although 15 a second are inserted.

    The new ids lie in the range that the snapshot has yet to read, as random ids often do. To catch
    up, the snapshot drops its rate limit once it has read as many documents as the collection had
    at the start.
    """
    world = World()
    world.source.insert("users", 60)
    world.source.write("users", document_id=10**7)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.snapshot("users", documents_per_s=10)
        async with run_and_cancelling(partial(_insert_for_ever, world, first=60, per_s=15)):
            await trio.sleep(5)
            assert _reads(world.stream.events).total() <= 60
            await trio.sleep(25)
            assert world.marker("users").position.backfill is None
        await trio.sleep(1)
    assert world.latest("users") == world.committed("users")


async def _distant_snapshot_s(*, is_busy):
    """Return how long a snapshot takes with MongoDB 100 ms away."""
    world = World()
    world.source.insert("users", 2000)
    process = Process(world, "users", snapshot_first=True)
    process.builder.documents.delays_s["users"] = 0.1
    process.builder.documents.per_document_s = 0.001
    began_at = trio.current_time()
    async with process:
        await trio.sleep(0.1)
        while isinstance(process.lanes["users"].state, Copying):
            if is_busy:
                world.source.write("users", document_id=300)
            await trio.sleep(0.05)
        return trio.current_time() - began_at


@virtual_time
async def test_live_changes_barely_slow_down_a_snapshot_over_a_high_latency_link():
    """With a distant server, concurrent writes make a snapshot take less than 50% longer.

    A snapshot is read in chunks, and each chunk costs a round trip. If the chunks shrank to let
    live changes through, a large collection would take days.
    """
    quiet_s = await _distant_snapshot_s(is_busy=False)
    assert await _distant_snapshot_s(is_busy=True) < 1.5 * quiet_s


@virtual_time
async def test_all_pending_changes_are_published_before_the_next_snapshot_chunk():
    """A lane alternates between chunks of snapshot documents and all the live changes that wait.

    If it published only one batch of changes between two chunks, a busy collection would fall
    further and further behind.
    """
    world = World()
    world.source.insert("users", 100)
    process = Process(world, "users", snapshot_first=True)
    process.builder.documents.delays_s["users"] = 5
    async with process:
        await trio.sleep(1)
        for _ in range(1100):
            world.source.write("users", document_id=7)
        await trio.sleep(6)
        assert sum(event.operation == "insert" for event in world.stream.events) == 1100


@pytest.mark.parametrize("error", [STREAM_FULL, DENIED], ids=["full", "denied"])
@pytest.mark.parametrize("stored_batches", [1, 2])
@virtual_time
async def test_no_document_is_repeated_if_a_chunk_fails_halfway_while_a_change_waits(
    error, stored_batches, monkeypatch
):
    """A chunk of documents needs several batches, and NATS rejects one after storing the first.

    The waiting change must not be published before the lane restarts. It would carry the snapshot's
    progress from before the chunk, so the next lane would publish the stored documents again.
    """
    world = World()
    world.source.insert("users", 20)
    monkeypatch.setattr(JetStream, "max_batch_events", 4)
    world.nats.publish_faults = Script(*[None] * stored_batches, error)
    process = Process(world, "users", snapshot_first=True)
    process.builder.documents.delays_s["users"] = 1
    async with process:
        await trio.sleep(0.5)
        world.source.write("users", operation="update", document_id=19)
        await trio.sleep(120)
    assert _reads(world.stream.events) == {f"cs.users.read.{it}": 1 for it in range(20)}
    assert world.latest("users") == world.committed("users")


@pytest.mark.parametrize("seed", seeds(3, soak=60))
@virtual_time
async def test_a_snapshot_stays_consistent_despite_crashes_and_concurrent_writes(seed):
    """Even with MongoDB and NATS faults, no document is missing, stale or snapshotted twice."""
    rng = random.Random(seed)
    world = World(duplicate_window_s=0.1)
    for number in rng.sample(range(10**6), 400):
        world.source.write("users", document_id=number)
    world.nats.publish_faults = lambda: rng.choice(
        [*[None] * 6, LOST_ACK, stored_after(rng.uniform(0.5, 3)), STREAM_FULL]
    )
    for _ in range(12):
        process = Process(world, "users", snapshot_first=True, seed=rng.randrange(2**32))
        process.builder.documents.read_faults = lambda: rng.choice([None, None, None, _AWAY])
        process.builder.documents.before_read = lambda: _change(world, rng)
        with trio.move_on_after(rng.uniform(0.005, 1.5)):
            await process.run()
        for _ in range(rng.randrange(5)):
            _change(world, rng)
    world.nats.publish_faults = Script()
    async with Process(world, "users", snapshot_first=True) as process:
        await trio.sleep(60)
        assert process.is_ready
    assert world.latest("users") == world.committed("users")
    assert max(_reads(list(world.stream.events)).values()) == 1


@virtual_time
async def test_snapshot_documents_with_invalid_utf8_are_reported_and_still_published():
    """Telemetry counts these documents as incomplete, as it does for change events."""
    world = await make_world()
    for number in (1, 2, 3):
        world.source.write("users", document_id=number)
    world.documents.defects = {"not_utf8"}
    await world.copy(await world.acquire(snapshot_first=True))
    assert world.observer.defects == {("", "not_utf8"): 3}
    assert _reads(list(world.stream.events)).total() == 3


@virtual_time
async def test_a_snapshot_stops_if_another_run_has_already_published_documents():
    """A snapshot that starts from an outdated position raises FenceLostError and stores nothing.

    A first attempt stores documents 1 and 2, and fails. Document 1 is deleted, so a second attempt
    from the original position reads 2 and 3. The marker says only "two documents stored". The
    second attempt must not take that as proof that its own batch was stored, or document 3 would be
    skipped.
    """
    world = await make_world()
    for number in (1, 2, 3):
        world.source.write("users", document_id=number)
    reached = await world.acquire(snapshot_first=True)
    world.documents.read_faults = Script(None, _AWAY)
    with pytest.raises(SourceUnavailableError):
        await world.copy(reached, documents_per_s=2)
    stored = world.stream.marker("users")
    world.source.write("users", operation="delete", document_id=1)
    with pytest.raises(FenceLostError):
        await world.copy(reached, documents_per_s=2)
    assert world.stream.marker("users") == stored
    assert _reads(list(world.stream.events)) == {"cs.users.read.1": 1, "cs.users.read.2": 1}


@virtual_time
async def test_a_snapshot_interrupted_between_two_documents_with_the_same_id_loses_neither():
    """Two shards can hold the same `_id`. The snapshot resumes by `_id`, so it reads both again."""
    world = await make_world()
    for number in range(6):
        world.source.write("users", document_id=number, padding_bytes=MAX_BATCH_BYTES // 5)
    world.documents.twins = {3}
    reached = await world.acquire(snapshot_first=True)
    world.nats.publish_faults = Script(None, STREAM_FULL)
    with pytest.raises(StreamFullError):
        await world.copy(reached)
    reads = [event.subject for event in world.stream.events]
    assert reads == [f"cs.users.read.{number}" for number in range(4)]
    await world.copy(await world.acquire())
    reads = [event.subject for event in world.stream.events]
    assert reads[4:] == [f"cs.users.read.{number}" for number in (3, 3, 4, 5)]


@virtual_time
async def test_the_snapshot_of_an_empty_collection_completes_immediately():
    """The completion is stored, so a restart doesn't begin another snapshot."""
    world = await make_world()
    reached = await world.acquire(snapshot_first=True)
    assert reached.position.backfill is not None
    await world.copy(reached)
    (completed,) = world.observer.completed_backfills
    assert completed.token == reached.position.backfill.token
    assert (await world.acquire(snapshot_first=True)).position == reached.position.end_backfill()


@virtual_time
async def test_a_snapshot_whose_final_marker_write_fails_completes_after_a_restart():
    """The restarted lane finds no further documents, and publishes no duplicates."""
    world = await make_world()
    world.source.write("users", document_id=1)
    reached = await world.acquire(snapshot_first=True)
    world.nats.mark_faults = Script(None, STREAM_FULL)
    with pytest.raises(StreamFullError):
        await world.copy(reached)
    under_way = await world.acquire()
    assert under_way.position.backfill.documents == 1
    await world.copy(under_way)
    assert (await world.acquire()).position.backfill is None
    assert len(world.stream.events) == 1


@virtual_time
async def test_a_snapshot_can_take_longer_than_the_oplog_window():
    """The change stream position advances during the snapshot, so a crash is still recoverable."""
    world = World()
    world.source.insert("users", 400)
    for _ in range(3):
        process = Process(world, "users", snapshot_first=True)
        process.builder.documents.delays_s["users"] = 1.0
        with trio.move_on_after(2.5):
            await process.run()
        world.source.write("users", document_id=1)
        world.source.forget(before=world.marker("users").position.token.cluster_time)
    async with Process(world, "users", snapshot_first=True) as process:
        await trio.sleep(10)
        assert process.is_ready
    assert world.latest("users") == world.committed("users")
    assert max(_reads(list(world.stream.events)).values()) == 1


@virtual_time
async def test_a_snapshot_started_by_an_earlier_mnc_version_is_resumed():
    """After an upgrade, a snapshot that had published 60 of 100 documents publishes the other 40.

    The earlier version published no live changes until its snapshot had ended. The current version
    must also publish the changes made since that snapshot began, or they would be lost.
    """
    world = await make_world()
    world.source.insert("users", 100)
    since = await world.source.current_token()
    snapshot = Snapshot(since=since, documents=60, after="00000059")
    await world.nats.publish(
        Batch(
            events=(),
            collection="users",
            marker=Marker(position=Position(token=snapshot.token, backfill=snapshot)),
            expected_seq=StreamSeq(0),
        )
    )
    changes = [world.source.write("users", document_id=number) for number in (5, 80)]
    reached = await world.acquire()
    assert reached.position.backfill == snapshot
    async with Process(world, "users"):
        await trio.sleep(5)
    stored = list(world.stream.events)
    assert len(_reads(stored)) == _reads(stored).total() == 40
    assert [event.token for event in stored if event.operation == "insert"] == changes


@virtual_time
async def test_a_rename_during_a_snapshot_restarts_the_snapshot():
    """If another collection is renamed to the watched name, the running snapshot starts over.

    The name now refers to different documents, so the progress so far is meaningless.
    """
    world = await make_world()
    world.source.insert("users", 400)
    lane = world.lane(await world.acquire(snapshot_first=True))
    token = world.source.write("users")
    begun = Snapshot(since=token)
    renamed = events(1, 1)[0].replace(token=token, message_id=token.data, backfill=begun)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lane.run)
        await trio.sleep(0.005)
        await lane.route.deliver([renamed])
        lane.route.end()
    assert world.stream.marker("users").position == Position(token=token, backfill=begun)


@virtual_time
async def test_the_rate_limit_of_a_snapshot_survives_a_restart_and_can_be_changed():
    """A second request removes the limit of the running snapshot without starting it over."""
    world = World()
    world.source.insert("users", 300)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.snapshot("users", documents_per_s=10)
        await trio.sleep(5)
        assert 40 <= _reads(list(world.stream.events)).total() <= 60
    async with Process(world, "users") as process:
        await trio.sleep(5)
        assert 80 <= _reads(list(world.stream.events)).total() <= 120
        await process.snapshot("users", documents_per_s=0)
        await trio.sleep(3)
        assert _reads(list(world.stream.events)).total() == 300
    assert max(_reads(list(world.stream.events)).values()) == 1


@virtual_time
async def test_a_snapshot_skips_documents_that_the_aggregation_pipeline_filters_out():
    """Long runs of filtered documents neither stall the snapshot nor end it early."""
    world = await make_world()
    world.source.insert("users", 1000)
    world.documents.left_out = {*range(400), *range(450, 1000)}
    reached = await world.acquire(snapshot_first=True)
    await world.copy(reached, pipeline='[{"$match":{}}]')
    assert [event.subject for event in world.stream.events] == [
        f"cs.users.read.{number}" for number in range(400, 450)
    ]
    assert [snapshot.documents for snapshot in world.observer.completed_backfills] == [1000]


@virtual_time
async def test_a_snapshot_continues_on_the_new_owner_after_a_handover():
    """The new owner resumes after the last stored document, so no document is published twice."""
    world = World()
    world.source.insert("users", 2000)
    first = Process(world, "users", epoch=1, snapshot_first=True)
    second = Process(world, epoch=2, snapshot_first=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.run)
        nursery.start_soon(second.run)
        while not world.stream.events:  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.001)
        assert isinstance(first.lanes["users"].state, Copying)
        first.assign()
        second.assign("users", epoch=2)
        await trio.sleep(10)
        assert first.relinquished == [("users", 1)]
        assert second.lanes["users"].state == Capturing()
        first.stop()
        second.stop()
    assert world.latest("users") == world.committed("users")
    assert max(_reads(list(world.stream.events)).values()) == 1


@virtual_time
async def test_a_slow_snapshot_does_not_delay_other_collections():
    """A change to `movies` is published within a second during the snapshot of `users`."""
    world = World()
    world.source.insert("users", 2000)
    process = Process(world, "users", "movies", snapshot_first=True)
    process.builder.documents.delays_s["users"] = 60.0
    async with process:
        await trio.sleep(2)
        world.source.write("movies")
        await trio.sleep(1)
        assert isinstance(process.lanes["users"].state, Copying)
        assert world.stored("movies") == world.source.tokens("movies")


@virtual_time
async def test_a_snapshot_requested_twice_publishes_each_document_once():
    """The repeated request has no effect, and no concurrent change is lost."""
    world = World()
    async with Process(world, "users", "movies") as process:
        await trio.sleep(1)
        world.source.insert("users", 100)
        process.builder.documents.before_read = lambda: world.source.write("users", document_id=500)
        await process.snapshot("users")
        await process.snapshot("users")
        await trio.sleep(5)
        assert process.is_ready
    assert world.latest("users") == world.committed("users")
    assert max(_reads(list(world.stream.events)).values()) == 1
    stored = [event.token for event in world.stream.events if event.operation == "insert"]
    assert stored == world.source.tokens("users")


@pytest.mark.parametrize("after_ms", [0.5, 1.5, 2.5, 3.0, 3.4, 3.6, 4.5])
@virtual_time
async def test_a_snapshot_starts_after_any_delayed_event_of_the_previous_owner(after_ms):
    """The previous owner's last event may still be in flight when the new owner begins a snapshot.

    The event is either stored before the snapshot or rejected, so it can't follow a newer version
    of its document.
    """
    world = await make_world(is_cluster=False)
    first, previous = await world.acquire(), world.nats.driver()
    await previous.ensure()
    committed = world.source.write("users")
    payload = b'{"_id":{"_data":"%b"}}' % committed.data.encode()
    late = event(1, payload=payload).replace(token=committed, message_id=committed.data)
    world.nats.publish_faults = Script(broken_after(1, seconds=after_ms / 1000))

    async def send():
        batch = Batch(
            events=[late],
            collection="users",
            marker=Marker(position=Position(token=committed)),
            expected_seq=first.stream_seq,
        )
        with pytest.raises(OutcomeUnknownError):
            await previous.publish(batch)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        world.checkpoints.ask("users", snapshot=SnapshotRequest(1))
        acquired = await world.acquire()
    assert acquired.position.backfill is not None
    assert acquired == world.stream.position("users")
    for stored in world.stream.events:
        assert acquired.position.backfill.since >= stored.token
