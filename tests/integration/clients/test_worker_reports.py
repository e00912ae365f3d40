"""Each client stores its report where `mnc` reads it. The shared vectors vary the rules."""

import time

from tests.conformance.services import serve, start_stream

from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.workers.report import NOTE, Report

__all__ = ["serve", "start_stream"]


def test_a_replica_reports_slow_calls_lost_changes_and_its_last_failure(
    serve, start_stream, tmp_path
):
    """The worker has only the manual's permissions, and writes nothing while all is well."""
    stream, gate = start_stream(), tmp_path / "gate"

    def consumer(service):
        return ListedConsumer.of(service.info(stream))

    def report(service):
        return Report.of(consumer(service), time.time())

    stream.insert(["good"])
    services = serve(stream.nats, concurrency=4, maxAttempts=2, skips=True).reach("handled").stop()
    for each in services:
        assert NOTE not in consumer(each).metadata
        each.replicas.clear()

    services.add_replicas()
    stream.insert(["slow"], gate=str(gate))
    stream.insert(["bad"], failures=99)
    services.wait(lambda it: report(it).given_up and report(it).slow_call, "the report")
    gate.touch()
    services.wait(lambda it: not consumer(it).backlog, "the acknowledgements").stop()

    stream.insert(["fatal"], failures=99, unskippable=True)
    for each, replica in zip(services, services.add_replicas(timeoutMs=99_000), strict=True):
        assert replica.wait(90) == 1
        error = {"python": "RuntimeError", "javascript": "Error", "go": "errors.errorString"}
        seq, found = each.steps("began", key="fatal")[0]["sequence"], report(each)
        assert (found.failing, found.limit_s) == ({seq: error[each.name]}, 100)
        assert found.given_up
