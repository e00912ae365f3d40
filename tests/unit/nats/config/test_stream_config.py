"""Required stream settings, the choice of publishing mode, and subject transforms."""

from datetime import UTC, datetime, timedelta
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.stream_info import config_with

from mnc.encode.subject import StreamSubjects
from mnc.nats.config.stream_config import (
    BATCH_FLAGS,
    amended_config,
    moves,
    new_config,
    obstacle,
    with_note,
)
from mnc.nats.config.subject_patterns import covers, disjoint
from mnc.nats.config.subject_transform import SubjectTransform
from mnc.nats.connection.wire_format import ApiSubjects
from mnc.nats.setup.publishing_mode import BatchPlan, plan_batches, takes_chains

_SUBJECTS = StreamSubjects("cs").stored
_BESIDE = ("cs_position.*", "cs_deadletter.*")
_LETTERS = "ab"
_LONGEST = 5

_patterns = st.builds(
    lambda tokens, tail: ".".join([*tokens, *tail]),
    st.lists(st.sampled_from([*_LETTERS, "*"]), min_size=0, max_size=3),
    st.sampled_from([[">"], ["*"], ["a"]]),
)


def _matches(pattern, subject):
    """Return whether a pattern matches a subject, as defined in NATS's documentation."""
    match pattern, subject:
        case [], []:
            return True
        case [">"], [_, *_]:
            return True
        case [first, *pattern_rest], [token, *subject_rest] if first in ("*", token):
            return _matches(pattern_rest, subject_rest)
        case _:
            return False


_ALL_SUBJECTS = [
    list(tokens) for length in range(1, _LONGEST + 1) for tokens in product("abc", repeat=length)
]
"""Enough to compare any two patterns: includes longer subjects, and a token that no pattern has."""


def _reach(pattern):
    tokens = pattern.split(".")
    return {number for number, it in enumerate(_ALL_SUBJECTS) if _matches(tokens, it)}


@given(_patterns, _patterns)
def test_a_subject_pattern_covers_another_if_it_matches_all_of_the_others_subjects(wide, narrow):
    """`covers` agrees with a brute-force comparison of the subjects that each pattern matches."""
    assert covers(wide, narrow) == (_reach(narrow) <= _reach(wide))


@given(
    st.lists(
        st.sampled_from(
            ["cs.>", "cs.*.*.*", "cs.users.*.*", "cs_position.*", "cs_position.>", "other.a", ">"]
        ),
        unique=True,
    ),
    st.dictionaries(st.sampled_from(BATCH_FLAGS), st.booleans()),
    st.dictionaries(st.sampled_from(["max_age", "max_bytes", "num_replicas"]), st.integers()),
    st.dictionaries(st.sampled_from(["discard", "description", "unknown"]), st.text()),
)
def test_amending_a_stream_config_adds_required_subjects_and_flags_and_keeps_the_rest(
    subjects, flags, numbers, texts
):
    """`mnc` adds its subjects, and the flags needed for atomic batches, to an existing stream.

    No existing subject or unrelated setting is lost, and repeating the update changes nothing.
    """
    chosen = numbers | texts
    config = config_with(subjects=subjects, **flags, **chosen)
    amended = amended_config(config, _SUBJECTS) or config
    assert all(amended.fields[flag] for flag in BATCH_FLAGS)
    held = amended.fields["subjects"]
    assert isinstance(held, list)
    for subject in (*_SUBJECTS, *subjects):
        assert any(covers(pattern, subject) for pattern in held)
    assert {name: amended.fields[name] for name in chosen} == chosen
    assert amended_config(amended, _SUBJECTS) is None


@pytest.mark.parametrize(
    ("held", "expected"),
    [
        ([], ["cs.*.*.*", *_BESIDE]),
        (["cs.>"], ["cs.>", *_BESIDE]),
        ([">"], [">"]),
        (["cs.users.*.*", "cs.movies.insert.1"], ["cs.*.*.*", *_BESIDE]),
        (["other", "cs.*.*.*"], ["other", "cs.*.*.*", *_BESIDE]),
    ],
)
def test_a_wildcard_subject_added_to_a_stream_replaces_the_narrower_subjects_it_covers(
    held, expected
):
    """JetStream doesn't allow the subjects of a stream to overlap."""
    config = config_with(subjects=held).with_flags(BATCH_FLAGS)
    assert (amended_config(config, _SUBJECTS) or config).subjects == expected


