"""Read a bounded number of a collection's documents. Blocking; everything raises PyMongoError.

A sample is taken from the ends of the collection's natural order, which is that of insertion.
`$sample` would be more even, but it scans any collection that has fewer than 20 times the requested
documents. MongoDB evaluates a sample, and returns no values of its fields.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Self

import pymongo

from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.expectations import Query
from mnc.mongo.filters.pipeline import Stage

WIDE_SAMPLE: Final = 1000
"""How many documents a first look at a collection reads."""

_TIMEOUT_S: Final = 5.0
"""Unlike other deadlines, this one doesn't grow: a probe must not burden an overloaded server."""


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
