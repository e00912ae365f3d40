"""`mnc serve` reads as little of an old and large stream as of a new one."""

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


def test_renewed_markers_keep_events_and_restarts_cheap(mongod, tmp_path):
    """A paused collection has no lane, but its marker is renewed like the others."""
    with aged_stream(mongod, tmp_path, markers=Markers.KEPT_UP) as aged:
        assert aged.deployment.run("pause", BUSY).returncode == 0
        aged.grow(20_000_000)
        end = aged.state["last_seq"] - len(COLLECTIONS)
        wait_until(
            lambda: all(aged.marker_seq(it) > end for it in COLLECTIONS),
            timeout_s=60,
            what="renewed markers",
        )
        aged.stop()
        assert aged.state["messages"] == aged.state["num_subjects"]  # one marker each
        _use_quiet_collections(aged)


def test_the_old_markers_of_the_last_release_are_cheap_too(mongod, tmp_path):
    with aged_stream(mongod, tmp_path, markers=Markers.OF_RELEASE) as aged:
        wait_until(lambda: _marker_age_s(aged, BUSY) > 30, timeout_s=60, what="old markers")
        for _ in range(2):  # before and after the markers were superseded
            _use_quiet_collections(aged)
