"""A MONGO_QUERY that mnc can't evaluate correctly on changes is rejected at startup."""

import json
import re

import pytest
from tests.stage.single_instance import watching

from mnc.config.query import queried_paths


@pytest.mark.parametrize(
    ("query", "others", "named"),
    [
        ({"$text": {"$search": "a"}}, {}, "$text is not"),
        ({"$or": [{"$where": "true"}]}, {}, "$where is not"),
        ({"at": {"$near": [0, 0]}}, {}, "$near is not"),
        ({"a": {"$equals": 1}}, {}, "$equals is not"),
        ({"$expr": {"$lt": ["$at", "$$NOW"]}}, {}, "$$NOW is not"),
        ({"$expr": {"$lt": [{"$rand": {}}, 0.5]}}, {}, "$rand is not"),
        ({"$expr": {"$bsonSize": "$$ROOT"}}, {}, "$$ROOT is not"),
        ({"$jsonSchema": {"maxProperties": 1}}, {}, "with maxProperties"),
        ({"a": {"": True}}, {}, "write $$ne"),
        ({"": [{"a": 1}]}, {}, "write $$ne"),
        ('{"a": {"": 1, "": 5}}', {}, "write $$ne"),
        ({"a": 1}, {"mongo_full_document": "off"}, "MONGO_FULL_DOCUMENT"),
        ({"a.b": 1}, {"mongo_pipeline": [{"$unset": "fullDocument.a"}]}, "changes fullDocument.a"),
    ],
)
def test_an_unsupported_query_is_rejected_with_the_offending_operator_or_setting(
    query, others, named
):
    """The error for an unusable `MONGO_QUERY` names the cause, so that the user can fix it.

    The cause is either part of the query, such as `$text`, or a conflict with another setting, such
    as `MONGO_FULL_DOCUMENT=off`.
    """
    with pytest.raises(ValueError, match=re.escape(named)):
        watching("users", mongo_query=query, **others)


def test_all_fields_that_a_query_depends_on_are_extracted():
    """`mnc` lists the fields that MONGO_QUERY reads, even inside `$expr` and `$jsonSchema`.

    The list determines which updates can change whether a document matches. If a field were
    missing, mnc wouldn't notice that an update to it made a document stop matching.
    """
    query = {
        "$nor": [{"a.b": "$$NOW"}, {"c.0.x": {"$elemMatch": {"x": 1}}}],
        "$expr": {"$in": ["$d", ["$$ROOT.e", {"$getField": "f"}, {"$literal": "$x"}]]},
        "$jsonSchema": {"anyOf": [{"required": ["g"]}, {"not": {"properties": {"h": {}}}}]},
    }
    assert queried_paths(json.dumps(query)) == ("a.b", *"cdefgh")


def test_text_that_resembles_an_empty_key_is_accepted():
    query = {"a": ["", '{"": 1}'], ',"': ""}
    assert json.loads(watching("users", mongo_query=query).mongo_query) == query
