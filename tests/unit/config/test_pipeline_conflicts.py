"""A pipeline that would give consumers a wrong copy is refused, and a right one is not."""

import json
import re

import pytest
from tests.stage.single_instance import watching

_AFTER = "fullDocument"
_BEFORE = "fullDocumentBeforeChange"


def _lower(part, *, source=None):
    return {"$set": {f"{part}.org": {"$toLower": f"${source or part}.org"}}}


def _set(field, value):
    return {"$set": {f"{_AFTER}.{field}": value}}


_FALLBACK = _set("org", {"$toLower": {"$ifNull": [f"${_AFTER}.org", f"${_BEFORE}.org"]}})
_MERGED = {"$set": {_AFTER: {"$mergeObjects": [f"${_AFTER}", {"zone": f"${_AFTER}.region"}]}}}
_IN_STEPS = [
    _set("copy", f"${_AFTER}.company"),
    _set("org", f"${_AFTER}.copy"),
    {"$unset": f"{_AFTER}.copy"},
]

_IMAGES = {"mongo_full_document_before_change": "required"}
_BY_ORG = {"nats_subject": "{stream}.{collection}.{operation}.{field:org}.{id}", **_IMAGES}
_HEADER = {"nats_header_fields": "org:Org"}


def _settings(stages, others):
    return watching("users", mongo_pipeline=json.dumps(stages), **others)


def _printed_pipeline(stages, others):
    with pytest.raises(ValueError, match="subjects or headers read org") as raised:
        _settings(stages, others)
    return json.JSONDecoder().raw_decode(re.search(r"pipeline to (.*)", str(raised.value))[1])[0]


@pytest.mark.parametrize(
    ("stages", "others"),
    [
        ([_lower(_AFTER)], _BY_ORG),
        ([_lower(_AFTER)], _HEADER | _IMAGES),
        ([_lower(_AFTER)], _BY_ORG | {"mongo_watch_operations": "insert,update"}),
        ([_lower(_BEFORE)], _BY_ORG),
        ([_lower(_AFTER), _lower(_BEFORE, source=_AFTER)], _BY_ORG),
        ([_set("org", "acme"), {"$unset": f"{_BEFORE}.org"}], _BY_ORG),
        ([{"$unset": _BEFORE}], _BY_ORG),
        ([_set("org", "$ns.db")], _BY_ORG),
        ([_FALLBACK], _BY_ORG),
        ([_MERGED], _BY_ORG),
        (_IN_STEPS, _BY_ORG),
    ],
)
def test_a_field_of_subjects_must_be_changed_in_the_pre_image_too(stages, others):
    """Otherwise a delete goes to another subject than its document. The correction is accepted."""
    _settings(_printed_pipeline(stages, others), others)


def test_the_correction_repeats_only_the_stages_that_the_subjects_field_needs():
    """Another expression might fail on an old value, and a temporary field must not stay."""
    number = _set("n", {"$toInt": f"${_AFTER}.n"})
    assert _printed_pipeline([number, *_IN_STEPS], _BY_ORG) == [
        number,
        {"$set": {f"{it}.copy": f"${it}.company" for it in (_AFTER, _BEFORE)}},
        {"$set": {f"{it}.org": f"${it}.copy" for it in (_AFTER, _BEFORE)}},
        {"$unset": [f"{_AFTER}.copy", f"{_BEFORE}.copy"]},
    ]


@pytest.mark.parametrize(
    ("stages", "others"),
    [
        ([_lower(_AFTER)], _IMAGES),
        ([_lower(_AFTER)], _HEADER),
        ([_lower(_AFTER)], _BY_ORG | {"mongo_watch_operations": "insert"}),
        ([_lower(_AFTER), _lower(_BEFORE)], _BY_ORG),
        ([_FALLBACK, _lower(_BEFORE)], _BY_ORG),
        ([_set("name", f"${_AFTER}.org")], _BY_ORG),
        ([{"$unset": f"{_AFTER}.org"}], _HEADER | _IMAGES),
    ],
)
def test_a_pipeline_that_gives_deletes_the_right_subject_is_accepted(stages, others):
    assert _settings(stages, others).mongo_pipeline


_OFF = {"mongo_full_document": "off"}


@pytest.mark.parametrize("stages", [[_lower(_AFTER)], [_MERGED], _IN_STEPS])
def test_a_computed_field_needs_the_documents_of_updates(stages):
    with pytest.raises(ValueError, match="set MONGO_FULL_DOCUMENT=updateLookup or required"):
        _settings(stages, _OFF)
    _settings(stages, _OFF | {"mongo_watch_operations": "insert,replace,delete"})


@pytest.mark.parametrize(
    "stages",
    [
        [_set("source", "$ns.db")],
        [_set("ssn", None)],
        [_set("id", {"$toString": f"${_AFTER}._id"})],
        [_set("copy", f"${_AFTER}.a"), {"$unset": f"{_AFTER}.copy"}],
    ],
)
def test_a_field_that_no_update_can_change_needs_no_document(stages):
    assert _settings(stages, _OFF).mongo_pipeline


_CONSENT = _set("email", {"$cond": [f"${_AFTER}.consent", f"${_AFTER}.email", "$$REMOVE"]})


@pytest.mark.parametrize(
    ("stages", "watched", "passed"),
    [
        ([_CONSENT], "email", {"email", "consent"}),
        ([_CONSENT], "name", {"name"}),
        (_IN_STEPS, "org", {"org", "company"}),
        ([_MERGED], "zone", {"region"}),
        ([_set("name.first", f"${_AFTER}.email")], "name", {"name", "email"}),
        ([_set("size", {"$bsonSize": f"${_AFTER}"})], "size", None),
    ],
)
def test_watching_a_computed_field_also_watches_its_sources(stages, watched, passed):
    """MongoDB reports a withdrawn consent under `consent`, although it removes `email`."""
    updates = _settings(stages, {"mongo_watch_updates_of": watched}).update_filter
    fields = {"name", "email", "consent", "org", "company", "region"}
    assert {field for field in fields if updates.passes(field)} == (passed or fields)
