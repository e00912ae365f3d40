"""Read each collection's position for a writer, and cache what its next batch needs."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from mnc.encode.subject import StreamSubjects, common_events, marker_subject
from mnc.errors import FenceLostError
from mnc.model import NO_MESSAGE, StreamSeq
from mnc.nats import links
from mnc.nats.lookup import MessageLookup
from mnc.nats.marker_format import MarkerContent
from mnc.nats.position_markers import (
    Coverage,
    LastPositions,
    Search,
    last_positions,
    placeholder_order,
)
from mnc.nats.stream_api import StreamApi
from mnc.nats.writers.batch import UNREACHABLE_SEQ, Batch
from mnc.nats.writers.renewal import MarkerRenewal
from mnc.position.model import LowerBound, Marker, Position, StreamPosition

_CHECKED_AT_ONCE: Final = 100
"""How many of the newest markers are read to find out whether the stream has lost messages."""


class MarkedPositions:
    """The positions in a stream whose batches end with a marker."""

    def __init__(
        self,
        api: StreamApi,
        subjects: StreamSubjects,
        *,
        renewal: MarkerRenewal | None = None,
        keeps_messages: bool = True,
        settings_of: Callable[[str], Mapping[str, object]] | None = None,
    ) -> None:
        """`keeps_messages` is False if the stream removes what consumers have acknowledged.

        `settings_of` returns the `settings` for the markers of a collection.
        """
        self._settings_of = settings_of
        self._api = api
        self._subjects = subjects
        self.renewal = renewal or MarkerRenewal(MessageLookup(api, is_exclusive=True), subjects)
        self._keeps_messages = keeps_messages
        self._coverage: dict[str, Coverage] = {}
        """By collection, what the last read or batch has proved about its events."""
        self._written: dict[str, StreamPosition] = {}
        """The last marker that was written, by collection, if consumers may remove it."""
        self._newest: dict[str, StreamSeq] = {}
        """The sequence numbers of the markers that `has_lost_markers` checks next.

        These are the markers found or written since its last call, and the newest one from before.
        """
        self._has_gone_back = False
        """Whether `read` has found a marker in `_newest` missing or older than noted.

        The flag preserves the evidence, because the lane may since have written a new marker.
        """
        self._marked: dict[str, tuple[str, str | None, Collection[str]]] = {}
        """By collection, the marker's subject and its fields `events` and `earlier`."""
        self._last_events: dict[str, tuple[StreamSeq, int | None]] = {}
        """By collection, a fence and the link for the first event of a batch with that fence."""

    async def read(self, collection: str) -> StreamPosition | None:
        """See `JetStream.read_position`."""
        self._written.pop(collection, None)  # the checkpoint may be ahead of it
        _, _, earlier = self._marked.get(collection, (None, None, ()))
        self._coverage.pop(collection, None)  # the stream may have lost messages
        last = await self._last_positions(collection, earlier)
        self._note_filters(collection, last.name, last.earlier)
        self._note_last_event(collection, last)
        self._has_gone_back |= last.marker_seq < self._newest.get(collection, NO_MESSAGE)
        if last.marker is not None:
            self.note_newest(collection, last.marker.stream_seq)
        found = last.fenced_by_marker
        if found is None or found.marker is not None or self._keeps_messages:
            return found
        return LowerBound(position=found.position, stream_seq=found.stream_seq)

    async def recheck(self, collection: str) -> StreamPosition | None:
        """See `JetStream.recheck_position`."""
        last = await self._last_positions(collection)
        self._note_last_event(collection, last)
        marker = last.marker or self._written.get(collection)
        return replace(last, marker=marker).fenced_by_marker

    async def _last_positions(
        self, collection: str, earlier: Collection[str] = ()
    ) -> LastPositions:
        lookup, before = self.renewal.lookup, self.renewal.marker_of(collection)
        await lookup.gauge.read()
        last = await last_positions(
            self._api,
            self._subjects,
            collection,
            earlier=earlier,
            lookup=lookup,
            search=Search.MARKED,
        )
        self.renewal.note_found(collection, last.stored, before=before)
        if (coverage := last.coverage) is not None:
            self._note_coverage(collection, coverage)
        return last

    def _note_coverage(self, collection: str, coverage: Coverage) -> None:
        """Note what a read or a stored batch has proved, unless more is known already."""
        self._coverage[collection] = max(coverage, self._coverage.get(collection, coverage))

    def _covered_seq(self, collection: str, position: Position) -> StreamSeq | None:
        """Return up to which sequence number no event of the collection is after `position`."""
        known = self._coverage.get(collection)
        if known is None:
            return NO_MESSAGE
        return known.stream_seq if known.token <= position.token else None

    def _note_last_event(self, collection: str, last: LastPositions) -> None:
        self._last_events[collection] = last.marker_seq, last.last_event_seq

    def take_link(self, batch: Batch, *, is_atomic: bool) -> int | None:
        """Return what the first message of a batch links to, before the batch is sent.

        A chain may break after any event, so the link is unknown until `note_stored` or a read. An
        atomic batch either changes nothing or replaces the marker, so the link stays valid for its
        fence, unless consumers remove markers.
        """
        fence, link = self._last_events.get(batch.collection, (None, None))
        if batch.events and not (is_atomic and self._keeps_messages):
            self._last_events.pop(batch.collection, None)
        if fence != batch.expected_seq:
            return None
        if batch.removed_event_seq is not None:
            return max(batch.removed_event_seq, link or 0)
        return 0 if link is None and batch.is_first else link

    def last_event_seq(self, collection: str, fence: StreamSeq) -> int | None:
        """See `JetStream.last_event_seq`."""
        known_for, link = self._last_events.get(collection, (None, None))
        return link if known_for == fence else None

    def note_unmarked(self, batch: Batch, link: int | None, last_seq: StreamSeq) -> None:
        """Note that a batch's events are stored up to `last_seq`, and that its marker will follow.

        `link` is the marker's link.
        """
        self._last_events[batch.collection] = batch.expected_seq, link
        self._note_coverage(batch.collection, Coverage(last_seq, batch.marker.position.token))

    def note_stored(
        self,
        batch: Batch,
        marker_link: int | None,
        marker_seq: StreamSeq,
        marker_headers: Mapping[str, str],
    ) -> None:
        """Note a batch that was acknowledged, and the link and the headers of its marker."""
        collection = batch.collection
        if collection not in self._marked:  # the lane has left while a shared batch was in flight
            return
        self._last_events[collection] = marker_seq, links.resolve(marker_link, marker_seq)
        self.note_newest(collection, marker_seq)
        self.renewal.note_stored(collection, marker_seq, marker_headers)
        if batch.events:
            self._note_coverage(collection, Coverage(marker_seq, batch.marker.position.token))

    def link_headers(self, batch: Batch, link: int | None) -> Sequence[str]:
        """Return the header with the link for each event; `link` is from `take_link`."""
        _, events, _ = self._filters(batch.collection)
        scope = "" if events is None else links.scope_of(events, batch.collection)
        return links.headers_of(batch.events, link, scope)

    def encode_marker(
        self,
        collection: str,
        marker: Marker,
        link: int | None = None,
        *,
        ends_batch: bool = False,
        supersedes_events: bool = False,
    ) -> bytes:
        """Return the payload of a collection's next marker."""
        _, events, earlier = self._filters(collection)
        covers = None if ends_batch else self._covered_seq(collection, marker.position)
        if supersedes_events:
            covers = UNREACHABLE_SEQ  # readers lower it to the marker's own sequence number
        settings = self._settings_of(collection) if self._settings_of else None
        return MarkerContent(
            marker,
            events=events,
            earlier=earlier,
            order=placeholder_order(self._subjects.template_of(collection)),
            covers=covers,
            previous=link,
            settings=settings,
        ).encode()

    def _filters(self, collection: str) -> tuple[str, str | None, Collection[str]]:
        if collection not in self._marked:
            self._note_filters(collection, collection, ())
        return self._marked[collection]

    def _note_filters(self, collection: str, name: str, earlier: Collection[str]) -> None:
        """Cache the subject and the filters of a collection's markers, which every batch needs."""
        stream, (events, _) = self._api.stream, self._subjects.of(collection)
        is_common = events == common_events(stream, name)
        marked = marker_subject(stream, name), None if is_common else events, earlier
        self._marked[collection] = marked

    def subject_of(self, collection: str) -> str:
        """Return the subject of a collection's marker."""
        found = self._marked.get(collection)
        return found[0] if found else marker_subject(self._api.stream, collection)

    async def marker_seq(self, collection: str) -> StreamSeq:
        """Return the fence of a collection's marker, or 0. Raises SinkError."""
        return (await self._last_positions(collection)).marker_seq

    def note_newest(self, collection: str, seq: StreamSeq) -> None:
        """Note a stored marker for `has_lost_markers`."""
        self._newest[collection] = seq
        if len(self._newest) > _CHECKED_AT_ONCE:
            del self._newest[min(self._newest, key=self._newest.__getitem__)]

    async def has_lost_markers(self) -> bool:
        """Return whether the stream has lost one of the newest markers. Raises SinkError."""
        if not self._newest or not self._keeps_messages:
            return False
        noted = dict(self._newest)
        found = await self._api.last_messages([self.subject_of(name) for name in noted])
        for name in sorted(noted, key=noted.__getitem__)[:-1]:
            if self._newest.get(name) == noted[name]:
                del self._newest[name]
        pairs = zip(found, noted.values(), strict=True)
        if not self._has_gone_back and all(it and it.stream_seq >= seq for it, seq in pairs):
            return False
        self._newest.clear()
        self._has_gone_back = False
        return True

    def forget_collection(self, collection: str) -> None:
        """See `JetStream.forget_collection`."""
        for remembered in (
            self._written,
            self._newest,
            self._marked,
            self._last_events,
            self._coverage,
        ):
            remembered.pop(collection, None)

    def remember(self, collection: str, marker: StreamPosition) -> None:
        """Let `recheck` use this marker if consumers have removed it."""
        self._written[collection] = marker


