"""Acquiring a collection: how a lane determines and stores its start position."""

import pytest
import trio
from tests.fakes.checkpoint_collection import Unacknowledged
from tests.fakes.faults import Script
from tests.fakes.nats_session import LOST_ACK, NO_LEADER, WRONG_FENCE
from tests.fakes.values import NAMESPACE, checkpoint, events
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world

from mnc.errors import (
    CheckpointUnavailableError,
    EventTooLargeError,
    FenceLostError,
    ForeignPositionError,
    NatsUnavailableError,
    OutcomeUnknownError,
    SourceUnavailableError,
    StreamMissingError,
)
from mnc.model import NO_MESSAGE, ClusterTime
from mnc.nats.writers import Batch
from mnc.position.model import LaneProgress, Marker, Position
from mnc.position.plan import StayPaused

_AWAY = CheckpointUnavailableError("no primary")


async def _save_in_other_stream(world, position):
    progress = LaneProgress(position=position, stream_seq=NO_MESSAGE)
    await world.checkpoints.store("other").save(NAMESPACE, progress)


@virtual_time
async def test_a_new_collection_stores_its_start_position_before_reading_changes():
    """Otherwise, a crash before the first event would skip the changes made during the downtime."""
    world = await make_world()
    world.source.write("users")
    first = await world.acquire(epoch=3)
    assert world.checkpoints.saved()[NAMESPACE].position == first.position
    assert world.stream.marker("users") == first
    assert first.position.epoch == 3
    assert world.source.streams == []
    assert world.source.write("users") > first.position.token > world.source.tokens("users")[0]
    assert await world.acquire(epoch=3) == first


@virtual_time
async def test_a_collection_that_moves_to_another_stream_keeps_its_position():
    """Changing the stream name skips no changes, as long as the position is still in the oplog.

    If the position has left the oplog, the collection starts from the current time.
    """
    world = await make_world()
    stood = world.source.write("users")
    world.source.write("users")
    await _save_in_other_stream(world, Position(token=stood, epoch=7))
    first = await world.acquire(epoch=3)
    assert first.position == Position(token=stood, epoch=3)
    world = await make_world()
    await _save_in_other_stream(world, Position(token=world.source.write("users")))
    world.source.forget()
    written = world.source.write("users")
    assert (await world.acquire()).position.token > written


@virtual_time
async def test_the_marker_takes_precedence_over_a_checkpoint_recreated_after_a_drop():
    """A lane resumes from its marker, even if a recreated checkpoint has a later position.

    Dropping the database deletes the checkpoints. Discovery, the search for collections that match
    a glob, then treats the collection as new and creates a checkpoint at the current time. Resuming
    there would skip a change.
    """
    world = await make_world()
    begun = await world.acquire()
    world.checkpoints.drop()
    world.source.write("users")
    found = Position(token=await world.source.current_token())
    await world.store.create(NAMESPACE, LaneProgress(position=found, stream_seq=NO_MESSAGE))
    for _ in range(2):
        assert (await world.acquire()).position == begun.position


@virtual_time
async def test_a_paused_collection_updates_its_marker_to_the_new_checkpoint_collection():
    """Even a paused lane rewrites its marker when the checkpoint collection has been replaced.

    Each database in MONGO_URI has its own checkpoint collection, and a marker names the one in use.
    Suppose that a user switches from database A to B, pauses the collection, and switches back. If
    the marker still named A, then A's old checkpoint, which has no pause request, would look
    current, and the collection would resume by itself.
    """
    world = await make_world()
    begun = await world.acquire()
    world.checkpoints.drop()
    await world.store.create(NAMESPACE, begun.progress)
    world.checkpoints.ask("users", pause="pause")
    assert await world.acquire() == StayPaused()
    assert world.stream.marker("users").checkpoints_id == await world.store.identity()


@virtual_time
async def test_instances_that_start_a_new_collection_concurrently_agree_on_its_position():
    """Three instances race to store the first position while the collection is being written to."""
    world = await make_world()
    results = []

    async def acquire_into():
        try:
            results.append(await world.acquire())
        except FenceLostError:  # another instance wrote the first marker, so the lane restarts
            results.append(await world.acquire())

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(acquire_into)
            await trio.sleep(0.001)
            world.source.write("users")
    assert len(set(results)) == 1


@virtual_time
async def test_the_checkpoint_is_reset_to_the_marker_if_the_stream_lost_messages():
    """A checkpoint that refers to a message that the stream has lost is moved back to the marker.

    The stream reuses the lost sequence numbers for new messages. The old checkpoint would then look
    valid again, and resuming from it would skip events.
    """
    world = await make_world()
    await world.store.create(NAMESPACE, checkpoint(0, stream_seq=0))
    seq = await world.publish(1, 2, 3, fence=0)
    await world.store.save(NAMESPACE, checkpoint(9, stream_seq=seq + 2))
    assert (await world.acquire()).progress == checkpoint(3, stream_seq=seq)
    assert await world.publish(4, fence=seq) == seq + 2
    assert (await world.acquire()).progress == checkpoint(4, stream_seq=seq + 2)


