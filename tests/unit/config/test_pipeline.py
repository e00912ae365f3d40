"""Pipelines are checked and normalized."""

import json
from datetime import datetime

import pytest
from bson import Int64, ObjectId
from bson.datetime_ms import DatetimeMS

from mnc.config import NO_PIPELINE, load_settings, parse_query, pipeline_stages
from mnc.config.aggregation_pipeline import check_pipeline
from mnc.errors import ConfigError
from mnc.model import Namespace

_ENOUGH = {"MONGO_URI": "mongodb://127.0.0.1:27017/shop", "MONGO_WATCH_COLLECTIONS": "users"}
_FILTER = '[{"$match": {"fullDocument.status": "paid"}}]'


@pytest.mark.parametrize(
    "stage",
    [
        {"$match": {}},
        {"$match": {"$or": [{"operationType": "delete"}, {"ns.coll": "a", "anything": 1}]}},
        {"$project": {"fullDocument.a": 0, "fullDocumentBeforeChange": False}},
        {"$project": {"fullDocument": {"a": {"b": 0}}, "updateDescription": 0}},
        {"$unset": "fullDocument"},
        {"$unset": ["fullDocument.a.b", "updateDescription", "updateDescription.removedFields"]},
        {"$unset": "updateDescription.updatedFields.a"},
        {"$set": {"fullDocument.a": {"$concat": ["$fullDocument.b", "$ns.coll"]}}},
        {"$addFields": {"fullDocument": {"a": 1}, "updateDescription.updatedFields.a": 2}},
    ],
    ids=json.dumps,
)
def test_stages_that_filter_events_or_modify_documents_are_accepted(stage):
    """A stage may read any field of an event, but may modify only the document data."""
    text = json.dumps([stage])
    assert pipeline_stages(check_pipeline(text)) == [stage]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("{", "isn't Extended JSON: Expecting property name"),
        ("{}", "the pipeline isn't an array"),
        ("[5]", "stage 1 must be an object with exactly one key, the name of the stage"),
        ('[{"$match": {}}, {}]', "stage 2 must be an object with exactly one key"),
        ('[{"$match": {}, "$unset": "fullDocument"}]', "stage 1 must be an object with exactly"),
        ('[{"$match": {"a": 1, "b": 2, "a": 3}}]', "an object has a duplicate key"),
        ('[{"$match": {"a": {"$oid": "1"}}}]', "isn't Extended JSON: '1' is not a valid Obj"),
        (
            '[{"$match": {"a": {"$numberLong": "9223372036854775808"}}}]',
            "isn't Extended JSON: MongoDB can only",
        ),
        ('[{"$match": {"a": {"$date": "soon"}}}]', "'soon' isn't a date in ISO 8601"),
        ('[{"$match": {"a": {"$numberDecimal": "0.%s"}}}]' % ("1" * 35), "of up to 34 digits"),
        (r'[{"$match": {"a": "\ud800"}}]', "isn't Extended JSON: "),
        (r'[{"$match": {"a\u0000": 1}}]', "isn't Extended JSON: "),
        ("[" * 100_000, "the value is nested too deeply"),
        ('[{"$match": "a"}]', "stage 1: $match is empty or has"),
        ('[{"$match": {}}, {"$lookup": {}}]', "stage 2: $lookup is not allowed"),
        ('[{"$group": {"_id": 1}}]', "stage 1: $group is not allowed"),
        (
            '[{"$replaceRoot": {"newRoot": "$fullDocument"}}]',
            "stage 1: $replaceRoot is not allowed",
        ),
        ('[{"$project": {"fullDocument": 1}}]', "stage 1: 'fullDocument' must be 0"),
        ('[{"$project": {"fullDocument": {"a": "$b"}}}]', "'fullDocument.a' must be 0"),
        ('[{"$project": {"fullDocument": {}}}]', "'fullDocument' must be 0"),
        ('[{"$project": {}}]', "stage 1: $project is empty or has"),
        ('[{"$project": {"_id": 0}}]', "stage 1: '_id' can't be changed"),
        ('[{"$unset": []}]', "stage 1: $unset is empty or has"),
        ('[{"$unset": ["fullDocument", 5]}]', "stage 1: 5 can't be changed"),
        ('[{"$unset": "documentKey"}]', "stage 1: 'documentKey' can't be changed"),
        ('[{"$unset": "fullDocumentX"}]', "stage 1: 'fullDocumentX' can't be changed"),
        ('[{"$unset": "updateDescription.truncatedArrays.field"}]', "field' can't be changed"),
        ('[{"$set": {}}]', "stage 1: $set is empty or has"),
        ('[{"$set": {"operationType": "insert"}}]', "stage 1: 'operationType' can't be changed"),
        ('[{"$set": {"updateDescription.removedFields": 1}}]', "removedFields' can't be changed"),
        ('[{"$addFields": {"updateDescription": 1}}]', "'updateDescription' can't be changed"),
        ('[{"$addFields": {"clusterTime": 1}}]', "'clusterTime' can't be changed"),
    ],
    ids=lambda text: text[:40],
)
def test_a_malformed_or_unsupported_pipeline_is_rejected(text, problem):
    """Stages must not modify event metadata, which subjects, resuming and ordering depend on."""
    with pytest.raises(ConfigError) as caught:
        load_settings({**_ENOUGH, "MONGO_PIPELINE": text})
    assert caught.value.setting == "MONGO_PIPELINE"
    assert problem in str(caught.value)
    assert str(caught.value).endswith(
        "allowed: a JSON array of the stages $match, $project (exclusions "
        "only), $unset, $addFields and $set"
    )


