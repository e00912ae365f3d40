"""Which traces of other checkpoints make a discovery that begins now report a gap."""

import pytest
from tests.fakes.values import NAMESPACE, token
from tests.unit.position.rows import ID, at, marker_at

from mnc.model import ALL_DATABASES, ResumeToken
from mnc.position.relocation.uncertainty import unsearched_since

_A_MINUTE_EARLIER = ResumeToken.before(token(5).cluster_time.seconds - 60)


@pytest.mark.parametrize(
    ("fields", "database", "expected"),
    [
        ({}, NAMESPACE.database, _A_MINUTE_EARLIER),
        ({}, ALL_DATABASES, _A_MINUTE_EARLIER),
        ({}, "north", None),
        ({"connector": None}, NAMESPACE.database, _A_MINUTE_EARLIER),
        ({"connector": "theirs"}, NAMESPACE.database, None),
        ({"checkpoints_id": ID}, NAMESPACE.database, None),
        ({"checkpoints_id": None}, NAMESPACE.database, None),
        ({"is_released": True}, ALL_DATABASES, token(5)),
        ({"is_released": True, "database": ALL_DATABASES}, "north", token(5)),
    ],
)
def test_only_this_connectors_markers_of_other_checkpoints_reveal_a_gap(fields, database, expected):
    """A second connector's first start has nothing to report."""
    marker = marker_at(at(5), **{"checkpoints_id": "earlier", "connector": "ours"} | fields)
    since = unsearched_since([marker], database=database, connector="ours", checkpoints_id=ID)
    assert since == expected
