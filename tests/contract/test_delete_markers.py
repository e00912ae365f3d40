"""JetStream's subject delete markers are not mistaken for events or position markers."""

import asyncio

import mnc_client
import nats
import pytest
import trio
from nats.js import JetStreamContext
from nats.js.errors import NotFoundError
from tests.contract.batches import batch_of, mark_of, marker_of, reached_at
from tests.contract.streams import JetStreamHarness
from tests.support.jetstream import ask_jetstream, publish_message

from mnc.commands.migration.takeover import last_published
from mnc.encode.payload_reference import with_reference
from mnc.errors import FenceLostError
from mnc.nats.buckets.large_payloads import JetStreamPayloadStore
from mnc.nats.setup.publishing_mode import PublishingMode

_NS = 10**9
_EXPIRING = {
    "max_age": 2 * _NS,
    "duplicate_window": 2 * _NS,
    "subject_delete_marker_ttl": 60 * _NS,
}
"""Events become delete markers after two seconds, and those expire after another two."""


async def _leave_markers(harness, subjects, *, reason="MaxAge"):
    """Store messages like those that the server leaves when a subject becomes empty."""
    headers = {"Nats-Marker-Reason": reason, "Nats-Rollup": "sub"}
    for subject in subjects:
        await trio.to_thread.run_sync(publish_message, harness.url, subject, b"", headers)


async def _wait_for_markers(harness, count):
    """Wait until only position markers and this many delete markers are left."""

    async def are_there():
        payloads = [it.payload for it in await harness.stored() if "_position." not in it.subject]
        return payloads == [b""] * count

    while not await are_there():  # noqa: ASYNC110 - the server doesn't announce expiry
        await trio.sleep(0.05)
    await harness.amend({"max_age": 0})


@pytest.mark.parametrize("storage", ["file", "memory"])
async def test_publishing_continues_after_expired_events_were_replaced_by_delete_markers(
    jetstream, storage
):
    """After a collection's events expire, its position is unchanged and its next batch is accepted.

    JetStream replaces each subject's last expired message with a placeholder, a "delete marker".
    mnc's own marker, which holds the position, is unrelated to those and doesn't expire.
    """
    port = jetstream.port
    await jetstream.ask("STREAM.CREATE", {"name": jetstream.name, "storage": storage, **_EXPIRING})
    await port.ensure()
    fence = await port.publish(batch_of(jetstream, 1, 2))
    await _wait_for_markers(jetstream, 2)
    assert (await port.read_position("users")).progress == reached_at(2, fence)
    await port.publish(batch_of(jetstream, 3, fence=fence))


async def test_on_an_old_server_a_stream_has_no_position_once_its_events_have_expired(
    old_nats, connect, stream_name
):
    """On nats-server 2.11, mnc writes no markers and takes the position from the last event.

    When events expire, JetStream can leave placeholder messages ("delete markers") on their
    subjects. These must not be mistaken for events.
    """
    url = old_nats("2.11.11").url
    harness = JetStreamHarness(await connect(url, stream_name), url=url, name=stream_name)
    port = harness.port
    await harness.ask("STREAM.CREATE", {"name": stream_name, **_EXPIRING})
    await port.ensure()
    assert port.mode is PublishingMode.CHAINED
    await port.publish(batch_of(harness, 1, 2))
    await _wait_for_markers(harness, 2)
    assert await port.read_position("users") is None
    await port.publish(batch_of(harness, 3))
    await harness.delete()


@pytest.mark.parametrize(("reason", "behind"), [("MaxAge", 1), ("Remove", 300)])
async def test_the_last_event_is_found_among_delete_markers(unchangeable, reason, behind):
    """In a stream without position markers, mnc resumes from the collection's last real event.

    A delete marker is a placeholder that JetStream leaves when it removes a subject's last message.
    The search skips any number of them.
    """
    port = unchangeable.port
    await port.ensure()
    await port.publish(batch_of(unchangeable, 1, 2))
    await unchangeable.amend({"allow_rollup_hdrs": True})
    subjects = [f"{unchangeable.name}.users.insert.gone-{number}" for number in range(behind)]
    await _leave_markers(unchangeable, subjects, reason=reason)
    assert (await port.read_position("users")).progress == reached_at(2, 2)


async def test_a_new_position_marker_can_be_written_over_a_delete_marker(jetstream):
    """A purge has replaced mnc's position marker with a JetStream placeholder, a delete marker.

    The placeholder counts as "no marker": the old fence is rejected, and only the first write that
    expects no marker succeeds.
    """
    port = jetstream.port
    await port.ensure()
    fence = await port.publish(mark_of(reached_at(1, 0)))
    await _leave_markers(jetstream, [marker_of(jetstream)], reason="Purge")
    assert await port.read_position("users") is None
    with pytest.raises(FenceLostError):
        await port.publish(mark_of(reached_at(1, fence)))
    first = mark_of(reached_at(1, 0))
    seq = await port.publish(first)
    assert (await port.read_position("users")).progress == reached_at(1, seq)
    with pytest.raises(FenceLostError):
        await port.publish(first)


async def test_an_expired_large_payload_is_reported_as_not_found_and_can_be_stored_again(
    jetstream, nats_session
):
    """A delete marker in the object store means that the object doesn't exist."""
    await jetstream.port.ensure()
    store = JetStreamPayloadStore(nats_session, stream=jetstream.name, ack_timeout_s=5.0)
    reference = await store.put("82AB", b"large")
    bucket = JetStreamHarness(
        jetstream.port, url=jetstream.url, name=f"OBJ_{jetstream.name}_payloads"
    )
    await bucket.amend({"allow_msg_ttl": True, **_EXPIRING})
    await _wait_for_markers(bucket, 2)
    (event,) = batch_of(jetstream, 1).events
    referring = with_reference(event.replace(short_payload=b'{"_id":{"_data":"82AB"}}'), reference)

    async def consume():
        client = await nats.connect(jetstream.url)
        try:
            with pytest.raises(NotFoundError):
                await mnc_client.read(JetStreamContext(client), referring.payload)
        finally:
            await client.close()

    await trio.to_thread.run_sync(asyncio.run, consume())
    await store.sweep(0)
    assert await store.put("82AB", b"large") == reference
    await trio.to_thread.run_sync(ask_jetstream, jetstream.url, f"STREAM.DELETE.{bucket.name}")


async def test_migration_ignores_delete_markers_in_the_previous_connectors_stream(
    jetstream, nats_session
):
    """`mnc migrate` looks for the last event of the connector that mnc replaces.

    A delete marker is a placeholder that JetStream leaves when it removes a subject's last message.
    Such a placeholder must not be mistaken for that event.
    """
    name = f"{jetstream.name}_earlier"
    earlier = JetStreamHarness(jetstream.port, url=jetstream.url, name=name)
    await earlier.ask(
        "STREAM.CREATE", {"name": name, "subjects": [f"{name}.*"], "allow_rollup_hdrs": True}
    )
    await _leave_markers(earlier, [f"{name}.insert"])
    wanted = {"streams": name, "database": "shop", "timeout_s": 5.0}
    assert await last_published(nats_session, "users", **wanted) is None
    await earlier.delete()
