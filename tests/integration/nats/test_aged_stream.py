"""`mnc serve` causes few disk reads in NATS, even if the stream is old and large."""

from datetime import UTC, datetime

import pytest
from tests.support.aged import BLOCK_BYTES, BUSY, COLLECTIONS, EMPTY, QUIET, Markers, aged_stream
from tests.support.jetstream import last_of_subject
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nats

_FEW_BLOCKS = 6 * BLOCK_BYTES
"""A quarter of the stream."""


def _marker_age_s(aged, collection):
    stream = aged.deployment.stream
    marker = last_of_subject(aged.nats_server.url, stream, f"{stream}_position.{collection}")
    return (datetime.now(UTC) - marker.stored_at).total_seconds()


def _use_quiet_collections(aged):
    """Assert that a restart, and an event of each quiet collection, read only a few blocks."""
    with aged.cold_caches() as reads:
        connector = aged.start()
        wait_until(lambda: connector.get("/status").json()["streams"], what="the oldest event")
    assert reads.bytes < _FEW_BLOCKS
    for collection in (QUIET, EMPTY):
        with aged.cold_caches() as reads:
            aged.insert(collection)
        assert reads.bytes < _FEW_BLOCKS, collection
    assert not connector.log("lane.failed")
    aged.stop()


@pytest.mark.nightly
def test_position_markers_are_renewed_so_that_nats_reads_little_of_a_large_stream(mongod, tmp_path):
    """`mnc` rewrites the markers of idle and paused collections to keep them near the stream's end.

    A marker far back in a large stream can make nats-server scan the messages after it. With recent
    markers, a restart of mnc or a new event reads only a few blocks from disk.
    """
    with aged_stream(mongod, tmp_path, markers=Markers.KEPT_UP) as aged:
        assert aged.deployment.run("pause", BUSY).returncode == 0
        messages, message_bytes = 1000, 20_000
        aged.grow(messages * message_bytes, subjects=messages)
        # A marker that was renewed during the growth stays there, unless a whole block follows it.
        near_seq = aged.state["last_seq"] - BLOCK_BYTES // message_bytes
        wait_until(
            lambda: all(aged.marker_seq(it) > near_seq for it in COLLECTIONS),
            timeout_s=60,
            what="renewed markers",
        )
        aged.stop()
        assert aged.state["messages"] == aged.state["num_subjects"]  # one marker each
        _use_quiet_collections(aged)


@pytest.mark.nightly
def test_markers_at_the_start_of_a_large_stream_cause_no_scan(mongod, tmp_path):
    """The stream grew while mnc was stopped, so its markers are far behind.

    Finding and replacing those markers must cause few disk reads in NATS.
    """
    with aged_stream(mongod, tmp_path, markers=Markers.LEFT_BEHIND) as aged:
        wait_until(lambda: _marker_age_s(aged, BUSY) > 30, timeout_s=60, what="old markers")
        for _ in range(2):  # before and after the markers were superseded
            _use_quiet_collections(aged)
