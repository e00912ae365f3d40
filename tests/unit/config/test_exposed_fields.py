"""A field that the user has hidden is never published without a warning."""

import pytest
from tests.stage.single_instance import watching

from mnc.config.exposed_fields import exposed_fields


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
