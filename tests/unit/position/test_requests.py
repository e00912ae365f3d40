"""What a request makes of a position, and that it is carried out once."""

import pytest
from tests.fakes.values import token

from mnc.model import UNKNOWN_QUERY, ClusterTime, Rewind, Snapshot
from mnc.position.model import Position
from mnc.position.requests import (
    NO_REQUESTS,
    Requests,
    RewindRequest,
    SnapshotRequest,
    carry_out,
    has_effect,
    with_query,
)

_QUIET = Position(token=token(5))
_EARLIER = ClusterTime(1_600_000_000, 0)


@pytest.mark.parametrize(
    "asked",
    [
        Requests(snapshot=SnapshotRequest(7)),
        Requests(snapshot=SnapshotRequest(7, where="{}", documents_per_s=3)),
        Requests(rewind=RewindRequest(7, _EARLIER)),
    ],
)
def test_a_request_that_was_carried_out_before_a_crash_is_only_answered(asked):
    """Its number is stored with the backfill, so it isn't done again."""
    begun, answered = carry_out(_QUIET, asked)
    assert answered == asked
    assert begun.backfill.request == 7
    assert begun.token == begun.backfill.token > _QUIET.token
    assert carry_out(begun, asked) == (begun, asked)


def test_a_cancelled_rewind_is_followed_by_a_snapshot():
    """That corrects the old versions; the same request doesn't end it, but a later one does."""
    under_way = _QUIET.begin(Rewind(token(5), token(1), 3, request=6))
    corrected, answered = carry_out(under_way, Requests(cancel=7))
    assert corrected.backfill == Snapshot(under_way.backfill.end, request=7)
    assert corrected.token > under_way.token
    assert answered == Requests(cancel=7)
    assert carry_out(corrected, Requests(cancel=7)) == (corrected, answered)
    ended, _ = carry_out(corrected, Requests(cancel=8))
    assert ended.backfill is None


def test_a_rewind_that_is_cancelled_before_its_first_change_just_ends():
    """There is nothing to correct."""
    ended, _ = carry_out(_QUIET.begin(Rewind(token(5), token(1), request=6)), Requests(cancel=7))
    assert ended.backfill is None


def test_a_rewind_to_the_future_has_nothing_to_publish():
    """An earlier version accepted it from a machine with a fast clock."""
    asked = Requests(rewind=RewindRequest(7, ClusterTime(1_900_000_000, 0)))
    assert carry_out(_QUIET, asked) == (_QUIET, asked)


def test_a_pause_is_no_effect_but_its_end_is():
    """Only a start can confirm that the collection runs again."""
    for pause in ("pause", "paused"):
        assert carry_out(_QUIET, Requests(pause=pause)) == (_QUIET, NO_REQUESTS)
    assert has_effect(_QUIET, Requests(pause="resume"))


def test_a_snapshot_never_continues_with_the_query_of_its_predecessor():
    """After a crash, the checkpoint may still show the previous snapshot, of other documents."""
    previous = _QUIET.begin(Snapshot(token(5), where='{"a":1}', request=6))
    marked = _QUIET.begin(Snapshot(token(6), where=UNKNOWN_QUERY, request=7))
    asked = Requests(snapshot=SnapshotRequest(7, where='{"b":2}'))
    assert with_query(marked, previous, asked).backfill.where == '{"b":2}'
