"""A field that the user has hidden is never published without a warning."""

import pytest
from tests.stage.single_instance import watching

from mnc.config.exposed_fields import ExposingGlobs, exposed_fields


def _excluding(paths):
    return {"mongo_exclude_fields": paths}


def _including(paths):
    return {"mongo_include_fields": paths}


_SSN = _excluding("ssn")
_MASK = {"mongo_mask_fields": "ssn:redact"}


@pytest.mark.parametrize(
    ("top_level", "sections", "problem"),
    [
        (_SSN, {"users": _excluding("phone")}, "publishes ssn"),
        (_SSN, {"u*": _excluding("ssn.last")}, "publishes ssn"),
        (_MASK, {"users": {"mongo_mask_fields": ()}}, "publishes ssn"),
        (
            {"mongo_pipeline": '[{"$unset": "fullDocument.ssn"}]'},
            {"a": {"mongo_pipeline": "[]"}},
            "ssn",
        ),
        (_SSN, {"users": _excluding("phone,ssn")}, None),
        (_SSN, {"users": _excluding(()) | _MASK}, None),
        (_SSN, {"users": _excluding(()) | _including("name")}, None),
        (_SSN, {"unwatched.users": _excluding(())}, None),
        ({}, {"*": {}, "users": _including("name")}, "outside its mongo_include_fields"),
        ({}, {"*": _including("name,ssn"), "users": _including("name")}, "hides: ssn"),
        ({}, {"u*": {}, "users,staff": _MASK}, "hides: ssn"),
        ({}, {"users": {}, "*": _SSN}, "hides: ssn"),
        ({}, {"*": {}, "users": {"mongo_query": {"a": 1}}}, "outside its mongo_query"),
        ({}, {"users": {}, "*,!users": _SSN}, None),
        ({}, {"users": _SSN, "*": {}}, None),
        ({}, {"users": _including("name"), "*": _including("_id")}, None),
        (_including("_id"), {"users": _including("name")}, None),
        (_including("_id"), {"users": _including(())}, "empty in the section"),
        (_including(()), {}, "empty at the top level"),
    ],
)
def test_a_warning_is_given_if_an_override_publishes_a_hidden_field(top_level, sections, problem):
    """A `[[collections]]` config section can accidentally undo a field exclusion or mask.

    For example, a section that excludes `phone` replaces the top-level list that excludes `ssn`.
    And since only the first matching section applies, it can disable a later section that hides
    `ssn`.
    """
    collections = [{"match": match, **own} for match, own in sections.items()]
    found = exposed_fields(watching("*", collections=collections, **top_level))
    assert [problem in it.message for it in found] == ([True] if problem else [])


def _exposed(watched, name, sections, **top_level):
    """Return what an arrival would publish, and the warnings about globs."""
    collections = [{"match": match, **own} for match, own in sections.items()]
    settings = watching(*watched.split(","), collections=collections, **top_level)
    globs = ExposingGlobs(settings, settings.selections)
    return ", ".join(globs.exposed_by(settings.namespace_of(name))), [*globs.warnings()]


def _stage(text):
    return {"mongo_pipeline": f"[{text}]"}


_HASH = {"mongo_mask_fields": "ssn:hash"}
_CONSENT = {"mongo_query": {"consent": True}}
_OVERWRITE = _stage('{"$set": {"fullDocument.ssn": null}}')


@pytest.mark.parametrize(
    ("top_level", "section", "exposed"),
    [
        ({}, _SSN, "ssn"),
        ({}, _MASK, "ssn"),
        ({}, _HASH, "ssn"),
        (_excluding("ssn.last"), _SSN, "ssn"),
        (_HASH, _MASK, "a hash of ssn"),
        ({}, _including("name"), "the fields outside its mongo_include_fields"),
        (_including("name,ssn"), _including("name"), "ssn"),
        ({}, _CONSENT, "the documents outside its mongo_query"),
        ({"mongo_query": {"a": 1}}, _CONSENT, "the documents outside its mongo_query"),
        ({}, _stage('{"$project": {"fullDocument.ssn": 0}}'), "ssn"),
        ({}, _OVERWRITE, "ssn"),
        (
            {},
            _stage('{"$unset": "fullDocument"}'),
            "the documents that its mongo_pipeline removes or replaces",
        ),
        (
            {},
            _stage('{"$match": {"fullDocument.consent": true}}'),
            "the documents that its mongo_pipeline rejects",
        ),
        (_SSN, _excluding("ssn.last"), ""),
        (_SSN, _excluding(()) | _HASH, ""),
        (_HASH, _HASH, ""),
        (_including("name"), _SSN, ""),
        (_including("_id"), _including("name"), ""),
        (_CONSENT, _CONSENT, ""),
        (_OVERWRITE, _OVERWRITE, ""),
        ({}, _stage('{"$match": {"operationType": "insert"}}'), ""),
        ({}, {"nats_stream_name": "users", "mongo_full_document": "off"}, ""),
    ],
)
def test_every_way_to_hide_more_than_a_glob_is_found(top_level, section, exposed):
    """The warning and the withheld snapshot have the same cause."""
    found, warnings = _exposed(
        "*", "backup", {"users": section}, mongo_mask_key="k" * 16, **top_level
    )
    assert found == exposed
    assert [exposed in warning.message for warning in warnings] == [True] * bool(exposed)


@pytest.mark.parametrize(
    ("watched", "sections", "name", "exposed"),
    [
        ("users,report_*", {"users": _SSN}, "report_1", "ssn"),
        ("tenant_*.*", {"tenant_*.users": _SSN}, "tenant_1.backup", "ssn"),
        ("tenant_*.*", {"tenant_1.users": _SSN}, "tenant_2.backup", "ssn"),
        ("crm.*", {"*.users": _SSN}, "crm.backup", "ssn"),
        ("*", {"*,!tmp_*": _SSN}, "tmp_users", "ssn"),
        ("*", {"log_*": {}, "*": _SSN}, "log_users", "ssn"),
        ("*", {"users*": _SSN}, "users_old", ""),
        ("users*", {"users*": _SSN}, "users_old", ""),
        ("*,backup", {"users": _SSN}, "backup", ""),
        ("*,crm.*", {"users": _SSN}, "crm.backup", ""),
        ("*", {"*,!staff": _SSN}, "staff", ""),
    ],
)
def test_a_glob_is_compared_with_the_sections_for_its_databases(watched, sections, name, exposed):
    found, warnings = _exposed(watched, name, sections)
    assert found == exposed
    assert warnings or not exposed
