"""A JetStream stream in memory, with faults.

Each batch that is sent arrives at a certain time, even if its sender has given up by then. The
stream then checks its fence, its message ids and the free space, and stores all of it, nothing, or
only a prefix without a marker. Separately, the sender gets an answer or none. So lost answers, lost
batches and late batches are the same fault with different times.

Batches that have arrived are stored in order on the next access to the stream.
"""

import heapq
import math
from dataclasses import dataclass, field, replace
from itertools import count

import trio
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.virtual_time import unix_time
from trio_util import AsyncBool

from mnc import errors
from mnc.encode.subject import marker_subject
from mnc.model import EncodedEvent, StreamSeq
from mnc.nats.writers import MAX_BATCH_BYTES, Batch
from mnc.nats.writers.batch_limit import BatchLimit
from mnc.position.fence import fenced_by_marker
from mnc.position.format import read_backfill, read_marker, write_backfill, write_marker
from mnc.position.model import Position, StreamPosition
from mnc.position.vanished import StreamHistory

_MAX_PAYLOAD_BYTES = 1024 * 1024

RETIREMENT_MARKER = "$released"


@dataclass(frozen=True, slots=True, kw_only=True)
class Unanswered:
    """A batch that is never answered."""

    stores_after_s: float | None
    """The delay until the batch is stored; None if it never is."""
    breaks_after: int | None = None
    """How many of its events are stored, without a marker; None for the whole batch."""


LOST_ACK = Unanswered(stores_after_s=0.0)
NEVER_STORED = Unanswered(stores_after_s=None)


def broken_after(events, *, seconds=0.0):
    """Return the fault that stores only the first `events` of a batch, perhaps late."""
    return Unanswered(stores_after_s=seconds, breaks_after=events)


def stored_after(seconds):
    """Return the fault that stores a batch `seconds` after it was sent, without an answer."""
    return Unanswered(stores_after_s=seconds)


@dataclass(frozen=True, slots=True, kw_only=True)
class FakeMessage:
    """A stored event or position marker."""

    stream_seq: StreamSeq
    subject: str
    collection: str
    content: EncodedEvent | StreamPosition | None
    """None for a message of another application."""
    headers: dict = field(default_factory=dict)
    """The headers of another application's message."""
    payload: bytes = b""
    """The payload of an encoded marker or of another application's message."""
    stored_at_s: float = 0.0
    """The time of storage, by MongoDB's clock."""


@dataclass(order=True)
class _Flight:
    """A batch that was sent, and its outcome."""

    lands_at: float
    number: int
    batch: Batch = field(compare=False)
    marker: tuple[str, bytes] = field(compare=False)
    breaks_after: int | None = field(compare=False, default=None)
    outcome: StreamSeq | errors.NatsError | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class FakeWriter:
    """See `CollectionWriter`. The stream does the work, so that a test can replace its methods."""

    stream: "FakeStream"
    collection: str

    async def read_position(self):
        return await self.stream.read_position(self.collection)

    async def recheck_position(self):
        return await self.stream.recheck_position(self.collection)

    async def publish(self, batch):
        assert batch.collection == self.collection
        return await self.stream.publish(batch)

    def last_event_seq(self, fence):
        """Return None, because the fake stream doesn't link events."""

    def keep_marker(self, *, is_paused=False):
        """Renew nothing: lanes don't notice renewals."""

    def close(self):
        """Do nothing, because the writer has no state to free."""


