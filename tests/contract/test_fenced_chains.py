"""A fenced chain is a batch sent as ordinary messages, each conditional on its predecessor.

Either all of its events are stored, or a prefix, which the position then reflects.
"""

import random
from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, numbers_of, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.support.jetstream import publish_message, read_messages
from tests.support.publishers import publisher_of
from tests.support.soak import NIGHTLY, SOAK
from trio_util import run_and_cancelling

from mnc.errors import FenceLostError, NatsError, PartialWriteError, StreamFullError

pytestmark = on_fake_server_too

_EVENTS = 400
_WEEK_NS = 7 * 86_400 * 10**9


@pytest.fixture
async def jetstream(jetstream):
    await jetstream.port.ensure()
    return jetstream


async def _batched(harness):
    """Return, for each stored message, whether it was part of an atomic batch."""
    messages = await trio.to_thread.run_sync(read_messages, harness.url, harness.name)
    return ["Nats-Batch-Id" in message.headers for message in messages]


async def test_only_batches_over_a_megabyte_are_sent_as_atomic_batches(jetstream):
    """Atomic batches are slow on a single NATS server, so smaller batches use ordinary messages.

    Each of these messages is stored only if the previous one was, and the marker comes last.
    """
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, *range(1, 1000)))
    assert fence == 1000
    assert not any(await _batched(jetstream))
    few = batch_of(jetstream, 1000, 1001, 1002, fence=fence)
    assert await port.publish(replace(few, events=_padded(few.events, to_bytes=400_000))) == 1004
    assert all((await _batched(jetstream))[1000:])
    assert (await port.read_position("users")).progress == reached_at(1002, 1004)


async def test_a_publisher_avoids_atomic_batches_by_sending_large_events_a_few_at_a_time(jetstream):
    """Five events of 400 kB are split into batches small enough to send as ordinary messages.

    Batches over a megabyte are sent atomically, which is slower on a single NATS server.
    """
    publisher = publisher_of(jetstream.port)
    await publisher.publish(_padded(batch_of(jetstream, 1, 2, 3, 4, 5).events, to_bytes=400_000))
    assert not any(await _batched(jetstream))
    assert await numbers_of(jetstream) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("limits", "is_atomic"),
    [
        ({"max_age": _WEEK_NS}, False),
        ({"max_age": _WEEK_NS, "max_bytes": 64_050_000}, True),
        ({"max_age": _WEEK_NS, "max_msgs": 64_050}, True),
        ({"max_bytes": 64_050_000}, False),
    ],
    ids=str,
)
async def test_a_stream_with_a_maximum_age_gets_chains_until_it_is_nearly_full(
    jetstream, limits, is_atomic
):
    """The events of a chain that breaks in a full stream could expire before a marker fits.

    The first batch takes the stream to within 64 MB, or 64,000 messages, of its limit.
    """
    port = jetstream.port
    await jetstream.amend(limits)
    await port.ensure()
    await port.estimator.read(max_age_s=0)
    first = batch_of(jetstream, *range(1, 100))
    fence = await port.publish(replace(first, events=_padded(first.events, to_bytes=1000)))
    await port.publish(batch_of(jetstream, 100, 101, fence=fence))
    batched = await _batched(jetstream)
    assert (any(batched[:99]), batched[-3:]) == (False, [is_atomic] * 3)


def _padded(events, *, to_bytes):
    return [event.replace(payload=event.payload.ljust(to_bytes)) for event in events]


async def test_a_chain_of_messages_is_stored_up_to_the_first_rejected_event(jetstream):
    """If the stream fills up in the middle of a chain, the position is the last stored event.

    A chain is a batch sent as ordinary messages, each of which JetStream stores only directly after
    the previous one. The first attempt reports only a partial write. The retry must report that the
    stream is full, so that the operator learns the cause.
    """
    port = jetstream.port
    await jetstream.limit(2)
    with pytest.raises(PartialWriteError):
        await port.publish(batch_of(jetstream, 1, 2, 3, 4))
    assert await numbers_of(jetstream) == [1, 2]
    assert (await port.read_position("users")).progress == reached_at(2, 0)
    with pytest.raises(StreamFullError):
        await port.publish(batch_of(jetstream, 3, 4))


