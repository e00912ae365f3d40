"""The table in which the documents of a replaced collection wait until all of them have arrived.

`$out` and a rename replace a collection at once, but the new documents arrive with a snapshot, in
many batches. Beside the old rows, they would be counted twice and collide in unique indexes. So
every change from the rename on is *staged*, and the snapshot's end applies them in one transaction.
So does a change that arrives without a snapshot in progress, but the table is then incomplete.

Staged documents can always be read again: meanwhile, the progress row has the position just before
the rename. The real position is in the staging table's *bookmark*, the row with the empty id.
A sink that finds no matching bookmark continues with the rename.
So the table can be unlogged, which also keeps it out of publications, or even temporary.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import psycopg

from mnc_postgres import legacy
from mnc_postgres.errors import SetupError, may_be_rejection
from mnc_postgres.plan import Progress
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.progress_row import position_before_rename
from mnc_postgres.rows import Row
from mnc_postgres.schema import TEMPORARY, Names

# The document is `bytea`, which accepts it in a database of any encoding.
_DEFINITION: Final = "table {staged} (id text primary key, seq bigint, document bytea)"

_IS_USABLE: Final = """
select bool_and(has_table_privilege(attrelid, privilege))
from pg_attribute, unnest(array['select', 'insert', 'update', 'delete']) as privilege
where attrelid = to_regclass(%s) and attname = 'document' and atttypid = 'bytea'::regtype
"""

_UPSERT: Final = """
insert into {staged} select * from unnest(%b::text[], %b::bigint[], %b::bytea[])
on conflict (id) do update set seq = excluded.seq, document = excluded.document
"""


class Staging(NamedTuple):
    """A collection's staging table."""

    names: Names

    @classmethod
    def _candidates(cls, names: Names) -> tuple["Staging", "Staging"]:
        return cls(names), cls(replace(names, staged_schema=TEMPORARY))

    @classmethod
    async def create(cls, connection: Connection, names: Names) -> "Staging":
        """Return a table that outlasts the session, or else a temporary one. Raises SetupError."""
        for staging in cls._candidates(names):
            try:
                if not await staging.is_usable(connection):
                    kind = "temporary" if staging.is_temporary else "unlogged"
                    async with connection.transaction():
                        await staging.names.run(connection, f"create {kind} {_DEFINITION}")
            except psycopg.Error as error:
                if not may_be_rejection(error):
                    raise
            else:
                return staging
        raise SetupError(
            "grant TEMPORARY on the database, or run "
            f"`create unlogged {_DEFINITION.format_map(names.quoted)}` and grant SELECT, INSERT, "
            "UPDATE and DELETE on that table"
        )

    @classmethod
    async def resume(
        cls, connection: Connection, names: Names, stored: Progress
    ) -> tuple["Staging | None", Progress]:
        """Return the table that continues `stored`, and the real progress. Discards leftovers."""
        for staging in cls._candidates(names):
            if real := await staging.bookmarked(connection, stored):
                if position_before_rename(real) == stored.position:
                    return staging, real
                await staging.discard(connection)
        return None, stored

    @property
    def is_temporary(self) -> bool:
        """Whether only the session that has created the table sees it."""
        return self.names.staged_schema == TEMPORARY

    async def is_usable(self, connection: Connection) -> bool:
        """Return whether the table exists, and the user may read and write it."""
        return await fetch(connection, _IS_USABLE, self.names.quoted["staged"]) == [(True,)]

    async def bookmarked(self, connection: Connection, progress: Progress) -> Progress | None:
        """Return `progress` with the bookmark's values; None if the table is gone or empty."""
        query = self.names.fill("select seq, document from {staged} where id = ''")
        if not (await self.is_usable(connection) and (found := await fetch(connection, query))):
            return None
        ((replaced_at, text),) = found
        begin, position = text.decode().split()
        snapshot = legacy.snapshot_in_bookmark(int(begin), replaced_at)
        return replace(progress, position=position, snapshot=snapshot, replaced_at=replaced_at)

    async def write(self, connection: Connection, rows: Sequence[Row], progress: Progress) -> None:
        """Apply changes to the staged documents, and move the bookmark."""
        if deleted := [it.key for it in rows if it.text is None]:
            await self.names.run(connection, "delete from {staged} where id = any(%b)", deleted)
        bookmark = Row("", progress.replaced_at, f"{progress.snapshot} {progress.position}")
        entries = [(it.key, it.seq, it.text.encode()) for it in (bookmark, *rows) if it.text]
        await self.names.run(connection, _UPSERT, *map(list, zip(*entries, strict=True)))

    async def remove(self, connection: Connection, before_seq: int, keys: Sequence[str]) -> None:
        """Remove the documents that are older than a sequence number, and those with these keys."""
        await self.names.run(connection, "delete from {staged} where seq < %s", before_seq)
        await self.names.run(connection, "delete from {staged} where id = any(%b::text[])", keys)

    async def discard(self, connection: Connection) -> None:
        """Empty the table. TRUNCATE waits for backups, but autovacuum skips temporary tables."""
        verb = "truncate" if self.is_temporary else "delete from"
        await self.names.run(connection, f"{verb} {{staged}}")
