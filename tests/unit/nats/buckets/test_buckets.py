"""How key-value buckets and payload buckets are configured, named and kept up to date."""

import json
import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.stream_info import config_with, info_with

from mnc.nats.buckets.kv_bucket import Boundaries, is_sound
from mnc.nats.config.bucket_config import (
    BucketMetadata,
    BucketPlan,
    WantedBucket,
    bucket_name,
    copied_from,
    is_own_key,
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
    """Return a bucket generation that starts at message `begin` and suits legacy buckets too."""
    return BucketGeneration("same", begin - 1, "same")


def _created(**changes):
    """Return a bucket that was created as planned and has sourced nine messages."""
    config = plan_bucket(_WANTED, None, _EVENTS, generation=_generation(5)).config
    return info_with(config.fields | changes, {"messages": 9, "last_seq": 9})


def _of_earlier_version(**changes):
    """Return a bucket from a version of mnc that wrote no metadata and sourced all events."""
    found = _created(**changes)
    [source] = found.config.fields["sources"]
    config = {**found.config.fields, "sources": [{**source, "opt_start_seq": None}]}
    del config["metadata"]
    return replace(found, config=config_with(**config))


def test_a_new_kv_bucket_has_the_replica_count_of_its_stream_and_needs_no_update():
    """A new key-value bucket has as many replicas as the event stream that fills it.

    The bucket copies events from the requested sequence number on, and mnc's next check of the
    bucket's config finds nothing to change.
    """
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
def test_a_kv_bucket_with_a_wrong_or_missing_source_gets_a_new_source_config(found, events, wanted):
    """NATS fills a key-value bucket from the event stream named in the bucket's `sources` config.

    When mnc repairs that config, the result must differ from all earlier versions. Otherwise
    nats-server would keep copying from the offset that it remembers, which may belong to a stream
    that has since been recreated.
    """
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


def test_updating_a_kv_bucket_from_an_earlier_mnc_version_is_optional():
    """For a key-value bucket from an older mnc, a config update is planned but not required.

    The update adds the metadata. With `has_payloads`, the bucket's entries refer to oversized
    documents in the object store, which the older mnc may have let expire. The update then also
    changes `sources`, so that NATS refills the bucket from the event stream.
    """
    found = _of_earlier_version()
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert not plan.is_needed
    assert plan.config.fields["metadata"]
    assert plan.config.fields["sources"] == found.config.fields["sources"]
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71), has_payloads=True)
    assert not plan.is_needed
    assert plan.config.fields["sources"] != found.config.fields["sources"]


@pytest.mark.parametrize(
    "limits", [{"max_age": 5}, {"max_msgs": 10}, {"max_msg_size": 100}, {"discard": "old"}]
)
def test_limits_that_could_drop_documents_are_removed_from_a_kv_bucket(limits):
    """A key-value bucket must hold every document, so mnc resets `max_age`, `max_msgs` and so on.

    The rest of the bucket's config stays unchanged.
    """
    found = _created(**limits)
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert plan.is_needed
    assert plan.config == _created().config


def test_an_operators_storage_settings_on_a_kv_bucket_are_preserved():
    """Operators may change the history depth, size limit, replica count and storage type."""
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
def test_a_kv_bucket_that_holds_unrelated_data_is_not_modified(found, reason):
    """The bucket may be the only copy of that data, so mnc reports the conflict instead."""
    plan = plan_bucket(_WANTED, found, _EVENTS, generation=_generation(71))
    assert plan.config is None
    assert reason in plan.refusal.message


def test_a_running_connector_does_not_take_a_kv_bucket_back_from_another_connector():
    """Two connectors with different streams are configured to fill the same key-value bucket.

    A connector points the bucket at its own stream only at startup. If the other connector takes
    the bucket later, the first reports an error, so the two don't keep undoing each other's config.
    """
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
def test_a_kv_bucket_stops_copying_from_a_stream_with_incompatible_settings(found, config):
    """NATS fills a key-value bucket from the event stream, which some stream settings make unsafe.

    With work-queue retention, for example, mnc removes the stream from the bucket's `sources` and
    reports an error. Once the setting is fixed, mnc adds the stream again.
    """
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


