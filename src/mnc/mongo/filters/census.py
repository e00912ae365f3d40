"""List the fields of a few documents, with their types but without their values."""

import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.pipeline import Stage
from mnc.mongo.filters.sample import Sample

CENSUS_DOCUMENTS: Final = 20

_DEPTH: Final = 5
_ELEMENTS: Final = 5
_FIELDS_PER_LEVEL: Final = 100
"""These bound the result for a document of any size. The wanted fields count separately."""

_NUMBERS: Final = frozenset({"int", "long", "double", "decimal"})
_BLANKS: Final = frozenset({"null", "missing", "undefined"})


@dataclass(frozen=True, slots=True)
class Census:
    """The fields of some documents, by their paths. A path leads through arrays."""

    documents: int
    counts: Counter[str]
    """How many of the documents have each field."""
    types: Mapping[str, frozenset[str]]
    """The types of each field, and of its first element. Null and an empty array have none."""
    first_id: int | None
    """A hash of the first document's id."""

    def share(self, path: str) -> float:
        """Return which part of the documents has a field."""
        return self.counts[path] / max(self.documents, 1)


def take_census(
    connection: MongoConnection, namespace: Namespace, wanted: Collection[str], *, of_newest: bool
) -> Census:
    """Examine the newest or the oldest documents. Blocking. Raises PyMongoError."""
    stages = [*_stages(wanted)]
    rows = Sample(connection, namespace, stages, of_newest, has_collation=False).read()
    counts, types = Counter[str](), defaultdict[str, set[str]](set)
    for row in rows:
        # Interned, because thousands of collections may have the same fields.
        fields = [(sys.intern(path[1:]), own, first) for path, own, first in row["fields"]]
        counts.update({path for path, _, _ in fields})
        for path, own, first in fields:
            names = () if first in _BLANKS else (own, first)
            types[path].update("number" if it in _NUMBERS else it for it in names)
    frozen = {path: frozenset(names) for path, names in types.items()}
    return Census(len(rows), counts, frozen, rows[0]["_id"] if rows else None)


def _stages(wanted: Collection[str]) -> Iterator[Stage]:
    """Descend one level per round. `level` has its fields as `{k: ".a.b", v: value}`."""
    parents = {f".{it}" for path in wanted for it in accumulate(path.split("."), "{}.{}".format)}
    is_wanted = {"$in": ["$$this.k", sorted(parents)]}
    values = {"$cond": [{"$isArray": "$$it.v"}, {"$slice": ["$$it.v", _ELEMENTS]}, ["$$it.v"]]}
    objects = {"$filter": {"input": values, "cond": {"$eq": [{"$type": "$$this"}, "object"]}}}
    members = {"$objectToArray": {"$mergeObjects": objects}}
    child = {"k": {"$concat": ["$$it.k", ".", "$$this.k"]}, "v": "$$this.v"}
    children = _for_level({"$map": {"input": members, "in": child}})
    joined = {"input": children, "initialValue": [], "in": {"$concatArrays": ["$$value", "$$this"]}}
    others = {"$filter": {"input": "$level", "cond": {"$not": is_wanted}}}
    kept = [
        {"$filter": {"input": "$level", "cond": is_wanted}},
        {"$slice": [others, _FIELDS_PER_LEVEL]},
    ]
    typed = _for_level(["$$it.k", {"$type": "$$it.v"}, {"$type": {"$first": values}}])

    yield {"$limit": CENSUS_DOCUMENTS}
    yield {"$replaceWith": {"_id": "$_id", "level": [{"k": "", "v": "$$ROOT"}], "fields": []}}
    for _ in range(_DEPTH):
        yield {"$set": {"level": {"$reduce": joined}}}
        yield {"$set": {"level": {"$concatArrays": kept}}}
        yield {"$set": {"fields": {"$concatArrays": ["$fields", typed]}}}
    yield {"$project": {"_id": {"$toHashedIndexKey": "$_id"}, "fields": 1}}


def _for_level(expression: object) -> Mapping[str, object]:
    return {"$map": {"input": "$level", "as": "it", "in": expression}}
