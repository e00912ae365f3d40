"""When an idle collection's marker is rewritten, and whether the copy rolls up the old marker.

A rollup scans everything stored since the old marker. So a marker is kept while it is near the end
of the stream, renewed with a rollup once it falls behind, and appended if it is very far back.
"""

from datetime import UTC, datetime

import pytest
import trio
from tests.fakes.stream_info import info_with
from tests.fakes.values import token
from tests.fakes.virtual_time import virtual_time

from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent, StoredMarker
from mnc.nats.markers.marker_placement import (
    ROLLED_UP,
    PlacedMarker,
    Superseded,
    budget,
    is_cheap_to_replace,
    is_crowded,
    needs_cleanup,
    needs_copy,
)
from mnc.nats.read.distance_estimator import DistanceEstimator
from mnc.position.model import Marker, Position

_MB = 10**6
_DAY_S = 86400


class _Stream:
    """Answers STREAM.INFO. The broker's clock is trio's."""

    stream = "cs"

    def __init__(self, *, markers=2, messages=10**6, size_bytes=1000 * _MB, max_age_s=0, **limits):
        self.state = {"last_seq": messages, "messages": messages, "bytes": size_bytes}
        self.estimator = DistanceEstimator(self, counts_markers=True)
        self._markers = markers
        self._config = {"retention": "limits", "storage": "file", "max_age": max_age_s * 10**9}
        self._config |= limits

    async def existing_info(self, _body):
        now = datetime.fromtimestamp(trio.current_time(), UTC).isoformat()
        return info_with(self._config, self.state, ts=now, total=self._markers)

    async def grow(self, *, messages, size_bytes, expired=False):
        """Let another process publish, and ten seconds pass."""
        self.state["last_seq"] += messages
        if not expired:
            self.state["messages"] += messages
            self.state["bytes"] += size_bytes
        await self.idle(10)

    async def idle(self, seconds):
        for _ in range(seconds // 10):
            await trio.sleep(10)
            await self.estimator.read(max_age_s=0)

    async def found(self, *, behind=0, age_s=3600):
        await self.estimator.read(max_age_s=0)
        seq, stored_at_s = self.state["last_seq"] - behind, trio.current_time() - age_s
        payload = MarkerContent(Marker(position=Position(token=token(1)))).encode()
        message = StreamMessage("cs_position.a", seq, stored_at_s, ROLLED_UP.headers, payload)
        return PlacedMarker.of(StoredMarker.decode(message), self.estimator)

    def verdict(self, marker):
        if not needs_copy(marker, self.estimator):
            return "keep"
        return "renew" if is_cheap_to_replace(marker, self.estimator) else "append"


@virtual_time
async def test_a_marker_is_rewritten_once_it_falls_far_behind_the_end_of_the_stream():
    """`mnc` copies an idle collection's marker to the stream's end once enough data follows it.

    The copy normally deletes the old marker with a JetStream rollup. A rollup scans everything
    stored since the old marker, so a marker that is very far back is left in place instead.
    """
    stream = _Stream()
    verdicts = [stream.verdict(await stream.found(behind=it)) for it in (5000, 20_000, 50_000)]
    assert verdicts == ["keep", "renew", "append"]


@virtual_time
async def test_a_recent_marker_is_rolled_up_even_if_many_messages_follow_it():
    """A new marker deletes the old one with a JetStream rollup, which scans everything in between.

    mnc normally avoids a long scan. But if the old marker is only ten seconds old, nats-server
    still has those messages indexed in memory, so the scan is cheap.
    """
    stream = _Stream()
    assert stream.verdict(await stream.found(behind=200_000, age_s=10)) == "renew"


@virtual_time
async def test_a_marker_can_still_be_rolled_up_one_minute_after_a_burst_of_large_messages():
    """A new marker deletes the old one with a JetStream rollup, which scans everything in between.

    Here, a burst of 500 MB lies in between. The scan is cheap for two minutes, while nats-server
    has those messages indexed in memory. After that, mnc leaves the old marker in place.
    """
    stream = _Stream()
    marker = await stream.found()
    await stream.idle(300)
    await stream.grow(messages=500, size_bytes=500 * _MB)
    await stream.idle(60)
    assert stream.verdict(marker) == "renew"
    await stream.idle(60)
    assert stream.verdict(marker) == "append"


@virtual_time
async def test_new_messages_make_a_marker_due_for_rewriting_even_if_the_stream_size_is_constant():
    """`mnc` copies an idle collection's marker to the stream's end once enough data follows it.

    That data must be noticed even if the stream doesn't grow, because old messages expire as fast
    as new ones arrive.
    """
    stream = _Stream()
    by_others = await stream.found()
    await stream.grow(messages=10_000, size_bytes=10 * _MB, expired=True)
    by_itself = await stream.found()
    assert [stream.verdict(it) for it in (by_others, by_itself)] == ["renew", "keep"]
    stream.estimator.note_published(10 * _MB, messages=1)
    assert stream.verdict(by_itself) == "renew"


@virtual_time
async def test_rewriting_markers_does_not_make_other_markers_due_for_rewriting():
    """`mnc` copies an idle collection's marker to the stream's end once enough data follows it.

    The amount is estimated from sequence numbers. If the copies of 1,000 markers counted as events,
    each round of copying would trigger the next.
    """
    stream = _Stream(markers=1000, messages=10_000)
    marker = await stream.found()
    await stream.grow(messages=1000, size_bytes=0, expired=True)
    assert stream.verdict(marker) == "keep"


@virtual_time
async def test_idle_markers_are_rewritten_less_often_in_a_stream_with_twenty_thousand_markers():
    """`mnc` copies an idle collection's marker to the stream's end once enough data follows it.

    That threshold grows with the number of collections, so that the copies don't flood the stream.
    """
    stream = _Stream(markers=20_000, messages=10**7, size_bytes=10_000 * _MB)
    verdicts = [stream.verdict(await stream.found(behind=it)) for it in (300_000, 10**6, 2 * 10**6)]
    assert verdicts == ["keep", "renew", "append"]


@virtual_time
async def test_a_marker_is_rewritten_after_a_quarter_of_the_streams_max_age():
    """`mnc` stores a fresh copy of an idle collection's marker long before the marker could expire.

    A starting nats-server removes all messages older than `max_age`, including markers.
    """
    stream = _Stream(max_age_s=8 * _DAY_S)
    assert not needs_copy(await stream.found(age_s=_DAY_S), stream.estimator)
    assert needs_copy(await stream.found(age_s=3 * _DAY_S), stream.estimator)
    assert needs_copy(await stream.found(behind=500_000, age_s=3 * _DAY_S), stream.estimator)


@pytest.mark.parametrize(
    ("behind", "age_s", "expected"),
    [(200, 60, False), (200, 4000, True), (20_000, 60, True), (500_000, _DAY_S, False)],
)
@virtual_time
async def test_cleanup_of_superseded_markers_depends_on_the_age_and_distance_of_the_oldest(
    behind, age_s, expected
):
    """A collection's outdated markers are deleted before that gets expensive, but not afterwards.

    Deleting them makes NATS scan the `behind` messages that follow the oldest one. With 200 such
    messages, mnc waits until that marker is an hour old. With 20,000, it deletes them at once, and
    with 500,000, it leaves them. If the stream has too many outdated markers (`is_over_budget`),
    mnc always deletes them.
    """
    stream = _Stream()
    oldest, last = await stream.found(behind=behind, age_s=age_s), await stream.found(age_s=0)
    marker = last._replace(superseded=Superseded(1, oldest.place))
    assert not is_cheap_to_replace(marker, stream.estimator)
    assert needs_cleanup(marker, stream.estimator, is_over_budget=False) == expected
    assert needs_cleanup(marker, stream.estimator, is_over_budget=True)


@pytest.mark.parametrize(
    ("options", "allowed", "crowd"),
    [
        ({}, 20_000, 750_000),
        ({"messages": 12_000}, 500, 10_000),
        ({"max_bytes": 1001 * _MB, "discard": "new"}, 100, 500),
        ({"max_msgs": 1_000_100, "discard": "new"}, 10, 50),
        ({"max_msgs": 1000, "messages": 1000, "discard": "old"}, 100, 500),
    ],
)
@virtual_time
async def test_the_allowed_number_of_superseded_markers_depends_on_stream_size_and_free_space(
    options, allowed, crowd
):
    """Deleting outdated markers is expensive, so mnc lets some accumulate in the stream.

    A large stream may keep more, and a nearly full one fewer. Above a first threshold they are
    cleaned up, and above a second one they are cleaned up even if that delays publishing.
    """
    estimator = _Stream(**options).estimator
    await estimator.read()
    assert budget(estimator) == allowed
    assert [is_crowded(it, estimator) for it in (crowd, crowd + 1)] == [False, True]
