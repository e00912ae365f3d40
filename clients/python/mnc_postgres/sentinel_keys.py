"""Find out whether a table has rows, which reveals a TRUNCATE, without searching for a row.

A search passes every deleted row that a long report may still need. So the sink remembers a few
keys that it has written, its *sentinels*, and only searches once all of those are gone.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Names

_MAX_KEYS: Final = 16

PRESENT: Final = "select id from {rows} where id = any(%b::text[])"


class SentinelKeys(NamedTuple):
    """Keys that probably have rows, oldest first."""

    keys: Sequence[str] = ()
    are_all: bool = False
    """Whether the table has no other rows, so that a queue that is often empty needs no search."""

    def with_keys(self, written: Sequence[str]) -> "SentinelKeys":
        """Add keys. The oldest sentinel stays, because a row that has lasted is likely to last."""
        keys = [*dict.fromkeys([*self.keys, *written[-_MAX_KEYS - 1 :]])]
        if len(keys) <= _MAX_KEYS:
            return SentinelKeys(keys, self.are_all)
        return SentinelKeys([keys[0], *keys[1 - _MAX_KEYS :]])

    async def checked(self, connection: Connection, names: Names) -> "SentinelKeys":
        """Return sentinels that have rows. There are none only if the table is empty."""
        present = {key for (key,) in await fetch(connection, names.fill(PRESENT), [*self.keys])}
        if present or self.are_all:
            return self._replace(keys=[key for key in self.keys if key in present])
        # Unlike `limit 1`, this uses the index, and so doesn't scan the pages of deleted rows.
        ((key,),) = await fetch(connection, names.fill("select min(id) from {rows}"))
        return SentinelKeys(are_all=True) if key is None else SentinelKeys([key])
