"""Where discovery, the search for new collections, starts if it has no checkpoint of its own.

Starting too late would miss the first changes of a collection that was created in the meantime.
"""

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
        ({"checkpoints_id": "dropped", "is_retired": True}, _DATABASE, token(5)),
        ({"is_retired": True}, _DATABASE, None),
    ],
)
def test_collection_discovery_resumes_from_old_markers_after_the_checkpoints_were_dropped(
    fields, database, expected
):
    """If the checkpoint collection is dropped, the search for new collections loses its position.

    The search then restarts one minute before the newest marker's position, so that it finds
    collections created in the meantime. If that marker is the final one of a dropped collection,
    the search restarts exactly there, to avoid finding and publishing that collection again.
    """
    markers = [marker_at(at(5), **fields)]
    assert before_markers(markers, database=database, checkpoints_id=ID) == expected


def test_discovery_in_a_database_resumes_from_this_connectors_latest_checkpoint():
    """After a change of settings, the search for new collections may have no checkpoint of its own.

    It continues from the latest one that this connector saved under earlier settings. Using another
    connector's later checkpoint could skip collections that this connector hasn't found yet.
    """
    moved = [
        OtherCheckpoint("old", "ours", token(5), at(5)),
        OtherCheckpoint("reports", "theirs", token(9), at(9)),
    ]
    for wider, expected in ((None, 5), (saved_at(at(3)), 5), (saved_at(at(7)), 7)):
        found = predecessor_in_database(moved=[moved, []], wider=wider, connector="ours")
        assert found == token(expected)
    assert predecessor_in_database(moved=[[], []], wider=None, connector="ours") is None


def test_discovery_across_databases_continues_from_this_connectors_previous_discovery():
    """A first search for new collections in all databases resumes where an earlier search stopped.

    This connector's own search takes precedence, even if it is further behind and covered only one
    database. Another connector's search is a fallback only if it covered all databases.
    """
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
    """The search for new collections continues from the checkpoint of this connector's last search.

    If that checkpoint is corrupt, mnc raises an error, because starting from now would silently
    skip changes. An unrelated connector's corrupt checkpoint is ignored.
    """
    damaged = Search(_DATABASE, "ours", False, CheckpointRefusedError("damaged"))
    assert predecessor_everywhere([damaged], "theirs") is None
    with pytest.raises(CheckpointRefusedError):
        predecessor_everywhere([damaged], "ours")
