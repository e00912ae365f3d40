"""The findings of `mnc check` about the NATS server, account and stream."""

from datetime import UTC, datetime

import pytest
from tests.fakes.stream_info import config_with, info_with

from mnc.commands.check import nats_findings as findings
from mnc.config import Retention
from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsRefusedError
from mnc.nats.config.account import NewStream, Quota
from mnc.nats.config.stream_config import BATCH_FLAGS, new_config
from mnc.nats.config.topology import Topology
from mnc.nats.setup.stream_plan import StreamFacts, WantedStream, plan_stream

_MIB = 1024 * 1024
_NS = 1_000_000_000
_OWN = {"description": new_config("cs", []).description}
_OLD = (2, 11, 11)
_MOVED = {"src": "cs.>", "dest": "moved.>"}


def _config(**changes):
    return config_with(discard="new", duplicate_window=120 * _NS).with_fields(**changes)


def _account(limit):
    return Quota.of({"storage": 2048, "limits": {"max_storage": limit}}, 1)


def _plan(config, *, version=(2, 15, 1), topology=Topology.STANDALONE, require_fencing=False):
    facts = StreamFacts(config=config, topology=topology, versions=[version], now=datetime.now(UTC))
    return plan_stream(facts, WantedStream(StreamSubjects("cs"), Retention(), require_fencing))


def _publishing(config=None, **facts):
    return findings.publishing(_plan(config, **facts))


def _stream(*, has_flags=True, subjects=StreamSubjects("cs").stored, **changes):  # noqa: B008
    config = _config(subjects=subjects, **changes).with_flags(BATCH_FLAGS * has_flags)
    return next(findings.stream("cs", info_with(config.fields, {"messages": 5}), _plan(config)))


def _replicas(config, *, exists=True, is_clustered=True):
    return findings.replicas(config, exists=exists, is_clustered=is_clustered)


def _payload_limits(events, payloads):
    (finding,) = findings.payload_limits(_config(**events), _config(**payloads), has_keys=False)
    return finding


