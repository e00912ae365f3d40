"""Somebody else's snapshot doesn't stop a worker behind a failing document.

`tests/unit/clients/test_window.py` has the rules of one window. This test adds the partitions.
"""

import pytest
from tests.conformance.services import serve, start_stream
from tests.support.soak import variants

__all__ = ["serve", "start_stream"]

_PARTITIONED = "{stream}.{collection}.{operation}.{partition:4}"
"""The ids 4, 2, 5 and 1 are in the partitions 0, 1, 2 and 3."""


@pytest.mark.parametrize("settings", [{"NATS_SUBJECT": _PARTITIONED}, *variants({})])
def test_failing_documents_hold_up_only_themselves_through_two_snapshots(
    settings, start_stream, serve, tmp_path
):
    """The second snapshot supersedes the first end, and also has a failure in partition 0."""
    stream = start_stream(**settings)
    (down := tmp_path / "down").touch()
    stream.insert([1, 5])
    services = serve(stream.nats, replicas=2, concurrency=4).expect([1, 5])
    for failing, later in ((2, range(10, 20)), (4, range(20, 30))):
        stream.insert([failing], outage=str(down))
        assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
        stream.users.insert_many({"_id": it} for it in later)
        for key in later:
            services.reach("handled", key=str(key))
    down.unlink()
    for each in services.reach("handled", operation="snapshotEnd").stop():
        steps = each.steps("handled")
        boundaries = [it for it in steps if not it["key"]]
        assert [it["operation"] for it in boundaries] == [*["snapshotBegin"] * 2, "snapshotEnd"]
        *begins, end = boundaries
        for begin in begins:
            before = steps[: steps.index(begin)]
            assert all(it["sequence"] <= begin["sequence"] for it in before), each.name
        assert steps[-1] == end, each.name
        assert len({it["sequence"] for it in steps}) == len(stream.events()) - 1, each.name
