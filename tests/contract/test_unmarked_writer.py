"""Publishing relies on this behaviour of streams without atomic batches."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, numbered, numbers_of, reached_at
from tests.contract.senders import sequential_writer
from tests.support.jetstream import publish_message

from mnc.encode.dead_letter import dead_letter
from mnc.encode.subject import StreamSubjects, dead_letter_subject
from mnc.errors import (
    DuplicateInBatchError,
    FenceLostError,
    NatsError,
    NatsRefusedError,
    StreamFullError,
)
from mnc.nats.config.stream_config import BATCH_FLAGS
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.setup.publishing_mode import PublishingMode

_TYPE_BITS = b"\x82\xc0\x1e"


async def test_a_server_without_atomic_batches_gets_the_chained_publishing_mode(old):
    """On an old nats-server, mnc publishes ordinary messages without markers ("chained" mode).

    The stream that mnc creates already includes the subject for markers, but none of the options
    that the old server lacks.
    """
    await old.port.ensure()
    assert old.port.mode is PublishingMode.CHAINED
    config = (await old.ask("STREAM.INFO"))["config"]
    assert config["subjects"] == list(StreamSubjects(old.name).stored)
    assert not any(config.get(flag) for flag in BATCH_FLAGS)


async def test_setup_changes_only_the_subjects_and_metadata_of_a_stream_on_an_old_server(old):
    """The operator's settings are kept, and a second setup changes nothing."""
    chosen = {"subjects": [f"{old.name}.>"], "max_age": 10**15, "metadata": {"team": "orders"}}
    await old.ask("STREAM.CREATE", {"name": old.name, **chosen})
    before = (await old.ask("STREAM.INFO"))["config"]
    await old.port.ensure()
    after = (await old.ask("STREAM.INFO"))["config"]
    assert {name for name in after if after[name] != before[name]} == {"subjects", "metadata"}
    assert after["metadata"]["team"] == "orders"
    await old.port.ensure()
    assert (await old.ask("STREAM.INFO"))["config"] == after
    assert await old.port.publish(batch_of(old, 1, 2)) == 2


async def test_a_dead_letter_advances_the_position_like_any_other_event(old):
    """If a collection's last message is a dead letter, publishing resumes after it."""
    await old.port.ensure()
    await old.port.publish(batch_of(old, 1))
    poison = batch_of(old, 2, fence=1)
    poisoned = dead_letter(
        poison.events[0], NatsRefusedError("poison"), subject=dead_letter_subject(old.name, "users")
    )
    assert await old.port.publish(replace(poison, events=(poisoned,))) == 2
    assert (await old.port.read_position("users")).progress == reached_at(2, 2)
    assert await old.port.publish(batch_of(old, 3, fence=2)) == 3


async def test_a_stream_that_lacks_the_event_subjects_and_cannot_be_updated_is_rejected(
    unchangeable,
):
    """The error includes the `nats stream edit` command that adds the subjects."""
    await unchangeable.amend({"subjects": ["other.>"]})
    with pytest.raises(NatsRefusedError) as caught:
        await unchangeable.port.ensure()
    assert f"nats stream edit {unchangeable.name} --subjects 'other.>," in caught.value.remedy


async def test_a_stream_without_atomic_batches_is_rejected_if_fencing_is_required(unready, connect):
    """With NATS_REQUIRE_FENCING, the error explains how to enable atomic batches."""
    port = await connect(unready.port_url, unready.name, require_fencing=True)
    with pytest.raises(NatsRefusedError) as caught:
        await port.ensure()
    assert "nats-server 2.15.1" in caught.value.remedy or "--allow-batch" in caught.value.remedy
    assert port.mode is None


async def test_events_are_stored_in_order_without_a_marker(unbatched):
    """Without atomic batches, the last stored event provides both the position and the fence."""
    seq = await unbatched.port.publish(batch_of(unbatched, 1, 2, 3, type_bits=_TYPE_BITS))
    assert await numbers_of(unbatched) == [1, 2, 3]
    assert seq == len(await unbatched.stored()) == 3
    position = await unbatched.port.read_position("users")
    assert position.progress == reached_at(3, 3)
    assert position.position.token.type_bits == _TYPE_BITS  # token equality ignores type bits
    assert await unbatched.port.read_position("users") == position


async def test_a_batch_without_events_stores_nothing(unbatched):
    """A stream without atomic batches has no markers, so an empty batch has nothing to write."""
    batch = replace(batch_of(unbatched, 1), events=())
    assert await unbatched.port.publish(batch) == 0
    assert await unbatched.stored() == []
    assert await unbatched.port.read_position("users") is None


