"""Which markers make discovery report a gap when it starts without a checkpoint."""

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
        ({"is_retired": True}, ALL_DATABASES, token(5)),
        ({"is_retired": True, "database": ALL_DATABASES}, "north", token(5)),
    ],
)
def test_collection_discovery_reports_a_gap_if_this_connector_ran_before_with_other_checkpoints(
    fields, database, expected
):
    """With a new checkpoint collection, the search for new collections has no position to resume.

    Collections created during the switch may be missed, so mnc warns if this connector's old
    markers show that it ran before. Other connectors' markers cause no warning.
    """
    marker = marker_at(at(5), **{"checkpoints_id": "earlier", "connector": "ours"} | fields)
    since = unsearched_since([marker], database=database, connector="ours", checkpoints_id=ID)
    assert since == expected
