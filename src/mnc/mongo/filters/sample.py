"""Read a bounded number of a collection's documents. Blocking; everything raises PyMongoError.

A sample is usually taken from the ends of the collection's natural order. `$sample` would be more
even, but it scans any collection that has fewer than 20 times the requested documents. MongoDB
evaluates a sample, and returns no values of its fields.

The natural order is that of insertion only in a plain collection on a replica set. A clustered
collection is ordered by `_id`, and a mongos returns the documents of whichever shard answers first.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Self

import pymongo

from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.expectations import Query
from mnc.mongo.filters.pipeline import Stage

WIDE_SAMPLE: Final = 1000
"""How many documents a first look at a collection reads."""

_TIMEOUT_S: Final = 5.0
"""Unlike other deadlines, this one doesn't grow: a probe must not burden an overloaded server."""

Layout = Literal["plain", "sharded", "clustered"]
"""How a collection is stored. "sharded" is any collection behind a mongos that isn't clustered."""


def find_layout(connection: MongoConnection, namespace: Namespace) -> Layout | None:
    """Return a collection's layout, or None if it is empty."""
    # Unlike `listCollections`, this needs only the privilege `find`.
    only_record_id = {"showRecordId": True, "projection": {"_id": {"$literal": 0}}}
    with pymongo.timeout(_TIMEOUT_S):
        reply = connection.read(namespace, "find", limit=1, singleBatch=True, **only_record_id)
    for document in reply["cursor"]["firstBatch"]:
        if not isinstance(document.get("$recordId", 0), int):
            return "clustered"
        return "sharded" if connection.is_sharded else "plain"
    return None


@dataclass(frozen=True)
class Sample:
    """The documents or events that some stages produce from a collection."""

    connection: MongoConnection
    namespace: Namespace
    stages: Sequence[Stage] = ()
    is_newest_first: bool = False
    has_collation: bool = True
    """Whether the collection's collation applies. A change stream has none."""

    @classmethod
    def wide(cls, connection: MongoConnection, namespace: Namespace) -> Self:
        """Return the newest and the oldest documents, WIDE_SAMPLE in total."""
        half = {"$limit": WIDE_SAMPLE // 2}
        oldest = {"$unionWith": {"coll": namespace.collection, "pipeline": [half]}}
        return cls(connection, namespace, [half, oldest], is_newest_first=True)

    @classmethod
    def with_ids(
        cls,
        connection: MongoConnection,
        namespace: Namespace,
        layout: Layout,
        ids: Sequence[object],
    ) -> Self:
        """Return those of some documents that still exist. `ids` must not be empty."""
        # `$in` would scan a clustered collection from the lowest id to the highest.
        tests = [{"$eq": it} for it in ids] if layout == "clustered" else [{"$in": ids}]
        first, *rest = ({"$match": {"_id": it}} for it in tests)
        more = ({"$unionWith": {"coll": namespace.collection, "pipeline": [it]}} for it in rest)
        return cls(connection, namespace, [first, *more])

    def then(self, *stages: Stage) -> Self:
        """Return what further stages make of the sample."""
        return replace(self, stages=[*self.stages, *stages])

    def has(self, query: Query) -> bool:
        """Return whether any document matches."""
        return bool(self.then(*_first_match(query)).read())

    def matched(self, queries: Mapping[str, Query]) -> Collection[str]:
        """Return the names of the queries that match any document."""
        (found,) = self.then({"$facet": {it: _first_match(queries[it]) for it in queries}}).read()
        return [name for name in found if found[name]]

    def read(self) -> Sequence[Mapping[str, Any]]:
        """Return the result of the stages, which must fit into one reply."""
        fields: dict[str, object] = {"pipeline": self.stages, "cursor": {}}
        if self.is_newest_first:
            fields["hint"] = {"$natural": -1}
        if not self.has_collation:
            fields["collation"] = {"locale": "simple"}
        if "$documents" in self.stages[0]:
            fields["aggregate"] = 1  # in place of the collection's name
        with pymongo.timeout(_TIMEOUT_S):
            reply = self.connection.read(self.namespace, "aggregate", **fields)
        return [*reply["cursor"]["firstBatch"]]


def _first_match(query: Query) -> Sequence[Stage]:
    return [{"$match": query}, {"$limit": 1}, {"$count": "found"}]
