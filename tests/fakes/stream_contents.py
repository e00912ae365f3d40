"""What a test sees of a stream on the fake server, and what operators or disasters do to it."""

from dataclasses import replace
from functools import cached_property
from urllib.parse import unquote

from tests.fakes.jetstream import Message
from tests.fakes.values import DATABASE, ns

from mnc.encode import links
from mnc.encode.headers import TYPE_HEADER, encode_headers
from mnc.errors import NatsRefusedError
from mnc.model import NO_MESSAGE, EncodedEvent, ResumeToken
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import StoredMarker
from mnc.nats.markers.position_markers import is_about, is_foreign, position_in
from mnc.position.fence import fenced_by_marker
from mnc.position.model import Position, StreamPosition


class Stored:
    """A stored message: an event, a marker, or a message of another application."""

    def __init__(self, message):
        self.raw = message
        self.subject, self.headers, self.payload = message.subject, message.headers, message.payload
        self.stream_seq, self.stored_at_s = message.stream_seq, message.stored_at_s
        self._message = StreamMessage(
            self.subject, self.stream_seq, self.stored_at_s, self.headers, self.payload
        )
        prefix, _, name = self.subject.partition(".")
        self.marked = (
            unquote(name).removeprefix(f"{DATABASE}.") if prefix.endswith("_position") else None
        )
        """The collection whose marker this is; None if it isn't a marker."""
        self._is_about = {}

    @cached_property
    def position(self):
        """The position in a marker, with its fence."""
        stored = StoredMarker.decode(self._message)
        return StreamPosition.at(stored.marker, stored.fence)

    @cached_property
    def event(self):
        """The event, without the headers that the driver adds; None for any other message."""
        if self.marked is not None or is_foreign(self._message):
            return None
        message_id = self.headers["Nats-Msg-Id"]
        try:
            position = position_in(self._message)
        except NatsRefusedError:  # the abridged payload of a made-up event
            position = Position(token=ResumeToken(message_id))
        operation = self.headers.get(TYPE_HEADER) or self.subject.rpartition(".")[0]
        return EncodedEvent(
            token=position.token,
            operation=operation.rpartition(".")[2],
            subject=self.subject,
            message_id=message_id,
            payload=self.payload,
            committed_at_s=position.token.cluster_time.seconds,
            headers=encode_headers(
                it for it in self.headers.items() if not it[0].startswith(("Nats-", links.HEADER))
            ),
            backfill=position.backfill,
        )

    def is_event_of(self, collection):
        if collection not in self._is_about:
            self._is_about[collection] = bool(self.event) and is_about(
                self._message, ns(collection)
            )
        return self._is_about[collection]


class StreamContents:
    """The stream with one name, across deletions. It has no messages while it doesn't exist."""

    def __init__(self, jetstream, name):
        self.first_markers = {}
        """The position in each collection's very first marker."""
        self._jetstream, self._name = jetstream, name
        self._stored = {}
        """Each message that was ever stored, by the `id` of its `raw` form."""

    def note_stored(self, message):
        self._stored[id(message)] = stored = Stored(message)
        if stored.marked is not None and stored.marked not in self.first_markers:
            self.first_markers[stored.marked] = stored.position

    @property
    def _stream(self):
        return self._jetstream.streams.get(self._name)

    def _decoded(self, messages):
        return [self._stored[id(it)] for it in messages]

    def _newest_first(self):
        return (
            self._stored[id(it)] for it in reversed(self._stream.messages if self._stream else ())
        )

    # --- what a test sees ------------------------------------------------------------------------

    @property
    def last_seq(self):
        return self._stream.last_seq if self._stream else 0

    @property
    def messages(self):
        """The `Stored` messages, in order."""
        return self._decoded(self._stream.messages) if self._stream else []

    @property
    def history(self):
        """Like `messages`, with those that have expired or were superseded."""
        return self._decoded(self._stream.unpurged) if self._stream else []

    @property
    def events(self):
        """The stored events, in order."""
        return [it.event for it in self.messages if it.event]

    def marker(self, collection):
        """Return the position in the collection's marker, or None."""
        return next((it.position for it in self._newest_first() if it.marked == collection), None)

    def progress(self, collection):
        """Return what the lane that wrote the collection's marker has reached."""
        prefix = f"{self._name}.{collection}."
        last = next(it for it in self._newest_first() if it.subject.startswith(prefix))
        return replace(self.marker(collection).progress, last_event_seq=last.stream_seq)

    def position(self, collection):
        """Return the later position of the marker and the last event, with the fence."""
        last = next((it.event for it in self._newest_first() if it.is_event_of(collection)), None)
        at_event = last and StreamPosition(
            position=Position(token=last.token, backfill=last.backfill), stream_seq=NO_MESSAGE
        )
        return fenced_by_marker(self.marker(collection), at_event)

    # --- what happens to the stream, if it exists ------------------------------------------------

    def configure(self, **fields):
        """Change fields of the stream's configuration."""
        self._stream.configure(self._stream.config | fields)

    def publish_foreign(self, subject, headers, payload):
        """Store a message of another application."""
        if self._stream:
            self._stream.publish(Message(subject, payload, headers))

    def delete(self):
        self._jetstream.streams.pop(self._name, None)

    def purge(self):
        """Remove all messages. Sequence numbers and known message ids stay."""
        if self._stream:
            self._stream.purge(">")

    def evict(self):
        """Remove all messages, as a full stream does to make room for another collection's."""
        self.purge()
        self.publish_foreign(f"{self._name}.other", {}, b"")

    def expire(self):
        """Remove all events, as retention does. Markers stay."""
        self._stream.purge(f"{self._name}.>")

    def lose_after(self, stream_seq):
        """Lose the messages after a sequence number, like a server that loses power."""
        self._stream.lose_after(stream_seq)

    def back_up(self):
        """Return the stream's present state for `restore`."""
        return self.messages, self.last_seq

    def restore(self, backup):
        messages, last_seq = backup
        self._stream.restore([it.raw for it in messages], last_seq)