def test_a_full_kv_bucket_is_detected_as_stuck():
    """A key-value bucket that has reached its size limit stops copying events from the stream.

    mnc concludes this if events are waiting, the bucket has stored nothing since the previous
    check, and its free space is too small for a large event.
    """

    def bucket(max_bytes=1000, last_seq=9, lag=3):
        state, source = {"bytes": 950, "last_seq": last_seq}, {"lag": lag, "active": 0}
        return info_with({"max_bytes": max_bytes}, state, sources=[source])

    assert is_stuck(bucket(), bucket(), largest_bytes=100)
    assert not is_stuck(bucket(), bucket(last_seq=8), largest_bytes=100)
    assert not is_stuck(bucket(lag=0), bucket(), largest_bytes=100)
    assert not is_stuck(bucket(max_bytes=-1), bucket(), largest_bytes=100)


def test_kv_bucket_names_are_valid_and_unique_per_collection():
    """A digest distinguishes names such as `a.b` and `a b`, which would collide once sanitised."""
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
def test_drop_and_snapshot_events_determine_whether_a_kv_bucket_is_complete(
    gone, begin, end, oldest, is_complete
):
    """A key-value bucket is known to hold every document after a finished snapshot or a drop.

    `gone`, `begin` and `end` are the bucket's last drop or rename, snapshot start and snapshot end.
    Entries before the sequence number `oldest` belong to deleted documents. The bucket is not
    complete if the drop or rename announces a pending snapshot or rewind, or if the events predate
    the bucket's current source (set here at message 10).
    """
    found = Boundaries.of(gone, begin, end, since=10)
    assert (found.oldest, found.is_complete) == (oldest, is_complete)


def test_sourcing_progress_counts_only_events_from_the_buckets_current_source():
    """`mnc` works out how far NATS has copied the event stream into a key-value bucket.

    Each copied message carries its sequence number in the event stream. Messages copied from a
    previous stream have unrelated numbers, and messages written directly have none, so both are
    ignored.
    """
    found = Boundaries.of(
        _boundary(5, copied=900), _boundary(11, copied=7), _boundary(12), since=10
    )
    assert found.copied == 7


@pytest.mark.parametrize("payload", [b"", b"hello", b"[1]", b'{"_id": 7}'])
def test_only_a_real_drop_event_empties_a_kv_bucket(payload):
    """When a collection is dropped, mnc removes all its documents from the key-value bucket.

    Any NATS client could publish on the subject for drops, so mnc ignores messages without a resume
    token. A token in the payload is sufficient, even if the message has no headers.
    """
    found = Boundaries.of(_last(15, copied=7, payload=payload), None, None, since=10)
    assert (found.oldest, found.is_complete, found.copied) == (0, False, 7)
    event = _last(15, copied=7, payload=_value(_id={"_data": _TOKEN}, operationType="drop"))
    assert Boundaries.of(event, None, None, since=10).oldest == 15


@pytest.mark.parametrize("key", ["=begin", "=end", "=gone", "=expiring"])
def test_the_keys_that_any_release_has_written_for_itself_are_not_documents(key):
    assert is_own_key(key)
    assert not is_own_key(f"=3D{key[1:]}")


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
def test_a_kv_bucket_that_is_ahead_of_its_stream_is_inconsistent(newest, expected):
    """A key-value bucket has a copy of event 51, but the stream that fills it ends at event 50.

    So the stream has lost messages or was recreated. Its next event will be number 51 again, and
    NATS would skip that event as already copied. A bucket is also inconsistent if its newest
    message is a delete marker that nats-server wrote when an event expired (`MaxAge`). That marker
    makes a document look deleted although it still exists in MongoDB.
    """
    assert is_sound(newest, None, last_event=50) == expected


