"""Which buckets a connector fills, and what they contain."""

import json
import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.stream_info import config_with, info_with

from mnc.nats.buckets.kv_bucket import Boundaries, Expiring, is_sound
from mnc.nats.config.bucket_config import (
    BucketMetadata,
    BucketPlan,
    WantedBucket,
    bucket_name,
    copied_from,
    is_stuck,
    plan_bucket,
)
from mnc.nats.config.payload_bucket import Bucket
from mnc.nats.connection.stream_api import StreamMessage
from mnc.position.model import BucketGeneration

_WANTED = WantedBucket(name="users", collection="users", namespace="shop.users", stream="cs")
_EVENTS = info_with({"num_replicas": 3}, {"last_seq": 70}, created="Monday")
_MARKERS = {"subject_delete_marker_ttl": 60, "max_age": 3600}


def _events(**config):
    return replace(_EVENTS, config=_EVENTS.config.with_fields(**config))


def _generation(begin):
    """Return the generation of the events from a message on, as an earlier version had it, too."""
    return BucketGeneration("same", begin - 1, "same")


def _created(**changes):
    """Return a bucket that was created as planned, and copied nine messages."""
    config = plan_bucket(_WANTED, None, _EVENTS, generation=_generation(5)).config
    return info_with(config.fields | changes, {"messages": 9, "last_seq": 9})


def _of_earlier_version(**changes):
    """Return a bucket of a version that wrote no metadata, and copied all events."""
    found = _created(**changes)
    [source] = found.config.fields["sources"]
    config = {**found.config.fields, "sources": [{**source, "opt_start_seq": None}]}
    del config["metadata"], config["allow_msg_ttl"]
    return replace(found, config=config_with(**config))


def test_a_new_bucket_is_as_safe_as_its_stream_and_needs_no_change():
    """It copies what came since the process started."""
    found = _created()
    assert found.config.fields["num_replicas"] == 3
    assert copied_from(found) == 5
    assert plan_bucket(_WANTED, found, _EVENTS, generation=_generation(70)) == BucketPlan(
        None, is_needed=False
    )


@pytest.mark.parametrize(
    ("found", "events", "wanted"),
    [
        (_created(), _EVENTS, replace(_WANTED, stream="other")),
        (_created(), replace(_EVENTS, created="Tuesday"), _WANTED),
        (_created(sources=[]), _EVENTS, _WANTED),
        (_of_earlier_version(), _EVENTS, replace(_WANTED, stream="other")),
        (info_with({"name": "KV_users"}), _EVENTS, _WANTED),
    ],
    ids=["another stream", "made again", "cut off", "of an earlier version", "made by hand"],
)
def test_a_bucket_gets_another_source(found, events, wanted):
    """It differs from each earlier one, or nats-server would go on where that one was."""
    events = replace(events, config=events.config.with_fields(name=wanted.stream))
    sources = [found.config.fields.get("sources")]
    for _ in range(3):
        plan = plan_bucket(
            wanted, found, events, generation=_generation(71), is_sound=len(sources) == 1
        )
        assert plan.is_needed
        [source] = plan.config.fields["sources"]
        assert (source["name"], source["opt_start_seq"]) == (wanted.stream, 71)
        assert plan.config.fields["sources"] not in sources
        sources.append(plan.config.fields["sources"])
        found = replace(found, config=plan.config)
        assert BucketMetadata.of(found).since == found.state.last_seq
    assert plan_bucket(wanted, found, events, generation=_generation(99)).config is None


def test_a_bucket_of_an_earlier_version_works_as_it_is():
    """What it lacks is added if that is allowed. Large documents have to be stored again."""
    found = _of_earlier_version()
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert not plan.is_needed
    assert plan.config.fields["allow_msg_ttl"]
    assert plan.config.fields["sources"] == found.config.fields["sources"]
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71), has_payloads=True)
    assert not plan.is_needed
    assert plan.config.fields["sources"] != found.config.fields["sources"]


