"""Switching the publishing mode neither loses nor duplicates events.

Atomic mode stores the position in a marker. Chained mode, for streams without atomic batches, has
no markers and uses the last event as the position.
"""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, numbers_of, reached_at
from tests.contract.streams import JetStreamHarness
from tests.support.jetstream import publish_message, read_messages

from mnc.encode.dead_letter import dead_letter
from mnc.encode.subject import StreamSubjects
from mnc.errors import FenceLostError, NatsError, NatsRefusedError, PayloadTooLargeError
from mnc.nats.setup.publishing_mode import PublishingMode

_TAKEOVERS = 8


async def _allow_batches(unchangeable):
    flags = ("allow_atomic", "allow_rollup_hdrs", "allow_msg_ttl")
    subjects = StreamSubjects(unchangeable.name)
    await unchangeable.amend({"subjects": subjects.stored, **dict.fromkeys(flags, True)})


async def test_switching_from_chained_to_atomic_publishing_keeps_the_position(unchangeable):
    """When atomic batches are enabled on a stream, publishing resumes after its last event.

    In chained mode, for streams without atomic batches, mnc writes no markers and uses the last
    event as the position.
    """
    port = unchangeable.port
    await port.ensure()
    await port.publish(batch_of(unchangeable, 1, 2))
    await _allow_batches(unchangeable)
    await port.ensure()
    assert port.mode is PublishingMode.ATOMIC
    assert (await port.read_position("users")).progress == reached_at(2, 0)
    assert await port.publish(batch_of(unchangeable, 3)) == 4
    assert (await port.read_position("users")).progress == reached_at(3, 4)


async def test_switching_from_atomic_to_chained_publishing_keeps_the_position(unchangeable):
    """When atomic batches are disabled on a stream, publishing resumes from its last marker.

    In chained mode, for streams without atomic batches, mnc writes no markers and uses the last
    event as the position.
    """
    port = unchangeable.port
    await _allow_batches(unchangeable)
    await port.ensure()
    await port.publish(batch_of(unchangeable, 1, 2))
    await unchangeable.amend({"allow_atomic": False})
    await port.ensure()
    assert port.mode is PublishingMode.CHAINED
    assert (await port.read_position("users")).progress == reached_at(2, 3)
    assert await port.publish(batch_of(unchangeable, 3, 4, fence=3)) == 5
    assert (await port.read_position("users")).progress == reached_at(4, 5)


async def test_a_writer_in_chained_mode_is_fenced_out_when_a_writer_in_atomic_mode_takes_over(
    unchangeable, connect
):
    """The new owner's marker makes the old owner's next batch fail, although their modes differ.

    In chained mode, for streams without atomic batches, mnc writes no markers and uses the last
    event as the position.
    """
    await unchangeable.port.ensure()
    fence = await unchangeable.port.publish(batch_of(unchangeable, 1, 2))
    await _allow_batches(unchangeable)
    other = await connect(unchangeable.port_url, unchangeable.name)
    await other.ensure()
    assert await other.publish(mark_of(reached_at(2, 0))) == 3
    with pytest.raises(FenceLostError):
        await unchangeable.port.publish(batch_of(unchangeable, 3, fence=fence))
    assert await numbers_of(unchangeable) == [1, 2]


async def test_a_takeover_from_an_active_writer_in_chained_mode_misses_no_event(
    unchangeable, connect
):
    """A new owner writes its marker while the old owner is still publishing in chained mode.

    In chained mode, for streams without atomic batches, mnc writes no markers and uses the last
    event as the position. The position that the new owner then reads must include every event
    stored before its marker.
    """
    await unchangeable.port.ensure()
    await _allow_batches(unchangeable)
    other = await connect(unchangeable.port_url, unchangeable.name)
    await other.ensure()
    taken = []

    async def write():
        while len(taken) < _TAKEOVERS:
            position = await unchangeable.port.read_position("users")
            reached, fence = (0, 0) if position is None else numbered(position)
            batch = batch_of(unchangeable, reached + 1, reached + 2, fence=fence)
            with suppress(NatsError):
                await unchangeable.port.publish(batch)
            await trio.sleep(0.005)  # about as long as a take-over: some have to succeed

    with trio.fail_after(15):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            while len(taken) < _TAKEOVERS:
                reached = await other.read_position("users")
                if reached is not None:
                    await other.publish(mark_of(reached))
                    found = await other.read_position("users")
                    taken.append(found)
    events = [it for it in await unchangeable.stored() if it.message_id]
    for position in taken:
        number, seq = numbered(position)
        *_, last = (it for it in events if it.stream_seq < seq)
        assert number >= int(last.subject.rpartition(".")[2])
    assert await numbers_of(unchangeable) == list(range(1, len(events) + 1))


