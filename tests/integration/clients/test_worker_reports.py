"""Each client stores its report where `mnc` reads it. The shared vectors vary the rules."""

import time

import pytest
from tests.conformance.services import serve, start_stream, worker_permissions
from tests.conformance.streams import LinkedStream
from tests.support.soak import variants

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
        assert found.give_up_error == error[each.name]


def _wait_for_report(services, stream, condition):
    def holds(service):
        return condition(Report.of(ListedConsumer.of(service.info(stream)), time.time()))

    services.reach("began").wait(holds, "the report")


def _skip(stream, service, *options):
    return stream.deployment.run("workers", "skip", service.name, "--yes", *options)


@pytest.mark.parametrize(
    "options", [*variants({}), {"concurrency": 4, "window": 6}], ids=["serial", "window"]
)
def test_one_skip_takes_a_documents_changes_up_to_its_correction(serve, start_stream, options):
    """Most of them aren't even delivered yet. The string "7" is another document."""
    stream = start_stream()
    for version in range(12):
        stream.users.replace_one({"_id": 7}, {"failures": 9999, "n": version}, upsert=True)
    stream.insert(["7"])
    stream.users.replace_one({"_id": 7}, {})
    services = serve(stream.nats, **options)
    _wait_for_report(services, stream, lambda it: it.failing)
    assert "nothing was skipped" in _skip(stream, services[0], "--id", "8").stderr
    for each in services:
        done = _skip(stream, each, "--id", "7")
        assert done.stdout.endswith(f"{each.name}: skipped 12 changes\n"), done.stderr
        assert done.stdout.count("of the document 7 ") == 12
        assert "may be valid" in done.stderr
    services.wait(lambda it: len(it.steps("handled")) == 2, "the valid changes").stop()


def test_a_skip_by_id_spares_the_same_id_in_another_collection(serve, start_own_nats, deploy):
    """The user's changes are valid, and only wait behind the order."""
    permissions = {"worker": worker_permissions(has_several_collections=True)}
    stream = LinkedStream(start_own_nats, deploy, permissions)
    stream.insert([7], "orders", failures=9999)
    stream.insert([7])
    stream.users.replace_one({"_id": 7}, {"name": "Ann"})
    stream.insert([8])
    services = serve(stream.nats, collection=["users", "orders"])
    _wait_for_report(services, stream, lambda it: it.failing)
    for each in services:
        done = _skip(stream, each, "--id", "7")
        assert done.stdout.endswith(f"{each.name}: skipped 1 change\n"), done.stderr
    services.expect([7, 7, 8]).stop()


def test_a_skip_takes_effect_behind_a_hanging_call_and_only_once(serve, start_stream, tmp_path):
    """The ack floor can't pass the skipped change, and NATS would confirm a second skip."""
    stream = start_stream(MONGO_WATCH_OPERATIONS="insert,replace,drop")
    stream.insert(["slow"], gate=str(tmp_path / "never"))
    stream.insert(["bad"], failures=9999)
    stream.users.replace_one({"_id": "bad"}, {})
    stream.insert(["good"])
    stream.users.drop()
    services = serve(stream.nats, concurrency=4)
    _wait_for_report(services, stream, lambda it: it.slow_call and (it.overtaken or it.unsure))
    for each in services:
        done = _skip(stream, each)
        assert done.stdout.endswith("skipped 1 change\n"), done.stderr
        assert "hasn't returned; all changes after the next drop wait" in done.stderr
    first, *_ = services.expect(["good", "bad"])
    for key in ("bad", "good"):
        done = _skip(stream, first, "--sequence", str(first.steps(key=key)[0]["sequence"]))
        assert (done.returncode, "nothing was skipped" in done.stderr) == (1, True)
