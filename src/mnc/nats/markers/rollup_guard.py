"""Decide when a rollup of markers harms no consumer.

For a consumer whose filter includes the markers, a rollup is a purge (`purge` in nats-server's
`consumer.go`). Such a consumer is *exposed* to three effects:

1. Its redelivery queue is emptied, so a rejected event comes again only after `ack_wait`, unless
   the next rollup precedes the next pull. So rollups happen in *rounds*, with a rest between them.
2. A removed marker that was pending counts as acknowledged. That also acknowledges earlier events
   if the ack policy is `all`, or if the consumer hasn't acknowledged the stream's oldest event. So
   a rollup waits until such a consumer has none of the markers pending.
3. Some servers move a consumer with several filters to the new marker, past its unread events, if
   one filter is exactly the marker's subject. So that subject gets no rollup.

Consumers that can't be listed are protected from the first effect only.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from mnc.encode.subject import all_events, marker_subject
from mnc.errors import Reason, SinkError
from mnc.nats.config.stream_config import has_safe_purges
from mnc.nats.config.stream_info import StreamConfig, StreamInfo
from mnc.nats.config.subject_patterns import covers, overlap
from mnc.nats.markers.marker_placement import (
    ROLLED_UP,
    PlacedMarker,
    Placement,
    allows_appending,
    appended_to,
    needs_rollup,
)
from mnc.nats.read.durable_consumers import ConsumerLister, ListedConsumer
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.read.oldest_event import oldest_event
from mnc.nats.setup.publishing_mode import versions_in
from mnc.problems import Kind

_REST_S: Final = 60.0
"""Twice the default `ack_wait`, and too short for a marker to get far."""

_RESTS_PER_MAX_AGE: Final = 8

_REST_BYTES: Final = 256_000_000
"""This much growth ends a rest, because the next rollup reads it all while publishing waits."""

_VALID_S: Final = 2.0
"""For how long after a look a rollup may be sent."""

_LIST_EVERY_S: Final = 10.0
"""How often consumers are listed while their number is the same, and none is exposed."""

_REACH_MESSAGES: Final = 10_000
"""How far an active consumer may advance between a look and the rollup."""


def is_exposed(consumer: ListedConsumer, info: StreamInfo) -> bool:
    """Return whether a rollup of markers can harm a consumer."""
    markers = marker_subject(info.config.name)
    if not info.config.allow_atomic:  # the stream gets no markers
        return False
    if consumer.ack_policy != "none":
        return any(overlap(it, markers) for it in consumer.filters)
    return _skips_at_rollups(consumer, info) and any(
        covers(markers, it) and it != markers for it in consumer.filters
    )


def exposure_of(consumer: str, config: StreamConfig) -> tuple[Kind, Reason]:
    """Return the problem of an exposed consumer of the stream with this configuration."""
    kind, effect = Kind.CONSUMER_RECEIVES_MARKERS, "can delay its redeliveries"
    if not allows_appending(config) or config.max_msgs_per_subject > 0:
        # Every new marker removes an older one, whatever the guard decides.
        kind, effect = Kind.CONSUMER_AT_RISK, "can make it lose events in this stream"
    stream = config.name
    return kind, Reason(
        f"consumer {consumer} of stream {stream} receives the position markers, "
        f"whose removal {effect}",
        f"give it a filter that excludes {marker_subject(stream)}, such as {all_events(stream)[0]}",
    )


def _skips_at_rollups(consumer: ListedConsumer, info: StreamInfo) -> bool:
    """Return whether nats-server#8571 applies, which is the third effect."""
    return len(consumer.filters) > 1 and not has_safe_purges(versions_in(info)[0] or ())


class _Rest(NamedTuple):
    """The time and the gauge's values at the beginning of a rest."""

    began_at: float
    growth_bytes: float
    room: float


