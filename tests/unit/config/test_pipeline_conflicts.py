"""A pipeline that would give consumers a wrong copy is refused, and a right one is not."""

import json
import re
from random import Random

import pytest
from tests.stage.single_instance import watching

from mnc.config.pipeline_conflicts import other_value_in_pre_image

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
        ([_lower(_AFTER), {"$unset": f"{_BEFORE}.notes"}], _BY_ORG),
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
        *_IN_STEPS,
        {"$set": {f"{_BEFORE}.copy": f"${_BEFORE}.company"}},
        {"$set": {f"{_BEFORE}.org": f"${_BEFORE}.copy"}},
        {"$unset": [f"{_BEFORE}.copy"]},
    ]


def test_the_correction_hides_in_the_pre_image_what_any_repeated_stage_reads():
    """Otherwise the old `company` would get the `ssn` that the new `company` doesn't get."""
    stages = [
        _set("org", f"${_AFTER}.company"),
        _set("ssn", None),
        _set("company", [f"${_AFTER}.company", f"${_AFTER}.ssn"]),
    ]
    assert {"$set": {f"{_BEFORE}.ssn": None}} in _printed_pipeline(stages, _BY_ORG)


_CUT = {"$set": {_BEFORE: {"$mergeObjects": [{"org": f"${_BEFORE}.org"}]}}}
_THROUGH_ROOT = {"$let": {"vars": {"event": "$$ROOT"}, "in": f"$$event.{_AFTER}.company"}}


@pytest.mark.parametrize(
    "stages",
    [
        [_CUT],
        [{"$unset": _BEFORE}],
        [_lower(_BEFORE)],
        [_lower(_AFTER), _lower(_BEFORE, source=_AFTER)],
        [_set("org", "acme"), {"$unset": f"{_BEFORE}.org"}],
        [{"$project": {f"{_BEFORE}.org.secret": 0}}],
        [_set("org", f"${_AFTER}.address.org"), {"$unset": f"{_BEFORE}.address"}],
        [_MERGED, {"$unset": f"{_BEFORE}.notes"}],
        [{"$unset": f"{_BEFORE}.notes"}, {"$set": {_AFTER: f"${_AFTER}.public"}}],
        [_set("org", _THROUGH_ROOT)],
    ],
)
def test_no_pipeline_is_printed_that_could_reveal_more_of_the_pre_image(stages):
    with pytest.raises(ValueError, match=f"remove org from .* or keep org in {_BEFORE}") as raised:
        _settings(stages, _BY_ORG)
    assert "change the pipeline to" not in str(raised.value)
    _settings(stages, _IMAGES)


def _random_change(rng):
    """Return a stage, and the path that it changes."""
    part = rng.choice([_AFTER, _AFTER, _BEFORE])
    fields = ["", ".org", ".org.name", ".address", ".address.org", ".notes"]
    path = part + rng.choice(fields)
    value = rng.choice([None, f"${part}{rng.choice(fields)}"])
    return rng.choice([{"$unset": path}, {"$set": {path: value}}]), path


def test_a_random_correction_is_accepted_and_undoes_no_change_of_the_pipeline():
    rng = Random(0)
    corrections = 0
    for _ in range(1000):
        stages, changed = zip(*(_random_change(rng) for _ in range(3)), strict=True)
        problem = other_value_in_pre_image(json.dumps(stages), ["org"]) or ""
        if printed := problem.partition("change the pipeline to ")[2]:
            corrections += 1
            assert other_value_in_pre_image(printed, ["org"]) is None, stages
            corrected = json.loads(printed)
            assert corrected[:3] == [*stages]
            added = [f"{path}." for it in corrected[3:] for spec in it.values() for path in spec]
            for old in (f"{path}." for path in changed):
                assert not any(old.startswith(new) or new.startswith(old) for new in added), stages
    assert corrections > 50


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
    with pytest.raises(ValueError, match=r"=updateLookup or required; .* run `mnc snapshot`"):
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
    "lists", [{"mongo_exclude_fields": "email"}, {"mongo_include_fields": "name"}]
)
def test_a_computed_field_that_is_neither_published_nor_read_needs_no_document(lists):
    _settings([_CONSENT], _OFF | lists)
    for reader in {"$match": {f"{_AFTER}.email": "a"}}, _set("name", f"${_AFTER}.email"):
        with pytest.raises(ValueError, match="never get its new value"):
            _settings([_CONSENT, reader], _OFF | lists)


@pytest.mark.parametrize(
    "lists",
    [
        {"mongo_exclude_fields": "email.host"},
        {"mongo_include_fields": "email.host"},
        {"mongo_mask_fields": "email:redact"},
    ],
)
def test_a_computed_field_that_is_masked_or_partly_published_needs_the_document(lists):
    with pytest.raises(ValueError, match="never get its new value"):
        _settings([_CONSENT], _OFF | lists)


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