async def test_a_rejected_event_leaves_no_gap_in_a_chain_of_messages(jetstream):
    """If JetStream rejects the second of three events, the third isn't stored either.

    A chain is a batch sent as ordinary messages, each of which JetStream stores only directly after
    the previous one.
    """
    port = jetstream.port
    await jetstream.amend({"max_msgs_per_subject": 1, "discard_new_per_subject": True})
    batch = batch_of(jetstream, 1, 2, 3)
    first, second, third = batch.events
    with pytest.raises(PartialWriteError):
        await port.publish(
            replace(batch, events=(first, second.replace(subject=first.subject), third))
        )
    assert await numbers_of(jetstream) == [1]


async def test_a_chain_of_messages_with_a_stale_fence_stores_nothing(jetstream):
    """Rewriting the marker invalidates the fence, even if the position stays the same.

    A chain is a batch sent as ordinary messages, each of which JetStream stores only directly after
    the previous one. Its first message carries the fence.
    """
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, 1))
    await port.publish(mark_of(reached_at(1, fence)))
    with pytest.raises(FenceLostError):
        await port.publish(batch_of(jetstream, 2, 3, fence=fence))
    assert await numbers_of(jetstream) == [1]


async def test_a_delayed_message_of_a_chain_is_rejected_once_a_marker_was_written(jetstream):
    """An event that is delayed in the network can't be stored after a newer marker.

    A chain is a non-atomic batch in which each message names its predecessor's id. JetStream
    rejects the message if the stream ends with anything else, such as that marker.
    """
    port = jetstream.port
    before, late = batch_of(jetstream, 1, 2).events
    await port.publish(batch_of(jetstream, 1))

    headers = {"Nats-Expected-Last-Msg-Id": before.message_id, "Nats-Msg-Id": late.message_id}
    with pytest.raises(AssertionError, match="wrong last msg ID"):
        await trio.to_thread.run_sync(
            publish_message, jetstream.url, late.subject, late.payload, headers
        )
    assert await numbers_of(jetstream) == [1]


async def test_publishing_continues_if_atomic_batches_are_disabled_on_the_stream(jetstream):
    """Without `allow_atomic`, publishing becomes slower but doesn't stop."""
    await jetstream.amend({"allow_atomic": False})
    events = _padded(batch_of(jetstream, *range(1, 200)).events, to_bytes=20_000)
    await _publish_all(jetstream.port, events, random.Random(1), 99)
    assert await numbers_of(jetstream) == list(range(1, 200))


@pytest.mark.parametrize(
    ("seed", "at_once"),
    [(0, 8), pytest.param(1, 8, marks=SOAK), pytest.param(2, 200, marks=NIGHTLY)],
)
async def test_racing_publishers_store_each_event_exactly_once(jetstream, connect, seed, at_once):
    """Two publishers send the same events, while a third interleaves another collection's.

    The duplicate window is only 100 ms, so the result can't rely on JetStream's deduplication.
    """
    rng = random.Random(seed)
    await jetstream.amend({"duplicate_window": 100 * 10**6})
    ports = [await connect(jetstream.url, jetstream.name) for _ in range(3)]
    for port in ports:
        await port.ensure()
    events = batch_of(jetstream, *range(1, _EVENTS + 1)).events

    async def disturb():
        while True:
            reached = await ports[2].read_position("movies")
            number, fence = (0, 0) if reached is None else numbered(reached)
            with suppress(NatsError):
                for following in range(number + 1, number + 100):
                    batch = batch_of(jetstream, following, collection="movies", fence=fence)
                    fence = await ports[2].publish(batch)

    async with run_and_cancelling(disturb), trio.open_nursery() as racing:
        for port in ports[:2]:
            racing.start_soon(_publish_all, port, events, rng, at_once)
    stored = [it.subject for it in await jetstream.stored() if ".users.insert." in it.subject]
    assert stored == [event.subject for event in events]


async def _publish_all(port, events, rng, at_once):
    """Publish the remaining events in random batches, restarting as a lane does after errors."""
    while True:
        reached = await port.read_position("users")
        publisher = publisher_of(port, reached=reached and reached.progress, rng=rng)
        try:
            while rest := [it for it in events if it.token > publisher.reached.position.token]:
                await publisher.publish(rest[: rng.randint(1, at_once)])
        except NatsError:
            await trio.sleep(rng.uniform(0, 0.05))
        else:
            return