async def test_an_old_event_that_is_republished_after_the_marker_does_not_move_the_position(
    unchangeable,
):
    """An operator's manual copy of an old event must not move the position backwards."""
    port = unchangeable.port
    await _allow_batches(unchangeable)
    await port.ensure()
    fence = await port.publish(batch_of(unchangeable, 1, 2))
    copy = batch_of(unchangeable, 1).events[0]
    await trio.to_thread.run_sync(publish_message, unchangeable.url, copy.subject, copy.payload)
    assert (await port.read_position("users")).progress == reached_at(2, fence)


async def test_a_writer_must_reread_its_position_after_the_publishing_mode_changes(unchangeable):
    """When atomic batches become available, publishing fails until the position is read again.

    The fence is the marker's sequence number with atomic batches, and the last event's without
    them, so the old fence no longer applies.
    """
    port = unchangeable.port
    await port.ensure()
    assert await port.read_position("users") is None
    await _allow_batches(unchangeable)
    await port.ensure()
    with pytest.raises(NatsError, match="has changed"):
        await port.publish(batch_of(unchangeable, 1))
    assert await unchangeable.stored() == []
    assert await port.read_position("users") is None
    assert await port.publish(batch_of(unchangeable, 1)) == 2


async def test_a_running_writer_switches_to_atomic_batches_once_they_become_available(
    unchangeable, monkeypatch
):
    """An operator may upgrade the servers or reconfigure the stream while mnc is running."""
    port = unchangeable.port
    await port.ensure()
    assert await port.read_position("users") is None
    fence = await port.publish(batch_of(unchangeable, 1))
    await _allow_batches(unchangeable)
    fence = await port.publish(batch_of(unchangeable, 2, fence=fence))
    assert port.mode is PublishingMode.CHAINED
    monkeypatch.setattr("mnc.nats.stream._CHOOSE_AGAIN_S", 0)
    with pytest.raises(NatsError, match="has changed"):
        await port.publish(batch_of(unchangeable, 3, fence=fence))
    assert port.mode is PublishingMode.ATOMIC


async def test_atomic_mode_does_not_require_a_dead_letter_subject(unchangeable):
    """A stream whose subjects lack `cs_deadletter` can still be published to with atomic batches.

    The missing subject causes an error only when a dead letter is actually published.
    """
    subjects = StreamSubjects(unchangeable.name)
    flags = dict.fromkeys(("allow_atomic", "allow_rollup_hdrs", "allow_msg_ttl"), True)
    await unchangeable.amend({"subjects": subjects.stored[:-1], **flags})
    await unchangeable.port.ensure()
    assert unchangeable.port.mode is PublishingMode.ATOMIC
    poison = batch_of(unchangeable, 1)
    poisoned = dead_letter(
        poison.events[0], NatsRefusedError("too strange"), subject=subjects.stored[-1]
    )
    with pytest.raises(NatsRefusedError, match="too strange") as caught:
        await unchangeable.port.publish(replace(poison, events=(poisoned,)))
    assert subjects.stored[-1] in caught.value.remedy
    assert await unchangeable.stored() == []


async def test_a_writer_in_chained_mode_cannot_resume_after_a_new_owners_marker(
    unchangeable, connect
):
    """A former owner stays fenced out, even if it rechecks its position or updates its fence.

    In chained mode, for streams without atomic batches, mnc writes no markers and uses the last
    event as the position. The new owner uses atomic batches and checks only its marker, so it would
    duplicate events that the former owner stored after that marker.
    """
    await unchangeable.port.ensure()
    fence = await unchangeable.port.publish(batch_of(unchangeable, 1, 2))
    await unchangeable.port.publish(batch_of(unchangeable, 3, fence=fence))
    await _allow_batches(unchangeable)
    other = await connect(unchangeable.port_url, unchangeable.name)
    await other.ensure()
    assert await other.publish(mark_of(reached_at(3, 0))) == 4
    with pytest.raises(FenceLostError):
        await unchangeable.port.recheck_position("users")
    with pytest.raises(FenceLostError):
        await unchangeable.port.publish(batch_of(unchangeable, 4, fence=4))
    assert await numbers_of(unchangeable) == [1, 2, 3]


