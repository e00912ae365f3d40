"""JetStream's description of a stream is read with its units, and written back without loss."""

import pytest
from tests.fakes.stream_info import config_with, info_with, reply_with

from mnc.errors import NatsRefusedError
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
def test_a_stream_limit_that_is_absent_zero_or_minus_one_is_parsed_as_zero(field, attribute):
    """JetStream has three ways to express "unlimited", and mnc represents all of them as 0."""
    configs = [config_with(), *(config_with(**{field: it}) for it in (-1, 0, 7))]
    assert [getattr(it, attribute) for it in configs] == [0, 0, 0, 7]


@pytest.mark.parametrize(
    "flag",
    [*BATCH_FLAGS, "deny_delete", "deny_purge", "discard_new_per_subject", "no_ack", "sealed"],
)
def test_a_flag_that_an_old_server_omits_is_false(flag):
    """A boolean stream setting, such as `sealed`, is false if JetStream's reply doesn't have it."""
    without, with_it = config_with(), config_with().with_flags([flag])
    assert (getattr(without, flag), without.has_flags([flag])) == (False, False)
    assert (getattr(with_it, flag), with_it.has_flags([flag])) == (True, True)


@pytest.mark.parametrize(
    "fields", [{}, dict.fromkeys(["metadata", "subjects", "sources", "mirror", "consumer_limits"])]
)
def test_omitted_and_null_stream_info_fields_are_parsed_as_empty(fields):
    info = info_with(fields)
    config, state = info.config, info.state
    assert (config.metadata, config.subjects, config.sources, config.mirror) == ({}, [], [], None)
    assert config.max_consumer_inactive_ns == 0
    assert (state.subjects, state.num_subjects, info.matching_subjects) == ({}, 0, 0)


def test_editing_a_stream_config_keeps_unknown_fields_and_adds_no_defaults():
    """Omitting a newer server's field would reset it, and an old server may reject added fields."""
    fields = {"name": "cs", "max_msgs": -1, "new": [1], "sources": [{"name": "a", "new": True}]}
    found = info_with(fields).config
    changed = found.with_fields(max_age=_NS // 2)
    assert changed.fields == {**fields, "max_age": _NS // 2}
    assert changed.max_age_s == 0.5
    assert found.fields == fields
    assert found != found.with_fields(new=[2])


def test_a_stream_source_defaults_to_all_subjects_from_the_first_message():
    """An entry in a stream's `sources` config may omit its subject filter and start sequence."""
    source = Source.of({"name": "cs", "subject_transforms": [{"dest": "x.>"}]})
    assert (source.start_seq, source.filter_subject, source.is_external) == (1, ">", False)
    assert source.subject_transforms == [(">", "x.>")]


def test_a_failed_stream_source_counts_towards_lag_but_not_towards_idle_time():
    """A stream's lag is summed over all `sources`, but its idle time omits those with an error.

    Here a healthy source is 3 messages behind and was last active 2 s ago. A failed one is 4 behind
    and was last active 90 s ago. So the lag is 7, and the idle time is 2 s. mnc uses the idle time
    to restart a key-value bucket's source that has stalled without reporting an error.
    """
    failed = {"lag": 4, "active": 90 * _NS, "error": {"code": 500}}
    info = info_with(sources=[{"lag": 3, "active": 2 * _NS}, failed])
    assert (info.source_lag, info.source_silent_s) == (7, 2)


def test_stream_timestamps_are_parsed_to_seconds_and_the_creation_time_is_kept_verbatim():
    """Buckets and checkpoints store the exact creation time to recognise their stream."""
    created = "1970-01-01T00:00:10.500000001Z"
    state = {"messages": 2, "first_ts": "1970-01-01T00:00:20Z", "last_ts": "1970-01-01T00:00:30Z"}
    info = info_with(state=state, created=created, ts="1970-01-01T00:01:00Z")
    assert (info.created, info.created_at_s, info.broker_time_s) == (created, 10.5, 60)
    assert (info.state.first_stored_at_s, info.state.last_stored_at_s) == (20, 30)
    assert info.age_s == 49.5


def test_the_age_of_an_empty_stream_is_measured_from_its_creation():
    """For an empty stream, the server reports the year 1 as the time of the first message."""
    assert info_with(created="2025-01-01T00:00:00Z", ts="2025-01-01T00:01:00Z").age_s == 60


def test_stream_info_without_a_last_sequence_number_is_an_error():
    """Defaulting to zero would make the stream appear to have lost its messages."""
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
    """While a stream gains replicas, NATS lists the servers that it has chosen under `desired`.

    `mnc` treats such a server as pending until it also appears as the stream's leader or as a
    replica. mnc doesn't change the stream's size limit during that time, because the new replica
    could then reserve more storage than its server has.
    """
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
def test_cluster_info_shows_whether_there_is_a_leader_and_whether_it_sent_the_reply(
    reply, is_leaderless, is_from_leader
):
    """A STREAM.INFO reply's `cluster` field shows if there is a leader, and if the leader answered.

    `replicas` lists every server with a copy except the one that answered. So if the leader is in
    that list, the reply came from a follower. A server with the only copy counts as the leader for
    this purpose, even if the reply names no leader.
    """
    cluster = ClusterInfo.in_reply(reply)
    assert (cluster.is_leaderless, cluster.is_from_leader) == (is_leaderless, is_from_leader)


def test_a_stream_on_a_server_before_2_10_is_rejected():
    """Behind a leaf node, only the absence of the server's time shows the version."""
    reply = reply_with()
    del reply["ts"]
    with pytest.raises(NatsRefusedError, match=r"upgrade to nats-server 2\.10"):
        StreamInfo.of(reply)
