"""Decide which collections and operations a worker handles. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final
from urllib.parse import unquote

from ..change import ACTIONS, Change
from ..names import to_name

_OPERATIONS: Final = (
    *ACTIONS,
    *("create", "createIndexes", "dropIndexes", "modify", "invalidate"),
    *("shardCollection", "reshardCollection", "refineCollectionShardKey"),
)


class Selection:
    """Names, globs and exclusions as in MONGO_WATCH_COLLECTIONS. Raises ValueError."""

    def __init__(self, collection: str | Sequence[str], operations: Sequence[str]) -> None:
        if isinstance(collection, str):
            collection = [collection]
        entries = sorted(set(collection or ()))
        self.text = ",".join(entries)
        self._included = [_split(it) for it in entries if not it.startswith("!")]
        self._excluded = [_split(it[1:]) for it in entries if it.startswith("!")]
        self.names = [it for it in entries if not re.search(r"^!|[*?]", it)]
        self.has_globs = self.names != entries
        self.is_single = len(entries) == 1 and not self.has_globs
        if self._excluded and not self._included:
            raise ValueError(f"{self.text} only excludes collections: add a glob, such as *")
        self._operations = {operations} if isinstance(operations, str) else set(operations)
        if unknown := self._operations.difference(_OPERATIONS):
            raise ValueError(f"{min(unknown)!r} is not an operation: use {', '.join(_OPERATIONS)}")
        self._by_token: dict[str, str] = {}

    def has_operation(self, change: Change) -> bool:
        """Return True also if the operation is unknown, so that nothing is skipped silently."""
        return not (self._operations and change.operation) or change.operation in self._operations

    def collection_of(self, change: Change) -> str:
        """Return the name of a change's collection, or an empty string if it isn't selected."""
        if self.is_single:
            return self.text
        tokens = change.message.subject.split(".")
        if "Mnc-Id" in (change.message.headers or {}):  # custom subjects
            return self._match(change, tokens)
        name = self._by_token.get(tokens[1])  # saves parsing each payload
        if name is None:
            name = self._match(change, tokens)
            if change.key and len(self._by_token) < 100_000:
                self._by_token[tokens[1]] = name
        return name

    def _match(self, change: Change, tokens: Sequence[str]) -> str:
        collection = change.collection or unquote(tokens[1])
        full_name = f"{change.database}.{collection}"
        # A subject names the database unless it is the default one, but always for a dotted name.
        is_default = to_name(full_name) not in tokens
        for assumed in {is_default, is_default or "." in collection}:
            is_included = _is_listed(self._included, change, collection, is_default=assumed)
            is_excluded = _is_listed(self._excluded, change, collection, is_default=assumed)
            if is_included and not is_excluded:
                return full_name
        return ""


def _is_listed(
    patterns: Sequence[tuple[str | None, str]], change: Change, collection: str, *, is_default: bool
) -> bool:
    """Return whether a pattern matches. One without a database applies to the default database."""
    for database, name in patterns:
        if not fnmatchcase(collection, name):
            continue
        is_in_database = is_default if database is None else fnmatchcase(change.database, database)
        if is_in_database:
            return True
    return False


def _split(entry: str) -> tuple[str | None, str]:
    """Return the patterns for the database, if the entry has one, and for the collection."""
    pattern = entry.replace("[", "[[]")  # only * and ? are wildcards
    if "." not in pattern:
        return None, pattern
    database, name = pattern.split(".", 1)
    return database, name