@pytest.mark.parametrize("fence", [0, 1, 3, 99])
async def test_a_batch_with_a_stale_fence_stores_nothing(unbatched, fence):
    """In a stream without markers, the fence is the sequence number of the last event."""
    assert await unbatched.port.publish(batch_of(unbatched, 1, 2)) == 2
    with pytest.raises(FenceLostError):
        await unbatched.port.publish(batch_of(unbatched, 3, fence=fence))
    assert await numbers_of(unbatched) == [1, 2]


async def test_a_writer_continues_after_events_that_another_writer_has_stored(unbatched, connect):
    """Two instances take turns publishing a collection to a stream without markers.

    Each either skips the events of its batch that are already stored, or first rereads the
    position, so every event is stored once.
    """
    other = await connect(unbatched.port_url, unbatched.name)
    await other.ensure()
    fence = await unbatched.port.publish(batch_of(unbatched, 1, 2))
    await other.publish(batch_of(unbatched, 3, fence=fence))
    assert await unbatched.port.publish(batch_of(unbatched, 3, 4, fence=fence)) == 4
    assert (await other.read_position("users")).progress == reached_at(4, 4)
    await other.publish(batch_of(unbatched, 5, fence=4))
    assert (await unbatched.port.read_position("users")).progress == reached_at(5, 5)
    assert await unbatched.port.publish(batch_of(unbatched, 6, 7, fence=5)) == 7
    assert await numbers_of(unbatched) == [1, 2, 3, 4, 5, 6, 7]


async def test_publishing_one_collection_does_not_invalidate_the_fence_of_another(
    unbatched, connect
):
    other = await connect(unbatched.port_url, unbatched.name)
    await other.ensure()
    users = await unbatched.port.publish(batch_of(unbatched, 1))
    movies = await unbatched.port.publish(batch_of(unbatched, 2, collection="movies"))
    await other.publish(batch_of(unbatched, 3, 4, collection="movies", fence=movies))
    await unbatched.port.publish(batch_of(unbatched, 5, 6, fence=users))
    assert await numbers_of(unbatched) == [1, 2, 3, 4, 5, 6]


async def test_racing_writers_store_events_in_order(unbatched, connect):
    """Each event is stored exactly once, even with a duplicate window of only 100 ms."""
    await unbatched.amend({"duplicate_window": 10**8})
    last = 400

    async def write(port, size):
        while True:
            position = await port.read_position("users")
            reached, fence = (0, 0) if position is None else numbered(position)
            if reached == last:
                return
            numbers = range(reached + 1, min(reached + size, last) + 1)
            with suppress(NatsError):
                await port.publish(batch_of(unbatched, *numbers, fence=fence))

    async with trio.open_nursery() as nursery:
        for size in (7, 20):
            port = await connect(unbatched.port_url, unbatched.name)
            await port.ensure()
            nursery.start_soon(write, port, size)
    assert await numbers_of(unbatched) == list(range(1, last + 1))


async def test_a_non_atomic_batch_is_stored_up_to_its_first_duplicate_event(unbatched):
    """Events after the duplicate are rejected, and the position is the last stored event."""
    fence = await unbatched.port.publish(batch_of(unbatched, 1, 2))
    with pytest.raises((DuplicateInBatchError, FenceLostError)):
        await unbatched.port.publish(batch_of(unbatched, 3, 2, 4, fence=fence))
    assert await numbers_of(unbatched) == [1, 2, 3]
    assert (await unbatched.port.read_position("users")).progress == reached_at(3, 3)
    assert await unbatched.port.publish(batch_of(unbatched, 4, fence=3)) == 4


async def test_a_stream_that_fills_up_during_a_batch_is_reported_as_full_on_the_retry(old):
    """The first attempt stores the events that fit, and fails without identifying the cause."""
    await old.port.ensure()
    await old.limit(3)
    with pytest.raises(FenceLostError):
        await old.port.publish(batch_of(old, 1, 2, 3, 4, 5))
    assert (await old.port.read_position("users")).progress == reached_at(3, 3)
    with pytest.raises(StreamFullError):
        await old.port.publish(batch_of(old, 4, 5, fence=3))
    await old.limit(-1)
    assert await old.port.publish(batch_of(old, 4, 5, fence=3)) == 5


@pytest.fixture
async def sequential(unready):
    """Provide the writer for NATS clusters on single servers, which apply the same checks."""
    await unready.port.ensure()
    api = StreamApi(unready.port._session, stream=unready.name, timeout_s=5)
    return sequential_writer(MessageLookup(api, is_exclusive=True))


