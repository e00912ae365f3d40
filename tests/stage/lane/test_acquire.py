"""A lane: where it begins, and its way from the route to the checkpoint."""

import pytest
import trio
from tests.fakes.checkpoint_collection import Unacknowledged
from tests.fakes.faults import Script
from tests.fakes.stream import LOST_ACK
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
async def test_a_first_watch_is_durable_before_anything_is_read():
    """A collection that was never watched gets its position stored, and keeps it.

    So a crash before the first event doesn't skip what is committed meanwhile.
    """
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
async def test_a_new_stream_begins_where_the_collection_stood_in_another():
    """So a stream's name can be changed without a gap; beyond the oplog it begins now."""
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
async def test_a_marker_from_before_a_drop_still_counts_after_a_restart():
    """Discovery has made a new checkpoint, whose later beginning would skip a change."""
    world = await make_world()
    begun = await world.acquire()
    world.checkpoints.drop()
    world.source.write("users")
    found = Position(token=await world.source.current_token())
    await world.store.create(NAMESPACE, LaneProgress(position=found, stream_seq=NO_MESSAGE))
    for _ in range(2):
        assert (await world.acquire()).position == begun.position


@virtual_time
async def test_a_marker_names_the_checkpoint_collection_that_knows_its_pause():
    """Others don't, so with the previous database in MONGO_URI, the collection stays paused."""
    world = await make_world()
    begun = await world.acquire()
    world.checkpoints.drop()
    await world.store.create(NAMESPACE, begun.progress)
    world.checkpoints.ask("users", pause="pause")
    assert await world.acquire() == StayPaused()
    assert world.stream.marker("users").checkpoints_id == await world.store.identity()


@virtual_time
async def test_a_first_watch_that_another_began_is_shared():
    """Of instances that begin at once, all begin at the earliest one's position."""
    world = await make_world()
    results = []

    async def acquire_into():
        try:
            results.append(await world.acquire())
        except FenceLostError:  # another one put the first marker there: the lane starts again
            results.append(await world.acquire())

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(acquire_into)
            await trio.sleep(0.001)
            world.source.write("users")
    assert len(set(results)) == 1


@virtual_time
async def test_a_document_is_corrected_if_the_stream_has_forgotten_messages():
    """Otherwise it would count as soon as another marker got the number that it names."""
    world = await make_world()
    await world.store.create(NAMESPACE, checkpoint(0, stream_seq=0))
    seq = await world.publish(1, 2, 3, fence=0)
    await world.store.save(NAMESPACE, checkpoint(9, stream_seq=seq + 2))
    assert (await world.acquire()).progress == checkpoint(3, stream_seq=seq)
    assert await world.publish(4, fence=seq) == seq + 2
    assert (await world.acquire()).progress == checkpoint(4, stream_seq=seq + 2)


@virtual_time
async def test_a_bucket_is_filled_again_if_the_stream_has_forgotten_messages():
    """Its contents may be newer than the stream, which then uses its numbers again."""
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
async def test_a_lane_resumes_at_the_document_when_the_stream_is_new():
    """Without a marker the document says the position, and the stream gets a marker of it."""
    world = await make_world()
    await world.store.save(NAMESPACE, checkpoint(9, stream_seq=70))
    acquired = await world.acquire()
    assert acquired == world.stream.marker("users")
    assert acquired.position == checkpoint(9, stream_seq=70).position


@virtual_time
async def test_a_lost_document_leaves_the_first_position_in_the_stream():
    """Whoever drops the database takes the checkpoints along, and nothing is skipped."""
    world = await make_world()
    first = await world.acquire()
    world.checkpoints.drop()
    world.source.write("users")
    assert (await world.acquire()).position == first.position


@virtual_time
async def test_a_deleted_document_lets_a_collection_begin_anew():
    """A person deletes a single one, so that the changes up to now are forgotten."""
    world = await make_world()
    await _save_in_other_stream(world, Position(token=await world.source.current_token()))
    await world.acquire()
    world.checkpoints.remove("cs", "users")
    forgotten = world.source.write("users")
    begun = await world.acquire()
    assert begun.position.token > forgotten
    assert world.stream.marker("users") == begun