class RollupGuard:
    """Knows one stream's exposed consumers, as of the last `look`."""

    def __init__(self, lookup: MessageLookup, lister: ConsumerLister) -> None:
        self._lookup = MessageLookup(lookup.api, is_optional=True, gauge=lookup.gauge)
        self._gauge = lookup.gauge
        self._lister = lister
        self._exposed: Sequence[ListedConsumer] = ()
        self._has_unseen = False
        """Whether some consumers couldn't be listed."""
        self._consumer_count = 0
        self._last_seq = 0
        self._oldest_event_seq = math.inf
        self._listed_at = self._looked_at = -math.inf
        self._rest: _Rest | None = None
        """The rest after the last round, or from the first look on."""

    @property
    def is_needed(self) -> bool:
        """Whether a consumer may be exposed."""
        return bool(self._exposed) or self._has_unseen

    def is_resting(self) -> bool:
        """Return whether it is too early for the next round."""
        gauge, rest = self._gauge, self._rest
        if not self.is_needed or rest is None:
            return False
        rest_s = min(_REST_S, gauge.max_age_s / _RESTS_PER_MAX_AGE or math.inf)
        return (
            trio.current_time() < rest.began_at + rest_s
            and gauge.growth_bytes < rest.growth_bytes + _REST_BYTES
            # A full stream would reject the rollup too.
            and (gauge.room > rest.room / 2 or gauge.info.config.discard == "old")
        )

    def end_round(self) -> None:
        """Begin the rest, which only applies while the guard `is_needed`."""
        self._rest = _Rest(trio.current_time(), self._gauge.growth_bytes, self._gauge.room)

    async def look(self) -> None:
        """Read the state of the stream and its consumers. Raises SinkError."""
        await self._gauge.read(max_age_s=0)
        info, now = self._gauge.info, trio.current_time()
        if self._rest is None:  # another process may just have ended a round
            self.end_round()
        count = info.state.consumer_count
        if not count:
            self._exposed, self._has_unseen = (), False
        elif (
            self.is_needed or count != self._consumer_count or now > self._listed_at + _LIST_EVERY_S
        ):
            await self._list(info)
        self._consumer_count, self._last_seq = count, info.state.last_seq
        self._looked_at = trio.current_time()

    async def _list(self, info: StreamInfo) -> None:
        try:
            listed, silent = await self._lister.all()
        except SinkError:
            self._has_unseen = True
            return
        exposed = [it for it in listed if is_exposed(it, info)]
        self._exposed = exposed + [it for it in self._exposed if it.name in silent]
        self._has_unseen, self._listed_at = bool(silent), trio.current_time()
        if self._exposed:
            oldest = await oldest_event(self._lookup, info)
            self._oldest_event_seq = math.inf if oldest is None else oldest.stream_seq

    def placement_after(self, marker: PlacedMarker) -> Placement:
        """Return how to store the successor of `marker` right now."""
        gauge = self._gauge
        if gauge.is_read and not allows_appending(gauge.info.config):
            return ROLLED_UP
        if self._is_informed() and needs_rollup(marker, gauge) and not self.endangered_by(marker):
            return ROLLED_UP
        return appended_to(marker, gauge)

    def _is_informed(self) -> bool:
        """Return whether the last look allows rollups at this time."""
        gauge = self._gauge
        if not self.is_needed and gauge.is_nearly_full:  # the room is gone before the next look
            return gauge.info.state.consumer_count == self._consumer_count
        return trio.current_time() < self._looked_at + _VALID_S and not self.is_resting()

    def endangered_by(self, marker: PlacedMarker) -> Sequence[ListedConsumer]:
        """Return the consumers that might lose events if the subject's markers were removed."""
        return [it for it in self._receivers(marker) if self._is_endangered(it, marker)]

    def may_soon_allow(self, marker: PlacedMarker) -> bool:
        """Return whether a rollup is unsafe now, but probably not at a look in a moment."""
        endangered = self.endangered_by(marker)
        is_new = marker.place.stream_seq > self._last_seq
        return bool(endangered) and (is_new or all(it.is_active for it in endangered))

    def allows_expiry(self, marker: PlacedMarker) -> bool:
        """Return whether a successor may expire, which acknowledges it if it is still pending."""
        return all(it.ack_policy != "all" for it in self._receivers(marker))

    def _receivers(self, marker: PlacedMarker) -> Sequence[ListedConsumer]:
        return [it for it in self._exposed if any(covers(of, marker.subject) for of in it.filters)]

    def _is_endangered(self, consumer: ListedConsumer, marker: PlacedMarker) -> bool:
        gauge, last_seq = self._gauge, marker.place.stream_seq
        if marker.subject in consumer.filters and _skips_at_rollups(consumer, gauge.info):
            return True
        if consumer.ack_policy != "all" and consumer.done_seq >= self._oldest_event_seq:
            return False
        if last_seq > self._last_seq:  # stored since the look
            return True
        # Only the messages in this range can be pending, and only an event among them can be lost.
        begin = max(consumer.done_seq + 1, marker.oldest.stream_seq, self._oldest_event_seq)
        end = consumer.delivered_seq + (_REACH_MESSAGES if consumer.is_active else 0)
        return begin <= min(end, last_seq)