@pytest.mark.parametrize(
    "limits", [{"max_age": 5}, {"max_msgs": 10}, {"max_msg_size": 100}, {"discard": "old"}]
)
def test_a_bucket_loses_no_documents(limits):
    """Its limits are corrected, and its source stays."""
    found = _created(**limits)
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert plan.is_needed
    assert plan.config == _created().config


def test_operators_choose_the_rest():
    """The history, for example, and how it is stored."""
    found = _created(max_msgs_per_subject=5, max_bytes=10**9, num_replicas=1, storage="memory")
    assert plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71)).config is None


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (
            _created(metadata={"mnc.collection": "staging.users"}),
            "belongs to the collection staging.users",
        ),
        (info_with({"name": "KV_users"}, {"messages": 1}), "has keys that aren't from this"),
        (info_with({"mirror": {"name": "KV_all"}}), "is a mirror"),
        (info_with({"sources": [{"name": "orders"}]}), "is filled from stream orders"),
    ],
)
def test_a_bucket_of_others_is_left_alone(found, reason):
    """Its keys may be all that somebody has."""
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert plan.config is None
    assert reason in plan.refusal.message


def test_two_connectors_do_not_fight_for_a_bucket():
    """Only when it starts does one give a bucket its own stream."""
    found = _created()
    wanted = replace(_WANTED, stream="other")
    events = _events(name="other")
    assert plan_bucket(wanted, found, events, generation=_generation(71)).config is not None
    plan = plan_bucket(wanted, found, events, generation=_generation(71), was_right=True)
    assert plan.config is None
    assert "another connector" in plan.refusal.message


@pytest.mark.parametrize(
    "config",
    [
        _MARKERS,
        {"retention": "workqueue"},
        {"subject_transform": {"src": "cs.>", "dest": "moved.>"}},
    ],
)
@pytest.mark.parametrize("found", [_created(), _of_earlier_version()])
def test_a_stream_that_spoils_buckets_is_cut_off(found, config):
    """The bucket keeps its documents, and gets another source when the stream is right again."""
    events = _events(**config)
    plan = plan_bucket(_WANTED, None, events, generation=_generation(1))
    assert plan.config is None
    assert plan.refusal.remedy
    plan = plan_bucket(_WANTED, found, events, generation=_generation(71))
    assert plan.refusal
    assert not plan.config.fields["sources"]
    found = replace(found, config=plan.config)
    assert plan_bucket(_WANTED, found, events, generation=_generation(71)).config is None
    assert plan_bucket(
        _WANTED, found, _EVENTS, generation=_generation(71), was_right=True
    ).config.fields["sources"]


def test_a_full_bucket_is_noticed():
    """It copies nothing, though events wait and there is no room for a large one."""

    def bucket(max_bytes=1000, last_seq=9, lag=3):
        state, source = {"bytes": 950, "last_seq": last_seq}, {"lag": lag, "active": 0}
        return info_with({"max_bytes": max_bytes}, state, sources=[source])

    assert is_stuck(bucket(), bucket(), largest_bytes=100)
    assert not is_stuck(bucket(), bucket(last_seq=8), largest_bytes=100)
    assert not is_stuck(bucket(lag=0), bucket(), largest_bytes=100)
    assert not is_stuck(bucket(max_bytes=-1), bucket(), largest_bytes=100)


def test_names_of_buckets_are_legal_and_unique():
    """A digest tells those apart that would be the same."""
    assert bucket_name("mongo_{collection}", "users") == "mongo_users"
    names = {bucket_name("{collection}", name) for name in ("a.b", "a-b", "a b", "x" * 300)}
    assert len(names) == 4
    assert all(len(name) < 250 and not {".", " "} & set(name) for name in names)


_DELETION = {"KV-Operation": "DEL"}
_TOKEN = "8265E1CA480000000B2B022C0100"  # noqa: S105 - a resume token, no secret


def _boundary(seq, copied=0, **headers):
    """Return an event that concerns the whole collection."""
    return _last(seq, copied, key="=gone", ce_id=_TOKEN, **headers)


def _last(seq, copied=0, *, key="1", payload=b"", **headers):
    source = {"Nats-Stream-Source": f"cs {copied} a b"} if copied else {}
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return StreamMessage(
        subject=f"$KV.users.{key}",
        stream_seq=seq,
        stored_at_s=0.0,
        headers={**source, **headers},
        payload=payload,
    )