@pytest.mark.parametrize(
    ("chosen", "said"),
    [
        ({"mirror": {"name": "other"}}, "mirror"),
        ({"sealed": True}, "sealed"),
        ({"deny_purge": True}, "deny_purge"),
        ({"persist_mode": "async"}, "async"),
        ({"no_ack": True}, "--ack"),
        ({"subject_transform": {"src": ">", "dest": "x.>"}}, "cs_position.>"),
        ({"subject_transform": {"dest": "x.>"}}, "cs_position.>"),
        ({"subject_transform": {"src": "cs_position.users", "dest": "x"}}, "cs_position.>"),
    ],
)
def test_unusable_stream_settings_are_reported(chosen, said):
    """For a mirror, a sealed stream, `no_ack` and the like, the report names the cause or fix."""
    found = obstacle(new_config("cs", ["cs.*.*.*"]).with_fields(**chosen))
    assert said in "; ".join(found)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("cs.>", True),
        ("cs.users.>", True),
        ("cs.*.delete.*", True),
        ("cs.users", False),
        ("other.>", False),
    ],
)
def test_a_subject_transform_affects_events_if_its_source_overlaps_their_subjects(source, expected):
    """`mnc` detects whether a stream's `subject_transform` would rewrite the subjects of events.

    For example, the source pattern `cs.users.>` overlaps `cs.*.*.*`, whereas `other.>` doesn't.
    """
    config = config_with(subject_transform={"src": source, "dest": "x"})
    assert moves(config, ["cs.*.*.*", "cs_deadletter.*"]) is expected


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ({}, True),
        ({"storage": "memory"}, False),
        ({"retention": "workqueue"}, False),
        ({"max_age": 86_399 * 10**9}, False),
        ({"max_age": 86_400 * 10**9}, True),
    ],
    ids=str,
)
def test_non_atomic_batches_are_used_only_on_a_single_server_with_durable_storage(
    setting, expected
):
    """Batches are non-atomic only on a single server, in a file stream that keeps its events.

    Atomic batches are slow there, so mnc sends ordinary messages. Other setups keep atomic batches:

    - Work-queue retention or a short `max_age` could remove the last stored event, which mnc needs
      in order to continue an interrupted non-atomic batch without duplicates.
    - In a NATS cluster, an interrupted non-atomic batch may stall a replica.
    - A memory stream would gain no speed.
    """
    config = config_with(storage="file", retention="limits")
    assert takes_chains(config.with_fields(**setting), in_cluster=False) is expected
    assert not takes_chains(config, in_cluster=True)


_NOW = datetime(2026, 5, 4, 12, tzinfo=UTC)
_NEW, _OLD = (2, 15, 1), (2, 11, 11)
_FLAGS = dict.fromkeys(BATCH_FLAGS, True)


def _plan(versions, *, note=None, now=_NOW, is_urgent=False, **config):
    subjects = ["cs.*.*.*", "cs_position.*"]
    config = with_note(config_with(subjects=subjects, **config), note)
    return plan_batches(config, versions, subjects=subjects, now=now, is_urgent=is_urgent)


@pytest.mark.parametrize(
    ("versions", "config", "said"),
    [
        ([_NEW, _NEW], {}, None),
        ([_NEW, _OLD], {}, "2.11.11 has no atomic batches"),
        ([(2, 10), _NEW], {}, "2.10 has no atomic batches"),
        ([(2, 12, 0)], _FLAGS, "2.12.0 has no atomic batches with message ids"),
        ([_NEW, None], {}, "hasn't reported its version"),
        ([_NEW, None], _FLAGS, None),
        ([_OLD, None], {}, "2.11.11 has no atomic batches"),
    ],
)
def test_atomic_batches_are_enabled_only_if_every_server_supports_them(versions, config, said):
    """An old nats-server can't load a stream whose config enables atomic batches.

    A server that hasn't reported its version is assumed to be old, unless the stream already has
    atomic batches enabled.
    """
    refusal = _plan(versions, **config).refusal
    assert (refusal is None) if said is None else (said in str(refusal))


def test_atomic_batches_are_postponed_for_a_day_after_a_nats_upgrade():
    """Enabling atomic batches on a stream would prevent a rollback to the old NATS version.

    So mnc waits for 24 hours, and reports the command with which an operator can enable them
    sooner.
    """
    before = _plan([_NEW, _OLD])
    after = _plan([_NEW, _NEW], note=before.note)
    assert "--allow-batch" in after.refusal.remedy
    assert _plan([_NEW, None], note=after.note).refusal.message == after.refusal.message
    assert _plan([_NEW, _NEW], note=after.note, now=_NOW + timedelta(hours=23)).refusal
    a_day_later = _NOW + timedelta(hours=24)
    assert _plan([_NEW, _NEW], note=after.note, now=a_day_later) == BatchPlan()
    assert _plan([_NEW, _OLD], note=after.note, now=a_day_later).note == before.note


def test_atomic_batches_are_enabled_right_after_an_upgrade_if_publishing_needs_them():
    """After a NATS upgrade, mnc normally waits a day to enable atomic batches, to allow a rollback.

    The wait is skipped if a setting such as NATS_REQUIRE_FENCING forbids publishing without them.
    """
    before = _plan([_OLD])
    assert _plan([_NEW], note=before.note, is_urgent=True) == BatchPlan()
    waiting = _plan([_NEW], note=before.note)
    assert _plan([_NEW], note=waiting.note, is_urgent=True) == BatchPlan()


