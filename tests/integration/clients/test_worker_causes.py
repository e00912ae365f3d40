"""A handler can say why it has failed, with `RateLimitError` and `PermanentError`."""

import time

import pytest
from tests.conformance.services import TIMEOUT_S, serve, start_stream, unlinked
from tests.support.soak import variants

from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.workers.report import Report

__all__ = ["serve", "start_stream", "unlinked"]

_BATCHES = {"batchSize": 16}
_NO_RETRY = {"retryDelayMs": 600_000, "ackWaitMs": 30_000}


def _consumer(service, stream):
    return ListedConsumer.of(service.info(stream))


def _report(service, stream):
    return Report.of(_consumer(service, stream), time.time())


@pytest.mark.parametrize("options", [{}, *variants(_BATCHES)], ids=["serial", "batches"])
def test_a_replica_keeps_its_changes_through_a_long_pause_and_stops_at_once(
    options, start_stream, serve, tmp_path
):
    """The pause outlasts `ack_wait` beside a standby, and the only attempt is still unused."""
    stream, limit = start_stream(), tmp_path / "limit"
    limit.touch()
    stream.insert([0], limit=str(limit), retryAfterMs=10**11)
    stream.insert([1, 2])
    services = serve(stream.nats, maxAttempts=1, skips=True, ackWaitMs=10_000, **options)
    standbys = services.reach_log("is rate limited, and waits 3600.0 s").add_replicas()
    overdue_at_s = time.monotonic() + 11
    services.wait(lambda it: _report(it, stream).is_rate_limited, "the report")
    listing = stream.deployment.run("workers").stderr
    assert all(f"{it.name}: rate limited" in listing for it in services), listing
    services.wait(lambda _: time.monotonic() > overdue_at_s, "the end of ack_wait")
    limit.unlink()
    for each, standby in zip(services, standbys, strict=True):
        assert len(each.steps()) == 1
        (paused,) = (it for it in each.replicas.values() if it is not standby)
        paused.terminate()
        assert paused.wait(TIMEOUT_S) == 0
    for each in services.expect(range(3)).stop():
        assert {it["attempt"] for it in each.steps()} == {1}, each.name


@pytest.mark.parametrize(
    "time_field", [{}, *variants({"retryAfterMs": 50})], ids=["without a time", "with a time"]
)
def test_a_rate_limit_neither_splits_a_batch_nor_uses_an_attempt(
    time_field, unlinked, serve, tmp_path
):
    (limit := tmp_path / "limit").touch()
    unlinked.publish(*({"_id": it, "limit": str(limit), **time_field} for it in range(16)))
    services = serve(unlinked.nats, maxAttempts=1, skips=True, ackWaitMs=30_000, **_BATCHES)
    services.wait(lambda it: len(it.steps("began", key="0", batch=16)) > 4, "five calls")
    limit.unlink()
    for each in services.expect(range(16)).stop():
        found = [(it["key"], it["batch"], it["attempt"]) for it in each.steps("handled")]
        assert found == [(str(it), 16, 1) for it in range(16)], each.name
        assert each.log.count("is rate limited") < len(each.steps("began", key="0")) - 1


@pytest.mark.parametrize(
    "options",
    [_BATCHES, *variants({}, {"concurrency": 4})],
    ids=["batches", "serial", "concurrency"],
)
def test_only_an_invalid_change_is_given_up_and_at_once(options, unlinked, serve):
    """There is no `max_attempts`, and a replica that has never succeeded keeps the changes."""
    invalid = {0, 1, 2, 3, 13}
    unlinked.publish(*({"_id": it, "invalid": it in invalid} for it in range(20)))
    services = serve(unlinked.nats, replicas=2, skips=True, **options, **_NO_RETRY)
    services.expect({*range(20)} - invalid).wait(
        lambda it: not _consumer(it, unlinked).backlog, "the acknowledgements"
    )
    for each in services.pull(unlinked, replicas=2):
        # In turn, because simultaneous updates of a consumer can overwrite the count.
        for replica in each.replicas.values():
            replica.terminate()
            assert replica.wait(TIMEOUT_S) == 0, each.log
        skipped = sorted((int(it["key"]), it["attempt"]) for it in each.steps("skipped"))
        assert skipped == [(it, 1) for it in sorted(invalid)], each.name
        assert "leaves the changes" not in each.log
        assert not options or _report(each, unlinked).given_up == len(invalid)


def test_an_invalid_change_ends_a_worker_without_a_callback_and_stays(unlinked, serve):
    """The report names the change, so that `mnc workers skip` can drop it."""
    unlinked.publish({"_id": 0, "invalid": True}, {"_id": 1})
    for each in serve(unlinked.nats, **_NO_RETRY).expect_exit(1, "the address is missing"):
        (step,), report = each.steps(), _report(each, unlinked)
        assert report.failing == {step["sequence"]: "PermanentError"}
        assert (report.suggests_outage, _consumer(each, unlinked).backlog) == (False, 2)
