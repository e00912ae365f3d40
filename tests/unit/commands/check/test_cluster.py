"""`mnc check` warns if too few instances of a cluster are running."""

import pytest

from mnc.commands.check.cluster import instance_finding


@pytest.mark.parametrize(
    ("size", "heard", "has_group", "level", "said"),
    [
        (3, 0, False, "warning", "0 of 3 instances"),
        (3, 1, False, "warning", "1 of 3 instances"),
        (3, 2, False, "warning", "when 3 instances run"),
        (3, 3, False, "ok", "3 of 3 instances"),
        (3, 1, True, "warning", "when 2 instances run"),
        (3, 2, True, "ok", "2 of 3 instances"),
        (5, 3, True, "ok", "3 of 5 instances"),
    ],
)
def test_a_new_cluster_needs_all_instances_and_an_existing_one_a_majority(
    *, size, heard, has_group, level, said
):
    """`mnc check` warns if too few mnc instances are running to form a Raft group or keep a quorum.

    The finding is only a warning, because more instances may start later.
    """
    finding = instance_finding(heard, size=size, has_group=has_group)
    assert finding.level == level
    assert said in f"{finding.found}; {finding.remedy}"
    assert ("RAFT_CLUSTER_SIZE=1" in finding.remedy) == (level == "warning")
