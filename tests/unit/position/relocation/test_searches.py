"""Where a discovery without a checkpoint begins, so that it misses no collection's first change."""

import pytest
from tests.fakes.values import NAMESPACE, token
from tests.unit.position.rows import ID, at, marker_at, saved_at

from mnc.errors import CheckpointRefusedError
from mnc.model import ALL_DATABASES, ResumeToken
from mnc.position.relocation.records import OtherCheckpoint, Search
from mnc.position.relocation.searches import (
    before_markers,
    predecessor_everywhere,
    predecessor_in_database,
)

_DATABASE = NAMESPACE.database
_A_MINUTE_EARLIER = ResumeToken.before(token(5).cluster_time.seconds - 60)


@pytest.mark.parametrize(
    ("fields", "database", "expected"),
    [
        ({"checkpoints_id": "dropped"}, _DATABASE, _A_MINUTE_EARLIER),
        ({"checkpoints_id": "dropped"}, ALL_DATABASES, _A_MINUTE_EARLIER),
        ({"checkpoints_id": "dropped"}, "north", None),
        ({"checkpoints_id": None}, _DATABASE, None),
        ({}, _DATABASE, None),
        ({"checkpoints_id": "dropped", "is_released": True}, _DATABASE, token(5)),
        ({"is_released": True}, _DATABASE, None),
    ],
)
def test_collection_discovery_resumes_from_old_markers_after_the_checkpoints_were_dropped(
    fields, database, expected
):
    """The search for new collections resumes one minute before a marker from before the drop.

    If the marker's collection was itself dropped and released, the search resumes exactly at the
    marker, so that it doesn't find that collection again.
    """
    markers = [marker_at(at(5), **fields)]
    assert before_markers(markers, database=database, checkpoints_id=ID) == expected


def test_discovery_in_a_database_resumes_from_this_connectors_latest_checkpoint():
    """Another connector's checkpoint may be past collections that this connector hasn't found."""
    moved = [
        OtherCheckpoint("old", "ours", token(5), at(5)),
        OtherCheckpoint("reports", "theirs", token(9), at(9)),
    ]
    for wider, expected in ((None, 5), (saved_at(at(3)), 5), (saved_at(at(7)), 7)):
        found = predecessor_in_database(moved=[moved, []], wider=wider, connector="ours")
        assert found == token(expected)
    assert predecessor_in_database(moved=[[], []], wider=None, connector="ours") is None


def test_discovery_across_databases_prefers_this_connectors_earlier_position():
    """Another connector's position is a fallback, and only if it also covered all databases."""
    foreign = [
        Search(ALL_DATABASES, "theirs", False, token(7)),
        Search(_DATABASE, None, False, token(9)),
    ]
    assert predecessor_everywhere(foreign, "ours") == token(7)
    for own in (
        Search(_DATABASE, "ours", False, token(5)),
        Search(_DATABASE, None, True, token(5)),
    ):
        assert predecessor_everywhere([*foreign, own], "ours") == token(5)


def test_a_corrupt_checkpoint_is_an_error_only_if_discovery_would_resume_from_it():
    """Starting from the current time instead would skip changes without a warning."""
    damaged = Search(_DATABASE, "ours", False, CheckpointRefusedError("damaged"))
    assert predecessor_everywhere([damaged], "theirs") is None
    with pytest.raises(CheckpointRefusedError):
        predecessor_everywhere([damaged], "ours")
