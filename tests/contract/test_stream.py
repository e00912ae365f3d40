"""Publishing relies on this behaviour of a stream, the fake and the real one."""

from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, marker_of, numbers_of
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


@pytest.fixture
async def harness(harness):
    """Give both streams in turn. They are made."""
    await harness.port.ensure()
    return harness


async def test_ensure_keeps_what_is_there(harness):
    await harness.port.publish(batch_of(harness, 1, 2))
    before = await harness.stored()
    await harness.port.ensure()
    assert await harness.stored() == before


async def test_a_deleted_stream_is_created_again(harness):
    """It is empty, and its first batch has the fence 0."""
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


async def test_the_marker_keeps_the_last_event(harness):
    """If the marker's token has no event, it also has the time of the last event."""
    position = Position(token=high_water_mark(ClusterTime(9, 1)), last_event=ClusterTime(7, 2))
    seq = await harness.port.publish(
        mark_of(LaneProgress(position=position, stream_seq=StreamSeq(0)))
    )
    marker = await harness.port.read_position("users")
    assert marker.position.known_event == ClusterTime(7, 2)
    await harness.port.publish(batch_of(harness, 10, fence=seq))
    marker = await harness.port.read_position("users")
    assert marker.position.known_event == token(10).cluster_time


async def test_a_batch_without_events_puts_the_marker_there(harness):
    """The first position is stored before any event."""
    position = Position(token=ResumeToken(token(1).data, _TYPE_BITS), epoch=Epoch(7))
    first = mark_of(LaneProgress(position=position, stream_seq=StreamSeq(0)))
    seq = await harness.port.publish(first)
    assert [it.subject for it in await harness.stored()] == [marker_of(harness)]
    marker = await harness.port.read_position("users")
    assert marker.progress == LaneProgress(position=position, stream_seq=seq)
    assert marker.position.token.type_bits == _TYPE_BITS  # which comparing tokens ignores
    with pytest.raises(FenceLostError):
        await harness.port.publish(first)
    assert await harness.port.publish(batch_of(harness, 2, fence=seq)) == seq + 2


async def test_a_batch_of_the_largest_size_is_stored(harness):
    """The publisher sends no more events at once."""
    numbers = range(1, MAX_BATCH_EVENTS + 1)
    assert await harness.port.publish(batch_of(harness, *numbers)) == MAX_BATCH_EVENTS + 1
    assert await numbers_of(harness) == list(numbers)


@pytest.mark.parametrize("fence", [0, 1, 4, 99])
async def test_a_stale_fence_stores_nothing(harness, fence):
    """Only the marker's sequence number is accepted."""
    await harness.port.publish(batch_of(harness, 1, 2))  # the marker has sequence 3
    with pytest.raises(FenceLostError):
        await harness.port.publish(batch_of(harness, 3, 4, fence=fence))
    assert await numbers_of(harness) == [1, 2]
    assert await harness.port.publish(batch_of(harness, 3, 4, fence=3)) == 6


async def test_of_racing_writers_one_wins(harness):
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


async def test_a_purged_stream_wants_fence_zero(harness):
    """Its markers are gone."""
    fence = await harness.port.publish(batch_of(harness, 1))
    await harness.purge()
    assert await harness.port.read_position("users") is None
    with pytest.raises(FenceLostError):
        await harness.port.publish(batch_of(harness, 2, fence=fence))
    assert await harness.port.publish(batch_of(harness, 2)) > fence


@pytest.mark.parametrize("numbers", [(2, 3, 4), (3, 2, 4), (3, 4, 2)])
async def test_one_duplicate_keeps_the_whole_batch_out(harness, numbers):
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    with pytest.raises(DuplicateInBatchError):
        await harness.port.publish(batch_of(harness, *numbers, fence=fence))
    assert await numbers_of(harness) == [1, 2]
    assert await harness.port.publish(batch_of(harness, 3, 4, fence=fence)) == 6


async def test_a_full_stream_stores_nothing(harness):
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    await harness.limit(5)
    with pytest.raises(StreamFullError):
        await harness.port.publish(batch_of(harness, *range(3, 9), fence=fence))
    assert await numbers_of(harness) == [1, 2]


async def test_a_payload_over_the_limit_stores_nothing(harness):
    """Its whole batch is refused before anything is sent."""
    batch = batch_of(harness, 1, 2)
    too_large = batch.events[1]._replace(payload=b"." * (_BROKER_MAX_PAYLOAD_BYTES + 1))
    with pytest.raises(PayloadTooLargeError):
        await harness.port.publish(replace(batch, events=[batch.events[0], too_large]))
    assert await harness.stored() == []


@pytest.mark.parametrize("steps", range(6))
async def test_a_cancelled_publish_is_stored_whole_or_not_at_all(harness, steps):
    """The port stays usable, and the marker says what became of the batch."""
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.port.publish, batch_of(harness, 1, 2))
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            scope.cancel()
    fence = None
    while fence is None:  # it may land between the look and the next batch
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


async def test_reading_and_making_can_be_cancelled(harness):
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
