"""Publishing relies on this behaviour of a stream, on nats-server and on the fake server."""

from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, marker_of, numbers_of
from tests.contract.fake_server import on_fake_server_too
from tests.fakes.tokens import high_water_mark
from tests.fakes.values import token

from mnc.errors import (
    DuplicateInBatchError,
    FenceLostError,
    NatsUnavailableError,
    PayloadTooLargeError,
    StreamFullError,
    StreamMissingError,
)
from mnc.model import ClusterTime, Epoch, ResumeToken, StreamSeq
from mnc.nats.writers import MAX_BATCH_EVENTS
from mnc.position.model import LaneProgress, Position

_TYPE_BITS = b"\x82\xc0\x1e"
_BROKER_MAX_PAYLOAD_BYTES = 1024 * 1024


pytestmark = on_fake_server_too


@pytest.fixture
async def harness(in_memory):
    """Provide a stream that the driver has set up."""
    await in_memory.port.ensure()
    return in_memory


async def test_repeating_the_stream_setup_keeps_the_stored_messages(harness):
    await harness.port.publish(batch_of(harness, 1, 2))
    before = await harness.stored()
    await harness.port.ensure()
    assert await harness.stored() == before


async def test_stream_setup_recreates_a_deleted_stream(harness):
    """The new stream is empty, so its first batch must expect no marker (fence 0)."""
    await harness.port.publish(batch_of(harness, 1))
    await harness.delete()
    with pytest.raises(StreamMissingError):
        await harness.port.read_position("users")
    with pytest.raises(NatsUnavailableError):
        await harness.port.publish(batch_of(harness, 2))
    await harness.port.ensure()
    assert await harness.port.publish(batch_of(harness, 1)) == 2
    assert await numbers_of(harness) == [1]


async def test_a_batch_is_stored_in_order_with_its_marker_last(harness):
    """Events keep their subjects, ids and payloads."""
    batch = batch_of(harness, 1, 2, 3)
    seq = await harness.port.publish(batch)
    *events, marker = await harness.stored()
    assert [(it.subject, it.message_id, it.payload) for it in events] == [
        (event.subject, event.message_id, event.payload) for event in batch.events
    ]
    assert (marker.subject, marker.message_id) == (marker_of(harness), None)
    assert [it.stream_seq for it in [*events, marker]] == [1, 2, 3, seq]


async def test_a_marker_records_the_time_of_the_collections_last_event(harness):
    """A marker keeps the last event's time even if its position has moved past that event.

    On startup, mnc looks for that event in the oplog, to detect that MongoDB is another cluster or
    was restored from a backup. An idle collection's resume token belongs to no event, so the time
    must be stored separately.
    """
    position = Position(token=high_water_mark(ClusterTime(9, 1)), last_event=ClusterTime(7, 2))
    seq = await harness.port.publish(
        mark_of(LaneProgress(position=position, stream_seq=StreamSeq(0)))
    )
    marker = await harness.port.read_position("users")
    assert marker.position.known_event == ClusterTime(7, 2)
    await harness.port.publish(batch_of(harness, 10, fence=seq))
    marker = await harness.port.read_position("users")
    assert marker.position.known_event == token(10).cluster_time


async def test_a_batch_without_events_stores_only_the_marker(harness):
    """A collection's initial position is stored this way, before its first event."""
    position = Position(token=ResumeToken(token(1).data, _TYPE_BITS), epoch=Epoch(7))
    first = mark_of(LaneProgress(position=position, stream_seq=StreamSeq(0)))
    seq = await harness.port.publish(first)
    assert [it.subject for it in await harness.stored()] == [marker_of(harness)]
    marker = await harness.port.read_position("users")
    assert marker.progress == LaneProgress(position=position, stream_seq=seq)
    assert marker.position.token.type_bits == _TYPE_BITS  # token equality ignores type bits
    with pytest.raises(FenceLostError):
        await harness.port.publish(first)
    assert await harness.port.publish(batch_of(harness, 2, fence=seq)) == seq + 2


async def test_a_batch_with_the_maximum_number_of_events_is_stored(harness):
    """The stream must accept an atomic batch of `MAX_BATCH_EVENTS` events plus the marker."""
    numbers = range(1, MAX_BATCH_EVENTS + 1)
    assert await harness.port.publish(batch_of(harness, *numbers)) == MAX_BATCH_EVENTS + 1
    assert await numbers_of(harness) == list(numbers)


