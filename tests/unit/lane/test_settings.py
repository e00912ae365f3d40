"""A lane applies the settings of its collection to events and positions."""

import pytest
from tests.fakes.tokens import event_token
from trio_util import AsyncValue

from mnc.config import CollectionSettings, Settings, load_settings
from mnc.config.collection import Shapes
from mnc.config.digests import differing, setting_digests
from mnc.encode.event import EventUnencodableError
from mnc.errors import RestartNeededError
from mnc.lane.digests import bucket_digest, filter_digest, origin_digest
from mnc.lane.settings import LaneSettings
from mnc.model import ClusterTime, Namespace
from mnc.nats.connection.session import NatsSession

_POISON = {
    "_id": {"_data": event_token(ClusterTime(1_700_000_000, 1)).data},
    "operationType": "insert",
    "ns": {"db": "shop", "coll": "users"},
    "documentKey": {"_id": object()},
}
"""An event with an `_id` that can't be encoded."""

_USERS = Namespace("shop", "users")


def _settings(**variables):
    required = {"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "users"}
    return load_settings(required | variables)


def _lane_settings(**variables):
    settings = _settings(**variables)
    return LaneSettings(settings, NatsSession(settings.nats_servers, name="mnc", security=settings))


@pytest.mark.parametrize("value", ["deadletter", "stop"])
def test_a_poison_event_is_dead_lettered_or_raises_as_configured(value):
    """A poison event is one that can't be encoded, or that JetStream rejects.

    PUBLISH_ON_POISON=deadletter turns the event into a dead letter, and `stop` raises an error.
    """
    settings = _lane_settings(PUBLISH_ON_POISON=value)
    assert settings.substitutes(_USERS).poison == value
    if value == "stop":
        with pytest.raises(EventUnencodableError):
            settings.encode(_POISON, _USERS)
    else:
        assert settings.encode(_POISON, _USERS).dead_letter is not None


def test_a_collection_uses_the_stream_that_its_config_section_names(tmp_path):
    """The collection's dead letter subject begins with the name of that stream too."""
    path = tmp_path / "mnc.toml"
    path.write_text('[[collections]]\nmatch = "users"\nnats_stream_name = "own"\n')
    settings = _lane_settings(MNC_CONFIG=str(path), MONGO_WATCH_COLLECTIONS="users,movies")
    both = _USERS, Namespace("shop", "movies")
    subjects = [settings.encode(_POISON, it).subject for it in both]
    assert subjects == ["own_deadletter.users", "cs_deadletter.movies"]
    assert [settings.of(it).nats_stream_name for it in both] == ["own", "cs"]


@pytest.mark.parametrize(
    ("snapshot", "history", "expected"),
    [
        ("never", "stop", "stop"),
        ("initial", "stop", "stop"),
        ("when_needed", "stop", "snapshot"),
        ("when_needed", "snapshot", "snapshot"),
        ("never", "snapshot", "snapshot"),
        ("initial", "now", "now"),
    ],
)
def test_the_policy_for_lost_oplog_history_is_derived_from_two_settings(
    snapshot, history, expected
):
    """MONGO_ON_HISTORY_LOST decides what happens when a collection's position has left the oplog.

    There is one exception: if its value is `stop` and MONGO_SNAPSHOT=when_needed, mnc takes a
    snapshot instead of stopping.
    """
    settings = _settings(MONGO_SNAPSHOT=snapshot, MONGO_ON_HISTORY_LOST=history)
    assert settings.for_collection(_USERS).lost_history == expected


@pytest.mark.parametrize(
    "other",
    [{"MONGO_MASK_KEY": "l" * 16}, {"MONGO_EXCLUDE_FIELDS": "ssn"}, {"MONGO_INCLUDE_FIELDS": "a"}],
)
def test_changing_the_mask_key_or_field_filters_changes_the_settings_digest(other):
    """`mnc` hashes the settings with which it mirrors a collection into a key-value bucket.

    When that hash changes, the bucket is rebuilt. Otherwise the bucket would keep fields that are
    now excluded, or values masked with the old MONGO_MASK_KEY.
    """
    usual = {"NATS_KV_BUCKET": "{collection}", "NATS_PAYLOAD": "document"}
    usual |= {"MONGO_SNAPSHOT": "when_needed", "MONGO_MASK_FIELDS": "a:hash"}
    usual |= {"MONGO_MASK_KEY": "k" * 16}
    digests = [_lane_settings(**it).bucket_digest(_USERS) for it in (usual, usual, usual | other)]
    assert digests[0] == digests[1] != digests[2]


def test_a_collection_added_with_a_new_config_section_requires_a_restart():
    """Reloading the config file updates the watch list, but not the `[[collections]]` sections.

    Here a reload adds `customers` together with a section that excludes `ssn`. Starting that
    collection without a restart would publish `ssn`.
    """
    before = _settings()
    after = Settings(
        mongo_uri=before.mongo_uri,
        nats_server_url=before.nats_server_url,
        mongo_watch_collections=("users", "orders", "customers"),
        collections=[{"match": "customers", "mongo_exclude_fields": ["ssn"]}],
    )
    selections = AsyncValue(before.selections)
    lane_settings = LaneSettings(
        before, NatsSession(before.nats_servers, name="mnc", security=before), selections=selections
    )
    selections.value = after.selections
    for name in ("users", "orders"):
        lane_settings.check(Namespace("shop", name))
    for name in ("customers", "unwatched"):
        with pytest.raises(RestartNeededError):
            lane_settings.check(Namespace("shop", name))


_BUCKET = {
    "NATS_KV_BUCKET": "{collection}",
    "NATS_PAYLOAD": "document",
    "MONGO_SNAPSHOT": "when_needed",
}
_OTHER_VALUES = {
    "MONGO_WATCH_OPERATIONS": "insert",
    "MONGO_FULL_DOCUMENT": "required",
    "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "required",
    "MONGO_QUERY": '{"paid": true}',
    "MONGO_WATCH_UPDATES_OF": "a",
    "MONGO_IGNORE_UPDATES_OF": "a",
    "MONGO_PIPELINE": '[{"$unset": "fullDocument.a"}]',
    "MONGO_INCLUDE_FIELDS": "a",
    "MONGO_EXCLUDE_FIELDS": "a",
    "MONGO_MASK_FIELDS": "a:redact",
    "MONGO_SNAPSHOT": "initial",
    "MONGO_ON_HISTORY_LOST": "now",
    "NATS_STREAM_NAME": "other",
    "NATS_STREAM_MAX_AGE": "7d",
    "NATS_STREAM_MAX_BYTES": "1GiB",
    "NATS_STREAM_REPLICAS": "3",
    "NATS_PAYLOAD": "canonical",
    "NATS_CLOUDEVENTS": "true",
    "NATS_HEADER_FIELDS": "a",
    "NATS_SUBJECT": "{stream}.{collection}.{id}",
    "NATS_OVERSIZE": "stop",
    "PUBLISH_ON_POISON": "stop",
}
"""A value other than the default for each setting, except the bucket's name."""


@pytest.mark.parametrize(
    "name", sorted(CollectionSettings.model_fields.keys() - {"nats_kv_bucket"})
)
def test_the_digests_depend_on_a_setting_exactly_as_it_declares(name):
    """A bucket would keep outdated documents if a new setting were missing from its digest."""
    usual, other = _settings(), _settings(**{name.upper(): _OTHER_VALUES[name.upper()]})
    stored = {bucket_digest(each, key=None) for each in (usual, other)}
    compared = differing(*(setting_digests(each, watched=["users"]) for each in (usual, other)))
    shapes = CollectionSettings.shapes(name)
    assert (len(stored) == 2) is (shapes is Shapes.DOCUMENTS)
    assert compared == ([] if shapes is Shapes.NOTHING else [name.upper()])


def test_the_digests_are_those_of_earlier_releases():
    """Another result would rebuild every bucket, and report every rolling upgrade as a mismatch."""
    settings = _settings(
        **_BUCKET,
        MONGO_INCLUDE_FIELDS="name,email,paid",
        MONGO_MASK_FIELDS="email:hash",
        MONGO_MASK_KEY="k" * 16,
        MONGO_QUERY='{"paid": true}',
        MONGO_IGNORE_UPDATES_OF="seenAt",
    )
    assert bucket_digest(settings, key=settings.mongo_mask_key) == "78e489e84188"
    assert filter_digest(settings) == "filter:9048daf35bcd"
    assert origin_digest(settings) == "27b0d4b53e97"
    compared = setting_digests(settings, watched=["users"])
    assert (compared["MONGO_INCLUDE_FIELDS"], compared["NATS_SUBJECT"]) == ("d1a67a6c", "24f8f5f7")


def test_the_sources_of_a_watched_field_are_not_part_of_the_digests():
    """The last release didn't watch them, and an upgrade must not take a snapshot."""
    settings = _settings(
        MONGO_SNAPSHOT="when_needed",
        MONGO_WATCH_UPDATES_OF="zone",
        MONGO_PIPELINE='[{"$set": {"fullDocument.zone": "$fullDocument.region"}}]',
    )
    assert filter_digest(settings) == "filter:5bae81172ddd"
