"""Builds the JSON Schema of a collection's messages, for `mnc config --events`. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from mnc.config import NO_PIPELINE, NO_QUERY, CollectionSettings
from mnc.model import DOCUMENT_OPERATIONS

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
"""Debezium's envelope, in which documents are JSON strings."""


def event_schema(own: CollectionSettings) -> Schema:
    """Return the schema of a collection's messages, other than those with an empty payload.

    Documents may have any fields besides `_id`. The schema also applies to payloads in the object
    store.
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
    # MONGO_PIPELINE may remove fields, so with a pipeline, this suffix marks them as optional.
    suffix = "" if own.mongo_pipeline == NO_PIPELINE else "_"
    description = _object(
        **{
            f"updatedFields{suffix}": {"type": "object", "additionalProperties": True},
            f"removedFields{suffix}": _list(_TEXT),
        },
        truncatedArrays_=_list(_ANY),
    )
    updated = {}
    if own.mongo_full_document != "off":
        is_required = own.mongo_full_document == "required"
        updated[f"fullDocument{suffix}"] = _DOCUMENT if is_required else _or_null(_DOCUMENT)
    updated[f"updateDescription{suffix}"] = description
    has_removals = own.mongo_query != NO_QUERY or own.update_filter.tenants
    removal = {"unmatched_": {"const": True}} if has_removals else {}
    written = {"enum": ["insert", "replace", "read"]}
    return [
        _object("Written", operationType=written, **common, **{f"fullDocument{suffix}": _DOCUMENT}),
        _object("Updated", operationType={"const": "update"}, **common, **updated),
        _object("Deleted", operationType={"const": "delete"}, **common, **removal),
    ]
