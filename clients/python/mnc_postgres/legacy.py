"""The older forms of the sink's tables, which no other module has to recognise.

| Form | Treatment |
| --- | --- |
| a progress table with fewer columns | gets the others, where that is allowed and safe |
| documents as `json`, without `original`, perhaps under bucket keys | converted, once |
| a progress row without `collection` or `was_complete` | interpreted |
| a progress row with an outdated `checked_position` | interpreted |
| a bookmark whose snapshot is the rename | interpreted |

The last release must be able to take over every table that `upgrade` has changed.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final

import psycopg
from mnc_client import Change, ChangesLostError, Position, Publication, changes
from psycopg import sql

from mnc_postgres.errors import SetupError, reason_to_wait, summary
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.rows import NUL
from mnc_postgres.schema import PROGRESS_COLUMNS, Layout, Names, columns_of, inspect, table_for
from mnc_postgres.source import Source


async def upgrade(connection: Connection, names: Names, *, warn: Callable[[str], None]) -> None:
    """Give the existing tables the current form. Only their writer may call this.

    Raises SetupError if the documents can't be converted; they are unchanged then.
    """
    found = await inspect(connection, names)
    if found.progress_columns:
        await _add_progress_columns(connection, found, warn)
    if found.columns and "original" not in found.columns:
        await _convert_documents(connection, await inspect(connection, names), warn)


def require_jsonb(layout: Layout) -> None:
    """Raise SetupError for a table that `upgrade` has yet to convert."""
    if layout.columns["document"] == "json":
        raise SetupError(
            f"the table {layout.names.table} stores its documents as json; let this version of "
            "the sink write the table first, which converts them to jsonb"
        )


_TABLE_FACTS: Final = """
select pg_has_role(relowner, 'usage'),
    relreplident <> 'd' or exists (select from pg_index where indrelid = it.oid and indisprimary),
    exists (select from pg_publication_tables where (schemaname, tablename) = (nspname, relname))
