"""Markers are renewed in time, although an instance rarely looks at all of them."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.stream_info import info_with
from tests.fakes.values import token
from tests.fakes.virtual_time import virtual_time

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsError, StreamFullError
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent, StoredMarker
from mnc.nats.markers.marker_placement import ROLLED_UP, needs_copy
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.writers import renewal
from mnc.nats.writers.renewal import MarkerRenewal
from mnc.nats.writers.tracked_marker import TrackedMarker
from mnc.position.model import Marker, Position

_HOUR_S = 3600
_PAYLOAD = MarkerContent(Marker(position=Position(token=token(1)))).encode()


class _Stream:
    """The API of a stream whose collections have only markers. The broker's clock is trio's."""

    stream = "cs"
    session = None

    def __init__(self, monkeypatch, *, max_age_s=0):
        self.last_seq = self.size_bytes = 0
        self.is_full = False
        self.looks = 0
        """How often a marker was examined."""
        self.renewed = []
        """The collection and the age of each marker that was replaced."""
        self._config = {"retention": "limits", "storage": "file", "max_age": max_age_s * 10**9}
        self._markers = {}
        self.renewal = MarkerRenewal(MessageLookup(self), StreamSubjects("cs"))
        monkeypatch.setattr(renewal, "needs_copy", self._needs_copy)
        monkeypatch.setattr(renewal, "last_positions", self._last_positions)

    def _needs_copy(self, *arguments):
        self.looks += 1
        return needs_copy(*arguments)

    async def _last_positions(self, _api, _subjects, collection, **_):
        return SimpleNamespace(stored=self._markers[collection], event=None)

    async def last_messages(self, subjects):
        return [self._markers[it].message for it in subjects]

    async def existing_info(self, _body):
        state = {"last_seq": self.last_seq, "messages": self.last_seq, "bytes": self.size_bytes}
        now = datetime.fromtimestamp(trio.current_time(), UTC).isoformat()
        return info_with(self._config, state, ts=now)

    async def store(self, subject, payload, _headers, **_):
        if self.is_full:
            raise StreamFullError("maximum bytes exceeded")
        age_s = trio.current_time() - self._markers[subject].message.stored_at_s
        self.renewed.append((subject, age_s))
        self._put(subject, payload)
        return {"seq": self.last_seq}

    def _put(self, collection, payload, *, age_s=0):
        self.last_seq += 1
        stored_at_s = trio.current_time() - age_s
        message = StreamMessage(collection, self.last_seq, stored_at_s, ROLLED_UP.headers, payload)
        self._markers[collection] = StoredMarker.decode(message)

    async def own(self, collection, *, age_s=0):
        await self.renewal.lookup.estimator.read()
        self._put(collection, _PAYLOAD, age_s=age_s)
        marker = TrackedMarker(collection)
        await self.renewal.read(marker)
        self.renewal.keep(marker)
        return marker

    async def run(self, seconds):
        for _ in range(seconds // 10):
            await trio.sleep(10)
            await self.renewal.renew_due()


@pytest.mark.parametrize("max_age_s", [0, 7 * 24 * _HOUR_S])
@virtual_time
async def test_idle_markers_are_checked_for_renewal_only_every_ten_minutes(monkeypatch, max_age_s):
    """`mnc` rarely scans for markers that must be rewritten ("renewed") before they expire.

    An instance may own 20,000 markers, and examining them all stalls the event loop.
    """
    stream = _Stream(monkeypatch, max_age_s=max_age_s)
    for number in range(10):
        await stream.own(f"c{number}")
    await stream.run(_HOUR_S)
    assert (stream.looks, stream.renewed) == (6 * 10, [])


@virtual_time
async def test_markers_are_renewed_at_a_quarter_of_the_maximum_age_of_the_stream(monkeypatch):
    """With a `max_age` of four hours, a marker is rewritten hourly so that it never expires."""
    stream = _Stream(monkeypatch, max_age_s=4 * _HOUR_S)
    for number in range(10):
        await stream.own(f"c{number}", age_s=37 * number)
    await stream.run(_HOUR_S + 10)
    assert len(stream.renewed) == 10
    assert all(0.95 * _HOUR_S < age_s <= _HOUR_S + 10 for _, age_s in stream.renewed)


@virtual_time
async def test_stream_growth_triggers_marker_renewal_except_for_closed_writers(monkeypatch):
    """After the stream grows by 9 MB, an idle collection's marker is rewritten at the stream's end.

    To replace a marker, nats-server reads everything stored after it, so a marker far behind would
    slow down the collection's next batch. A collection that the instance no longer owns (its writer
    is closed) is left alone.
    """
    stream = _Stream(monkeypatch)
    await stream.own("users")
    closed = await stream.own("movies")
    await stream.run(10)
    stream.renewal.close(closed)
    stream.size_bytes += 9_000_000
    await stream.run(10)
    assert stream.renewed == [("users", 20)]


@virtual_time
async def test_a_nearly_expired_marker_is_renewed_once_its_collection_is_acquired(monkeypatch):
    """An instance that takes over a collection promptly rewrites a marker that is about to expire.

    The instance doesn't wait for its next periodic scan of all markers.
    """
    stream = _Stream(monkeypatch, max_age_s=400 * _HOUR_S)
    await stream.own("users")
    await stream.run(10)
    await stream.own("movies", age_s=399 * _HOUR_S)
    await stream.run(10)
    assert [name for name, _ in stream.renewed] == ["movies"]


@virtual_time
async def test_a_marker_renewal_rejected_by_a_full_stream_is_retried_soon(monkeypatch):
    """If rewriting a nearly expired marker fails, the next attempt follows within ten seconds."""
    stream = _Stream(monkeypatch, max_age_s=400 * _HOUR_S)
    await stream.own("users", age_s=399 * _HOUR_S)
    stream.is_full = True
    with pytest.raises(NatsError):
        await stream.run(10)
    stream.is_full = False
    await stream.run(10)
    assert [name for name, _ in stream.renewed] == ["users"]
