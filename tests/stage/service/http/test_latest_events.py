"""The web UI's live events are read only while it is open, and sampled on a busy stream."""

from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsUnavailableError
from mnc.model import Namespace, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.service.http.latest_events import EventKey, FollowedEvents, FollowedStream


class Stream:
    """A stream with `rate` new messages a second, and how much of it was read."""

    def __init__(self, rate=1):
        self.rate = rate
        self.batches = self.opened = 0
        self.is_down = False
        self.lookup_s = 0.1

    async def follow(self):
        await trio.lowlevel.checkpoint()
        self.opened += 1
        return self

    async def message_at(self, stream_seq):
        """Find the messages with even numbers, which were stored at the time of their number."""
        await trio.sleep(self.lookup_s)
        if self.is_down:
            raise NatsUnavailableError("no connection")
        return None if stream_seq % 2 else SimpleNamespace(stored_at_s=float(stream_seq))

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
        {"cs": FollowedStream(stream.follow, getattr(stream, "message_at", None))},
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
            events.latest()
            await trio.sleep(2)
        assert stream.opened == 1
        assert events.latest()
        await trio.sleep(20)
        read = stream.batches
        await trio.sleep(1000)
        assert stream.batches == read
        events.latest()
        await trio.sleep(2)
        assert stream.batches > read


@virtual_time
async def test_the_web_ui_shows_documents_only_if_that_is_enabled():
    """Without HTTP_SHOW_DOCUMENTS, neither ids nor payloads leave the process."""
    for shows, shown in ((False, (None, None)), (True, ("0", '{"name":"Ann"}'))):
        async with following(Stream(), shows_documents=shows) as events:
            events.latest()
            await trio.sleep(1)
            (event,) = events.latest()
            assert (event.collection, event.operation) == ("shop.users", "insert")
            assert (event.document_id, event.payload) == shown


@virtual_time
async def test_the_web_ui_only_samples_the_events_of_a_busy_stream():
    """About one batch is read per second, and each batch skips ahead to the latest messages."""
    stream = Stream(rate=50_000)
    async with following(stream) as events:
        events.latest()
        await trio.sleep(9)
        assert stream.batches < 10
        assert stream.opened == stream.batches
        assert len(events.latest()) == 20


@virtual_time
async def test_the_live_event_feed_reports_a_nats_outage_and_recovers():
    """The web UI gets the connection error until events can be read again."""
    stream = Stream()
    stream.is_down = True
    async with following(stream) as events:
        events.latest()
        await trio.sleep(2)
        assert "no connection" in events.problem
        stream.is_down = False
        await trio.sleep(2)
        assert events.problem is None
        assert events.latest()


class StoredStream:
    """A stream whose followers begin at its first message, and get one message in each batch."""

    def __init__(self, count):
        self.seqs = [*range(1, count + 1)]

    async def follow(self):
        await trio.lowlevel.checkpoint()
        self._last_seq = 0
        return self

    async def next_batch(self):
        await trio.sleep(0.1)
        if (seq := next((it for it in self.seqs if it > self._last_seq), None)) is None:
            return []
        self._last_seq = seq
        return [
            StreamMessage(
                subject=f"cs.users.insert.{seq}",
                stream_seq=StreamSeq(seq),
                stored_at_s=seq,
                headers={},
                payload=b"{}",
            )
        ]


async def _poll(events, seconds):
    """Return the sequence numbers that each poll has listed."""
    lists = []
    for _ in range(seconds):
        lists.append([it.stream_seq for it in events.latest()])
        await trio.sleep(1)
    return lists


@pytest.mark.parametrize("erased", [1, 3, 5])
@virtual_time
async def test_an_erased_event_leaves_the_list_although_somebody_keeps_polling(erased):
    """The other events stay listed while the stream is read again."""
    stream = StoredStream(5)
    async with following(stream, shows_documents=True) as events:
        assert (await _poll(events, 10))[-1] == [5, 4, 3, 2, 1]
        stream.seqs.remove(erased)
        lists = await _poll(events, 60)
        assert lists[-1] == stream.seqs[::-1]
        assert all({*it} >= {*stream.seqs} for it in lists)


@virtual_time
async def test_no_event_is_kept_for_the_next_visitor():
    """It may have been erased meanwhile."""
    async with following(StoredStream(1), shows_documents=True) as events:
        assert (await _poll(events, 3))[-1] == [1]
        await trio.sleep(15)
        assert (events.latest(), events.is_loading) == ([], True)


@virtual_time
async def test_a_slow_read_reaches_the_newest_event():
    async with following(StoredStream(90)) as events:
        assert (await _poll(events, 110))[-1][0] == 90


@virtual_time
async def test_a_held_event_counts_as_stored_only_if_its_own_stream_has_that_very_message():
    expected = {
        EventKey("cs", 2, 2.0): True,
        EventKey("cs", 3, 3.0): False,  # erased
        EventKey("cs", 4, 1.0): False,  # the stream was recreated
        EventKey("former", 2, 2.0): False,
    }
    async with following(Stream()) as events:
        assert await events.still_stored([*expected]) == expected


@pytest.mark.parametrize("fault", [{"is_down": True}, {"lookup_s": 60}])
@virtual_time
async def test_a_held_event_is_neither_confirmed_nor_dropped_without_an_answer_of_nats(fault):
    stream = Stream()
    vars(stream).update(fault)
    async with following(stream) as events:
        with trio.fail_after(2):
            assert await events.still_stored([EventKey("cs", 2, 2.0)]) == {}
