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
    """`mnc` may crash after starting `mnc snapshot` or `mnc rewind`, before clearing the request.

    The position stores the request's id. So after the restart, mnc recognises the request and marks
    it as handled, instead of starting the work over.
    """
    begun, answered = carry_out(_QUIET, asked)
    assert answered == asked
    assert begun.backfill.request == 7
    assert begun.token == begun.backfill.token > _QUIET.token
    assert carry_out(begun, asked) == (begun, asked)


def test_a_cancelled_rewind_is_followed_by_a_snapshot():
    """`mnc rewind` republishes old changes, so stopping midway leaves consumers with old versions.

    A snapshot then publishes the current documents. Processing the same cancel request again leaves
    that snapshot running, but a second cancel request stops it.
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
    """Cancelling `mnc rewind` normally starts a snapshot, to replace republished old versions.

    If the rewind hasn't published anything yet, there is nothing to replace.
    """
    ended, _ = carry_out(_QUIET.begin(Rewind(token(5), token(1), request=6)), Requests(cancel=7))
    assert ended.backfill is None


def test_a_rewind_to_a_future_time_does_not_change_the_position():
    """An `mnc rewind` to a future time has nothing to replay, so it is simply marked as handled.

    Such a request can exist because older versions of the CLI stored it if their clock was ahead.
    """
    asked = Requests(rewind=RewindRequest(7, ClusterTime(1_900_000_000, 0)))
    assert carry_out(_QUIET, asked) == (_QUIET, asked)


def test_a_pause_leaves_the_position_unchanged_and_a_resume_requires_a_lane_restart():
    """A pause request doesn't move the position, and a pending resume request restarts the lane.

    `mnc pause` and `mnc resume` store their request in the collection's checkpoint. A lane clears
    requests only when it starts. So `has_effect`, which tells whether a running lane needs a
    restart, must be true for a resume request.
    """
    for pause in ("pause", "paused"):
        assert carry_out(_QUIET, Requests(pause=pause)) == (_QUIET, NO_REQUESTS)
    assert has_effect(_QUIET, Requests(pause="resume"))


def test_a_resumed_snapshot_uses_its_own_query_and_not_the_previous_snapshots():
    """A marker records a snapshot's progress, but not the query from `mnc snapshot --where`.

    After a crash, mnc normally takes the query from the position saved in the checkpoint. If that
    position lags and still describes an earlier snapshot, the query comes from the pending request.
    """
    previous = _QUIET.begin(Snapshot(token(5), where='{"a":1}', request=6))
    marked = _QUIET.begin(Snapshot(token(6), where=UNKNOWN_QUERY, request=7))
    asked = Requests(snapshot=SnapshotRequest(7, where='{"b":2}'))
    assert with_query(marked, previous, asked).backfill.where == '{"b":2}'


def test_a_rate_change_applies_only_to_its_snapshot_and_never_begins_one():
    """The snapshot may end before its owner reads the request."""
    asked = Requests(snapshot=SnapshotRequest(7, "{}", 50, is_rate_change=True))
    own, other = (_QUIET.begin(Snapshot(token(5), where="{}", request=it)) for it in (7, 8))
    changed, answered = carry_out(own, asked)
    assert (changed.backfill, answered) == (own.backfill._replace(documents_per_s=50), asked)
    for position in (_QUIET, other):
        assert carry_out(position, asked) == (position, asked)
