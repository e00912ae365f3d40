"""Races on a real server: another writer or a data loss interferes between a writer's steps."""

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, numbers_of, reached_at
from tests.contract.senders import marked_sender, sequential_writer, with_state
from tests.support.jetstream import publish_message

from mnc.errors import FenceLostError
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.lookup import MessageLookup

pytestmark = pytest.mark.usefixtures("deadline")

_SHARING = ("first", "middle", "last")


@pytest.fixture
async def jetstream(jetstream):
    await jetstream.port.ensure()
    return jetstream


async def _store_without_marker(harness, number):
    """Store an event without its marker, as an interrupted chain does."""
    (event,) = batch_of(harness, number).events
    await trio.to_thread.run_sync(publish_message, harness.url, event.subject, event.payload)


@pytest.mark.parametrize("stale", _SHARING)
async def test_a_shared_batch_is_rejected_if_any_of_its_collections_has_a_stale_fence(
    jetstream, nats_session, stale
):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    Each collection's fence must be checked, wherever it is in the batch, or a former owner could
    store old events after its successor's. The test builds the batch itself to control that order.
    """
    former = marked_sender(StreamApi(nats_session, stream=jetstream.name), chains=False)
    seqs = await former.publish_shared(
        [with_state(former, batch_of(jetstream, 1, collection=it)) for it in _SHARING]
    )
    fences = dict(zip(_SHARING, seqs, strict=True))
    await jetstream.port.publish(batch_of(jetstream, 9, collection=stale, fence=fences[stale]))
    with pytest.raises(FenceLostError):
        await former.publish_shared(
            [
                with_state(former, batch_of(jetstream, 2, collection=it, fence=fences[it]))
                for it in _SHARING
            ]
        )
    assert await numbers_of(jetstream) == [1, 1, 1, 9]


async def test_rewriting_the_marker_at_an_old_position_does_not_hide_a_newer_event(jetstream):
    """A collection resumes after its last stored event, even if an outdated marker follows it.

    An interrupted batch has stored event 2 without its marker, so the marker still names event 1.
    To fence out the rest of that batch, mnc writes this marker again, which puts it after event 2.
    If mnc then trusted the marker alone, it would publish event 2 twice.
    """
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, 1))
    await _store_without_marker(jetstream, 2)
    assert numbered(await port.recheck_position("users")) == (2, fence)
    fence = await port.publish(mark_of(reached_at(1, fence)))
    assert numbered(await port.recheck_position("users")) == (2, fence)


async def test_an_event_beyond_the_markers_position_is_found_after_the_stream_was_recreated(
    jetstream,
):
    """A non-atomic batch that is interrupted can leave an event after the last marker.

    mnc remembers up to which sequence number it has already looked for such events. A recreated
    stream starts again at 1, so mnc must discard that number, or it would miss the event.
    """
    port = jetstream.port
    await port.publish(batch_of(jetstream, *range(1, 10)))
    await jetstream.delete()
    await port.ensure()
    assert await port.read_position("users") is None
    fence = await port.publish(batch_of(jetstream, 10))
    await _store_without_marker(jetstream, 11)
    fence = await port.publish(mark_of(reached_at(10, fence)))
    assert numbered(await port.recheck_position("users")) == (11, fence)


async def test_a_writer_that_stalls_before_reading_a_subjects_sequence_stores_no_duplicate(
    jetstream, nats_session
):
    """A former owner stores no duplicate if a new owner publishes the same event while it stalls.

    In a NATS cluster without atomic batches, mnc reads the last sequence number of an event's
    subject, and publishes on the condition that it is unchanged. Here the new owner's copy is
    stored just before that read, so the condition would hold. mnc must therefore check its fence
    after the read.
    """

    class StallingLookup(MessageLookup):
        async def last_seqs(self, subjects):
            # This copy has no message id, as if the duplicate window had passed.
            await _store_without_marker(jetstream, 1)
            return await super().last_seqs(subjects)

    api = StreamApi(nats_session, stream=jetstream.name)
    with pytest.raises(FenceLostError):
        await sequential_writer(StallingLookup(api)).publish(batch_of(jetstream, 1))
    assert len(await jetstream.stored()) == 1
