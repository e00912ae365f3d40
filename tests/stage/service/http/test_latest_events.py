"""The web UI's live events are read only while it is open, and sampled on a busy stream."""

from contextlib import asynccontextmanager
from functools import partial

import trio
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsUnavailableError
from mnc.model import Namespace, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.service.http.latest_events import FollowedEvents


class Stream:
    """A stream with `rate` new messages a second, and how much of it was read."""

    def __init__(self, rate=1):
        self.rate = rate
        self.batches = self.opened = 0
        self.is_down = False

    async def follow(self):
        await trio.lowlevel.checkpoint()
        self.opened += 1
        return self

    async def next_batch(self):
        await trio.sleep(0.1)
        self.batches += 1
        if self.is_down:
            raise NatsUnavailableError("no connection")
        return [
            StreamMessage(
                subject=f"cs.users.insert.{number}",
                stream_seq=StreamSeq(number),
                stored_at_s=trio.current_time(),
                headers={},
                payload=b'{"name":"Ann"}',
            )
            for number in range(min(self.rate, 256))
        ]


@asynccontextmanager
async def following(stream, *, shows_documents=False):
    events = FollowedEvents(
        [stream.follow],
        read_subject=StreamSubjects("cs").read,
        namespace_of=partial(Namespace.of, home="shop"),
        shows_documents=shows_documents,
    )
    async with run_and_cancelling(events.run):
        yield events


@virtual_time
async def test_events_are_fetched_only_while_the_web_ui_polls_for_them():
    """Reading starts with the first poll and stops soon after the last, to avoid needless load."""
    stream = Stream()
    async with following(stream) as events:
        await trio.sleep(100)
        assert stream.batches == 0
        for _ in range(30):
            events.after(0)
            await trio.sleep(2)
        assert stream.opened == 1
        assert events.after(0)
        await trio.sleep(20)
        read = stream.batches
        await trio.sleep(1000)
        assert stream.batches == read
        events.after(0)
        await trio.sleep(2)
        assert stream.batches > read


@virtual_time
async def test_the_web_ui_shows_documents_only_if_that_is_enabled():
    """Without HTTP_SHOW_DOCUMENTS, neither ids nor payloads leave the process."""
    for shows, shown in ((False, (None, None)), (True, ("0", '{"name":"Ann"}'))):
        async with following(Stream(), shows_documents=shows) as events:
            events.after(0)
            await trio.sleep(1)
            (event,) = events.after(0)
            assert (event.collection, event.operation) == ("shop.users", "insert")
            assert (event.document_id, event.payload) == shown
            assert events.after(event.number) == []


@virtual_time
async def test_the_web_ui_only_samples_the_events_of_a_busy_stream():
    """About one batch is read per second, and each batch skips ahead to the latest messages."""
    stream = Stream(rate=50_000)
    async with following(stream) as events:
        events.after(0)
        await trio.sleep(9)
        assert stream.batches < 10
        assert stream.opened == stream.batches
        assert len(events.after(0)) == 50


@virtual_time
async def test_the_live_event_feed_reports_a_nats_outage_and_recovers():
    """The web UI gets the connection error until events can be read again."""
    stream = Stream()
    stream.is_down = True
    async with following(stream) as events:
        events.after(0)
        await trio.sleep(2)
        assert "no connection" in events.problem
        stream.is_down = False
        await trio.sleep(2)
        assert events.problem is None
        assert events.after(0)