@virtual_time
async def test_a_new_owner_gets_between_the_batches_of_an_earlier_one():
    """An earlier owner that goes on fast is fenced out at once; only one that never rests wins."""
    world = await make_world()
    seq = await world.publish(1, 2, fence=0)
    moved = FenceLostError("wrong last sequence")
    world.stream.mark_faults = Script(*[moved] * 10)
    acquired = await world.acquire(epoch=3)
    assert acquired.position.epoch == 3
    assert acquired.stream_seq > seq
    world.stream.mark_faults = Script(*[moved] * 100)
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
async def test_a_lane_that_cannot_know_its_position_does_not_begin(failure):
    """Whichever reading fails, nothing is guessed and nothing written."""
    world = await make_world()
    match failure:
        case CheckpointUnavailableError():
            world.checkpoints.read_faults = Script(failure)
        case SourceUnavailableError():
            world.source.open_faults = Script(failure)
        case NatsUnavailableError() | StreamMissingError():
            world.stream.read_faults = Script(failure)
        case _:
            raise AssertionError
    with pytest.raises(type(failure)):
        await world.acquire()
    assert world.checkpoints.history() == []


@pytest.mark.parametrize("fault", [_AWAY, Unacknowledged(_AWAY)], ids=["not done", "done"])
@virtual_time
async def test_a_first_position_that_is_not_durable_is_not_used(fault):
    """A first checkpoint whose write fails is an error; the next try agrees with what is stored."""
    world = await make_world(write_faults=(fault,))
    with pytest.raises(CheckpointUnavailableError):
        await world.acquire()
    stored = world.checkpoints.saved().get(NAMESPACE)
    world.source.write("users")
    assert stored is None or (await world.acquire()).position == stored.position


async def _forgotten(*, epoch=0):
    """Return a world whose oplog no longer reaches back to the collection's position."""
    world = await make_world()
    reached = await world.acquire(epoch=epoch)
    world.source.write("users")
    world.source.forget()
    return world, reached


@virtual_time
async def test_a_lost_position_is_kept_unless_it_may_be_given_up():
    """Without permission nothing is skipped: the change stream says what is wrong."""
    world, reached = await _forgotten()
    assert await world.acquire() == reached
    assert world.observer.renewals == []


@virtual_time
async def test_only_the_collection_of_an_unreadable_event_gives_up_its_position():
    """Its reader had others, too. All events before that one are read first."""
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
async def test_a_lost_position_is_replaced_behind_its_fence(epoch):
    """The new position stands in the stream and in MongoDB, and is told; it can be read from."""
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
async def test_an_earlier_cancellation_does_not_end_the_snapshot_after_lost_history():
    """Copies need it, because changes are missing."""
    world, _ = await _forgotten()
    world.checkpoints.ask("users", cancel=1)
    assert (await world.acquire(lost_history="snapshot")).position.backfill is not None


@virtual_time
async def test_what_is_given_up_is_told_whatever_becomes_of_it():
    """An acquisition that never hears of its success isn't silent: the next one has no reason."""
    world, lost = await _forgotten()
    world.stream.mark_faults = Script(LOST_ACK)
    with pytest.raises(OutcomeUnknownError):
        await world.acquire(lost_history="now")
    found = world.stream.marker("users")
    assert world.observer.renewals == [(lost.position, found.position)]
    assert (await world.acquire(lost_history="now")).position == found.position
    assert len(world.observer.renewals) == 1


@virtual_time
async def test_a_position_that_another_writer_moved_on_is_not_given_up():
    """What counts is where the collection stands now, not what the last lane met."""
    world, lost = await _forgotten()
    moved = Position(token=await world.source.current_token())
    world.source.write("users")
    await world.stream.publish(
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
async def test_a_position_of_another_cluster_is_not_given_up():
    """A position that lies in the future is an error whatever the settings say."""
    world, lost = await _forgotten()
    world.source.now = ClusterTime(lost.position.token.cluster_time.seconds - 3600, 1)
    with pytest.raises(ForeignPositionError):
        await world.acquire(lost_history="now")
    assert world.stream.marker("users") == lost


@virtual_time
async def test_an_outage_gives_up_no_position():
    """Only the oplog's own word counts: a source that is away says nothing of a position."""
    world, lost = await _forgotten()
    world.source.open_faults = Script(SourceUnavailableError("away"))
    with pytest.raises(SourceUnavailableError):
        await world.acquire(lost_history="now")
    assert world.stream.marker("users") == lost
