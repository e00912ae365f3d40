"""Instances compare digests of exactly those settings that affect the published messages."""

import pytest
from tests.stage.single_instance import watching

from mnc.config.digests import differing, setting_digests

_HASH = {"mongo_mask_fields": ("ssn:hash",)}
_HIDES = {"match": ("u*",), "mongo_exclude_fields": ("ssn",)}


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ({"mongo_exclude_fields": ("a", "b")}, {"mongo_exclude_fields": ("b", "a")}, []),
        ({"http_port": 1, "nats_stream_replicas": 3}, {}, []),
        ({"nats_payload": "document"}, {}, ["NATS_PAYLOAD"]),
        ({"collections": [_HIDES]}, {}, ["MONGO_EXCLUDE_FIELDS"]),
        (
            {"collections": [_HIDES]},
            {"collections": [{"match": ("users",)}, _HIDES]},
            ["MONGO_EXCLUDE_FIELDS"],
        ),
        ({"mongo_mask_key": "a" * 16}, {"mongo_mask_key": "b" * 16}, []),
        (
            _HASH | {"mongo_mask_key": "a" * 16},
            _HASH | {"mongo_mask_key": "b" * 16},
            ["MONGO_MASK_KEY"],
        ),
    ],
)
def test_only_settings_that_affect_messages_are_reported_as_differing_between_instances(
    one, other, expected
):
    """Instances compare hashes of their settings, to detect that they would publish differently.

    A different NATS_PAYLOAD is reported, for example, but a different HTTP_PORT isn't.
    """
    digests = (setting_digests(watching("u*", **it), watched=["u*"]) for it in (one, other))
    assert differing(*digests) == expected


@pytest.mark.parametrize(
    ("name", "value"),
    [("MONGO_QUERY", {"a": 1}), ("MONGO_WATCH_UPDATES_OF", "a"), ("MONGO_INCLUDE_FIELDS", "a")],
)
def test_a_filter_that_an_older_instance_lacks_is_a_settings_mismatch_only_if_set(name, value):
    """Instances compare their settings, and an older version of mnc may not know a filter setting.

    For example, a version without MONGO_QUERY is reported as differing only if the newer instance
    sets MONGO_QUERY.
    """
    unset = setting_digests(watching("u*"), watched=["u*"])
    own = setting_digests(watching("u*", **{name.lower(): value}), watched=["u*"])
    old = {key: it for key, it in unset.items() if key != name}
    assert (differing(own, unset), differing(own, old), differing(unset, old)) == (
        [name],
        [name],
        [],
    )
