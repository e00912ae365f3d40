"""Replies grow with the round trip, but only into the free part of the byte budget."""

import pytest

from mnc.capture.byte_budget import ByteBudget, ReplyShare
from mnc.capture.demultiplex import FIRST_BATCH_SIZE, REPLY_TARGET_BYTES
from mnc.capture.pace import Pace
from mnc.model import ResumeToken
from mnc.mongo.read.change_stream import Reply
from mnc.nats.writers.batch import MAX_BATCH_EVENTS

_MIB = 1024 * 1024


def _reply(events, each_bytes=1000, **costs):
    token, size_bytes = ResumeToken("00"), events * each_bytes
    return Reply(
        events=[{}] * events, token=token, size_bytes=size_bytes, invalidated=False, **costs
    )


def _in_backlog(*, each_bytes=1000, max_bytes=8 * _MIB, least_bytes=0, **costs):
    pace = Pace(least_bytes=least_bytes)
    for _ in range(10):
        pace.note(_reply(pace.batch_size, each_bytes, **costs), max_bytes=max_bytes)
    return pace


@pytest.mark.parametrize(
    ("events", "each_bytes", "reads_ahead"),
    [(FIRST_BATCH_SIZE, 99, True), (20, 10_000, True), (20, 99, False), (1, 5_000_000, False)],
    ids=["a backlog", "a backlog behind a mongos", "a few events", "a very large event"],
)
def test_only_a_backlog_is_read_ahead(events, each_bytes, reads_ahead):
    pace = Pace()
    pace.note(_reply(events, each_bytes))
    assert pace.reads_ahead == reads_ahead


def test_a_rewind_may_ask_for_larger_replies_within_the_budget():
    assert _in_backlog(least_bytes=900_000).batch_size == 900
    assert _in_backlog(least_bytes=900_000, max_bytes=700_000).batch_size == 700


def test_replies_from_a_nearby_server_stay_small():
    assert _in_backlog(round_trip_s=0.002).batch_size == REPLY_TARGET_BYTES // 1000


@pytest.mark.parametrize("each_bytes", [100, 1000])
def test_a_distant_server_sends_more_than_is_published_in_a_round_trip(each_bytes):
    """About 1,000 events are published in 50 ms, and the server needs time for them, too."""
    pace = _in_backlog(each_bytes=each_bytes, round_trip_s=0.05)
    assert 3000 <= pace.batch_size <= 5000
    assert pace.reads_ahead


def test_a_bulk_lookup_counts_as_another_round_trip():
    without = _in_backlog(round_trip_s=0.02).batch_size
    assert _in_backlog(round_trip_s=0.02, lookup_s=0.02).batch_size == 2 * without


def test_small_updates_from_a_nearby_server_fill_exactly_one_batch():
    """A remainder would cost a second round trip to NATS for each reply."""
    assert _in_backlog(round_trip_s=0.0, lookup_s=0.0005).batch_size == MAX_BATCH_EVENTS


@pytest.mark.parametrize("max_bytes", [_MIB, 4 * _MIB, 1000 * _MIB])
def test_no_distance_makes_replies_exceed_their_limit(max_bytes):
    pace = _in_backlog(round_trip_s=1.0, max_bytes=max_bytes)
    assert pace.batch_size == min(max_bytes, 6 * _MIB) // 1000
    assert pace.reads_ahead


def test_larger_events_shrink_the_next_reply_at_once():
    pace = _in_backlog(round_trip_s=0.05)
    pace.note(_reply(16, each_bytes=_MIB, round_trip_s=0.05), max_bytes=8 * _MIB)
    assert pace.batch_size == 4
    assert not pace.reads_ahead


def test_change_streams_with_a_backlog_share_what_lanes_leave_free():
    budget = ByteBudget(32 * _MIB)
    first, second = ReplyShare(budget), ReplyShare(budget)
    assert second.max_reply_bytes(is_busy=False) == 8 * _MIB
    assert first.max_reply_bytes(is_busy=True) == 8 * _MIB
    assert second.max_reply_bytes(is_busy=True) == 4 * _MIB
    assert budget.open_account().reserve_now(16 * _MIB)
    assert first.max_reply_bytes(is_busy=True) == 2 * _MIB
    second.close()
    assert first.max_reply_bytes(is_busy=True) == 4 * _MIB
