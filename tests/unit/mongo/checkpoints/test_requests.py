"""Which snapshot runs and which one waits, according to a checkpoint's requests."""

import pytest
from tests.fakes.values import token

from mnc.model import Rewind, Snapshot
from mnc.mongo.checkpoints.own_documents import StoredRequests
from mnc.mongo.checkpoints.requests import RequestState
from mnc.position.requests import Requests, SnapshotRequest

_FULL = Snapshot(token(5), request=7)
_PARTIAL = Snapshot(token(5), where='{"a":1}', request=7)
_LATER = SnapshotRequest(8)
_FASTER = SnapshotRequest(8, documents_per_s=9)
_RATE_CHANGE = SnapshotRequest(7, '{"a":1}', 9, is_rate_change=True)

_CASES = {
    "not picked up yet": (None, _LATER, None, (None, _LATER)),
    "just begun": (_FULL, SnapshotRequest(7), None, (_FULL, None)),
    "behind a snapshot": (_FULL, _LATER, None, (_FULL, _LATER)),
    "behind a rewind": (Rewind(token(5), token(1)), _FASTER, None, (None, _FASTER)),
    "only a new rate": (_FULL, _FASTER, None, (_FULL._replace(documents_per_s=9), None)),
    "a new rate, and all documents afterwards": (
        _PARTIAL,
        _FASTER,
        None,
        (_PARTIAL._replace(documents_per_s=9), _FASTER),
    ),
    "a new rate after the end": (None, _RATE_CHANGE, None, (None, None)),
    "behind a cancelled snapshot": (_FULL, _FASTER, 8, (_FULL, _FASTER)),
}


@pytest.mark.parametrize(("backfill", "asked", "cancel", "expected"), _CASES.values(), ids=_CASES)
def test_a_request_waits_only_if_it_will_begin_another_snapshot(backfill, asked, cancel, expected):
    stored = StoredRequests(
        pending=Requests(snapshot=asked, cancel=cancel),
        backfill=backfill,
        was_cancelled=False,
        rewind_error="",
        published=None,
        damaged=frozenset(),
    )
    assert RequestState(stored, store=None, estimated=None, reached=None).snapshots == expected
