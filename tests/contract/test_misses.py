"""A filter that can't fit a collection is told from one that has no match at the moment."""

import json
from datetime import UTC, datetime

import bson
import pytest
from tests.stage.single_instance import watching

from mnc.model import Namespace, QueryEvidence
from mnc.mongo.filters import misses

_NOW = datetime(2026, 1, 1, tzinfo=UTC)
_LATER = {"$gt": {"$date": "2030-01-01"}}
_JOB = {
    "status": "done",
    "tries": 1,
    "active": True,
    "owner": bson.ObjectId("a" * 24),
    "payment": {"state": "paid", "method": "card"},
    "plan": {"limits": {"a": 1, "b": 2}},
    "items": [{"sku": "a", "count": 1}],
    "tags": [],
    "result": None,
}

_MISFITS = [
    ({"stauts": "done"}, "lack the field stauts"),
    ({"status": "done", "tenant": 1}, "lack the field tenant"),
    ({"$or": [{"a": 1}, {"$and": [{"b": 1}]}]}, "lack the field b"),
    ({"items": {"$elemMatch": {"SKU": "a"}}}, "lack the field items.SKU"),
    ({"active": "true"}, "active never has the type string"),
    ({"active": 1}, "active never has the type number"),
    ({"owner": {"$in": ["a" * 24]}}, "owner never has the type string"),
    ({"doneAt": {"$exists": True, "$gte": "2020-01-01"}}, "doneAt never has the type string"),
    ({"tries": {"$regex": "1"}}, "tries never has the type string"),
    ({"status": ["done", "failed"]}, "status never has the type array"),
    ({"tries": {"gt": 0}}, "takes gt for a field of tries"),
    ({"tries": {"count": 0}}, "compares tries as a whole"),
    ({"payment": {"state": "refunded"}}, '"payment.state"'),
    ({"items": {"sku": "a"}}, '"items.sku"'),
    ({"plan": {"limits": {"a": 1}}}, '"plan.limits.a"'),
]

_WITHOUT_MATCH = [
    {"status": "failed"},
    {"status": "failed", "error.code": 5},
    {"$or": [{"status": "failed"}, {"error.code": 5}]},
    {"error": {"$exists": True}},
    {"error": {"$ne": None}},
    {"failed": {"$exists": True, "$eq": True}},
    {"tries": {"$gt": {"$numberDecimal": "2.5"}}},
    {"doneAt": _LATER},
    {"result.at": _LATER},
    {"tags": "urgent"},
    {"items.0.sku": "b"},
    {"items": {"$all": [{"$elemMatch": {"sku": "b"}}]}},
    {"payment": {"state": "refunded", "method": "card"}},
    {"$expr": {"$gt": ["$tries", 5]}},
]


@pytest.fixture
def causes(mongo, mongo_connection):
    """Provide a function that returns the causes of the misses of the collection `jobs`."""
    jobs = Namespace(mongo.database.name, "jobs")
    mongo.database.jobs.insert_many({**_JOB, "doneAt": it} for it in (_NOW, None))

    def find(evidence=None, **settings):
        own = watching("jobs", **settings)
        found = misses.find_misses(mongo_connection, jobs, own, evidence or QueryEvidence())
        return found and [it.cause for it in found]

    return find


async def test_a_query_that_does_not_fit_the_documents_has_a_cause(causes):
    for query, expected in _MISFITS:
        (cause,) = causes(mongo_query=json.dumps(query))
        assert expected in cause, query


async def test_a_correct_query_without_a_match_has_no_cause(causes):
    for query in _WITHOUT_MATCH:
        assert causes(mongo_query=json.dumps(query)) == [""], query
    assert causes(mongo_query='{"deletedAt": null}') == []
    assert causes(QueryEvidence(has_matched=True), mongo_query={"failed": True}) == []


async def test_a_pipeline_is_judged_by_its_conditions_on_documents(causes):
    def of(query):
        return causes(mongo_pipeline=[{"$match": query}])

    assert of({"fullDocument.tries": "1"}) == ["fullDocument.tries never has the type string"]
    assert of({"fullDocument.tries": 2}) == of({"txnNumber": {"$gt": 0}}) == [""]


async def test_a_list_of_fields_needs_one_that_the_collection_has(causes):
    for setting in ("mongo_watch_updates_of", "mongo_include_fields"):
        assert "any of the listed fields" in causes(**{setting: "address,name"})[0]
        assert causes(**{setting: "address,items.sku"}) == causes(**{setting: "address,_id"}) == []
    assert causes(mongo_watch_updates_of="address", mongo_watch_operations="insert") == []


async def test_a_field_outside_of_the_sample_is_reported_whatever_the_size(causes, mongo):
    """A search of all documents would make the verdict depend on the server's speed."""
    mongo.database.jobs.insert_many({"failed": True} if it == 600 else {} for it in range(1200))
    assert causes(mongo_query={"failed": True}) == ["the documents lack the field failed"]
    assert causes(mongo_query={"failed": {"$exists": True, "$eq": True}}) == [""]


async def test_an_empty_collection_is_judged_by_a_dropped_document(causes, mongo):
    """An outbox may delete each message in the transaction that inserts it."""
    mongo.database.jobs.delete_many({})

    def after(dropped):
        return causes(QueryEvidence(dropped=bson.encode(dropped)), mongo_query={"status": "paid"})

    assert causes(mongo_query={"status": "paid"}) is None
    assert after({}) == ["the documents lack the field status"]
    assert after({"status": "$new"}) == [""]
