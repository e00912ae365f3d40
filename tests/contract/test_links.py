"""Each event links to its collection's previous event, so that consumers can detect a loss."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.support.jetstream import publish_message, read_messages

from mnc.encode import links
from mnc.errors import PartialWriteError, PayloadTooLargeError


async def _chain(harness):
    """Return the sequence number of each event of `users`, and the one that it links to."""
    messages = await trio.to_thread.run_sync(read_messages, harness.url, harness.name)
    found = []
    for message in messages:
        if message.subject.startswith(f"{harness.name}.users."):
            seq, link = message.stream_seq, message.headers.get(links.HEADER)
            found.append((seq, link and links.resolve(int(link), seq)))
    return found


@on_fake_server_too
async def test_each_event_links_to_the_previous_event_of_its_collection_even_after_a_restart(
    jetstream, connect
):
    """An event's `Mnc-Previous` header has the sequence number of its collection's previous event.

    The header skips markers and other collections' events. The marker also stores the last event's
    number, so consumers can detect the gap even if that event is deleted before mnc restarts.
    """
    port = jetstream.port
    await port.ensure()
    await port.read_position("users")
    fence = await port.publish(replace(mark_of(reached_at(0, 0)), is_first=True))
    fence = await port.publish(batch_of(jetstream, 1, 2, fence=fence))
    await port.publish(batch_of(jetstream, 1, collection="orders"))
    fence = await port.publish(mark_of(reached_at(2, fence)))
    large = batch_of(jetstream, 3, 4, 5, fence=fence)  # it is sent as an atomic batch
    padded = [event.replace(payload=event.payload.ljust(400_000)) for event in large.events]
    await port.publish(replace(large, events=padded))
    await jetstream.ask("STREAM.MSG.DELETE", {"seq": 10})
    restarted = await connect(jetstream.url, jetstream.name)
    await restarted.ensure()
    reached = await restarted.read_position("users")
    await restarted.publish(batch_of(jetstream, 6, fence=reached.stream_seq))
    assert await _chain(jetstream) == [(2, 0), (3, 2), (8, 3), (9, 8), (12, 10)]


@on_fake_server_too
@pytest.mark.parametrize(("stored", "removed", "link"), [(0, 5, 5), (2, 5, 5), (2, 1, 2)])
async def test_an_event_links_to_its_predecessor_even_if_the_predecessor_has_expired(
    jetstream, stored, removed, link
):
    """An event's `Mnc-Previous` header has the sequence number of its collection's previous event.

    Here that event has expired, and only the checkpoint still has its number. Pointing to an older
    event that is still stored would hide the loss from consumers.
    """
    port, fence = jetstream.port, 0
    await port.ensure()
    await port.read_position("users")
    if stored:
        fence = await port.publish(batch_of(jetstream, *range(1, stored + 1)))
    for number in range(removed):  # these use up the sequence numbers
        subject = f"{jetstream.name}.orders.insert.{number}"
        await trio.to_thread.run_sync(publish_message, jetstream.url, subject)
    fence = await port.publish(replace(mark_of(reached_at(3, fence)), removed_event_seq=removed))
    await port.publish(batch_of(jetstream, 4, fence=fence))
    assert (await _chain(jetstream))[-1] == (fence + 1, link)


@on_fake_server_too
async def test_the_event_after_a_partly_stored_batch_links_to_the_last_stored_event(jetstream):
    """An event's `Mnc-Previous` header has the sequence number of its collection's previous event.

    Here the stream fills up during a batch, so two events are stored without their marker. The next
    event must point to the second of them.
    """
    port = jetstream.port
    await port.ensure()
    await port.read_position("users")
    await jetstream.limit(2)
    with pytest.raises(PartialWriteError):
        await port.publish(batch_of(jetstream, 1, 2, 3))
    await jetstream.limit(-1)
    await port.recheck_position("users")
    await port.publish(batch_of(jetstream, 3))
    assert await _chain(jetstream) == [(1, None), (2, 1), (3, 2)]


@on_fake_server_too
async def test_an_event_gets_no_predecessor_link_if_a_partly_stored_batch_was_purged(jetstream):
    """The `Mnc-Previous` header, which points to the previous event, is omitted if that is unknown.

    A batch fails midway, and its events are purged before mnc can check which were stored. Pointing
    to an older event would hide that loss from consumers.
    """
    port = jetstream.port
    await port.ensure()
    await port.read_position("users")
    fence = await port.publish(batch_of(jetstream, 1))
    await jetstream.limit(3)
    with pytest.raises(PartialWriteError):
        await port.publish(batch_of(jetstream, 2, 3, fence=fence))
    await jetstream.limit(-1)
    fence = await port.publish(mark_of(reached_at(1, fence)))
    await jetstream.ask("STREAM.PURGE", {"filter": f"{jetstream.name}.users.>"})
    await port.recheck_position("users")
    await port.publish(batch_of(jetstream, 3, fence=fence))
    assert await _chain(jetstream) == [(5, None)]


async def test_the_payload_size_check_leaves_room_for_a_long_previous_event_header(
    start_own_nats, connect
):
    """The largest events that pass mnc's size check still fit `max_payload` with all their headers.

    The `Mnc-Previous` header points to the collection's previous event. With some subject
    templates, it also contains a subject filter, here of over 300 bytes. If the check ignored those
    bytes, NATS would close the connection on every attempt to publish the event.
    """
    url = start_own_nats(extra_config="max_payload: 4096").url
    words = ".".join(["w" * 40] * 8)
    port = await connect(url, "cs", template=f"{{stream}}.{words}.{{collection}}.{{id}}")
    await port.ensure()
    batch = batch_of(SimpleNamespace(name="cs"), 1, 2)

    def padded(size):
        return [
            event.replace(subject=f"cs.{words}.users.1", payload=event.payload.ljust(size))
            for event in batch.events
        ]

    for size in range(4096, 0, -1):
        with suppress(PayloadTooLargeError):
            await port.publish(replace(batch, events=padded(size)))
            break
    messages = await trio.to_thread.run_sync(read_messages, url, "cs")
    assert messages[1].headers[links.HEADER] == f"-1 cs.{words}.users.*"