@pytest.mark.parametrize(
    ("gone", "begin", "end", "oldest", "is_complete"),
    [
        (None, None, None, 0, False),
        (None, _boundary(11), None, 0, False),
        (None, _boundary(11), _boundary(20), 11, True),
        (None, _boundary(30), _boundary(20), 0, True),
        (_boundary(15), None, None, 15, True),
        (_boundary(25), _boundary(11), _boundary(20), 25, True),
        (_boundary(15), _boundary(11), _boundary(20), 15, True),
        (_boundary(15, Mnc_Snapshot="{}"), None, None, 15, False),
        (_boundary(15, Mnc_Rewind="{}"), None, None, 15, False),
        (_boundary(25, Mnc_Snapshot="{}"), _boundary(26), _boundary(20), 25, False),
        (_boundary(5), None, None, 5, False),
        (None, _boundary(5), _boundary(20), 5, False),
    ],
    ids=[
        "nothing yet",
        "a first snapshot",
        "a snapshot",
        "another snapshot",
        "a drop",
        "a drop after a snapshot",
        "a drop during a snapshot",
        "a rename, which a snapshot follows",
        "a drop that is published again",
        "a rename after a snapshot, whose own was cancelled",
        "a drop before the source",
        "a snapshot that began before the source",
    ],
)
def test_boundaries(gone, begin, end, oldest, is_complete):
    """The source began after message 10."""
    found = Boundaries.of(gone, begin, end, since=10)
    assert (found.oldest, found.is_complete) == (oldest, is_complete)


def test_how_far_boundaries_are_copied():
    """Those of an earlier source have numbers of another stream, and people write none."""
    found = Boundaries.of(
        _boundary(5, copied=900), _boundary(11, copied=7), _boundary(12), since=10
    )
    assert found.copied == 7


@pytest.mark.parametrize("payload", [b"", b"hello", b"[1]", b'{"_id": 7}'])
def test_people_cannot_empty_a_bucket(payload):
    """They may publish a drop, but it isn't one. A change event is, whatever its headers."""
    found = Boundaries.of(_last(15, copied=7, payload=payload), None, None, since=10)
    assert (found.oldest, found.is_complete, found.copied) == (0, False, 7)
    event = _last(15, copied=7, payload=_value(_id={"_data": _TOKEN}, operationType="drop"))
    assert Boundaries.of(event, None, None, since=10).oldest == 15


def _messages(*specs):
    """Return messages with numbers from 1 on; each is copied unless it begins with a minus."""
    kinds = {"document": {}, "deleted": _DELETION, "expiring": {**_DELETION, "Nats-TTL": "1h"}}
    messages = []
    for seq, spec in enumerate(specs, 1):
        copied = {} if spec.startswith("-") else {"Nats-Stream-Source": f"cs {seq + 100} a b"}
        kind, _, key = spec.removeprefix("-").partition(" ")
        messages.append(
            StreamMessage(
                subject=f"$KV.users.{key or seq}",
                stream_seq=seq,
                stored_at_s=0,
                headers={**copied, **kinds[kind]},
                payload=b"",
            )
        )
    return messages


@pytest.mark.parametrize(
    ("specs", "expected", "note"),
    [
        (["document", "deleted", "document"], [2], "3 103"),
        (["deleted", "deleted", "deleted"], [1, 2], "2 103"),
        (["deleted", "-deleted", "-expiring"], [2], "0 101"),
        (["deleted =gone", "deleted =end", "document"], [], "3 103"),
    ],
    ids=["others follow", "the newest stays", "the newest copied one stays", "no documents"],
)
def test_deletions_expire(specs, expected, note):
    """After a restart, nats-server goes on after the newest message that it has copied."""
    messages = _messages(*specs)
    state, found = Expiring(), []
    for message in messages:  # as if each was a batch
        state, deletions = state.after([message])
        found += [deletion.stream_seq for deletion in deletions]
    assert found == expected
    assert state.note["Mnc-Expiring"] == note
    again = Expiring.of(_last(50, **state.note), since=10)
    assert f"{again.read} {again.copied}" == note
    left = [it for it in messages if it.stream_seq > again.read and it.stream_seq not in found]
    assert again.after(left)[1] == []


