"""Each message of a snapshot has the progress from which a restart can continue."""

from datetime import datetime

import pytest
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.values import NAMESPACE, token

from mnc.encode.defects import Defect
from mnc.encode.headers import decode_headers
from mnc.encode.progress_header import SNAPSHOT_HEADER
from mnc.encode.snapshot import Document, as_change_event, encode_documents
from mnc.model import TOKEN_LIMIT, ResumeToken, Snapshot
from mnc.position.format import write_backfill
from mnc.support.json_text import from_json, to_json

_SNAPSHOT = Snapshot(token(1), documents=10, after="0", documents_per_s=5, request=3, until="z")


def _encode(keys, snapshot=_SNAPSHOT):
    """Encode a document for each letter; the pipeline drops those with an upper-case one."""
    settings = FakeLaneSettings()
    return encode_documents(
        [
            Document(None if key.isupper() else as_change_event(NAMESPACE, {"_id": key}), key)
            for key in keys
        ],
        snapshot,
        NAMESPACE,
        read_at=datetime(2026, 1, 2, 3, 4, 5, 678_901),  # noqa: DTZ001 - as bson decodes dates
        encode=settings.encode,
        encode_run=settings.encode_run,
    )


def test_documents_that_the_pipeline_filters_out_still_advance_the_snapshot():
    """A snapshot publishes nothing for a document that the user's aggregation pipeline drops.

    The snapshot's saved progress still moves past that document's `_id`, and counts it as skipped.
    """
    encoded = _encode("aBcD")
    assert [event.backfill for event in encoded.events] == [
        _SNAPSHOT._replace(documents=11, after="a"),
        _SNAPSHOT._replace(documents=13, after="c", skipped=1),
    ]
    assert encoded.snapshot == _SNAPSHOT._replace(documents=14, after="D", skipped=2)


def test_snapshot_progress_passes_an_id_only_after_the_last_document_with_that_id():
    """An interrupted snapshot resumes after the last `_id` that it has recorded as done.

    Different shards can hold documents with the same `_id`. If that id were recorded after the
    first of them, a restart would skip the others.
    """
    encoded = _encode("aabbb")
    assert [event.backfill.after for event in encoded.events] == ["0", "a", "a", "a", "b"]
    assert encoded.defects == {Defect("", "same_id"): 3}


def test_the_header_and_token_of_a_snapshot_message_match_the_snapshots_progress():
    """Each snapshot message records how far the snapshot has got, in a header and its resume token.

    If the stream has no marker, mnc resumes the snapshot from those values in the last message.
    """
    for event in _encode("aBcDEff").events:
        stored = to_json(write_backfill(event.backfill, with_query=False)).decode()
        assert decode_headers(event.headers) == {SNAPSHOT_HEADER: stored}
        assert event.token.data == from_json(event.payload)["_id"]["_data"]
        assert event.token == event.backfill.token


@pytest.mark.parametrize("digits", [TOKEN_LIMIT - 1, TOKEN_LIMIT, 10_000])
def test_ids_keep_their_order_if_a_snapshot_follows_a_change_with_a_long_token(digits):
    """Consumers reject outdated writes by comparing ids, and a hash has no order."""
    since = ResumeToken(token(1).data.ljust(digits, "0"))
    ids = [event.message_id for event in _encode("abcdefgh", Snapshot(since)).events]
    in_order = [token(0).data, *ids, token(2).data]
    assert sorted(set(in_order)) == in_order


def test_the_wall_time_of_a_snapshot_event_is_truncated_to_milliseconds():
    (event,) = _encode("a").events
    assert from_json(event.payload)["wallTime"] == {"$date": "2026-01-02T03:04:05.678Z"}