@virtual_time
async def test_a_key_value_bucket_is_marked_for_a_rebuild_if_the_stream_lost_messages():
    """A NATS key-value bucket that mirrors a collection is rebuilt after data loss in the stream.

    The bucket may hold values from the lost messages, so it no longer matches the stream. The lane
    notices the loss because its checkpoint is ahead of the stream, and requests the rebuild by
    writing a new `generation` id to the marker. An ordinary restart keeps the id.
    """
    world = await make_world()
    acquired = await world.acquire(bucket_digest="settings")
    assert (
        await world.acquire(bucket_digest="settings")
    ).marker.generation == acquired.marker.generation
    await world.store.save(NAMESPACE, checkpoint(9, stream_seq=acquired.stream_seq + 2))
    assert (
        await world.acquire(bucket_digest="settings")
    ).marker.generation != acquired.marker.generation


@virtual_time
async def test_a_lane_resumes_from_its_checkpoint_if_the_stream_has_no_marker():
    """The lane also writes a marker with the checkpoint's position to the stream."""
    world = await make_world()
    await world.store.save(NAMESPACE, checkpoint(9, stream_seq=70))
    acquired = await world.acquire()
    assert acquired == world.stream.marker("users")
    assert acquired.position == checkpoint(9, stream_seq=70).position


@virtual_time
async def test_a_lane_resumes_from_its_marker_if_the_checkpoint_collection_was_dropped():
    """Dropping the database also drops the checkpoints, which must not cause skipped changes."""
    world = await make_world()
    first = await world.acquire()
    world.checkpoints.drop()
    world.source.write("users")
    assert (await world.acquire()).position == first.position


@virtual_time
async def test_deleting_a_single_checkpoint_restarts_its_collection_from_now():
    """An operator deletes a collection's checkpoint to skip all its changes up to now."""
    world = await make_world()
    await _save_in_other_stream(world, Position(token=await world.source.current_token()))
    await world.acquire()
    world.checkpoints.remove("cs", "users")
    forgotten = world.source.write("users")
    begun = await world.acquire()
    assert begun.position.token > forgotten
    assert world.stream.marker("users") == begun


@virtual_time
async def test_a_new_owner_retries_its_takeover_while_the_old_owner_is_still_publishing():
    """A new owner takes over by rewriting the marker, which fails if the old owner just moved it.

    The takeover succeeds after ten such conflicts, but endless conflicts raise FenceLostError.
    """
    world = await make_world()
    seq = await world.publish(1, 2, fence=0)
    world.nats.mark_faults = Script(*[WRONG_FENCE] * 10)
    acquired = await world.acquire(epoch=3)
    assert acquired.position.epoch == 3
    assert acquired.stream_seq > seq
    world.nats.mark_faults = Script(*[WRONG_FENCE] * 100)
    with pytest.raises(FenceLostError):
        await world.acquire(epoch=4)


@pytest.mark.parametrize(
    "failure",
    [
        NatsUnavailableError("no leader"),
        StreamMissingError("deleted"),
        _AWAY,
        SourceUnavailableError("away"),
    ],
    ids=lambda error: error.kind,
)
@virtual_time
async def test_a_lane_does_not_start_if_its_position_cannot_be_read(failure):
    """If a read from NATS or MongoDB fails, the error is raised and no checkpoint is written."""
    world = await make_world()
    match failure:
        case CheckpointUnavailableError():
            world.checkpoints.read_faults = Script(failure)
        case SourceUnavailableError():
            world.source.open_faults = Script(failure)
        case NatsUnavailableError():
            world.nats.read_faults = Script(NO_LEADER)
        case StreamMissingError():
            world.stream.delete()
        case _:
            raise AssertionError
    with pytest.raises(type(failure)):
        await world.acquire()
    assert world.checkpoints.history() == []


@pytest.mark.parametrize("fault", [_AWAY, Unacknowledged(_AWAY)], ids=["not done", "done"])
@virtual_time
async def test_a_lane_does_not_start_if_writing_its_first_checkpoint_fails(fault):
    """If MongoDB applied the write despite the error, the next attempt uses that position."""
    world = await make_world(write_faults=(fault,))
    with pytest.raises(CheckpointUnavailableError):
        await world.acquire()
    stored = world.checkpoints.saved().get(NAMESPACE)
    world.source.write("users")
    if isinstance(fault, Unacknowledged):
        assert (await world.acquire()).position == stored.position
    else:
        assert stored is None


async def _forgotten(*, epoch=0):
    """Return a world whose oplog no longer reaches back to the collection's position."""
    world = await make_world()
    reached = await world.acquire(epoch=epoch)
    world.source.write("users")
    world.source.forget()
    return world, reached


@virtual_time
async def test_a_position_that_has_left_the_oplog_is_kept_by_default():
    """Skipping changes requires an explicit MONGO_ON_HISTORY_LOST setting."""
    world, reached = await _forgotten()
    assert await world.acquire() == reached
    assert world.observer.renewals == []