from pg_class as it join pg_namespace on pg_namespace.oid = relnamespace
where it.oid = to_regclass(%s)
"""

_AS_OWNER: Final = "as the table's owner; with logical replication, run it first on any subscribers"


async def _inspect_table(connection: Connection, quoted_name: str) -> tuple[bool, bool]:
    """Return whether the sink may add a column, and whether the table has a replica identity."""
    ((is_owner, has_identity, is_published),) = await fetch(connection, _TABLE_FACTS, quoted_name)
    has_subscribers = is_published and has_identity  # a new column would stop their replication
    return is_owner and not has_subscribers, has_identity


async def _add_progress_columns(
    connection: Connection, layout: Layout, warn: Callable[[str], None]
) -> None:
    name = layout.names.quoted["progress"]
    may_alter, has_identity = await _inspect_table(connection, name)
    additions = [
        f"add {column} {kind}"
        for column, kind in PROGRESS_COLUMNS.items()
        if column not in layout.progress_columns
    ]
    # Without a replica identity, Postgres rejects every update once a publication has the table.
    actions = ", ".join(additions if has_identity else [*additions, "replica identity full"])
    if actions and may_alter:
        with suppress(psycopg.errors.LockNotAvailable):  # a report or a backup may take hours
            await connection.execute(f"alter table {name} {actions}")
            return
    if additions:
        warn(
            "the progress table lacks columns for monitoring or for snapshots. Run this statement "
            f"{_AS_OWNER}: alter table {name} {actions}"
        )


_OBSTACLES: Final = {
    "0A000": "Drop what depends on the column document, and create it again after the conversion",
    "23505": "If a document also has a row under its bucket key, which contains =, delete the "
    "row with the lower seq",
}
"""What to do if Postgres refuses the conversion, by SQLSTATE."""


async def _convert_documents(
    connection: Connection, layout: Layout, warn: Callable[[str], None]
) -> None:
    """Convert the documents and their ids in one transaction, which leaves the position valid."""
    name = layout.names.quoted["rows"]
    problem = f"the table {layout.names.table} must be converted to jsonb with a column original"
    script = "; ".join(await _conversion(connection, layout))
    may_alter, _ = await _inspect_table(connection, name)
    if not may_alter:
        raise SetupError(
            f"{problem}, but the user doesn't own it, or a publication includes it. Stop its "
            f"sinks, and run this transaction {_AS_OWNER}: begin; {script}; commit"
        )
    warn("converting the table to jsonb with a column original; its readers wait meanwhile")
    try:
        async with connection.transaction():
            await connection.execute(script)
    except psycopg.Error as error:
        if reason_to_wait(error):
            raise
        cause = summary(error)
        if error.sqlstate == "0A000" and error.diag.message_detail:  # others may quote a document
            cause += f" ({error.diag.message_detail})"
        remedy = _OBSTACLES.get(error.sqlstate or "", "Correct the cause; see the Postgres log")
        raise SetupError(
            f"{problem}, which Postgres refuses: {cause}. The table is unchanged. {remedy}. Or "
            "drop the table, and run `mnc snapshot` for its collection"
        ) from None


async def _conversion(connection: Connection, layout: Layout) -> list[str]:
    """Return the statements of the conversion, which users may have to run themselves."""
    quoted = layout.names.quoted
    statements = [f"alter table {quoted['rows']} add original text, alter document drop not null"]
    if layout.columns["document"] == "json":
        # This does what `Row.of` does. Unlike an update, USING fires none of the user's triggers.
        nul, mark = (sql.Literal(it).as_string().strip() for it in (NUL.pattern, r"\1\\ufffd"))
        statements.append(
            f"alter table {quoted['rows']} alter original type text"
            f" using case when document::text ~ {nul} then document::text end,"
            " alter document type jsonb"
            f" using regexp_replace(document::text, {nul}, {mark}, 'g')::jsonb"
        )
    statements += [
        f"update {quoted[table]} set id = {_ENCODED_ID} where {_IS_BUCKET_KEY}"
        for table in ("rows", "set_aside", "staged")
        if await columns_of(connection, quoted[table])
    ]
    if await columns_of(connection, quoted["unchanged"]):
        statements.append(
            f"update {quoted['unchanged']} set unchanged_ids = array(select case when "
            f"{_IS_BUCKET_KEY} then {_ENCODED_ID} else id end from unnest(unchanged_ids) as id)"
        )
    if "was_complete" in layout.progress_columns:
        # Beside such a table, a null in `complete` may mean that no snapshot has ended yet.
        statements.append(
            f"update {quoted['progress']} set was_complete = false"
            " where was_complete is null and complete is null"
        )
    return statements


_IS_BUCKET_KEY: Final = "id ~ '^[^(]*=[^(]*$'"
"""An encoded id only has `=` within parentheses, which a bucket key escapes."""

_ENCODED_ID: Final = (
    "replace(replace(replace(replace(replace(replace(replace(id, '==', '%'), '=3A', ':'),"
    " '=40', '@'), '=28', '('), '=29', ')'), '=2C', ','), '=3D', '=')"
)
"""`mnc_client.from_key` in SQL, for every character that an encoded id can have."""


def is_checked(row: Mapping[str, Any]) -> bool:
    """Return whether a progress row's `has_rows` and the changes that were set aside are current.

    A writer that maintains neither moves `position` without `checked_position`. The last release
    applies the same test, so every write has to set both columns.
    """
    if row.get("checked_position") is None:
        return "checked_position" not in row or row.get("has_rows") is not None
    return bool(row["checked_position"] == row["position"])


def was_complete(row: Mapping[str, Any]) -> bool:
    """Return whether a null in a progress row's `complete` stands for a withheld True."""
    noted = row.get("was_complete")
    return bool(row.get("snapshot") if noted is None else noted)


def snapshot_in_bookmark(begin: int, replaced_at: int) -> int:
    """Return where a bookmark's snapshot began, or 0 if it only has the rename in that place."""
    return begin if begin > replaced_at else 0


async def has_foreign_position(source: Source, own: Publication, row: Mapping[str, Any]) -> bool:
    """Return whether a progress row without `collection` is another collection's; False in doubt.

    The last event that the table has applied must be one of the collection's.
    """
    # The sink reports an invalid position or a loss when it reads the stream.
    with suppress(ValueError, ChangesLostError):
        return await _is_foreign(source, own, Position.parse(row["position"]))
    return False


async def _is_foreign(source: Source, own: Publication, position: Position) -> bool:
    if not position.anchor or own.last_event_seq in {None, position.anchor}:
        return False
    created_s = (await _first_batch(source, ""))[1].created_s
    if created_s == position.created_s:
        # A restored stream lacks the event too, which is likelier for the collection's usual table.
        if source.table == table_for(source.collection):
            return False
    elif created_s >= position.stored_ns // 10**9:
        return False  # the stream may have been recreated
    if (own.last_event_seq or 0) < position.anchor:
        return True
    events, _ = await _first_batch(source, f"{position.anchor - 1}@{created_s}")
    if not events or events[0].sequence == position.anchor:
        return False
    link = (events[0].message.headers or {}).get("Mnc-Previous", "").partition(" ")[0]
    return link.isdecimal() and int(link) < position.anchor


async def _first_batch(source: Source, after: str) -> tuple[Sequence[Change], Position]:
    batches = changes(
        source.jetstream, source.stream, source.collection, after, raise_unreadable=False
    )
    async with aclosing(batches):
        events, position = await anext(batches)
    return events, Position.parse(position)