class FakeStream:
    """One stream. It doesn't exist until `ensure` creates it."""

    def __init__(self, *, name="cs", latency=one_millisecond, duplicate_window_s=120.0):
        self.publish_faults = Script()
        """The faults of batches with events."""
        self.mark_faults = Script()
        """The faults of batches that have only a marker."""
        self.read_faults = Script()
        self.ensure_faults = Script()
        self.refused = lambda _: False
        """Returns whether JetStream rejects an event."""
        self.refusal = errors.EventRefusedError("too many headers", code=10097)
        """The error for a rejected event."""
        self.allowed_batch_events = None
        """How many events an operator allows in a batch."""
        self._wanted_batch_events = None
        self._batch_limit = BatchLimit()
        self.max_batch_bytes = MAX_BATCH_BYTES
        self.has_lasting_markers = True
        self.removed_tail = None
        self.max_messages = None
        self.batches = []
        """Every batch with events that was sent, in order."""
        self.first_markers = {}
        """The position in each collection's very first marker."""
        self.creation = "first"
        """Distinguishes this stream from one of the same name on other servers."""
        self._name = name
        self._latency = latency
        self._duplicate_window_s = duplicate_window_s
        self.interrupted_at = float("-inf")
        self._connected = AsyncBool(True)
        self._exists = False
        self._keep([])
        self._last_seq = 0
        self._synced_seq = 0
        """The last message before a purge or a restore, neither of which is ever lost."""
        self._removed_seq = 0
        """Up to where a purge or retention has removed the events."""
        self._stored_at = {}
        self._flights = []
        self._numbers = count()

    # --- the methods of JetStream and its writers ------------------------------------------------

    @property
    def max_batch_events(self):
        """See `JetStream.max_batch_events`. A test may set it."""
        return self._wanted_batch_events or self._batch_limit.max_messages - 1

    @max_batch_events.setter
    def max_batch_events(self, events):
        self._wanted_batch_events = events

    async def prepare(self, failures):
        """Call `ensure`."""
        del failures
        await self.ensure()

    async def ensure(self):
        """Create the stream unless it exists."""
        await self.wait_connected()
        fault = self.ensure_faults()
        await self._answer()
        if fault is not None:
            raise fault
        self._exists = True

    async def wait_connected(self):
        """Return when there is a connection."""
        await self._connected.wait_value(True)

    def open(self, collection):
        """See `JetStream.open`."""
        return FakeWriter(self, collection)

    async def read_position(self, collection):
        """See `CollectionWriter.read_position`."""
        self._require_connection()
        fault = self.read_faults()
        await self._answer()
        if fault is not None:
            raise fault
        if not self._exists:
            raise errors.StreamMissingError("there is no such stream")
        return self._position(collection)

    recheck_position = read_position

    async def markers(self):
        """See `JetStream.markers`."""
        await self._answer()
        return [it.marker for it in self._markers.values()]

    async def markers_elsewhere(self, namespace):
        """Return no markers; only `StreamView` sees other streams."""
        del namespace
        return {}

    async def other_markers(self):
        """Return no markers; only `StreamView` sees other streams."""
        return ()

    async def retirement_markers(self, database, *, in_all_streams):
        """See `JetStream.retirement_markers`, which usually answers from its cache."""
        del database, in_all_streams
        found = self.marker(RETIREMENT_MARKER)
        return [] if found is None else [found.marker]

    async def has_lost_markers(self):
        """Return False; only `StreamView` tracks recent markers."""
        return False

    async def last_seq(self):
        """See `JetStream.last_seq`."""
        await self._answer()
        return StreamSeq(self._last_seq)

    async def look_for_removed_tail(self):
        """Find nothing; a test may set `removed_tail`."""

    async def history(self):
        """See `JetStream.history`. Only its sequence numbers reveal that it was replaced."""
        await self._answer()
        return StreamHistory(0, self._last_seq, -math.inf, (-math.inf, math.inf))

    async def created(self):
        """See `JetStream.created`."""
        return self.creation

    async def reaches_back(self, to_s):
        """See `JetStream.reaches_back`."""
        await self._answer()
        return any(it.stored_at_s < to_s + 1 for it in self.messages)

    async def has_removed(self, stream_seq, *, not_before_s):
        """See `JetStream.has_removed`."""
        del not_before_s
        await self._answer()
        return stream_seq <= self._removed_seq

    async def publish(self, batch, *, marker=None):
        """See `CollectionWriter.publish`. `marker` has its subject and payload, if they matter."""
        marker = marker or (marker_subject(self._name, batch.collection), b"")
        self._require_connection()
        if any(len(event.payload) > _MAX_PAYLOAD_BYTES for event in batch.events):
            raise errors.PayloadTooLargeError("an event is over max_payload")
        if batch.events:
            self.batches.append(batch)
        fault = self.publish_faults() if batch.events else self.mark_faults()
        if isinstance(fault, errors.NatsError):
            await self._answer()
            raise fault
        latency_s = self._latency()
        flight = self._send(batch, marker, fault or Unanswered(stores_after_s=latency_s / 2))
        with trio.move_on_after(latency_s if fault is None else 1.0):
            await self._connected.wait_value(False)
            raise errors.OutcomeUnknownError("the connection broke before the answer came")
        self._land()
        if fault is not None or flight.outcome is None:
            raise errors.OutcomeUnknownError("no answer in time")
        if isinstance(flight.outcome, errors.NatsError):
            self._batch_limit.note_failure(flight.outcome, messages=batch.messages)
            raise flight.outcome
        return flight.outcome

    # --- what a test does and sees ---------------------------------------------------------------

    def suspect_data_loss(self):
        """See `JetStream.suspect_data_loss`."""
        self.interrupted_at = trio.current_time()

    @property
    def messages(self):
        """All stored messages, in order."""
        self._land()
        return tuple(self._messages.values())

    @property
    def events(self):
        """All stored events, in order."""
        return [
            message.content
            for message in self.messages
            if isinstance(message.content, EncodedEvent)
        ]

    def marker(self, collection):
        """Return the position in the marker."""
        self._land()
        return self._markers.get(collection)

    def position(self, collection):
        """Return the position of the collection."""
        self._land()
        return self._position(collection)

    def publish_foreign(self, subject, headers, payload):
        """Store a message of another application, if the stream exists."""
        self._land()
        if self._exists:
            self._append(subject, "", None, payload, headers=headers)

    def disconnect(self):
        """Break the connection. Batches that were sent may still be stored."""
        self._connected.value = False

    def connect(self, *, is_noticed=True):
        """Restore the connection. A client of another server wouldn't notice the interruption."""
        if is_noticed:
            self.interrupted_at = trio.current_time()
        self._connected.value = True

    def delete(self):
        """Delete the stream, with its message ids."""
        self._land()
        self._exists = False
        self._keep([])
        self._stored_at.clear()
        self._last_seq = self._synced_seq = self._removed_seq = 0

    def forget(self, after):
        """Lose what came after a sequence number, like a server that loses power."""
        self._land()
        self._flights.clear()  # batches in flight are lost with the server process
        after = max(after, self._synced_seq)
        self._keep(self.until(after))
        self._last_seq = after
        self._removed_seq = min(self._removed_seq, after)
        self._stored_at.clear()

    def until(self, seq):
        """Return all that was stored up to a sequence number, unless it was purged."""
        self._land()
        return [it for it in self._stored if it.stream_seq <= seq]

    def purge(self):
        """Remove all messages. Sequence numbers and known message ids stay."""
        self._land()
        self._synced_seq = self._removed_seq = self._last_seq
        self._keep([])

    def expire(self):
        """Remove what has a limited lifetime: all events, and markers of released collections."""
        self._keep(
            [
                it
                for it in self.messages
                if isinstance(it.content, StreamPosition)
                and (not it.content.marker.is_released or it.collection == RETIREMENT_MARKER)
            ]
        )
        self._removed_seq = self._last_seq
        self._stored_at.clear()

    def expire_markers(self, *, ttl_s):
        """Remove the markers of collections that were released at least `ttl_s` ago."""
        for name, it in list(self._markers.items()):
            age_s = unix_time() - self._messages[it.stream_seq].stored_at_s
            if it.marker.is_released and name != RETIREMENT_MARKER and age_s >= ttl_s:
                del self._markers[name], self._messages[it.stream_seq]
                self._stored = [m for m in self._stored if m.collection != name or not m.payload]

    def evict(self):
        """Remove all messages, as a full stream does to make room for another collection's."""
        self.purge()
        self.publish_foreign("other", {}, b"")

    def fill_up_after(self, events):
        """Store only so many events of the next batch, and no marker until `mark_faults` ends."""
        self.publish_faults = Script(broken_after(events))
        self.mark_faults = Script(*[errors.StreamFullError("insufficient resources")] * 1000)

    def back_up(self):
        """Return the present messages for `restore`."""
        return self.messages, self._last_seq

    def restore(self, saved):
        """Replace the stream's contents with a backup from `back_up`."""
        self._land()
        self._flights.clear()
        messages, self._last_seq = saved
        self._removed_seq = min(
            self._removed_seq, self._last_seq, *(it.stream_seq for it in messages)
        )
        self._synced_seq = self._last_seq
        self._exists = True
        self._keep(messages)
        self._stored_at.clear()

    # --- the server ------------------------------------------------------------------------------

    def _require_connection(self):
        if not self._connected.value:
            raise errors.NatsUnavailableError("there is no connection")

    async def _answer(self):
        """Wait as long as a request takes."""
        with trio.move_on_after(self._latency()):
            await self._connected.wait_value(False)
            raise errors.NatsUnavailableError("the connection broke before the answer came")
        self._land()

    def _send(self, batch, marker, way):
        after_s = float("inf") if way.stores_after_s is None else way.stores_after_s
        lands_at = trio.current_time() + after_s
        flight = _Flight(lands_at, next(self._numbers), batch, marker, way.breaks_after)
        heapq.heappush(self._flights, flight)
        return flight

    def _land(self):
        now = trio.current_time()
        while self._flights and self._flights[0].lands_at <= now:
            flight = heapq.heappop(self._flights)
            try:
                flight.outcome = self._store(
                    flight.batch,
                    flight.marker,
                    at=flight.lands_at,
                    breaks_after=flight.breaks_after,
                )
            except errors.NatsError as error:
                flight.outcome = error

    def _store(self, batch, written, *, at, breaks_after):
        if not self._exists:
            raise errors.NatsUnavailableError("JetStream does not answer: no such stream")
        if any(map(self.refused, batch.events)):
            raise self.refusal
        if self.allowed_batch_events is not None and len(batch.events) > self.allowed_batch_events:
            raise errors.BatchRefusedError("the batch is too large", code=10199)
        for event in batch.events:
            if at - self._stored_at.get(event.message_id, float("-inf")) < self._duplicate_window_s:
                raise errors.DuplicateInBatchError("a message of the batch is stored already")
        marker = self._markers.get(batch.collection)
        if batch.expected_seq != (0 if marker is None else marker.stream_seq):
            raise errors.FenceLostError("wrong last sequence")
        room = float("inf") if self.max_messages is None else self.max_messages
        if len(self._messages) + len(batch.events) + 1 > room:
            raise errors.StreamFullError("maximum messages exceeded")
        for event in batch.events[:breaks_after]:
            self._append(event.subject, batch.collection, event)
            self._stored_at[event.message_id] = at
        if breaks_after is not None:
            raise errors.PartialWriteError("the batch broke off")
        stream_seq = StreamSeq(self._last_seq + 1)
        position = StreamPosition.at(read_marker(write_marker(batch.marker)), stream_seq)
        subject, payload = written
        self._append(subject, batch.collection, position, payload)
        self.first_markers.setdefault(batch.collection, position)
        return stream_seq

    def _keep(self, messages):
        """Hold only `messages`, and find the last ones of each collection."""
        self._stored = []
        """All stored messages, including superseded markers."""
        self._messages = {}
        self._markers = {}
        self._last_events = {}
        for message in messages:
            self._add(message)

    def _append(self, subject, collection, content, payload=b"", **others):
        self._last_seq += 1
        self._add(
            FakeMessage(
                stream_seq=StreamSeq(self._last_seq),
                subject=subject,
                collection=collection,
                content=content,
                payload=payload,
                **others,
                stored_at_s=unix_time(),
            )
        )

    def _add(self, message):
        self._stored.append(message)
        self._messages[message.stream_seq] = message
        if isinstance(message.content, StreamPosition):
            if earlier := self._markers.get(message.collection):
                del self._messages[earlier.stream_seq]
            self._markers[message.collection] = message.content
        elif message.content is not None:
            self._last_events[message.collection] = message.content

    def _position(self, collection):
        """Return the later position of the marker and the last event, with the fence."""
        marker = self._markers.get(collection)
        last = self._last_events.get(collection)
        if last is None:
            return marker
        position = Position(token=last.token, backfill=_without_query(last.backfill))
        return fenced_by_marker(marker, StreamPosition(position=position, stream_seq=StreamSeq(0)))


