"""A snapshot doesn't stop a worker behind a failing document, and no call runs beside its end.

`tests/unit/clients/test_window.py` has the rules of one window. These tests add the partitions.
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


def _snapshot(stream):
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0


def _unacknowledged(service, stream):
    return [service.info(stream, it)["num_ack_pending"] for it in ("", "-1", "-2", "-3")]


def test_no_partition_starts_a_call_while_the_end_is_handled(start_stream, serve, tmp_path):
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    gate = tmp_path / "gate"
    services = serve(stream.nats, replicas=2, concurrency=4, endGate=str(gate)).pull(stream, 2)
    _snapshot(stream)
    services.reach("began", operation="snapshotEnd")
    stream.insert([4, 2, 5, 1])
    services.wait(lambda it: _unacknowledged(it, stream) == [2] * 4, "the deliveries")
    gate.touch()
    for each in services.expect(["", "", 4, 2, 5, 1]).stop():
        assert [it["key"] for it in each.steps()[:4]] == [""] * 4, each.name


@pytest.mark.parametrize(("failing", "slow"), [(2, 5), *variants((4, 2), (2, 4))])
def test_the_end_waits_for_a_call_that_has_passed_it_in_another_partition(
    failing, slow, start_stream, serve, tmp_path
):
    stream = start_stream(NATS_SUBJECT=_PARTITIONED)
    (down := tmp_path / "down").touch()
    stream.insert([failing], outage=str(down))
    services = serve(stream.nats, concurrency=4).reach("began")
    _snapshot(stream)
    stream.insert([slow], gate=str(tmp_path / "gate"))
    services.reach("began", key=str(slow))
    down.unlink()

    def passing(service):
        infos = (service.info(stream, it) for it in ("", "-1", "-2", "-3"))
        return sum(bool(it["config"]["metadata"].get("mnc.passing")) for it in infos)

    notes = int(slow != 4)  # partition 0 needs none for its own calls
    services.reach("handled", operation="read").wait(lambda it: passing(it) == notes, "the notes")
    stream.insert([1])
    services.wait(lambda it: _unacknowledged(it, stream)[3] == 2, "the delivery")
    (tmp_path / "gate").touch()
    for each in services.reach("handled", key="1").stop():
        last = [(it["step"], it["key"]) for it in each.steps()[-5:-1]]
        assert last == [("handled", str(slow)), ("began", ""), ("handled", ""), ("began", "1")]
