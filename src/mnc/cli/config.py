"""`mnc config`: the settings in force and their sources, and the schema of messages."""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

import click
from rich.text import Text

from mnc.cli.command_settings import SETTINGS_HELP, watched
from mnc.cli.console import EscapingConsole, text_table
from mnc.cli.output import print_json, print_row, tell
from mnc.config import NO_PIPELINE, CollectionSettings, toml_schema
from mnc.config.load import SettingInForce, find_setting_warnings, load_settings, settings_in_force
from mnc.json_text import to_indented_json
from mnc.model import DOCUMENT_OPERATIONS
from mnc.quoting import printable


@click.command(epilog=SETTINGS_HELP)
@click.option("--json", "as_json", is_flag=True, help="Print one object of JSON.")
@click.option("--schema", is_flag=True, help="Print the JSON schema of MNC_CONFIG's file instead.")
@click.option(
    "--events",
    metavar="COLLECTION",
    help="Print the JSON schema of a collection's messages instead.",
)
def config(*, as_json: bool, schema: bool, events: str | None) -> None:
    """Show the settings in force, and where each came from, without asking a server.

    On a terminal the command prints a table. Elsewhere it prints a line for each setting, separated
    by tabs: its name, its value, its source (environment, secret file, TOML file, NATS context or
    default), and the file if there is one. URIs are shown without their credentials and options,
    and other secrets as ***. Warnings about settings that may be a mistake go to standard error.

    With --schema it prints the JSON schema with which editors check and complete a TOML file, and
    with --events that of the messages of a collection, from which consumers can generate types.

    The exit code is 2 if a setting is wrong.
    """
    if schema:
        print_json(json.dumps(toml_schema(), indent=2))
        return
    if events is not None:
        settings = load_settings(os.environ)
        (key,) = watched(settings, [events])
        print_json(json.dumps(event_schema(settings.for_collection(key)), indent=2))
        return
    in_force = settings_in_force(os.environ)
    for warning in find_setting_warnings(os.environ, load_settings(os.environ)):
        tell(f"{warning.problem}; {warning.remedy}")
    if as_json:
        print_json(to_indented_json({"settings": [asdict(setting) for setting in in_force]}))
    elif sys.stdout.isatty():
        EscapingConsole().print(text_table(("setting", "value", "source"), map(_row, in_force)))
    else:
        for setting in in_force:
            *cells, path = _cells(setting)
            print_row([*cells, path] if path else cells)


def _row(setting: SettingInForce) -> Sequence[Text]:
    name, value, source, path = _cells(setting)
    style = "dim" if source == "default" else ""
    return [Text(cell, style) for cell in (name, value, f"{source} {path}")]


def _cells(setting: SettingInForce) -> Sequence[str]:
    value = "unset" if setting.value is None else setting.value
    return [printable(it) for it in (setting.name, value, setting.source, setting.path or "")]


# --- the schema of messages ----------------------------------------------------------------------

Schema = Mapping[str, Any]

_TEXT: Final[Schema] = {"type": "string"}
_INTEGER: Final[Schema] = {"type": "integer"}
_ANY: Final[Schema] = {}
_DOCUMENT: Final[Schema] = {"$ref": "#/$defs/Document"}


def _object(title: str | None = None, /, **fields: Schema) -> Schema:
    """Return the schema of an object. A field is optional if its name ends with `_`."""
    names = {name.removesuffix("_"): schema for name, schema in fields.items()}
    required = [name for name in fields if not name.endswith("_")]
    schema = {"type": "object", "properties": names, "required": required}
    return {"title": title, **schema} if title else schema


def _or_null(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


_ENVELOPE: Final = _object(
    "Envelope",
    before=_or_null(_TEXT),
    after=_or_null(_TEXT),
    updateDescription=_or_null(
        _object(
            removedFields=_or_null(_list(_TEXT)),
            updatedFields=_or_null(_TEXT),
            truncatedArrays=_or_null(_list(_object(field=_TEXT, size=_INTEGER))),
        )
    ),
    source=_object(db=_TEXT, collection=_TEXT, ts_ms=_INTEGER, snapshot=_TEXT, ord=_INTEGER),
    op={"enum": ["c", "u", "d", "r"]},
    ts_ms=_INTEGER,
    transaction={"type": "null"},
)
"""Debezium's, which has documents as text."""


def event_schema(own: CollectionSettings) -> Schema:
    """Return the schema of all messages of a collection that aren't empty.

    It leaves the fields of documents open, except for the `_id`. Payloads that are in the object
    store look the same.
    """
    others = sorted(own.operations - DOCUMENT_OPERATIONS)
    namespace = _object(db=_TEXT, coll_=_TEXT)
    of_collection = _object("CollectionChanged", operationType={"enum": others}, ns=namespace)
    match own.nats_payload:
        case "event" | "canonical":
            kinds = _changes(own, namespace)
        case "document":
            kinds = [_DOCUMENT]
        case "debezium":
            kinds = [_ENVELOPE]
        case _:
            kinds = [_ANY]
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Message",
        "anyOf": [*kinds, of_collection] if others else kinds,
        "$defs": {"Document": _object("Document", _id=_ANY)},
    }


def _changes(own: CollectionSettings, namespace: Schema) -> Sequence[Schema]:
    """Return the schemas of MongoDB's change events, with the documents that they contain."""
    is_canonical = own.nats_payload == "canonical"
    long = _object(**{"$numberLong": _TEXT}) if is_canonical else _INTEGER
    common = {
        "_id": _object(_data=_TEXT),
        "clusterTime_": _object(**{"$timestamp": _object(t=_INTEGER, i=_INTEGER)}),
        "wallTime": _object(**{"$date": long if is_canonical else _TEXT}),
        "ns": namespace,
        "documentKey": _object(_id=_ANY),
        "lsid_": _object(id=_ANY, uid=_ANY),
        "txnNumber_": long,
    }
    if own.mongo_full_document_before_change != "off":
        common["fullDocumentBeforeChange_"] = _or_null(_DOCUMENT)
    end = "" if own.mongo_pipeline == NO_PIPELINE else "_"  # which may remove these
    description = _object(
        **{
            f"updatedFields{end}": {"type": "object", "additionalProperties": True},
            f"removedFields{end}": _list(_TEXT),
        },
        truncatedArrays_=_list(_ANY),
    )
    updated = {}
    if own.mongo_full_document != "off":
        is_required = own.mongo_full_document == "required"
        updated[f"fullDocument{end}"] = _DOCUMENT if is_required else _or_null(_DOCUMENT)
    updated[f"updateDescription{end}"] = description
    written = {"enum": ["insert", "replace", "read"]}
    return [
        _object("Written", operationType=written, **common, **{f"fullDocument{end}": _DOCUMENT}),
        _object("Updated", operationType={"const": "update"}, **common, **updated),
        _object("Deleted", operationType={"const": "delete"}, **common),
    ]
