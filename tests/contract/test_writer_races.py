"""Another writer, or a loss of messages, gets between two steps of a writer on a real server."""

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
    """Store an event as a chain does that breaks before its marker."""
    (event,) = batch_of(harness, number).events
    await trio.to_thread.run_sync(publish_message, harness.url, event.subject, event.payload)


@pytest.mark.parametrize("stale", _SHARING)
async def test_a_shared_batch_is_fenced_in_each_of_its_parts(jetstream, nats_session, stale):
    """A former owner would otherwise store old events after those of its successor.

    The test calls the sender directly, because group commit orders the parts at random.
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


async def test_a_marker_does_not_hide_a_later_event_that_was_just_read(jetstream):
    """A lane's check may find the event while its publisher is about to renew the fence."""
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, 1))
    await _store_without_marker(jetstream, 2)
    assert numbered(await port.recheck_position("users")) == (2, fence)
    fence = await port.publish(mark_of(reached_at(1, fence)))
    assert numbered(await port.recheck_position("users")) == (2, fence)


async def test_a_marker_does_not_hide_an_event_with_a_reused_sequence_number(jetstream):
    """What the writer knew about the numbers is void once the stream has lost its messages."""
    port = jetstream.port
    await port.publish(batch_of(jetstream, *range(1, 10)))
    await jetstream.delete()
    await port.ensure()
    assert await port.read_position("users") is None
    fence = await port.publish(batch_of(jetstream, 10))
    await _store_without_marker(jetstream, 11)
    fence = await port.publish(mark_of(reached_at(10, fence)))
    assert numbered(await port.recheck_position("users")) == (11, fence)


async def test_a_sequential_writer_that_stalls_before_its_lookup_stores_no_duplicate(
    jetstream, nats_session
):
    """The lookup finds the new owner's copy of the event, which would satisfy the expectation."""

    class StallingLookup(MessageLookup):
        async def last_seqs(self, subjects):
            # This copy has no message id, as if the duplicate window had passed.
            await _store_without_marker(jetstream, 1)
            return await super().last_seqs(subjects)

    api = StreamApi(nats_session, stream=jetstream.name)
    with pytest.raises(FenceLostError):
        await sequential_writer(StallingLookup(api)).publish(batch_of(jetstream, 1))
    assert len(await jetstream.stored()) == 1
