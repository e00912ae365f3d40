"""Filter change events on the server by the names of their collections.

The filters are expressions, because MongoDB evaluates those before it makes an event of an entry in
the oplog. With a query, it would make a regular expression of each name, and try all of them.

`$in` compares with one name after the other: 0.2 ms for 3,000 names, for every entry in the oplog.
So this builds a binary search, which takes 0.02 ms.
"""

from collections.abc import Collection, Mapping
from typing import Final

from mnc.model import ALL_DATABASES

_Expression = Mapping[str, object]

NAME: Final = "$$name"
"""The collection's name in the test of `has_collection`."""

FEW_NAMES: Final = 16
"""How many names to compare one after the other."""


def has_collection(test: _Expression, *, database: str | None) -> _Expression:
    """Return an expression for events with a collection whose NAME passes `test`.

    NAME is the collection's name in `database`, as in `Namespace.name_in`. A rename has two
    collections.
    """

    def passes(field: str) -> _Expression:
        return {"$let": {"vars": {"name": name_in(field, database=database)}, "in": test}}

    is_rename = {"$eq": ["$operationType", "rename"]}
    return {"$or": [passes("ns"), {"$and": [is_rename, passes("to")]}]}


def name_in(field: str, *, database: str | None) -> object:
    """Return an expression for the NAME of the collection in an event's field `ns` or `to`."""
    name = f"${field}.coll"
    return {"$concat": [f"${field}.db", ".", name]} if database == ALL_DATABASES else name


def is_among(names: Collection[str]) -> _Expression:
    """Return a test for `has_collection`: whether NAME is one of `names`."""
    ordered = sorted(names)  # by their bytes, as MongoDB compares them
    if len(ordered) <= FEW_NAMES:
        return {"$in": [NAME, {"$literal": ordered}]}
    half = len(ordered) // 2
    is_before = {"$lt": [NAME, {"$literal": ordered[half]}]}
    return {"$cond": [is_before, is_among(ordered[:half]), is_among(ordered[half:])]}