async def test_the_sequential_writer_stores_events_in_order(unready, sequential):
    """In a NATS cluster without atomic batches, the sequential writer sends one event at a time.

    The order also holds for events of the same document, which share a subject.
    """
    first = batch_of(unready, 1, 2, 3)
    same_subject = [event.replace(subject=first.events[0].subject) for event in first.events]
    assert await sequential.publish(replace(first, events=same_subject)) == 3
    assert await sequential.publish(batch_of(unready, *range(4, 41), fence=3)) == 40
    sent = batch_of(unready, *range(1, 41)).events
    assert [it.message_id for it in await unready.stored()] == [it.message_id for it in sent]


async def test_the_sequential_writer_rejects_a_resent_event_after_the_duplicate_window(
    unready, sequential
):
    """In a NATS cluster without atomic batches, the sequential writer sends one event at a time.

    Its fence is the last event's sequence number, so a resent event is rejected even after
    JetStream's deduplication has expired.
    """
    await unready.amend({"duplicate_window": 10**8})
    await sequential.publish(batch_of(unready, 1, 2))
    await trio.sleep(0.3)
    with pytest.raises(FenceLostError):
        await sequential.publish(batch_of(unready, 2, fence=1))
    assert await numbers_of(unready) == [1, 2]


async def test_a_writer_that_stalls_after_checking_its_fence_stores_no_duplicate(
    unready, sequential, monkeypatch
):
    """In a NATS cluster without atomic batches, checking the fence and publishing are two steps.

    Between the steps, a new owner stores the same event and JetStream's duplicate window expires.
    The late copy must still be rejected.
    """
    await unready.amend({"duplicate_window": 10**8})
    store = StreamApi.store

    async def store_after_the_new_owner(api, *message):
        monkeypatch.undo()
        await sequential.publish(batch_of(unready, 1, 2))
        while await is_remembered(api):  # noqa: ASYNC110 - the server doesn't announce it
            await trio.sleep(0.1)
        return await store(api, *message)

    async def is_remembered(api):
        """Return whether the id is still deduplicated, using a probe that is never stored."""
        event = batch_of(unready, 1).events[0]
        headers = {"Nats-Msg-Id": event.message_id, "Nats-Expected-Last-Sequence": "99"}
        with suppress(FenceLostError):
            return await store(api, event.subject, b"", headers)
        return False

    monkeypatch.setattr(StreamApi, "store", store_after_the_new_owner)
    with pytest.raises(FenceLostError):
        await sequential.publish(batch_of(unready, 1))
    assert await numbers_of(unready) == [1, 2]


@pytest.mark.parametrize(
    "payload", [b"", b"hello", b"{}", b"[]", b'{"_id":1}', b'{"_id":{"_data":"8"}}']
)
async def test_messages_from_other_publishers_are_ignored_when_reading_the_position(old, payload):
    """An application's messages on the subjects of events neither move nor hide the position."""
    await old.port.ensure()
    await old.port.publish(batch_of(old, 1))
    for number in range(3):
        subject = f"{old.name}.users.welcomed.{number}"
        await trio.to_thread.run_sync(publish_message, old.port_url, subject, payload)
    assert (await old.port.read_position("users")).progress == reached_at(1, 1)
    assert await old.port.publish(batch_of(old, 2, fence=1)) == 5


async def test_a_damaged_last_event_raises_an_error_with_its_sequence_number(old):
    """The message id shows that mnc published the event, so ignoring it could duplicate it."""
    await old.port.ensure()
    (event,) = (batch := batch_of(old, 1)).events
    damaged = event.replace(payload=b"{}", message_id=event.token.data)
    await old.port.publish(replace(batch, events=[damaged]))
    with pytest.raises(NatsRefusedError, match=f"message 1 of stream {old.name} "):
        await old.port.read_position("users")


@pytest.mark.parametrize("steps", range(0, 30, 10))
async def test_a_cancelled_publish_stores_at_most_a_prefix_of_its_batch(old, steps):
    """The writer can reread the position and continue without gaps or duplicates."""
    await old.port.ensure()
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(old.port.publish, batch_of(old, 1, 2, 3))
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            scope.cancel()
    while True:  # the cancelled batch may be stored between the read and the publish
        position = await old.port.read_position("users")
        reached, fence = (0, 0) if position is None else numbered(position)
        try:
            await old.port.publish(batch_of(old, *range(reached + 1, 5), fence=fence))
        except FenceLostError:
            continue
        break
    assert await numbers_of(old) == [1, 2, 3, 4]
