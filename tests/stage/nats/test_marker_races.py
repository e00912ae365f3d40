"""Races between marker renewal and publishing, with the real driver on a fake server."""

from contextlib import asynccontextmanager

import pytest
import trio
from tests.contract.batches import batch_of, numbered
from tests.fakes.jetstream import Message
from tests.fakes.nats_server import FakeNatsServer
from tests.fakes.nats_session import FakeSession
from tests.fakes.virtual_time import unix_time, virtual_time
from tests.support.owned_stream import OwnedStream
from trio_util import run_and_cancelling

from mnc.config import Retention
from mnc.encode.subject import StreamSubjects
from mnc.errors import FenceLostError
from mnc.nats.writers import renewal

_MAX_AGE_S = 400


@asynccontextmanager
async def _owner(server):
    session, retention = FakeSession(server), Retention(max_age_s=_MAX_AGE_S)
    async with run_and_cancelling(session.run):
        port = OwnedStream(
            session, subjects=StreamSubjects("cs"), ack_timeout_s=5, retention=retention
        )
        await port.ensure()
        await port.read_position("users")
        port.open("users").keep_marker()
        yield port


async def _store_due_marker(port):
    """Store event 1, wait until its marker is due for a renewal, and return the fence."""
    fence = await port.publish(batch_of(port, 1))
    await trio.sleep(_MAX_AGE_S / 3)
    return fence


@pytest.mark.parametrize("numbers", [[3], [2, 3]], ids=["at once", "after reading the account"])
@pytest.mark.parametrize("delay_s", [it / 2000 for it in range(14)])  # a request takes 1 ms
@virtual_time
async def test_a_concurrent_marker_renewal_does_not_make_a_publish_fail(delay_s, numbers):
    """A publish succeeds while the same instance rewrites the marker to keep it from expiring.

    The rewrite changes the marker's sequence number. If the batch failed its fence because of that,
    the lane would assume that another instance took over.
    """
    async with _owner(FakeNatsServer(unix_time)) as port:
        fence = await _store_due_marker(port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(port.renew_markers)
            await trio.sleep(delay_s)
            fence = await port.publish(batch_of(port, *numbers, fence=fence))
        assert numbered(await port.read_position("users")) == (3, fence)


@virtual_time
async def test_a_marker_renewal_during_a_position_read_keeps_the_fence_valid(monkeypatch):
    """A lane can still publish if its marker was rewritten while the lane was reading it.

    The instance rewrites ("renews") markers in the background to keep them from expiring, so the
    read returns a sequence number that is already outdated.
    """
    server, search = FakeNatsServer(unix_time), renewal.last_positions

    async def search_before_a_renewal(*arguments, **options):
        found = await search(*arguments, **options)
        await port.renew_markers()
        return found

    async with _owner(server) as port:
        fence = await _store_due_marker(port)
        async with _owner(server) as other:
            await other.renew_markers()
        await trio.sleep(_MAX_AGE_S / 3)
        monkeypatch.setattr(renewal, "last_positions", search_before_a_renewal)
        assert numbered(await port.recheck_position("users")) == (1, fence)
        assert await port.publish(batch_of(port, 2, fence=fence)) == fence + 4


@virtual_time
async def test_a_renewed_marker_does_not_hide_a_late_event_of_the_previous_owner(monkeypatch):
    """Rewriting a marker to keep it from expiring must not conceal an event that it doesn't cover.

    Without atomic batches, a crash can leave an event without its marker, so a starting lane also
    looks for events after the marker. Here such an event arrives just after the new owner has
    looked. If that owner copied the old marker to the stream's end, the next owner would miss the
    event and publish it again.
    """
    server, search = FakeNatsServer(unix_time), renewal.last_positions

    async def search_before_the_event(*arguments, **options):
        found = await search(*arguments, **options)
        (event,) = batch_of(port, 2).events
        server.publish(Message(event.subject, event.payload))
        await port.estimator.read(max_age_s=0)
        return found

    async with _owner(server) as former:
        fence = await _store_due_marker(former)
    async with _owner(server) as port:
        with monkeypatch.context() as patch:
            patch.setattr(renewal, "last_positions", search_before_the_event)
            await port.read_position("users")
        await port.renew_markers()
    async with _owner(server) as successor:
        assert numbered(await successor.read_position("users")) == (2, fence)


@pytest.mark.parametrize("state", ["paused", "running", "resumed"])
@virtual_time
async def test_the_marker_before_a_lost_one_is_renewed_only_while_the_collection_is_paused(state):
    """If NATS loses a collection's last marker, the previous one is kept alive only during a pause.

    mnc rewrites ("renews") that marker so that it doesn't expire before the lost events can be
    republished. For a running lane this is unsafe: the rewritten marker could get the lost one's
    sequence number, so the lane would pass its fence and never notice the loss.
    """
    server = FakeNatsServer(unix_time)
    async with _owner(server) as port:
        stream = server.jetstream.streams["cs"]
        earlier = await port.publish(batch_of(port, 1))
        await port.publish(batch_of(port, 2, fence=earlier))
        port.open("users").keep_marker(is_paused=state != "running")
        if state == "resumed":
            await port.read_position("users")
        stream.lose_after(earlier)
        for _ in range(2):
            await trio.sleep(_MAX_AGE_S / 3)
            await port.renew_markers()
        assert stream.last_seq - earlier == (2 if state == "paused" else 0)
        assert numbered(await port.read_position("users")) == (1, earlier)


@virtual_time
async def test_a_writer_does_not_reuse_cached_state_for_a_different_marker():
    """What an instance remembers of a collection is ignored once another instance has published.

    Instance A publishes event 1, instance B event 2, and A event 3. Event 3 must have no
    `Mnc-Previous` header (the link to the preceding event), because A would wrongly link to event
    1. B then rereads the marker, but publishes with its outdated fence from event 2, which must
    raise FenceLostError.
    """
    server = FakeNatsServer(unix_time)
    async with _owner(server) as port, _owner(server) as other:
        old = await port.publish(batch_of(port, 1))
        fence = await other.publish(batch_of(other, 2, fence=old))
        await port.publish(batch_of(port, 3, fence=fence))
        assert "Mnc-Previous" not in server.jetstream.streams["cs"].last("cs.users.>").headers
        await other.recheck_position("users")
        with pytest.raises(FenceLostError):
            await other.publish(batch_of(other, 4, fence=fence))


@virtual_time
async def test_the_loss_of_the_newest_of_many_markers_is_noticed():
    """`mnc` detects that NATS has lost the most recent of the markers of 150 collections.

    The check looks at only some markers. It has to include the newest, because a server loses its
    newest messages first.
    """
    server = FakeNatsServer(unix_time)
    async with _owner(server) as port:
        for number in range(150):
            last = await port.publish(batch_of(port, 1, collection=f"c{number}"))
        server.jetstream.streams["cs"].lose_after(last - 1)
        assert await port.has_lost_markers()
