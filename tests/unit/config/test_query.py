"""A query that can't be followed correctly is rejected at the start."""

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
        ({"a": 1}, {"mongo_full_document": "off"}, "MONGO_FULL_DOCUMENT"),
        ({"a.b": 1}, {"mongo_pipeline": [{"$unset": "fullDocument.a"}]}, "changes fullDocument.a"),
    ],
)
def test_what_is_unsupported_is_named(query, others, named):
    with pytest.raises(ValueError, match=re.escape(named)):
        watching("users", mongo_query=query, **others)


def test_every_field_that_can_change_the_result_is_found():
    """The update of an overlooked field wouldn't remove its document."""
    query = {
        "$nor": [{"a.b": "$$NOW"}, {"c.0.x": {"$elemMatch": {"x": 1}}}],
        "$expr": {"$in": ["$d", ["$$ROOT.e", {"$getField": "f"}, {"$literal": "$x"}]]},
        "$jsonSchema": {"anyOf": [{"required": ["g"]}, {"not": {"properties": {"h": {}}}}]},
    }
    assert queried_paths(json.dumps(query)) == ("a.b", *"cdefgh")
