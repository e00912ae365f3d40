"""How snapshot, rewind, cancel and pause requests change a position, each exactly once."""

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
def test_a_snapshot_or_rewind_request_is_not_applied_again_after_a_crash(asked):
    """The position stores the request's number, so a repeated request is only acknowledged."""
    begun, answered = carry_out(_QUIET, asked)
    assert answered == asked
    assert begun.backfill.request == 7
    assert begun.token == begun.backfill.token > _QUIET.token
    assert carry_out(begun, asked) == (begun, asked)


def test_a_cancelled_rewind_is_followed_by_a_snapshot():
    """The snapshot replaces the outdated document versions that the rewind has published.

    Repeating the same cancel request leaves the snapshot running, but a new request cancels it.
    """
    under_way = _QUIET.begin(Rewind(token(5), token(1), 3, request=6))
    corrected, answered = carry_out(under_way, Requests(cancel=7))
    assert corrected.backfill == Snapshot(under_way.backfill.end, request=7)
    assert corrected.token > under_way.token
    assert answered == Requests(cancel=7)
    assert carry_out(corrected, Requests(cancel=7)) == (corrected, answered)
    ended, _ = carry_out(corrected, Requests(cancel=8))
    assert ended.backfill is None


def test_a_rewind_cancelled_before_its_first_event_ends_without_a_snapshot():
    """The rewind has published no outdated document versions that a snapshot would need to fix."""
    ended, _ = carry_out(_QUIET.begin(Rewind(token(5), token(1), request=6)), Requests(cancel=7))
    assert ended.backfill is None


def test_a_rewind_to_a_future_time_is_acknowledged_without_changing_the_position():
    """An earlier version of mnc accepted such requests from machines whose clocks were ahead."""
    asked = Requests(rewind=RewindRequest(7, ClusterTime(1_900_000_000, 0)))
    assert carry_out(_QUIET, asked) == (_QUIET, asked)


def test_a_pause_leaves_the_position_unchanged_and_a_resume_requires_a_lane_restart():
    """Only starting the collection's lane can confirm that the collection is running again."""
    for pause in ("pause", "paused"):
        assert carry_out(_QUIET, Requests(pause=pause)) == (_QUIET, NO_REQUESTS)
    assert has_effect(_QUIET, Requests(pause="resume"))


def test_a_resumed_snapshot_uses_its_own_query_and_not_the_previous_snapshots():
    """After a crash, the checkpoint may still describe the previous snapshot and its query."""
    previous = _QUIET.begin(Snapshot(token(5), where='{"a":1}', request=6))
    marked = _QUIET.begin(Snapshot(token(6), where=UNKNOWN_QUERY, request=7))
    asked = Requests(snapshot=SnapshotRequest(7, where='{"b":2}'))
    assert with_query(marked, previous, asked).backfill.where == '{"b":2}'