def test_pipelines_that_differ_only_in_whitespace_are_normalized_to_the_same_text():
    """Collections share a change stream only if the text of their pipelines is identical."""
    spacious = _FILTER.replace(" ", "\n    ")
    found = {check_pipeline(text) for text in (_FILTER, spacious)}
    assert found == {'[{"$match":{"fullDocument.status":"paid"}}]'}
    assert check_pipeline(" [ ] ") == NO_PIPELINE == load_settings(_ENOUGH).mongo_pipeline


_END_OF_9999 = 253_402_300_800_000
_START_OF_1 = -62_135_596_800_000
_CONDITION = {"$regex": "^a", "$options": "i", "$ne": "ab"}
"""If this condition were parsed as a BSON regular expression, `$ne` would be lost."""


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ({"$date": {"$numberLong": str(_END_OF_9999)}}, DatetimeMS(_END_OF_9999)),
        ({"$date": {"$numberLong": str(_START_OF_1 - 1)}}, DatetimeMS(_START_OF_1 - 1)),
        ({"$date": {"$numberLong": str(2**63 - 1)}}, DatetimeMS(2**63 - 1)),
        ({"$date": _END_OF_9999}, DatetimeMS(_END_OF_9999)),
        ({"$date": "+010000-01-01T00:00:00.000Z"}, DatetimeMS(_END_OF_9999)),
        ({"$date": "9999-12-31T23:00:00-01:00"}, DatetimeMS(_END_OF_9999)),
        ({"$date": "0000-12-31T23:59:59.999Z"}, DatetimeMS(_START_OF_1 - 1)),
        ({"$date": "-000001-12-31T00:00Z"}, DatetimeMS(_START_OF_1 - 367 * 86_400_000)),
        ({"$date": "2024-02-29"}, datetime(2024, 2, 29)),  # noqa: DTZ001 - as bson decodes it
        ({"$oid": "0123456789abcdef01234567"}, ObjectId("0123456789abcdef01234567")),
        ({"$numberLong": "5"}, Int64(5)),
        (_CONDITION, _CONDITION),
        (2**63, float(2**63)),
        (-(2**63), -(2**63)),
    ],
    ids=str,
)
def test_pipelines_and_queries_accept_extended_json(written, value):
    """BSON types and dates of any year are parsed, and integers beyond 64 bits become doubles."""
    condition = {"fullDocument.a": {"$lt": written}}
    (stage,) = pipeline_stages(check_pipeline(json.dumps([{"$match": condition}])))
    read = {"fullDocument.a": {"$lt": value}}
    assert stage["$match"] == parse_query(json.dumps(condition)) == read
    assert type(stage["$match"]["fullDocument.a"]["$lt"]) is type(value)


def _from_toml(tmp_path, text):
    path = tmp_path / "mnc.toml"
    path.write_text(text)
    return load_settings(_ENOUGH | {"MNC_CONFIG": str(path)})


def test_a_pipeline_in_toml_equals_the_same_pipeline_in_json(tmp_path):
    """MONGO_PIPELINE is normalized to the same value whether it is written in TOML or in JSON.

    mnc compares pipelines, for example to decide which collections can share a change stream, and
    the notation must not affect the result.
    """
    text = """
        mongo_pipeline = [{"$match" = {"fullDocument.status" = "paid"}}]
        [[collections]]
        match = "users"
        mongo_pipeline = []
    """
    settings = _from_toml(tmp_path, text)
    assert settings.mongo_pipeline == check_pipeline(_FILTER)
    assert settings.for_collection(Namespace("shop", "users")).mongo_pipeline == NO_PIPELINE


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("2026-03-02T10:14:00+01:00", datetime.fromisoformat("2026-03-02T09:14")),
        ("2026-03-02T09:14:00", datetime.fromisoformat("2026-03-02T09:14")),
        ("2026-03-02", datetime.fromisoformat("2026-03-02T00:00")),
        ('{"$oid" = "65f0c0ffee65f0c0ffee65f0"}', ObjectId("65f0c0ffee65f0c0ffee65f0")),
        ("inf", float("inf")),
        ('"größer"', "größer"),
    ],
)
def test_values_in_a_toml_pipeline_become_bson_values(tmp_path, written, meant):
    """A TOML date without an offset is taken as UTC. Extended JSON such as `$oid` works too."""
    settings = _from_toml(tmp_path, f'[[mongo_pipeline]]\n"$match" = {{at = {written}}}')
    assert pipeline_stages(settings.mongo_pipeline) == [{"$match": {"at": meant}}]


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ('[{"$group" = {}}]', r"stage 1: \$group is not allowed"),
        ('[{"$match" = {at = 09:14:00}}]', "a time without a date"),
        ('{"$match" = {}}', "array of the stages"),
    ],
)
def test_a_pipeline_in_toml_is_validated_like_one_in_json(tmp_path, written, problem):
    with pytest.raises(ConfigError, match=f"MONGO_PIPELINE: .*{problem}"):
        _from_toml(tmp_path, f"mongo_pipeline = {written}")
