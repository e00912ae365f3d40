"""A stream as one connector sees it, with its subjects and the markers that its version writes.

The real drivers find the positions and encode the markers, so that a test in virtual time can
cover other settings, and other versions that omit some fields of a marker.
"""

import math
import re
from dataclasses import replace
from functools import cache
from itertools import takewhile
from types import SimpleNamespace

import trio
from tests.fakes.stream import FakeWriter
from tests.fakes.stream_info import info_with
from tests.fakes.values import DATABASE

from mnc.model import EncodedEvent
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.connection.wire_format import event_headers
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.writers.marked_state import MarkedState, MarkedStream
from mnc.nats.writers.renewal import MarkerRenewal
from mnc.nats.writers.tracked_marker import TrackedMarker


class StreamView:
    """One connector's view of a fake stream that it may share with other connectors."""

    def __init__(self, stream, subjects, *, account=None):
        """`account` has all fake streams by their names."""
        self._account = account or {}
        self._stream = stream
        self._subjects = subjects
        self._forgot_at = -math.inf
        api = _Api(stream, subjects.stream)
        renewal = MarkerRenewal(MessageLookup(api, is_exclusive=True), subjects)
        self._marked = MarkedStream(api, subjects, renewal)
        self._state_of = cache(lambda name: MarkedState(self._marked, TrackedMarker(name)))

    def __getattr__(self, name):
        return getattr(self._stream, name)

    def open(self, collection):
        """See `JetStream.open`."""
        return FakeWriter(self, collection)

    async def read_position(self, collection):
        """See `CollectionWriter.read_position`."""
        await self._stream.read_position(collection)
        return await self._state_of(collection).read_position()

    recheck_position = read_position

    async def markers_elsewhere(self, namespace):
        """See `JetStream.markers_elsewhere`."""
        await self._stream.last_seq()  # which takes as long as a request
        others = {name: it for name, it in self._account.items() if it is not self._stream}
        found = {name: it.marker(namespace.collection) for name, it in others.items()}
        return {name: it.marker for name, it in found.items() if it is not None}

    async def other_markers(self):
        """See `JetStream.other_markers`."""
        others = [it for it in self._account.values() if it is not self._stream]
        return [marker for it in others for marker in await it.markers()]

    async def retirement_markers(self, database, *, in_all_streams):
        """See `JetStream.retirement_markers`."""
        others = [it for it in self._account.values() if in_all_streams and it is not self._stream]
        return [
            marker
            for it in (self._stream, *others)
            for marker in await it.retirement_markers(database, in_all_streams=False)
        ]

    async def publish(self, batch):
        """See `CollectionWriter.publish`."""
        state = self._state_of(batch.collection)
        # The fake stream stores no batch headers, which would say that a marker covers its events.
        marker = state.encode_marker(replace(batch, events=()), None)
        named = replace(batch, collection=batch.collection.removeprefix(f"{DATABASE}."))
        seq = await self._stream.publish(named, marker=(state.subject, marker))
        self._marked.recent.note_stored(state, seq)
        return seq

    @property
    def interrupted_at(self):
        """See `JetStream.interrupted_at`."""
        return max(self._stream.interrupted_at, self._forgot_at)

    async def has_lost_markers(self):
        """See `JetStream.has_lost_markers`."""
        return await self._marked.recent.are_lost(self._marked.api)

    def suspect_data_loss(self):
        """See `JetStream.suspect_data_loss`."""
        self._forgot_at = trio.current_time()


class _Api:
    """The JetStream API requests that the driver uses to read positions."""

    def __init__(self, stream, name):
        self.stream = name
        self.session = SimpleNamespace(is_remote=False)
        self._stream = stream

    async def existing_info(self, body):
        """Describe a stream that is so small that every marker is near its end."""
        assert body is None
        return info_with()

    async def messages(self, queries):
        """Return the message for each body of STREAM.MSG.GET."""
        return [self._find(**query) for query in queries]

    def _find(self, *, last_by_subj=None, next_by_subj=None, seq=0):
        messages = self._stream.messages
        if last_by_subj is not None:
            return _last(messages, _pattern(last_by_subj))
        later = takewhile(lambda it: it.stream_seq >= seq, reversed(messages))
        return _last(list(later), _pattern(next_by_subj))  # which reverses them again

    async def last_messages(self, subjects):
        """Return the last message of each subject, which may have wildcards."""
        messages = self._stream.messages
        return [_last(messages, _pattern(subject)) for subject in subjects]


@cache
def _pattern(subject):
    return re.compile(re.escape(subject).replace(r"\*", "[^.]+").replace(">", ".+"))


def _last(messages, pattern):
    for it in reversed(messages):
        if pattern.fullmatch(it.subject):
            is_event = isinstance(it.content, EncodedEvent)
            return StreamMessage(
                subject=it.subject,
                headers=event_headers(it.content, {}) if is_event else it.headers,
                payload=it.content.payload if is_event else it.payload,
                stream_seq=it.stream_seq,
                stored_at_s=0.0,
            )
    return None