async def test_batch_headers_are_added_to_each_event_in_both_publishing_modes(unchangeable):
    """Headers such as `traceparent` reach every event of a batch, with or without atomic batches.

    These headers also count towards the payload limit.
    """
    port = unchangeable.port
    headers = {"traceparent": "00-1-2-01"}
    await port.ensure()
    await port.publish(replace(batch_of(unchangeable, 1, 2), headers=headers))
    await _allow_batches(unchangeable)
    await port.ensure()
    assert (await port.read_position("users")).progress == reached_at(2, 0)
    batch = batch_of(unchangeable, 3, 4)
    await port.publish(replace(batch, headers=headers))
    stored = await trio.to_thread.run_sync(read_messages, unchangeable.url, unchangeable.name)
    assert [m.headers.get("traceparent") for m in stored] == ["00-1-2-01"] * 4 + [None]
    too_long = {"tracestate": "x" * 1024 * 1024}
    with pytest.raises(PayloadTooLargeError):
        await port.publish(replace(batch, headers=too_long))


async def test_an_in_memory_stream_gets_an_atomic_batch_even_for_a_single_event(in_memory):
    """With `storage: memory`, even one event and its marker are sent as an atomic batch.

    With file storage, a single NATS server first writes each atomic batch to a file, so mnc sends
    small batches as ordinary messages. An in-memory stream doesn't have that cost.
    """
    await in_memory.port.ensure()
    await in_memory.port.publish(batch_of(in_memory, 1))
    messages = await trio.to_thread.run_sync(read_messages, in_memory.url, in_memory.name)
    assert all("Nats-Batch-Id" in message.headers for message in messages)


async def test_a_stream_that_transforms_event_subjects_always_gets_atomic_batches(jetstream):
    """`mnc` may send small batches as ordinary messages, but not if the stream rewrites subjects.

    If such a batch were only partly stored, mnc couldn't find its events under their new subjects.
    """
    transform = {"src": f"{jetstream.name}.>", "dest": "moved.>"}
    await jetstream.ask("STREAM.CREATE", {"name": jetstream.name, "subject_transform": transform})
    port = jetstream.port
    await port.ensure()
    fence = await port.publish(batch_of(jetstream, 1, 2))
    messages = await trio.to_thread.run_sync(read_messages, jetstream.url, jetstream.name)
    assert [message.subject.partition(".")[0] for message in messages[:2]] == ["moved"] * 2
    assert all("Nats-Batch-Id" in message.headers for message in messages)
    assert (await port.read_position("users")).progress == reached_at(2, fence)


async def test_a_stream_that_transforms_marker_subjects_is_rejected(jetstream):
    """The position markers couldn't be found again. The error names `subject_transform`."""
    transform = {"src": ">", "dest": "moved.>"}
    await jetstream.ask("STREAM.CREATE", {"name": jetstream.name, "subject_transform": transform})
    with pytest.raises(NatsRefusedError, match="position markers") as caught:
        await jetstream.port.ensure()
    assert "subject_transform" in caught.value.remedy


async def test_a_subject_transform_is_rejected_on_a_server_without_atomic_batches(
    old_nats, connect, stream_name
):
    """On such a server, mnc resumes from the last event, which it must find by subject."""
    url = old_nats("2.11.11").url
    harness = JetStreamHarness(await connect(url, stream_name), url=url, name=stream_name)
    transform = {"src": f"{stream_name}.>", "dest": "moved.>"}
    await harness.ask("STREAM.CREATE", {"name": stream_name, "subject_transform": transform})
    with pytest.raises(NatsRefusedError, match="subject_transform"):
        await harness.port.ensure()
    await harness.delete()


async def test_markers_are_considered_durable_unless_the_streams_retention_may_remove_them(
    jetstream,
):
    """A short `max_age`, or a size limit with `discard: old`, can remove a stream's markers.

    mnc lets the checkpoint in MongoDB lag behind only if it can rely on the marker to stay.
    """
    await jetstream.port.ensure()
    for settings, is_lasting in (
        ({"max_age": 3600 * 10**9}, False),  # an outage of an hour would remove them
        ({"discard": "old", "max_age": 86400 * 10**9}, True),
        ({"max_msgs": 1000}, False),
        ({"max_msgs": -1, "max_bytes": 10**7}, False),
        ({"discard": "new"}, True),
    ):
        await jetstream.amend(settings)
        await jetstream.port.ensure()
        assert jetstream.port.has_lasting_markers == is_lasting, settings


async def test_a_stream_without_atomic_batches_is_not_considered_to_have_durable_markers(
    unchangeable,
):
    """Such a stream has no markers, so mnc must keep the checkpoints in MongoDB up to date."""
    await unchangeable.port.ensure()
    assert not unchangeable.port.has_lasting_markers
