"""JetStream's description of a stream is read with its units, and written back without loss."""

import pytest
from tests.fakes.stream_info import config_with, info_with, reply_with

from mnc.nats.config.stream_config import BATCH_FLAGS
from mnc.nats.config.stream_info import ClusterInfo, Source, StreamInfo

_NS = 10**9

_LIMITS = {
    "max_age": "max_age_ns",
    "max_bytes": "max_bytes",
    "max_msgs": "max_msgs",
    "max_msgs_per_subject": "max_msgs_per_subject",
    "max_msg_size": "max_msg_bytes",
    "max_consumers": "max_consumers",
}


@pytest.mark.parametrize(("field", "attribute"), _LIMITS.items())
def test_no_limit_is_zero_however_the_server_writes_it(field, attribute):
    configs = [config_with(), *(config_with(**{field: it}) for it in (-1, 0, 7))]
    assert [getattr(it, attribute) for it in configs] == [0, 0, 0, 7]


@pytest.mark.parametrize(
    "flag",
    [*BATCH_FLAGS, "deny_delete", "deny_purge", "discard_new_per_subject", "no_ack", "sealed"],
)
def test_a_flag_that_an_old_server_omits_is_false(flag):
    without, with_it = config_with(), config_with().with_flags([flag])
    assert (getattr(without, flag), without.has_flags([flag])) == (False, False)
    assert (getattr(with_it, flag), with_it.has_flags([flag])) == (True, True)


@pytest.mark.parametrize(
    "fields", [{}, dict.fromkeys(["metadata", "subjects", "sources", "mirror", "consumer_limits"])]
)
def test_omitted_and_null_fields_are_empty(fields):
    info = info_with(fields)
    config, state = info.config, info.state
    assert (config.metadata, config.subjects, config.sources, config.mirror) == ({}, [], [], None)
    assert config.max_consumer_inactive_ns == 0
    assert (state.subjects, state.num_subjects, info.matching_subjects) == ({}, 0, 0)


def test_a_change_keeps_unknown_fields_and_adds_no_defaults():
    """An update would reset what a newer server has, and an older one may reject what it lacks."""
    fields = {"name": "cs", "max_msgs": -1, "new": [1], "sources": [{"name": "a", "new": True}]}
    found = info_with(fields).config
    changed = found.with_fields(max_age=_NS // 2)
    assert changed.fields == {**fields, "max_age": _NS // 2}
    assert changed.max_age_s == 0.5
    assert found.fields == fields
    assert found != found.with_fields(new=[2])


def test_a_source_without_a_filter_takes_everything_from_the_start():
    source = Source.of({"name": "cs", "subject_transforms": [{"dest": "x.>"}]})
    assert (source.start_seq, source.filter_subject, source.is_external) == (1, ">", False)
    assert source.subject_transforms == [(">", "x.>")]


def test_a_source_with_an_error_lags_but_is_not_silent():
    failed = {"lag": 4, "active": 90 * _NS, "error": {"code": 500}}
    info = info_with(sources=[{"lag": 3, "active": 2 * _NS}, failed])
    assert (info.source_lag, info.source_silent_s) == (7, 2)


def test_times_are_seconds_and_the_creation_time_stays_exact():
    """Buckets and checkpoints store it, to recognise their stream."""
    created = "1970-01-01T00:00:10.500000001Z"
    state = {"messages": 2, "first_ts": "1970-01-01T00:00:20Z", "last_ts": "1970-01-01T00:00:30Z"}
    info = info_with(state=state, created=created, ts="1970-01-01T00:01:00Z")
    assert (info.created, info.created_at_s, info.broker_time_s) == (created, 10.5, 60)
    assert (info.state.first_stored_at_s, info.state.last_stored_at_s) == (20, 30)
    assert info.age_s == 49.5


def test_an_empty_stream_is_as_old_as_its_creation():
    """The server dates its first message to the year 1."""
    assert info_with(created="2025-01-01T00:00:00Z", ts="2025-01-01T00:01:00Z").age_s == 60


def test_the_last_sequence_number_has_no_default():
    """A zero would look like a stream that has lost its messages."""
    reply = reply_with()
    del reply["state"]["last_seq"]
    with pytest.raises(KeyError):
        StreamInfo.of(reply)


@pytest.mark.parametrize(
    ("cluster", "pending"),
    [
        ({"replicas": [{"name": "a"}]}, ("b", "c")),
        ({"leader": "a"}, ("b", "c")),
        ({"leader": "a", "replicas": [{"name": "b"}, {"name": "c"}, {"name": "d"}]}, ()),
    ],
)
def test_a_desired_replica_is_pending_until_it_is_assigned(cluster, pending):
    desired = {"replicas": [{"name": it} for it in "abc"]}
    reply = {"cluster": cluster | {"desired": desired}}
    assert ClusterInfo.in_reply(reply).pending_replicas == pending


@pytest.mark.parametrize(
    ("reply", "is_leaderless", "is_from_leader"),
    [
        ({}, False, True),
        ({"cluster": {"leader": "a"}}, False, True),
        ({"cluster": {"leader": "a", "replicas": [{"name": "b"}]}}, False, True),
        ({"cluster": {"leader": "a", "replicas": [{"name": "a"}]}}, False, False),
        ({"cluster": {"replicas": [{"name": "a"}]}}, True, False),
        ({"cluster": {}}, True, True),
    ],
)
def test_the_cluster_shows_who_has_answered(reply, is_leaderless, is_from_leader):
    cluster = ClusterInfo.in_reply(reply)
    assert (cluster.is_leaderless, cluster.is_from_leader) == (is_leaderless, is_from_leader)