@pytest.mark.parametrize(
    ("finding", "level", "said"),
    [
        (findings.version((2, 15, 1)), "ok", "2.15.1;"),
        (findings.version((2, 12, 1)), "ok", "2.15.1 or newer is recommended"),
        (findings.version((2, 10, 0)), "ok", "2.10.0;"),
        (findings.version((2, 9, 25)), "problem", "2.9.25 isn't supported"),
        (findings.version((2, 9, 25), domain="hub"), "warning", "as a leaf node"),
        (findings.version((2, 15, 1), domain="hub"), "ok", "2.15.1;"),
        (findings.jetstream(None), "ok", "is available"),
        (findings.jetstream(_account(-1)), "ok", "2 KiB for"),
        (findings.jetstream(_account(4096)), "ok", "2 KiB of 4 KiB"),
        (findings.jetstream(_account(2050)), "warning", "2 KiB of"),
        (_publishing(), "ok", "in fenced chains"),
        (_publishing(topology=Topology.CLUSTERED), "ok", "in atomic batches;"),
        (_publishing(version=_OLD), "warning", "in chains without markers; /status lists"),
        (_publishing(version=_OLD, topology=Topology.CLUSTERED), "warning", "in single messages"),
        (_publishing(version=_OLD, require_fencing=True), "problem", "NATS_REQUIRE_FENCING"),
        (_publishing(_config(subject_transform=_MOVED), version=_OLD), "problem", "transform"),
        (_publishing(version=None, topology=Topology.CLUSTERED), "warning", "hasn't reported"),
        (_publishing(version=None, topology=Topology.UNKNOWN), "unknown", "before the stream"),
        (next(findings.stream("cs", None, _plan(None))), "ok", "will create it"),
        (_stream(), "ok", "cs has 5 messages;"),
        (_stream(has_flags=False), "ok", "will add allow_atomic"),
        (_stream(sealed=True), "problem", "cs is sealed"),
        (_stream(subjects=["other"]), "warning", "cs wasn't created by mnc"),
        (findings.subjects(["cs.>"], [], moved_to="x.>"), "ok", "consumers find events at x.>"),
        (findings.subjects(["cs.>"], NatsRefusedError("denied")), "unknown", "denied"),
        (findings.subjects(["cs.>"], {"b", "a"}), "problem", "those of stream a, b"),
        (_replicas(_config(), is_clustered=False), "ok", "1"),
        (_replicas(_config(num_replicas=3)), "ok", "3"),
        (_replicas(_config()), "warning", "--replicas=3"),
        (_replicas(_config(**_OWN)), "warning", "set NATS_STREAM_REPLICAS=3"),
        (_replicas(_config(), exists=False), "warning", "will be on one server"),
        (_replicas(_config(num_replicas=3), exists=False, is_clustered=False), "problem", "is 3"),
        (_replicas(_config(num_replicas=3), exists=False, is_clustered=None), "ok", "3, if"),
        (_payload_limits({}, {"max_age": _NS}), "warning", "before their events expire"),
        (_payload_limits({"max_bytes": _MIB}, {}), "warning", "--max-bytes=1048576"),
        (findings.storage(_config()), "ok", "file"),
        (findings.storage(_config(storage="memory")), "warning", "loses the events"),
        (findings.storage(_config(), has_full_disk=True), "problem", "restart nats-server"),
        (findings.limits(_config(retention="workqueue")), "ok", "a consumer acknowledges them"),
        (findings.limits(_config(retention="interest")), "warning", "create the consumers"),
        (findings.limits(_config(retention="interest"), consumers=1), "warning", "dead letters"),
        (findings.limits(_config(max_bytes=2048, discard="old")), "warning", "beyond 2 KiB"),
        (findings.limits(_config(discard="old")), "warning", "--max-age=7d"),
        (findings.limits(_config(**_OWN)), "warning", "set NATS_STREAM_MAX_AGE"),
        (findings.limits(_config(max_msgs=10)), "ok", "publishing stalls at 10 messages"),
        (findings.limits(_config(max_msgs_per_subject=1)), "warning", "--max-msgs-per-subject"),
        (
            findings.limits(_config(discard_new_per_subject=True)),
            "problem",
            "--no-discard-per-subject",
        ),
        (findings.limits(_config(max_age=3600 * _NS)), "warning", "60 min"),
        (findings.limits(_config(max_age=7 * 86400 * _NS)), "ok", "7 days"),
        (findings.window(_config(duplicate_window=_NS // 10)), "ok", "100 ms"),
        (findings.message_size(_config(), "stop"), "ok", "not limited"),
        (findings.message_size(_config(max_msg_size=64 * _MIB), "stop"), "ok", "64 MiB"),
        (findings.max_payload(16 * _MIB, "objectstore"), "ok", "in the object store"),
        (findings.max_payload(32 * _MIB, "stop"), "ok", "32 MiB"),
        (next(findings.consumers("cs", 1, limit=2)), "ok", "1 of at most 2"),
        (next(findings.consumers("cs", 2, limit=2)), "warning", "--max-consumers"),
        (next(findings.copies("cs", {"copy": False})), "ok", "copy"),
        (next(findings.copies("cs", {"copy": True})), "warning", "the filter subject cs.>"),
    ],
)
def test_each_nats_finding_has_the_expected_level_and_message(finding, level, said):
    """`mnc check` rates each fact about NATS, and gives a remedy for a warning or a problem."""
    assert finding.area == "NATS"
    assert finding.level == level
    assert said in f"{finding.found}; {finding.remedy}"
    assert bool(finding.remedy) == (level in {"warning", "problem"})


@pytest.mark.parametrize(
    ("oversize", "level", "said"),
    [
        ("objectstore", "ok", "has its payload in the object store"),
        ("deadletter", "warning", "becomes a dead letter"),
        ("stop", "warning", "stops its collection"),
    ],
)
def test_a_small_message_size_limit_is_a_warning_unless_the_object_store_is_used(
    oversize, level, said
):
    """Without NATS_OVERSIZE=objectstore, a large event is dead-lettered or stops its collection."""
    for finding, cure in (
        (findings.max_payload(_MIB, oversize), "max_payload: 64MB"),
        (findings.message_size(_config(max_msg_size=_MIB), oversize), "--max-msg-size=-1"),
    ):
        assert finding.level == level
        assert said in finding.found
        assert (cure in finding.remedy) == (level == "warning")


def test_an_account_limit_that_blocks_the_event_stream_is_reported_as_a_problem():
    """`mnc check` reports a problem if the NATS account's limits leave no room for the stream.

    If the event stream fits and only the optional object store for large payloads doesn't, the
    finding is a warning. The test covers the limits on storage and on the number of streams.
    """

    def levels(needed, optional, *, existing=(), **limits):
        account = {"storage": 0, "streams": 1, "limits": {"max_storage": -1, **limits}}
        found = findings.account(account, existing=existing, needed=needed, optional=optional)
        return [(it.check, it.level) for it in found]

    events, payloads = NewStream("cs", 1, 4), NewStream("OBJ_cs_payloads", 1, 4)
    assert levels([events], [payloads], max_storage=8, max_streams=3) == []
    assert levels([events], [payloads], max_storage=7) == [("stream size", "warning")]
    assert levels([events], [payloads], max_storage=3) == [("stream size", "problem")]
    assert levels([events], [payloads], max_streams=2) == [("stream count", "warning")]
    assert levels([events], [], max_streams=1) == [("stream count", "problem")]
    unlimited = levels([], [], existing=[_config()], max_bytes_required=True)
    assert unlimited == [("stream size", "warning")]