@pytest.mark.parametrize("note", [None, _last(5), _last(5, Mnc_Expiring="1 x")])
def test_a_note_may_be_missing_or_damaged(note):
    """Then everything is read again."""
    assert Expiring.of(note, since=0) == Expiring()


def test_a_note_outlives_the_source():
    """The bucket's own numbers go on, and those of the stream don't."""
    note = _last(5, Mnc_Expiring="4 900")
    assert Expiring.of(note, since=8) == Expiring(read=4, copied=0)


def _value(**fields):
    return json.dumps(fields).encode()


@pytest.mark.parametrize(
    ("newest", "expected"),
    [
        (_last(9, 50, payload=_value(_id=1)), True),
        (_last(9, 0, KV_Operation="PURGE"), True),
        (_last(9, 50, Nats_Marker_Reason="MaxAge"), False),
        (_last(9, 51, payload=_value(_id=1)), False),
    ],
    ids=["a document", "a deletion by mnc", "a delete marker", "ahead of the stream"],
)
def test_the_stream_has_what_the_bucket_has_copied(newest, expected):
    """Otherwise it has forgotten messages, or isn't the one that the bucket has copied."""
    assert is_sound(newest, None, last_event=50) == expected


def test_a_stream_that_forgot_messages_is_noticed():
    """It has given their numbers to others."""
    newest = _last(9, 50, payload=_value(_id=1), Nats_Msg_Id="82AA")
    assert not is_sound(newest, _last(50, Nats_Msg_Id="82BB"), last_event=90)


_BUCKET = Bucket("cs_payloads")
_DIGEST = "sha256:" + "0" * 64


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=255))
def test_any_stream_has_a_bucket_with_a_legal_name(stream):
    """It has only legal characters, and isn't too long."""
    bucket = Bucket.of_stream(stream)
    assert re.fullmatch(r"[A-Za-z0-9_-]+_payloads", bucket.name)
    assert len(bucket.stream) <= 255


@given(st.sets(st.text(st.sampled_from("a-_é.x"), min_size=1, max_size=8), min_size=2))
def test_no_two_streams_share_a_bucket(streams):
    """Otherwise a sweep would remove payloads of another stream."""
    assert len({Bucket.of_stream(stream).name for stream in streams}) == len(streams)


def test_a_plain_name_stays_readable():
    """People find the bucket by the stream's name."""
    assert Bucket.of_stream("cs").name == "cs_payloads"
    assert Bucket.of_stream("événement").name.startswith("-v-nement-")


def test_a_bucket_is_as_safe_as_its_stream():
    """It has as many replicas and the same age limit, and never drops old payloads."""
    config = _BUCKET.config(config_with(num_replicas=3, max_age=7)).fields
    assert (config["num_replicas"], config["max_age"]) == (3, 7)
    assert (config["storage"], config["discard"]) == ("file", "new")


@pytest.mark.parametrize("name", ["82AB", _DIGEST])
def test_chunks_tell_their_object(name):
    """Their subject contains its name."""
    subject = _BUCKET.chunks_subject(name, "Nuid1")
    assert _BUCKET.owner_of_chunks(subject) == _BUCKET.meta_subject(name)


def test_chunks_are_in_doubt_without_an_object_or_with_rivals():
    """Chunks of other programs are left alone."""
    whole, torn, again, other = (
        _BUCKET.chunks_subject("AA", "n1"),
        _BUCKET.chunks_subject("BB", "n2"),
        [_BUCKET.chunks_subject("CC", nuid) for nuid in ("n3", "n4")],
        "$O.cs_payloads.C.a_nuid_of_another",
    )
    metas = [_BUCKET.meta_subject("AA"), _BUCKET.meta_subject("CC")]
    assert _BUCKET.suspect_chunks([whole, torn, *again, other], metas) == [torn, *again]
