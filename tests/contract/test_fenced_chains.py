"""Fenced chains: all events are stored, or a prefix that the position shows."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, numbers_of, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.support.jetstream import publish_message, read_messages
from tests.support.publishers import publisher_of
from tests.support.soak import SOAK
from trio_util import run_and_cancelling

from mnc.errors import FenceLostError, NatsError, PartialWriteError, StreamFullError

pytestmark = on_fake_server_too

_EVENTS = 400


@pytest.fixture
async def jetstream(jetstream):
    await jetstream.port.ensure()
    return jetstream


async def _batched(harness):
    """Say of each message whether it came in an atomic batch."""
    messages = await trio.to_thread.run_sync(read_messages, harness.url, harness.name)
    return ["Nats-Batch-Id" in message.headers for message in messages]


async def test_events_need_no_atomic_batch(jetstream):
    """Up to a megabyte is sent as a chain that ends with the marker; more in an atomic batch."""
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, *range(1, 1000)))
    assert fence == 1000
    assert not any(await _batched(jetstream))
    few = batch_of(jetstream, 1000, 1001, 1002, fence=fence)
    assert await port.publish(replace(few, events=_padded(few.events, to_bytes=400_000))) == 1004
    assert all((await _batched(jetstream))[1000:])
    assert (await port.read_position("users")).progress == reached_at(1002, 1004)


async def test_larger_events_need_no_atomic_batches_either(jetstream):
    """A publisher sends as many at once as fit into a chain."""
    publisher = publisher_of(jetstream.port)
    await publisher.publish(_padded(batch_of(jetstream, 1, 2, 3, 4, 5).events, to_bytes=400_000))
    assert not any(await _batched(jetstream))
    assert await numbers_of(jetstream) == [1, 2, 3, 4, 5]


def _padded(events, *, to_bytes):
    return [event._replace(payload=event.payload.ljust(to_bytes)) for event in events]


async def test_a_chain_breaks_where_an_event_is_refused(jetstream):
    """The events before it are stored. The next batch is atomic, and its error names the cause."""
    port = jetstream.port
    await jetstream.limit(2)
    with pytest.raises(PartialWriteError):
        await port.publish(batch_of(jetstream, 1, 2, 3, 4))
    assert await numbers_of(jetstream) == [1, 2]
    assert (await port.read_position("users")).progress == reached_at(2, 0)
    with pytest.raises(StreamFullError):
        await port.publish(batch_of(jetstream, 3, 4))


async def test_nothing_of_a_chain_is_stored_after_a_gap(jetstream):
    """If an event in the middle is refused, those after it are refused, too."""
    port = jetstream.port
    await jetstream.amend({"max_msgs_per_subject": 1, "discard_new_per_subject": True})
    batch = batch_of(jetstream, 1, 2, 3)
    first, second, third = batch.events
    with pytest.raises(PartialWriteError):
        await port.publish(
            replace(batch, events=(first, second._replace(subject=first.subject), third))
        )
    assert await numbers_of(jetstream) == [1]


async def test_a_chain_with_a_stale_fence_stores_nothing(jetstream):
    """It is enough that the marker was replaced by an equal one."""
    port = jetstream.port
    fence = await port.publish(batch_of(jetstream, 1))
    await port.publish(mark_of(reached_at(1, fence)))
    with pytest.raises(FenceLostError):
        await port.publish(batch_of(jetstream, 2, 3, fence=fence))
    assert await numbers_of(jetstream) == [1]


async def test_the_rest_of_a_late_chain_is_refused(jetstream):
    """It has no fence, but names its predecessor, and a marker came after that."""
    port = jetstream.port
    before, late = batch_of(jetstream, 1, 2).events
    await port.publish(batch_of(jetstream, 1))

    headers = {"Nats-Expected-Last-Msg-Id": before.message_id, "Nats-Msg-Id": late.message_id}
    with pytest.raises(AssertionError, match="wrong last msg ID"):
        await trio.to_thread.run_sync(
            publish_message, jetstream.url, late.subject, late.payload, headers
        )
    assert await numbers_of(jetstream) == [1]


async def test_chains_continue_if_atomic_batches_are_disabled(jetstream):
    """Without `allow_atomic`, publishing becomes slower but doesn't stop."""
    await jetstream.amend({"allow_atomic": False})
    events = _padded(batch_of(jetstream, *range(1, 200)).events, to_bytes=20_000)
    await _publish_all(jetstream.port, events, random.Random(1), 99)
    assert await numbers_of(jetstream) == list(range(1, 200))


@pytest.mark.parametrize(
    ("seed", "at_once"), [(0, 8), *(pytest.param(*it, marks=SOAK) for it in ((1, 8), (2, 200)))]
)
async def test_racing_publishers_leave_each_event_once(jetstream, connect, seed, at_once):
    """Two store the same, and a third one breaks their chains. Message ids are soon forgotten."""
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
    """Publish what isn't stored yet, some at once, as one lane after the other would."""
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
