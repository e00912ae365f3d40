"""The descriptions for users, and the schema for editors, match the settings."""

import json
import os
from typing import Literal, get_args, get_origin

import pytest
from jsonschema import Draft202012Validator, ValidationError

from mnc.commands.cli import run
from mnc.config import Settings, setting_descriptions, toml_schema

_GOOD = {
    "mongo_uri": "mongodb://127.0.0.1/shop",
    "mongo_watch_collections": ["orders_*", "!orders_old"],
    "mongo_watch_operations": "insert,delete",
    "publish_max_inflight_bytes": "64MiB",
    "raft_cluster_size": 1,
    "nats_require_fencing": True,
    "collections": [
        {"match": "orders_*", "mongo_watch_operations": ["insert"], "nats_oversize": "stop"},
        {"match": ["a", "b"], "mongo_full_document": "off", "mongo_exclude_fields": "x,y.z"},
        {"match": "c", "mongo_pipeline": '[{"$unset": "fullDocument.a"}]'},
        {"match": "e", "mongo_pipeline": [{"$unset": "fullDocument.a"}]},
        {"match": "d", "nats_payload": "field:body.text"},
    ],
}


def test_the_config_file_schema_is_valid_and_describes_every_setting():
    """The schema follows JSON Schema 2020-12, and reuses each setting's description."""
    schema = toml_schema()
    Draft202012Validator.check_schema(schema)
    properties = schema["properties"]
    assert isinstance(properties, dict)
    assert properties.keys() == {"collections", *(row.field for row in setting_descriptions())}
    for row in setting_descriptions():
        assert properties[row.field]["description"] == row.description


def test_valid_config_files_match_the_json_schema():
    """Editors must not flag a file that mnc accepts, or an empty file."""
    Settings.model_validate(_GOOD)
    Draft202012Validator(toml_schema()).validate(_GOOD)
    Draft202012Validator(toml_schema()).validate({})


@pytest.mark.parametrize(
    "change",
    [
        {"mongo_watch_collection": "users"},
        {"raft_cluster_size": 10},
        {"nats_payload": "documents"},
        {"mongo_watch_operations": ["upsert"]},
        {"collections": [{}]},
        {"collections": [{"match": "a", "nats_oversise": "stop"}]},
        {"collections": [{"match": "a", "nats_oversize": "shrink"}]},
        {"collections": [{"match": "a", "mongo_mask_fields": 5}]},
        {"collections": [{"match": "a", "mongo_pipeline": {"$unset": "fullDocument.a"}}]},
        {"collections": {"match": "a"}},
    ],
    ids=str,
)
def test_invalid_config_files_do_not_match_the_json_schema(change):
    """Editors can then flag misspelt keys and wrong values, including in `[[collections]]`."""
    with pytest.raises(ValidationError):
        Draft202012Validator(toml_schema()).validate(_GOOD | change)


def test_config_prints_the_schema_without_settings(capsys, monkeypatch):
    """`mnc config --schema` needs no setting and prints the schema."""
    for name in os.environ:
        monkeypatch.delenv(name)
    assert run(["config", "--schema"]) == 0
    assert json.loads(capsys.readouterr().out) == toml_schema()


@pytest.mark.parametrize("row", setting_descriptions(), ids=lambda row: row.name)
def test_the_documentation_of_a_setting_lists_all_its_allowed_values(row):
    """Users find every choice without reading the code."""
    missing = [
        value
        for value in _choices(Settings.model_fields[row.field].annotation)
        if value not in row.allowed
    ]
    assert missing == []


def _choices(annotation):
    """Yield the values of a type that has only a few, as a user writes them."""
    if annotation is bool:
        yield from ("true", "false")
    elif get_origin(annotation) is Literal:
        yield from get_args(annotation)
    else:
        for argument in get_args(annotation):
            yield from _choices(argument)
