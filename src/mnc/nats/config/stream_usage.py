"""Calculate how much a stream holds, and forecast when it will be full. No I/O.

Three limits can stop publishing: the stream's, its payload bucket's, and the account's storage.
If the stream and the bucket share their storage, the sum of their shares is a fourth limit.
The forecast extrapolates the net growth of the last hour to each of them, and takes the earliest.

Net growth overestimates a stream that is younger than its maximum age, because nothing has expired
yet. For example, a stream that holds 3 GB after 3 days and keeps events for 7 days never reaches a
limit of 10 GB. So the forecast lets the present content expire evenly, starting when the oldest
event does.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from mnc.errors import Reason
from mnc.formatting import format_bytes, format_duration
from mnc.nats.config.account import Quota
from mnc.nats.config.retention import (
    BATCHES_IN_LIMIT,
    HEADROOM,
    full_limit_bytes,
    has_share,
    retention_in,
)
from mnc.nats.config.stream_info import StreamInfo
from mnc.telemetry.status import StreamStatus

WARN_BEFORE_S: Final = 3 * 86400
"""How long before a stream is full the warning begins. Three days cover a weekend."""

_WINDOW_S: Final = 3600.0
_SHORTEST_SPAN_S: Final = 30.0
"""Growth is averaged over at least this time, so that a burst isn't mistaken for the rate."""

_EXPIRING_FROM: Final = 0.95
"""Once the oldest event reaches this share of the maximum age, net growth includes expiry."""

_FULL_WITHIN_BYTES: Final = 16 * 2**20
"""The most free space with which a stream is still considered full.

A stream rejects a whole batch or payload that doesn't fit, so it stalls before its limit.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What JetStream reported about a stream at one moment."""

    events: StreamInfo
    payloads: StreamInfo | None = None
    """The payload bucket; None without a bucket or without the permission."""
    oldest_event_age_s: float | None = None
    quota: Quota | None = None
    """The account's limits; None without the permission for $JS.API.INFO."""


class _Sample(NamedTuple):
    at_s: float
    event_bytes: float
    payload_bytes: float