def test_a_kv_bucket_is_inconsistent_if_its_stream_has_reused_a_sequence_number():
    """A key-value bucket has a copy of event 50, but the stream's event 50 has another message id.

    So the stream has lost the original event, and stored a different one under its number.
    """
    newest = _last(9, 50, payload=_value(_id=1), Nats_Msg_Id="82AA")
    assert not is_sound(newest, _last(50, Nats_Msg_Id="82BB"), last_event=90)


_BUCKET = Bucket("cs_payloads")
_DIGEST = "sha256:" + "0" * 64


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=255))
def test_every_stream_name_yields_a_valid_payload_bucket_name(stream):
    """The payload bucket, an object store for oversized events, is named after the event stream.

    The name must have only legal characters and fit NATS's limit of 255 characters.
    """
    bucket = Bucket.of_stream(stream)
    assert re.fullmatch(r"[A-Za-z0-9_-]+_payloads", bucket.name)
    assert len(bucket.stream) <= 255


@given(st.sets(st.text(st.sampled_from("a-_é.x"), min_size=1, max_size=8), min_size=2))
def test_different_streams_get_different_payload_buckets(streams):
    """A payload bucket is the object store that holds the oversized payloads of a stream's events.

    If two streams shared a bucket, the cleanup for one would delete the payloads of the other.
    """
    assert len({Bucket.of_stream(stream).name for stream in streams}) == len(streams)


def test_a_payload_bucket_is_named_after_its_stream():
    """The object store for the oversized payloads of stream `cs` is called `cs_payloads`.

    The stream's name stays recognisable even if illegal characters have to be replaced.
    """
    assert Bucket.of_stream("cs").name == "cs_payloads"
    assert Bucket.of_stream("événement").name.startswith("-v-nement-")


def test_a_payload_bucket_has_the_replica_count_and_max_age_of_its_stream():
    """Oversized payloads go to an object store bucket, and must be as durable as their events.

    The bucket is stored on disk, and when full it rejects new payloads instead of evicting old
    ones.
    """
    config = _BUCKET.config(config_with(num_replicas=3, max_age=7)).fields
    assert (config["num_replicas"], config["max_age"]) == (3, 7)
    assert (config["storage"], config["discard"]) == ("file", "new")


@pytest.mark.parametrize("name", ["82AB", _DIGEST])
def test_the_subject_of_a_payload_chunk_identifies_the_object_it_belongs_to(name):
    """An oversized payload is stored in the object store as chunks plus one metadata message.

    An interrupted upload leaves chunks without metadata, which waste storage until mnc purges them.
    To recognise such chunks, mnc must be able to derive the subject of their metadata message from
    the chunks' own subject.
    """
    subject = _BUCKET.chunks_subject(name, "Nuid1")
    assert _BUCKET.owner_of_chunks(subject) == _BUCKET.meta_subject(name)


def test_payload_chunks_may_be_orphans_if_they_lack_metadata_or_were_uploaded_twice():
    """The cleanup of the object store for oversized payloads looks for chunks that nothing uses.

    An interrupted upload leaves chunks without a metadata message, and a repeated upload leaves two
    sets of chunks. A complete object's only set, and other programs' chunks, are never candidates.
    """
    whole, torn, again, other = (
        _BUCKET.chunks_subject("AA", "n1"),
        _BUCKET.chunks_subject("BB", "n2"),
        [_BUCKET.chunks_subject("CC", nuid) for nuid in ("n3", "n4")],
        "$O.cs_payloads.C.a_nuid_of_another",
    )
    metas = [_BUCKET.meta_subject("AA"), _BUCKET.meta_subject("CC")]
    assert _BUCKET.suspect_chunks([whole, torn, *again, other], metas) == [torn, *again]
