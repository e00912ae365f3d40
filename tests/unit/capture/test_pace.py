"""Change stream replies grow with the round-trip time, up to the free part of the byte budget."""

import pytest

from mnc.capture.byte_budget import ByteBudget, ReplyShare
from mnc.capture.demultiplex import FIRST_BATCH_SIZE, REPLY_TARGET_BYTES
from mnc.capture.pace import Pace
from mnc.model import ResumeToken
from mnc.mongo.changes.change_stream import Reply
from mnc.nats.writers.batch import MAX_BATCH_EVENTS

_MIB = 1024 * 1024


def _reply(events, each_bytes=1000, **costs):
    token, size_bytes = ResumeToken("00"), events * each_bytes
    return Reply(
        events=[{}] * events, token=token, size_bytes=size_bytes, invalidated=False, **costs
    )


def _in_backlog(*, each_bytes=1000, max_bytes=8 * _MIB, least_bytes=0, is_scattered=False, **costs):
    pace = Pace(least_bytes=least_bytes)
    for _ in range(10):
        reply = _reply(pace.batch_size, each_bytes, **costs)
        pace.note(reply, max_bytes=max_bytes, is_scattered=is_scattered)
    return pace


@pytest.mark.parametrize(
    ("events", "each_bytes", "reads_ahead"),
    [(FIRST_BATCH_SIZE, 99, True), (20, 10_000, True), (20, 99, False), (1, 5_000_000, False)],
    ids=["a backlog", "a backlog behind a mongos", "a few events", "a very large event"],
)
def test_the_next_reply_is_prefetched_only_during_a_backlog(events, each_bytes, reads_ahead):
    """`mnc` sends the next `getMore` early only if MongoDB's last reply suggests a backlog.

    A few small events suggest no backlog. After one very large event, prefetching would take too
    much memory.
    """
    pace = Pace()
    pace.note(_reply(events, each_bytes))
    assert pace.reads_ahead == reads_ahead


def test_a_minimum_reply_size_raises_the_batch_size_within_the_byte_budget():
    """`mnc rewind` rereads old changes, and requests change stream replies of a minimum byte size.

    With events of 1 KB, a minimum of 900 KB gives a `batchSize` of 900. If the memory budget allows
    only 700 KB, the `batchSize` is 700.
    """
    assert _in_backlog(least_bytes=900_000).batch_size == 900
    assert _in_backlog(least_bytes=900_000, max_bytes=700_000).batch_size == 700


def test_change_stream_replies_stay_small_when_latency_is_low():
    """With a 2 ms round trip to MongoDB, a larger `batchSize` would only use more memory."""
    assert _in_backlog(round_trip_s=0.002).batch_size == REPLY_TARGET_BYTES // 1000


@pytest.mark.parametrize("max_bytes", [_MIB, 8 * _MIB])
def test_replies_grow_within_the_budget_in_a_backlog_over_many_collections(max_bytes):
    """Each collection in a reply has a fixed cost, so a reply should have several of its events."""
    pace = _in_backlog(is_scattered=True, max_bytes=max_bytes)
    assert pace.batch_size == min(max_bytes, 6 * _MIB) // 1000


@pytest.mark.parametrize("each_bytes", [100, 1000])
def test_high_latency_to_mongodb_raises_the_batch_size_to_thousands_of_events(each_bytes):
    """With a 50 ms round trip, each `getMore` of a backlog requests 3,000 to 5,000 events.

    mnc can publish about 1,000 events in 50 ms, so with small replies it would mostly wait for
    MongoDB.
    """
    pace = _in_backlog(each_bytes=each_bytes, round_trip_s=0.05)
    assert 3000 <= pace.batch_size <= 5000
    assert pace.reads_ahead


def test_document_lookup_time_raises_the_batch_size_like_network_latency():
    """The change stream's `batchSize` grows with the time that mnc waits for each reply.

    That time includes the extra query with which mnc fetches the full documents of the reply's
    updates. A 20 ms query on top of a 20 ms round trip therefore doubles the batch size.
    """
    without = _in_backlog(round_trip_s=0.02).batch_size
    assert _in_backlog(round_trip_s=0.02, lookup_s=0.02).batch_size == 2 * without


def test_a_low_latency_reply_of_small_updates_fills_exactly_one_nats_batch():
    """`mnc` requests exactly as many change events from MongoDB as fit in one atomic NATS batch.

    This applies if MongoDB is nearby and mnc fetches the updated documents with a separate query. A
    few more events per reply would need a second batch, and so a second round trip to NATS.
    """
    assert _in_backlog(round_trip_s=0.0, lookup_s=0.0005).batch_size == MAX_BATCH_EVENTS


@pytest.mark.parametrize("max_bytes", [_MIB, 4 * _MIB, 1000 * _MIB])
def test_replies_stay_within_their_byte_limit_even_at_very_high_latency(max_bytes):
    """`mnc` requests larger change stream replies from a distant MongoDB, to save round trips.

    Even with a round trip of 1 s, the requested size exceeds neither the memory budget nor 6 MiB.
    """
    pace = _in_backlog(round_trip_s=1.0, max_bytes=max_bytes)
    assert pace.batch_size == min(max_bytes, 6 * _MIB) // 1000
    assert pace.reads_ahead


def test_the_batch_size_shrinks_immediately_when_events_get_larger():
    """One reply with 1 MiB events cuts the change stream's `batchSize` from thousands to 4."""
    pace = _in_backlog(round_trip_s=0.05)
    pace.note(_reply(16, each_bytes=_MIB, round_trip_s=0.05), max_bytes=8 * _MIB)
    assert pace.batch_size == 4
    assert not pace.reads_ahead


def test_change_streams_with_a_backlog_share_the_free_byte_budget_evenly():
    """The byte budget limits the memory for events that have been read but not yet published.

    The unused budget determines how large a reply each change stream may request from MongoDB. A
    second busy change stream halves that size, and an idle one takes no share.
    """
    budget = ByteBudget(32 * _MIB)
    first, second = ReplyShare(budget), ReplyShare(budget)
    assert second.max_reply_bytes(is_busy=False) == 8 * _MIB
    assert first.max_reply_bytes(is_busy=True) == 8 * _MIB
    assert second.max_reply_bytes(is_busy=True) == 4 * _MIB
    assert budget.open_account().reserve_now(16 * _MIB)
    assert first.max_reply_bytes(is_busy=True) == 2 * _MIB
    second.close()
    assert first.max_reply_bytes(is_busy=True) == 4 * _MIB