class UsageHistory:
    """The sizes of one stream during the last hour."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def add(self, reading: Reading, now_s: float) -> StreamStatus:
        """Add a reading, and return the usage with its forecast. `now_s` must never go back."""
        config, age_s = reading.events.config, reading.oldest_event_age_s
        limits = retention_in(config)
        new = _Sample(now_s, _stored(reading.events), _stored(reading.payloads))
        if not self._samples:
            self._samples.append(_presumed_past(new, age_s or 0, limits.max_age_s or 0))
        self._samples.append(new)
        while self._samples[1].at_s <= now_s - _WINDOW_S:
            self._samples.popleft()
        return StreamStatus(
            stream=config.name,
            bytes=_stored(reading.events) + _stored(reading.payloads),
            payload_bytes=_stored(reading.payloads),
            max_bytes=full_limit_bytes(config) or None,
            max_age_s=limits.max_age_s or None,
            replicas=limits.replicas or 1,
            oldest_event_age_s=None if age_s is None else round(age_s, 1),
            full_in_s=_earliest_full_s(reading, self._samples[0], new),
            subjects=reading.events.state.num_subjects,
        )


def _presumed_past(first: _Sample, oldest_age_s: float, max_age_s: float) -> _Sample:
    """Return an estimated sample from up to an hour before `first`, assuming even growth.

    With this estimate, a single reading gives a forecast, and the backlog after a restart isn't
    mistaken for the usual rate.
    """
    span_s = min(oldest_age_s, _WINDOW_S)
    is_steady = not span_s or 0 < max_age_s * _EXPIRING_FROM <= oldest_age_s
    share = 1.0 if is_steady else 1 - span_s / oldest_age_s
    return _Sample(first.at_s - span_s, first.event_bytes * share, first.payload_bytes * share)


def _earliest_full_s(reading: Reading, old: _Sample, new: _Sample) -> int | None:
    span_s = max(new.at_s - old.at_s, _SHORTEST_SPAN_S)
    event_growth = (new.event_bytes - old.event_bytes) / span_s
    payload_growth = (new.payload_bytes - old.payload_bytes) / span_s
    total = new.event_bytes + new.payload_bytes
    room = None if reading.quota is None else reading.quota.room_bytes
    candidates = [
        (reading.events, new.event_bytes, event_growth, _capacity(reading.events)),
        (reading.payloads, new.payload_bytes, payload_growth, _capacity(reading.payloads)),
        (
            reading.events,
            total,
            event_growth + payload_growth,
            room if room is None else total + room,
        ),
        (reading.events, total, event_growth + payload_growth, _shared_capacity(reading)),
    ]
    times = [
        full_in_s(
            size_bytes=size,
            limit_bytes=limit,
            bytes_per_s=growth,
            oldest_age_s=reading.oldest_event_age_s or 0,
            max_age_s=retention_in(info.config).max_age_s or 0,
        )
        for info, size, growth, limit in candidates
        if info is not None and limit is not None
    ]
    return min((round(each) for each in times if each is not None), default=None)


def full_in_s(
    *,
    size_bytes: float,
    limit_bytes: float,
    bytes_per_s: float,
    oldest_age_s: float,
    max_age_s: float,
) -> float | None:
    """Return the seconds until a stream reaches a limit, or None if it never does at this rate.

    `bytes_per_s` is the net growth, and a `max_age_s` of 0 means that nothing expires.
    """
    room = limit_bytes - size_bytes
    if room <= min(limit_bytes / BATCHES_IN_LIMIT, _FULL_WITHIN_BYTES):
        return 0
    if bytes_per_s <= 0:
        return None
    full_s, expiry_s = room / bytes_per_s, max_age_s - oldest_age_s
    if not max_age_s or full_s <= expiry_s:
        return full_s
    if 0 < oldest_age_s < max_age_s * _EXPIRING_FROM:
        later_per_s = bytes_per_s - size_bytes / oldest_age_s
        if later_per_s <= 0:
            return None
        full_s = expiry_s + (room - bytes_per_s * expiry_s) / later_per_s
    # After one maximum age, as much expires as arrives.
    return full_s if full_s <= max_age_s else None


def _stored(info: StreamInfo | None) -> int:
    return 0 if info is None else info.state.size_bytes


def _capacity(info: StreamInfo | None) -> float | None:
    """Return the size at which a stream rejects messages; None if it never does."""
    if info is None or info.config.discard != "new":
        return None
    config, state = info.config, info.state
    average_bytes = state.size_bytes / max(state.messages, 1)
    limits = (full_limit_bytes(config), config.max_msgs * average_bytes)
    return min((limit for limit in limits if limit > 0), default=None)


def _shared_capacity(reading: Reading) -> float | None:
    """Return what a stream and its payload bucket can hold together; None unless they share."""
    if reading.payloads is None:
        return None
    stream, bucket = reading.events.config, reading.payloads.config
    if min(stream.max_bytes, bucket.max_bytes) <= 0:
        return None
    reserved = stream.max_bytes + bucket.max_bytes
    if has_share(stream):  # so there is no other storage, and neither gives up its headroom
        return reserved - HEADROOM * full_limit_bytes(stream)
    return reserved if has_share(bucket) else None


def describe(usage: StreamStatus) -> str:
    """Describe a stream's size, the age of its oldest event and its forecast in one line."""
    size, age_s, full_s = (
        format_bytes(usage["bytes"]),
        usage["oldest_event_age_s"],
        usage["full_in_s"],
    )
    if usage["payload_bytes"]:
        size += f", including {format_bytes(usage['payload_bytes'])} of large payloads"
    age = "no events" if age_s is None else f"the oldest event is {format_duration(age_s)} old"
    return f"{size}; {age}; {_forecast(full_s)}"


def filling_up(usage: StreamStatus) -> Reason | None:
    """Return a warning if the stream will be full within WARN_BEFORE_S, and otherwise None."""
    full_s = usage["full_in_s"]
    if full_s is None or full_s > WARN_BEFORE_S:
        return None
    return Reason(
        f"stream {usage['stream']} holds {format_bytes(usage['bytes'])} and is {_forecast(full_s)}",
        "publishing waits while it is full: raise its size limit (NATS_STREAM_MAX_BYTES) or the "
        "account's, or shorten its maximum age (NATS_STREAM_MAX_AGE)",
    )


def _forecast(full_s: float | None) -> str:
    if full_s is None:
        return "it reaches no limit at the current rate"
    return f"full in {format_duration(full_s)} at the current rate" if full_s else "full"
