"""Filter change events on the server by the names of their collections.

The filters are aggregation expressions, because MongoDB evaluates those before it turns an oplog
entry into an event. Given a query instead, MongoDB would turn each name into a regular expression
and try all of them.

`$in` compares the names one by one, which takes 0.2 ms per oplog entry for 3,000 names. So this
module builds a binary search out of `$cond`, which takes 0.02 ms.
"""

from collections.abc import Collection, Mapping
from typing import Final

from mnc.model import ALL_DATABASES

_Expression = Mapping[str, object]

NAME: Final = "$$name"
"""The variable that holds the collection's name within the `test` of `has_collection`."""

FEW_NAMES: Final = 16
"""Up to this many names are compared with a plain `$in`."""


def has_collection(test: _Expression, *, database: str | None) -> _Expression:
    """Return an expression that is true for events whose collection passes `test`.

    `test` refers to the collection as NAME, in the form of `Namespace.name_in(database)`. A rename
    passes if its source or its target does.
    """

    def passes(field: str) -> _Expression:
        name: object = f"${field}.coll"
        if database == ALL_DATABASES:
            name = {"$concat": [f"${field}.db", ".", name]}
        return {"$let": {"vars": {"name": name}, "in": test}}

    is_rename = {"$eq": ["$operationType", "rename"]}
    return {"$or": [passes("ns"), {"$and": [is_rename, passes("to")]}]}


def is_among(names: Collection[str]) -> _Expression:
    """Return a test for `has_collection`: whether NAME is one of `names`."""
    ordered = sorted(names)  # by their bytes, as MongoDB compares them
    if len(ordered) <= FEW_NAMES:
        return {"$in": [NAME, {"$literal": ordered}]}
    half = len(ordered) // 2
    is_before = {"$lt": [NAME, {"$literal": ordered[half]}]}
    return {"$cond": [is_before, is_among(ordered[:half]), is_among(ordered[half:])]}
