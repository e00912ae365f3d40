"""A checkpoint keeps recent snapshot queries, to repeat snapshots that the stream has lost.

`test_start.py` covers the plans that follow such a loss.
"""

import pytest
from tests.fakes.values import token

from mnc.model import UNKNOWN_QUERY, Rewind, Snapshot
from mnc.position.lost_snapshots import remember, repeat_lost_snapshots
from mnc.position.model import Position, SavedCheckpoint


def _within(backfill):
    return Position(token=backfill.since).begin(backfill)


def _remembered(queries):
    known = ()
    for number, where in enumerate(queries, 1):
        known = remember(known, _within(Snapshot(token(number), where=where, request=number)))
    return known


def test_a_checkpoint_collapses_its_oldest_snapshot_queries_into_one_entry():
    """A checkpoint keeps each `mnc snapshot --where` query, to rerun it if the stream loses data.

    To bound the checkpoint's size, only the last 16 queries are kept. One "unknown query"
    placeholder stands for all older ones.
    """
    omitted, *kept = _remembered([f'{{"_id":{number}}}' for number in range(1, 41)])
    assert (omitted.request, omitted.where) == (24, UNKNOWN_QUERY)
    assert [it.request for it in kept] == list(range(25, 41))


def test_an_oversized_snapshot_query_does_not_evict_other_queries_from_the_checkpoint():
    """A checkpoint keeps recent snapshot queries, to rerun them if the stream loses data.

    Their total size is limited. A huge query, such as a list of thousands of ids, is saved as an
    "unknown query" placeholder, so that the others still fit.
    """
    known = _remembered(["{}", "x" * 100_000, '{"a":1}'])
    assert [it.where for it in known] == ["{}", UNKNOWN_QUERY, '{"a":1}']


@pytest.mark.parametrize(
    "backfill", [Snapshot(token(0), documents=3), Rewind(token(0), token(0), events=3)]
)
def test_a_restore_that_loses_both_full_and_filtered_snapshots_causes_a_full_snapshot(backfill):
    """A stream is restored from a backup that was taken during a full snapshot or an `mnc rewind`.

    The restore also loses a later `mnc snapshot --where`. mnc replaces both with one new snapshot,
    which must ignore the `--where` filter, or the other documents would stay outdated.
    """
    checkpoint = SavedCheckpoint(
        position=Position(token=token(9)), stream_seq=5, partial_snapshots=_remembered(['{"a":1}'])
    )
    repeated = repeat_lost_snapshots(_within(backfill), checkpoint).backfill
    assert repeated == Snapshot(backfill.end, request=1)


def test_a_snapshot_that_the_stream_has_lost_restarts_from_its_first_document():
    """The checkpoint is 30 documents into a snapshot when the stream is restored from a backup.

    The backup predates those 30 messages, so continuing from the checkpoint would leave their
    documents out.
    """
    lost = Snapshot(token(7), 30, "key", '{"a":1}', request=1, skipped=4, until="last")
    checkpoint = SavedCheckpoint(position=_within(lost), stream_seq=5)
    repeated = repeat_lost_snapshots(Position(token=token(3)), checkpoint).backfill
    assert repeated == Snapshot(token(3), where='{"a":1}', request=1)