class FakeReleasedMarkers:
    """See `ReleasedMarkers`. They expire with `FakeStream.expire`."""

    def __init__(self, stream):
        self._stream = stream

    async def position(self, collection):
        return await self._stream.read_position(collection)

    async def has_lost(self, stream_seq, *, not_before_s):
        is_removed = await self._stream.has_removed(stream_seq, not_before_s=not_before_s)
        return not is_removed and await self._stream.reaches_back(not_before_s)

    async def renew_retirement_markers(self, databases):
        """Renew nothing, because the markers of a fake stream don't age."""

    async def can_expire(self):
        return True

    async def note_retirement(self, marker):
        last = await self._stream.read_position(RETIREMENT_MARKER)
        if last is None or last.position.token < marker.position.token:
            await self._replace(RETIREMENT_MARKER, marker, 0 if last is None else last.stream_seq)

    async def expire(self, collection, *, before):
        last = await self._stream.read_position(collection)
        if last is None or last.stream_seq == 0 or last.marker.is_released:
            return True
        if last.position.token >= before:
            return False
        try:
            await self._replace(
                collection, replace(last.marker, position=last.position), last.stream_seq
            )
        except errors.FenceLostError:
            return False
        return True

    async def _replace(self, collection, marker, fence):
        released = replace(marker, is_released=True)
        await self._stream.publish(
            Batch(collection=collection, marker=released, expected_seq=fence)
        )


def _without_query(backfill):
    """Return what a stream stores of a backfill."""
    return backfill and read_backfill(write_backfill(backfill, with_query=False))
