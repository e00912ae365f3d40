"""Instances differ in exactly the settings that would change their messages."""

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
def test_the_differing_settings_are_named(one, other, expected):
    digests = (setting_digests(watching("u*", **it), watched=["u*"]) for it in (one, other))
    assert differing(*digests) == expected


@pytest.mark.parametrize(("paths", "expected"), [((), []), (("a",), ["MONGO_INCLUDE_FIELDS"])])
def test_a_version_without_allow_lists_differs_if_one_is_set(paths, expected):
    """That instance would publish all fields."""
    own = setting_digests(watching("u*", mongo_include_fields=paths), watched=["u*"])
    old = {name: it for name, it in own.items() if name != "MONGO_INCLUDE_FIELDS"}
    assert differing(own, old) == expected


@pytest.mark.parametrize(
    ("name", "value"),
    [("MONGO_QUERY", {"a": 1}), ("MONGO_WATCH_UPDATES_OF", "a"), ("MONGO_IGNORE_UPDATES_OF", "a")],
)
def test_a_version_without_a_filter_differs_only_if_it_is_set(name, value):
    unset = setting_digests(watching("u*"), watched=["u*"])
    own = setting_digests(watching("u*", **{name.lower(): value}), watched=["u*"])
    old = {key: it for key, it in unset.items() if key != name}
    assert (differing(own, unset), differing(own, old), differing(unset, old)) == (
        [name],
        [name],
        [],
    )