class UnmarkedPositions:
    """The positions in a stream that is written without markers.

    A new marker means that another writer has switched to atomic batches. Only the marker fences
    atomic batches, so this process has to stop writing without markers.
    """

    def __init__(
        self, api: StreamApi, subjects: StreamSubjects, *, lookup: MessageLookup | None = None
    ) -> None:
        self._api = api
        self.lookup = lookup or MessageLookup(api, is_exclusive=True)
        self._subjects = subjects
        self._markers: dict[str, StreamSeq] = {}
        """The marker that each collection had when its lane started, or 0."""

    async def read(self, collection: str) -> StreamPosition | None:
        """See `JetStream.read_position`."""
        last = await last_positions(self._api, self._subjects, collection, lookup=self.lookup)
        self._markers[collection] = last.marker_seq
        return last.fenced_by_last_message

    async def recheck(self, collection: str) -> StreamPosition | None:
        """See `JetStream.recheck_position`. Raises FenceLostError if there is a new marker."""
        last = await last_positions(
            self._api, self._subjects, collection, lookup=self.lookup, search=Search.FREQUENT
        )
        if last.marker_seq > self._markers.setdefault(collection, last.marker_seq):
            raise FenceLostError("another writer publishes the collection in batches now")
        return last.fenced_by_last_message

    def forget_collection(self, collection: str) -> None:
        """See `JetStream.forget_collection`."""
        self._markers.pop(collection, None)
