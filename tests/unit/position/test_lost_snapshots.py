"""The queries that a checkpoint keeps; `test_start.py` has the plans after a loss."""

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


def test_the_oldest_queries_are_replaced_by_one_entry():
    """Otherwise the checkpoint would grow with each `mnc snapshot --where`."""
    omitted, *kept = _remembered([f'{{"_id":{number}}}' for number in range(1, 41)])
    assert (omitted.request, omitted.where) == (24, UNKNOWN_QUERY)
    assert [it.request for it in kept] == list(range(25, 41))


def test_a_large_query_does_not_displace_the_others():
    """`mnc dead-letters retry` lists thousands of ids."""
    known = _remembered(["{}", "x" * 100_000, '{"a":1}'])
    assert [it.where for it in known] == ["{}", UNKNOWN_QUERY, '{"a":1}']


@pytest.mark.parametrize(
    "backfill", [Snapshot(token(0), documents=3), Rewind(token(0), token(0), events=3)]
)
def test_an_interrupted_backfill_of_all_documents_is_not_narrowed(backfill):
    """The lost query alone would leave the other documents missing or outdated."""
    checkpoint = SavedCheckpoint(
        position=Position(token=token(9)), stream_seq=5, partial_snapshots=_remembered(['{"a":1}'])
    )
    repeated = repeat_lost_snapshots(_within(backfill), checkpoint).backfill
    assert repeated == Snapshot(backfill.end, request=1)


def test_a_lost_snapshot_begins_again_at_its_first_document():
    """The stream lacks the documents up to the checkpoint's progress as well."""
    lost = Snapshot(token(7), 30, "key", '{"a":1}', request=1, skipped=4, until="last")
    checkpoint = SavedCheckpoint(position=_within(lost), stream_seq=5)
    repeated = repeat_lost_snapshots(Position(token=token(3)), checkpoint).backfill
    assert repeated == Snapshot(token(3), where='{"a":1}', request=1)
