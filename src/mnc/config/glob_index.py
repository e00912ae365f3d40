"""Look up entries such as `orders_*` or `tenant_*.users` without trying each of them. Pure.

Settings can have hundreds of sections, and validation compares each with all the others.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Generic, TypeVar

from mnc.model import Namespace

_T = TypeVar("_T")


class GlobIndex(Generic[_T]):
    """Maps names and globs to values, by their text before the first wildcard and after the last.

    Results are candidates: none is missing, but the caller still has to match them.
    """

    def __init__(self, entries: Iterable[tuple[str, _T]], *, home: str) -> None:
        """`entries` are written as in MONGO_WATCH_COLLECTIONS, and must not be exclusions."""
        self._home = home
        self._values: list[_T] = []
        self._by_ends = defaultdict[tuple[str, str], list[int]](list)
        for entry, value in entries:
            self._by_ends[self._ends(entry)].append(len(self._values))
            self._values.append(value)
        self._lengths = {(len(prefix), len(suffix)) for prefix, suffix in self._by_ends}

    def may_match(self, namespace: Namespace) -> Sequence[_T]:
        """Return the values of the entries that may match a collection."""
        name = str(namespace)
        return self._with((name[:head], name[len(name) - tail :]) for head, tail in self._lengths)

    def may_overlap(self, entry: str) -> Sequence[_T]:
        """Return the values of the entries that may have a collection in common with `entry`."""
        head, tail = self._ends(entry)
        return self._with(
            (prefix, suffix)
            for prefix, suffix in self._by_ends
            if (prefix.startswith(head) or head.startswith(prefix))
            and (suffix.endswith(tail) or tail.endswith(suffix))
        )

    def _ends(self, entry: str) -> tuple[str, str]:
        parts = re.split("[*?]", str(Namespace.of(entry, home=self._home)))
        return parts[0], parts[-1]

    def _with(self, ends: Iterable[tuple[str, str]]) -> Sequence[_T]:
        """Return the distinct values of these ends, in the order of their entries."""
        positions = sorted(position for key in ends for position in self._by_ends.get(key, ()))
        return [*dict.fromkeys(self._values[position] for position in positions)]
