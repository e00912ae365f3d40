"""When a marker is renewed, and when it is too far behind for a rollup."""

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
from mnc.nats.read.stream_gauge import StreamGauge
from mnc.position.model import Marker, Position

_MB = 10**6
_DAY_S = 86400


class _Stream:
    """Answers STREAM.INFO. The broker's clock is trio's."""

    stream = "cs"

    def __init__(self, *, markers=2, messages=10**6, size_bytes=1000 * _MB, max_age_s=0, **limits):
        self.state = {"last_seq": messages, "messages": messages, "bytes": size_bytes}
        self.gauge = StreamGauge(self, counts_markers=True)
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
            await self.gauge.read(max_age_s=0)

    async def found(self, *, behind=0, age_s=3600):
        await self.gauge.read(max_age_s=0)
        seq, stored_at_s = self.state["last_seq"] - behind, trio.current_time() - age_s
        payload = MarkerContent(Marker(position=Position(token=token(1)))).encode()
        message = StreamMessage("cs_position.a", seq, stored_at_s, ROLLED_UP.headers, payload)
        return PlacedMarker.of(StoredMarker.decode(message), self.gauge)

    def verdict(self, marker):
        if not needs_copy(marker, self.gauge):
            return "keep"
        return "renew" if is_cheap_to_replace(marker, self.gauge) else "append"


@virtual_time
async def test_a_found_marker_is_judged_by_the_messages_after_it():
    stream = _Stream()
    verdicts = [stream.verdict(await stream.found(behind=it)) for it in (5000, 20_000, 50_000)]
    assert verdicts == ["keep", "renew", "append"]


@virtual_time
async def test_a_restart_during_a_backlog_appends_nothing():
    """The server still has the recent files indexed."""
    stream = _Stream()
    assert stream.verdict(await stream.found(behind=200_000, age_s=10)) == "renew"


@virtual_time
async def test_a_burst_leaves_time_for_the_renewal():
    """A few large messages count by their bytes, not by the stream's average."""
    stream = _Stream()
    marker = await stream.found()
    await stream.idle(300)
    await stream.grow(messages=500, size_bytes=500 * _MB)
    await stream.idle(60)
    assert stream.verdict(marker) == "renew"
    await stream.idle(60)
    assert stream.verdict(marker) == "append"


@virtual_time
async def test_growth_counts_while_as_much_expires():
    stream = _Stream()
    by_others = await stream.found()
    await stream.grow(messages=10_000, size_bytes=10 * _MB, expired=True)
    by_itself = await stream.found()
    assert [stream.verdict(it) for it in (by_others, by_itself)] == ["renew", "keep"]
    stream.gauge.note_published(10 * _MB, messages=1)
    assert stream.verdict(by_itself) == "renew"


@virtual_time
async def test_renewals_cause_no_further_renewals():
    """They take sequence numbers, which would count as messages of 100 KB here."""
    stream = _Stream(markers=1000, messages=10_000)
    marker = await stream.found()
    await stream.grow(messages=1000, size_bytes=0, expired=True)
    assert stream.verdict(marker) == "keep"


@virtual_time
async def test_twenty_thousand_markers_are_renewed_less_often():
    stream = _Stream(markers=20_000, messages=10**7, size_bytes=10_000 * _MB)
    verdicts = [stream.verdict(await stream.found(behind=it)) for it in (300_000, 10**6, 2 * 10**6)]
    assert verdicts == ["keep", "renew", "append"]


@virtual_time
async def test_a_marker_is_renewed_after_a_quarter_of_the_maximum_age():
    """Even one that is far behind, because a starting server would remove it."""
    stream = _Stream(max_age_s=8 * _DAY_S)
    assert not needs_copy(await stream.found(age_s=_DAY_S), stream.gauge)
    assert needs_copy(await stream.found(age_s=3 * _DAY_S), stream.gauge)
    assert needs_copy(await stream.found(behind=500_000, age_s=3 * _DAY_S), stream.gauge)


@pytest.mark.parametrize(
    ("behind", "age_s", "expected"),
    [(200, 60, False), (200, 4000, True), (20_000, 60, True), (500_000, _DAY_S, False)],
)
@virtual_time
async def test_within_the_budget_superseded_markers_are_judged_by_the_oldest(
    behind, age_s, expected
):
    stream = _Stream()
    oldest, last = await stream.found(behind=behind, age_s=age_s), await stream.found(age_s=0)
    marker = last._replace(superseded=Superseded(1, oldest.place))
    assert not is_cheap_to_replace(marker, stream.gauge)
    assert needs_cleanup(marker, stream.gauge, is_over_budget=False) == expected
    assert needs_cleanup(marker, stream.gauge, is_over_budget=True)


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
async def test_the_budget_depends_on_the_size_and_the_room_of_a_stream(options, allowed, crowd):
    gauge = _Stream(**options).gauge
    await gauge.read()
    assert budget(gauge) == allowed
    assert [is_crowded(it, gauge) for it in (crowd, crowd + 1)] == [False, True]