@pytest.mark.parametrize("fence", [0, 1, 4, 99])
async def test_a_batch_with_a_stale_fence_stores_nothing(harness, fence):
    """A batch is accepted only if it expects the sequence number of the current marker."""
    await harness.port.publish(batch_of(harness, 1, 2))  # the marker has sequence 3
    with pytest.raises(FenceLostError):
        await harness.port.publish(batch_of(harness, 3, 4, fence=fence))
    assert await numbers_of(harness) == [1, 2]
    assert await harness.port.publish(batch_of(harness, 3, 4, fence=3)) == 6


async def test_exactly_one_of_several_concurrent_batches_with_the_same_fence_is_stored(harness):
    winners = []

    async def race(writer):
        numbers = range(writer * 10 + 1, writer * 10 + 6)
        try:
            await harness.port.publish(batch_of(harness, *numbers))
        except FenceLostError:
            return
        winners.append(writer)

    async with trio.open_nursery() as nursery:
        for writer in range(8):
            nursery.start_soon(race, writer)
    (winner,) = winners
    numbers = range(winner * 10 + 1, winner * 10 + 6)
    assert await numbers_of(harness) == list(numbers)


async def test_after_a_purge_only_a_batch_that_expects_no_marker_is_accepted(harness):
    """The purge removes the marker, so the old fence is rejected and fence 0 succeeds."""
    fence = await harness.port.publish(batch_of(harness, 1))
    await harness.purge()
    assert await harness.port.read_position("users") is None
    with pytest.raises(FenceLostError):
        await harness.port.publish(batch_of(harness, 2, fence=fence))
    assert await harness.port.publish(batch_of(harness, 2)) > fence


@pytest.mark.parametrize("numbers", [(2, 3, 4), (3, 2, 4), (3, 4, 2)])
async def test_a_batch_that_contains_one_duplicate_event_is_rejected_entirely(harness, numbers):
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    with pytest.raises(DuplicateInBatchError):
        await harness.port.publish(batch_of(harness, *numbers, fence=fence))
    assert await numbers_of(harness) == [1, 2]
    assert await harness.port.publish(batch_of(harness, 3, 4, fence=fence)) == 6


async def test_a_batch_that_exceeds_the_streams_message_limit_is_rejected_entirely(harness):
    """If `max_msgs` leaves room for only part of a batch, none of the batch's events is stored."""
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    await harness.limit(5)
    with pytest.raises(StreamFullError):
        await harness.port.publish(batch_of(harness, *range(3, 9), fence=fence))
    assert await numbers_of(harness) == [1, 2]


async def test_a_batch_that_contains_an_oversized_payload_is_rejected_entirely(harness):
    """Not even the events before the oversized one are stored."""
    batch = batch_of(harness, 1, 2)
    too_large = batch.events[1].replace(payload=b"." * (_BROKER_MAX_PAYLOAD_BYTES + 1))
    with pytest.raises(PayloadTooLargeError):
        await harness.port.publish(replace(batch, events=[batch.events[0], too_large]))
    assert await harness.stored() == []


@pytest.mark.parametrize("steps", range(6))
async def test_a_cancelled_publish_is_stored_whole_or_not_at_all(harness, steps):
    """After the cancellation, the writer can reread the marker and continue publishing."""
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.port.publish, batch_of(harness, 1, 2))
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            scope.cancel()
    fence = None
    while fence is None:  # the cancelled batch may be stored between the read and the publish
        marker = await harness.port.read_position("users")
        try:
            fence = await harness.port.publish(
                batch_of(harness, 3, fence=0 if marker is None else marker.stream_seq)
            )
        except FenceLostError:
            continue
    assert await numbers_of(harness) in (
        [3],
        [1, 2, 3],
    )


async def test_a_stream_stays_usable_after_its_setup_or_a_position_read_is_cancelled(harness):
    """Cancelling the creation of the stream, or the read of a marker, doesn't break a retry."""
    with trio.CancelScope() as scope:
        scope.cancel()
        await harness.port.wait_connected()
    with trio.CancelScope() as scope:
        scope.cancel()
        await harness.port.ensure()
    await harness.port.ensure()
    with trio.CancelScope() as scope:
        scope.cancel()
        await harness.port.read_position("users")
    assert scope.cancelled_caught
    assert await harness.port.read_position("users") is None
