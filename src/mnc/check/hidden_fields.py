"""Warns about excluded or masked fields that no document has, which suggests a typo."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from pymongo.errors import OperationFailure

from mnc.check.finding import Check, Finding
from mnc.config import Settings
from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection

_MAX_COLLECTIONS = 20


async def find_absent_fields(
    connection: MongoConnection, fields: Mapping[Namespace, Collection[str]]
) -> Sequence[Finding]:
    """Warn about each excluded or masked field that occurs in none of its collections.

    For each field, samples 1,000 documents from each of the first twenty collections that hide it.
    Empty collections are no evidence. Raises SourceError.
    """
    found, searched = dict[str, bool | None](), Counter[str]()
    for namespace, paths in fields.items():
        wanted = [it for it in paths if not found.get(it) and searched[it] < _MAX_COLLECTIONS]
        searched.update(wanted)
        has = partial(_has, connection, namespace)
        if wanted and await connection.ask_source(has, "_id") is True:
            for path in wanted:
                found[path] = await connection.ask_source(has, path)
    return [
        Check("MongoDB", "hidden fields").warning(
            f"MongoDB can't search for the field {path}, so hiding it may have no effect"
            if is_present is None
            else f"no sampled document has the field {path}, so hiding it has no effect",
            "correct MONGO_EXCLUDE_FIELDS or MONGO_MASK_FIELDS if it is misspelt",
        )
        for path, is_present in found.items()
        if not is_present
    ]


_INVALID_PATH = frozenset({2, 15, 16410})
"""BadValue, Overflow, and the code for a name that begins with `$`."""


def _has(connection: MongoConnection, namespace: Namespace, path: str) -> bool | None:
    """Return whether a sampled document has the field; None if no query can name its path."""
    stages: Sequence[Mapping[str, object]] = [
        {"$sample": {"size": 1000}},  # reading all documents could take hours
        {"$match": {path: {"$exists": True}}},
        {"$limit": 1},
        {"$project": {"_id": 1}},
    ]
    try:
        reply = connection.read(namespace, "aggregate", pipeline=stages, cursor={})
        return bool(reply["cursor"]["firstBatch"])
    except OperationFailure as error:
        if error.code not in _INVALID_PATH:
            raise
        return None


def hidden_fields(
    settings: Settings, namespaces: Sequence[Namespace]
) -> Mapping[Namespace, Sequence[str]]:
    """Return the paths that are excluded or masked, by collection."""
    return {it: settings.for_collection(it).hidden_fields for it in namespaces}