@virtual_time
async def test_a_collection_skips_ahead_only_if_its_own_next_event_is_unreadable():
    """With MONGO_ON_HISTORY_LOST=now, a lane skips no readable change before an oversized event.

    An event that is too large for MongoDB to return fails the shared change stream, so every lane
    restarts with that error. `users` keeps its position while its next event is readable, although
    `movies` and a later `users` event are too large. Once its next event is too large as well,
    `users` jumps to the current time.
    """
    world = await make_world()
    options = {"lost_history": "now", "after": EventTooLargeError("too large")}
    reached = await world.acquire(**options)
    world.source.unreadable[world.source.write("movies")] = EventTooLargeError("too large")
    earlier = world.source.write("users")
    world.source.unreadable[world.source.write("users")] = EventTooLargeError("too large")
    assert await world.acquire(**options) == reached
    world.source.unreadable[earlier] = EventTooLargeError("too large")
    acquired = await world.acquire(**options)
    assert acquired.position.token > world.source.tokens("users")[-1]
    assert len(world.observer.renewals) == 1


@pytest.mark.parametrize("epoch", [0, 3])
@virtual_time
async def test_skipping_lost_oplog_history_stores_the_new_position_and_fences_out_old_lanes(epoch):
    """With MONGO_ON_HISTORY_LOST=now, marker and checkpoint advance, and the gap is reported."""
    world, lost = await _forgotten(epoch=epoch)
    acquired = await world.acquire(epoch=epoch, lost_history="now")
    assert acquired == world.stream.marker("users")
    assert acquired.progress == world.checkpoints.saved()[NAMESPACE]
    assert acquired.stream_seq > lost.stream_seq
    assert acquired.position.epoch == epoch
    assert acquired.position.token > world.source.tokens("users")[-1]
    assert world.observer.renewals == [(lost.position, acquired.position)]
    assert await world.acquire(epoch=epoch, lost_history="now") == acquired
    rival = world.lane(lost)
    await rival.route.deliver(events(1, 2))
    with pytest.raises(FenceLostError):
        await rival.run()


@virtual_time
async def test_an_old_cancel_request_does_not_cancel_the_snapshot_after_lost_history():
    """An earlier request to cancel a snapshot, still in the checkpoint, doesn't affect a new one.

    With MONGO_ON_HISTORY_LOST=snapshot, a snapshot starts when changes have left the oplog
    unpublished. Consumers need that snapshot to catch up.
    """
    world, _ = await _forgotten()
    world.checkpoints.ask("users", cancel=1)
    assert (await world.acquire(lost_history="snapshot")).position.backfill is not None


@virtual_time
async def test_skipping_lost_oplog_history_is_reported_even_if_the_marker_write_times_out():
    """The skipped changes are reported by the attempt that skips them, even if that attempt fails.

    With MONGO_ON_HISTORY_LOST=now, a lane whose position has left the oplog writes a marker at the
    current time. Here only the acknowledgement is lost, so the next attempt finds a valid marker
    and no gap to report.
    """
    world, lost = await _forgotten()
    world.nats.mark_faults = Script(LOST_ACK)
    with pytest.raises(OutcomeUnknownError):
        await world.acquire(lost_history="now")
    found = world.stream.marker("users")
    assert world.observer.renewals == [(lost.position, found.position)]
    assert (await world.acquire(lost_history="now")).position == found.position
    assert len(world.observer.renewals) == 1


@virtual_time
async def test_no_changes_are_skipped_if_another_writer_has_replaced_an_expired_position():
    """Before MONGO_ON_HISTORY_LOST=now skips ahead, the lane checks the current marker again.

    The lane failed on a position that had left the oplog. Another instance has since stored a valid
    position, so the lane resumes from there.
    """
    world, lost = await _forgotten()
    moved = Position(token=await world.source.current_token())
    world.source.write("users")
    await world.nats.publish(
        Batch(
            events=(),
            collection="users",
            marker=Marker(position=moved),
            expected_seq=lost.stream_seq,
        )
    )
    assert (await world.acquire(lost_history="now")).position == moved
    assert world.observer.renewals == []


@virtual_time
async def test_a_position_from_another_mongodb_cluster_is_not_replaced():
    """A position that lies in MongoDB's future is an error, even with MONGO_ON_HISTORY_LOST=now.

    Such a position comes from another deployment, for example because MONGO_URI is wrong. The
    marker must stay unchanged, so that the collection can resume once the mistake is fixed.
    """
    world, lost = await _forgotten()
    world.source.now = ClusterTime(lost.position.token.cluster_time.seconds - 3600, 1)
    with pytest.raises(ForeignPositionError):
        await world.acquire(lost_history="now")
    assert world.stream.marker("users") == lost


@virtual_time
async def test_a_mongodb_outage_is_not_treated_as_lost_oplog_history():
    """Even with MONGO_ON_HISTORY_LOST=now, the error is raised and the marker stays unchanged."""
    world, lost = await _forgotten()
    world.source.open_faults = Script(SourceUnavailableError("away"))
    with pytest.raises(SourceUnavailableError):
        await world.acquire(lost_history="now")
    assert world.stream.marker("users") == lost