@pytest.mark.parametrize(
    ("source", "destination", "sent_to", "stored_at"),
    [
        ("cs.>", "events.>", "cs.users.insert.1", "events.users.insert.1"),
        ("", "all.>", "cs.users.insert.1", "all.cs.users.insert.1"),
        ("cs.*.*.*", "x.$2.$1.of.$3", "cs.users.insert.1", "x.insert.users.of.1"),
        (
            "cs.*.>",
            "x.{{wildcard(1)}}.{{ Wildcard( 1 ) }}.>",
            "cs.users.insert.1",
            "x.users.users.insert.1",
        ),
        ("cs.users.>", "cs.people.>", "cs.users.insert.1", "cs.people.insert.1"),
        ("cs.>", "events.>", "cs_deadletter.users", "cs_deadletter.users"),
    ],
)
def test_the_original_subject_of_an_event_is_recovered_from_its_transformed_subject(
    source, destination, sent_to, stored_at
):
    """A stream's `subject_transform` may store `cs.users.insert.1` as `events.users.insert.1`.

    mnc reverses the transform when it reads the stream, so that it can parse the subject. Subjects
    that the transform doesn't match are unchanged.
    """
    transform = SubjectTransform.of(
        config_with(subject_transform={"src": source, "dest": destination}), ["cs.>"]
    )
    assert transform.is_reversible
    assert transform.sent_to(stored_at) == sent_to
    assert stored_at in transform.stored_at([sent_to])


@pytest.mark.parametrize(
    ("source", "destination", "filters", "expected"),
    [
        (
            "cs.>",
            "x.>",
            ["cs.users.*.*", "cs_dead.*"],
            ["cs.users.*.*", "cs_dead.*", "x.users.*.*"],
        ),
        ("cs.*.*.*", "x.$3", ["cs.>"], ["cs.>", "x.*"]),
        ("cs.users.>", "cs.people.>", ["cs.>"], ["cs.>"]),
    ],
)
def test_consumer_filters_cover_both_original_and_transformed_subjects(
    source, destination, filters, expected
):
    """If a stream's `subject_transform` maps `cs.>` to `x.>`, mnc reads events under both prefixes.

    A filter that another one covers is omitted, because NATS rejects overlapping filters.
    """
    assert set(SubjectTransform(source, destination).stored_at(filters)) == set(expected)


@pytest.mark.parametrize(
    ("source", "destination"),
    [
        ("cs.*.*.*", "x.{{partition(3,1)}}.$1.$2.$3"),
        ("cs.*.*.*", "x.$1.$2"),
        ("cs.*.>", "x.{{split(1,-)}}.>"),
    ],
)
def test_a_subject_transform_that_drops_splits_or_partitions_tokens_is_not_reversible(
    source, destination
):
    """With such a transform, mnc can't recover the subject on which an event was published."""
    assert not SubjectTransform(source, destination).is_reversible


@pytest.mark.parametrize(
    "transform", [{}, {"src": "other.>", "dest": "x.>"}, {"src": "cs.>", "dest": "cs.>"}]
)
def test_a_subject_transform_that_changes_no_event_subject_is_ignored(transform):
    """The transform may be empty, apply to other subjects, or map each subject to itself."""
    assert SubjectTransform.of(config_with(subject_transform=transform), ["cs.>"]) is None


@pytest.mark.parametrize(
    ("subject", "sent"),
    [
        ("$JS.API.INFO", "$JS.hub.API.INFO"),
        ("$JS.API.STREAM.INFO.cs", "$JS.hub.API.STREAM.INFO.cs"),
        ("$KV.users.1", "$JS.hub.API.$KV.users.1"),
        ("$O.cs_payloads.C.1", "$O.cs_payloads.C.1"),
        ("$JS.FC.OBJ_cs_payloads.1", "$JS.FC.OBJ_cs_payloads.1"),
        ("cs.users.insert.1", "cs.users.insert.1"),
    ],
)
def test_a_jetstream_domain_prefix_applies_only_to_api_and_kv_subjects(subject, sent):
    """Event, object-store and flow-control subjects are sent unchanged."""
    there = ApiSubjects("$JS.hub.API")
    assert there.sent(subject) == sent
    assert there.meant(sent) == subject
    assert ApiSubjects().sent(subject) == ApiSubjects().meant(subject) == subject


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        (["cs.*.drop", "cs.*.drop"], ["cs.*.drop"]),
        (["cs.users.*", "cs.orders.*"], ["cs.orders.*", "cs.users.*"]),
        (["cs.*.*.42", "cs.*.*.*", "x.*"], ["cs.*.*.*", "x.*"]),
        (["cs.a.*.1", "cs.*.b.1", "cs.c.c.1"], ["cs.*.*.1"]),
        (["cs.>", "cs.users.*"], ["cs.>"]),
    ],
)
def test_overlapping_consumer_filters_are_merged(filters, expected):
    """NATS rejects overlapping filters. The merged filter may match more than the originals did."""
    assert disjoint(filters) == expected
