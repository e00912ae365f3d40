"""Recognise the checkpoint collection of any connector by its documents, whatever its name.

Two connectors that published each other's checkpoints would keep each other busy forever, so globs
skip these collections. A checkpoint collection has only mnc's documents, so its first one decides.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import groupby
from typing import Final

from pymongo.errors import OperationFailure

from mnc.model import Namespace
from mnc.mongo.connection.client import Client, MongoConnection
from mnc.support.concurrency.fan_out import for_each

_SIGNATURES: Final = (
    ("_id.stream", "_id.database", "_id.collection", "token", "streamSeq"),
    ("_id.cluster", "_id.stream", "group", "generation", "voters"),
    ("_id.kind", "_id.name", "_id.created", "usedAt"),
    ("_id.kind", "_id.name", "_id.connector", "reportsById"),
    ("_id.kind", "_id.name", "lossesVersion"),
    ("_id.kind", "extensionsByProcess"),
    ("_id.kind", "checkpointsId"),
    ("_id.kind", "requestAnnouncement"),
)
"""For each kind of document that mnc writes, fields that it always has."""

_IS_OWN: Final = {
    "$or": [
        {"$and": [{"$ne": [{"$type": f"${field}"}, "missing"]} for field in fields]}
        for fields in _SIGNATURES
    ]
}

INSERTS_OWN_DOCUMENT: Final = {
    "operationType": "insert",
    "fullDocument._id": {"$type": "object"},
    "$or": [
        {f"fullDocument.{field}": {"$exists": True} for field in fields} for fields in _SIGNATURES
    ],
}
"""Matches the change event with which an empty collection may become a checkpoint collection.

This is a query, because MongoDB can't apply an expression on `fullDocument` to the oplog. It would
first turn every insert into an event.
"""

_TOGETHER: Final = 16
"""How many collections one command reads. Atlas' small tiers allow 50 stages in a pipeline."""


async def checkpoint_collections(
    connection: MongoConnection, among: Collection[Namespace]
) -> AbstractSet[Namespace]:
    """Return the collections that hold checkpoints now. Raises SourceError."""
    found = set[Namespace]()

    async def read(part: Sequence[Namespace]) -> None:
        found.update(await connection.ask_source(_read, connection.client, part))

    await for_each(list(_parts(among)), read)
    return found


def _parts(namespaces: Iterable[Namespace]) -> Iterable[Sequence[Namespace]]:
    for _, group in groupby(sorted(namespaces), key=lambda it: it.database):
        of_database = list(group)
        for at in range(0, len(of_database), _TOGETHER):
            yield of_database[at : at + _TOGETHER]


def _read(client: Client, part: Sequence[Namespace]) -> Sequence[Namespace]:
    """Return the checkpoint collections among `part`, which is in one database."""

    def first_document(index: int) -> list[Mapping[str, object]]:
        return [{"$limit": 1}, {"$project": {"_id": {"$literal": index}, "isOwn": _IS_OWN}}]

    others = [
        {"$unionWith": {"coll": it.collection, "pipeline": first_document(index)}}
        for index, it in enumerate(part[1:], 1)
    ]
    try:
        reply = client[part[0].database].command(
            "aggregate", part[0].collection, pipeline=[*first_document(0), *others], cursor={}
        )
    except OperationFailure as error:
        if error.timeout:
            raise
        if len(part) == 1:
            return []  # its lane reports the error, if there is one
        return [found for namespace in part for found in _read(client, [namespace])]
    return [part[it["_id"]] for it in reply["cursor"]["firstBatch"] if it["isOwn"]]
