"""The one answer to the question which fields a query or an expression reads."""

import pytest

from mnc.config.expressions import EVERYTHING, read_by_expression, read_by_query


@pytest.mark.parametrize(
    ("expression", "paths"),
    [
        ({"$concat": ["$a.b", "text", "$$ROOT.c", "$$CURRENT.d"]}, {"a.b", "c", "d"}),
        ({"$literal": "$a"}, set()),
        ({"$map": {"input": "$items", "in": "$$this.price"}}, {"items"}),
        ({"$cond": ["$a", "$$NOW", "$$REMOVE"]}, {"a"}),
        ({"name": {"first": "$a"}}, {"a"}),
        ({"$bsonSize": "$$ROOT"}, {EVERYTHING}),
        ({"$getField": "a"}, {"a"}),
        ({"$getField": {"field": "a", "input": "$$ROOT"}}, {"a"}),
        ({"$getField": {"field": "b", "input": "$a"}}, {"a"}),
        ({"$getField": {"field": "$name"}}, {EVERYTHING}),
    ],
)
def test_an_expression_reads_its_field_paths_but_not_its_text(expression, paths):
    assert {*read_by_expression(expression)} == paths


@pytest.mark.parametrize(
    ("query", "paths"),
    [
        ({"a": "$b", "$comment": "$c"}, {"a"}),
        ({"$or": [{"a.b": 1}, {"$nor": [{"$expr": "$c"}]}]}, {"a.b", "c"}),
        ({"$jsonSchema": {"required": ["a"], "not": {"properties": {"b": {}}}}}, {"a", "b"}),
        ({"$jsonSchema": {"maxProperties": 3}}, {EVERYTHING}),
        ({"$where": "this.a"}, {EVERYTHING}),
    ],
)
def test_a_query_reads_the_fields_of_its_conditions(query, paths):
    assert {*read_by_query(query)} == paths
