"""Consumers may remove all messages from a stream, even position markers."""

import pytest
from tests.contract.batches import batch_of, marker_of
from tests.fakes.values import token

from mnc.errors import DuplicateInBatchError, FenceLostError
from mnc.nats.writers.work_queue import WorkQueueState


async def _numbers_of(queue):
    """Return the numbers of the stored events, without a consumer."""
    info = await queue.ask("STREAM.INFO", {"subjects_filter": f"{queue.name}.>"})
    subjects = info["state"].get("subjects", {})
    assert set(subjects.values()) <= {1}
    return sorted(int(subject.rpartition(".")[2]) for subject in subjects)


@pytest.fixture
async def queue(jetstream):
    """Return a work queue. `purge` removes messages like a worker."""
    await jetstream.ask(
        "STREAM.CREATE",
        {"name": jetstream.name, "subjects": [f"{jetstream.name}.>"], "retention": "workqueue"},
    )
    await jetstream.port.ensure()
    return jetstream


async def test_publishing_continues_after_a_consumer_has_removed_the_marker(queue):
    """In a stream with work-queue retention, consuming a marker deletes it.

    mnc then continues from the position that it has in memory.
    """
    fence = await queue.port.publish(batch_of(queue, 1, 2))
    await queue.purge()
    found = await queue.port.recheck_position("users")
    assert (found.position.token, found.stream_seq) == (token(2), fence)
    fence = await queue.port.publish(batch_of(queue, 3, fence=fence))
    await queue.port.publish(batch_of(queue, 4, fence=fence))  # a worker that is slower this time
    assert await _numbers_of(queue) == [3, 4]


async def test_events_that_were_already_consumed_are_not_stored_again(queue):
    """In a work-queue stream, consumers delete events and markers, so a restart finds no position.

    mnc resends events from its lagging checkpoint, and JetStream deduplicates them by message id.
    """
    await queue.port.publish(batch_of(queue, *range(1, 8)))
    await queue.purge()
    assert await queue.port.read_position("users") is None
    await queue.port.publish(batch_of(queue, *range(2, 12)))
    assert await _numbers_of(queue) == [8, 9, 10, 11]
    found = await queue.port.read_position("users")
    assert found.position.token == token(11)


async def test_after_a_lost_acknowledgement_the_position_is_recovered_from_unconsumed_events(
    queue, connect
):
    """A batch is stored in a work-queue stream, but JetStream's acknowledgement is lost.

    A consumer has already removed the batch's marker, so mnc learns from the remaining events that
    the batch was stored.
    """
    fence = await queue.port.publish(batch_of(queue, 1))
    same = await connect(queue.url, queue.name)  # simulates a batch whose ack was lost
    await same.ensure()
    await same.publish(batch_of(queue, 2, 3, fence=fence))
    await queue.ask("STREAM.PURGE", {"filter": marker_of(queue)})
    found = await queue.port.recheck_position("users")
    assert (found.position.token, found.stream_seq) == (token(3), fence)


async def test_another_writers_marker_fences_out_a_stale_writer_in_a_work_queue(queue, connect):
    """As long as no consumer has removed the marker, fencing works as in any other stream."""
    fence = await queue.port.publish(batch_of(queue, 1))
    other = await connect(queue.url, queue.name)
    await other.ensure()
    await other.publish(batch_of(queue, 2, fence=fence, epoch=1))
    with pytest.raises((FenceLostError, DuplicateInBatchError)):
        await queue.port.publish(batch_of(queue, 3, fence=fence))
    assert await _numbers_of(queue) == [1, 2]


async def test_a_writer_does_not_retry_after_seeing_another_writers_marker(
    queue, connect, monkeypatch
):
    """A former owner gives up once it sees its successor's marker in a work-queue stream.

    Consumers delete markers from such a stream, so mnc normally retries if its marker is missing.
    Here a retry would wrongly succeed as soon as the successor's marker was consumed.
    """
    fence = await queue.port.publish(batch_of(queue, 1))
    other = await connect(queue.url, queue.name)
    await other.ensure()
    await other.publish(batch_of(queue, 9, fence=fence, epoch=1))
    marker_seq = WorkQueueState.marker_seq

    async def read_before_the_worker(*arguments):
        found = await marker_seq(*arguments)
        await queue.ask("STREAM.PURGE", {"filter": marker_of(queue)})
        return found

    monkeypatch.setattr(WorkQueueState, "marker_seq", read_before_the_worker)
    with pytest.raises(FenceLostError):
        await queue.port.publish(batch_of(queue, 2, fence=fence))
    assert await _numbers_of(queue) == [1, 9]
