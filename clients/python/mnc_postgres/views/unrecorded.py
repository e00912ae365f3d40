"""Find the views that a sink has created, but that have no record in `mnc_view_plans`.

`pg_dump --schema-only` leaves such views, and so does a publication without that table. A renamed
view or schema looks the same, because a record has the view's name. No sink can keep a view without
its plan. A successor would need another name, and reports would still read the old view, so the
keeper waits for the administrator instead.

The aliases in a view's query show that a sink has written it, and its name shows for which table.
"""

from typing import Final, NamedTuple

from mnc_postgres.errors import SetupError
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Layout, columns_of, kept_start, truncated
from mnc_postgres.views.catalog import plans_of
from mnc_postgres.views.quoting import quoted
from mnc_postgres.views.triggers import ALIAS

_SINKS_VIEWS: Final = f"""
with named as materialized (
    select oid, relnamespace, relname from pg_class
    where relkind = 'v' and (rtrim(relname, '_') = rtrim(%s, '_') or starts_with(relname, %s))
)
select nspname, relname, is_typed
from named join pg_namespace on pg_namespace.oid = relnamespace
    join pg_rewrite on ev_class = named.oid,
    lateral (select ev_action::text ~ ':aliasname {ALIAS} ' as is_typed) as marks
where (is_typed or ev_action::text ~ ':aliasname converted ')
    and exists (
        select from pg_depend join pg_class as source on source.oid = refobjid
        where (classid, objid) = ('pg_rewrite'::regclass, pg_rewrite.oid)
            and refclassid = 'pg_class'::regclass
            and source.relnamespace = to_regnamespace(%s)
            and (is_typed or source.oid = to_regclass(%s))
    )
order by 1, 2
"""
"""`converted` is the outermost layer of `mnc_postgres.views.definition.converting_query`."""


class Unrecorded(NamedTuple):
    """A view without a record."""

    schema: str
    name: str
    is_typed: bool
    """Whether the view reads typed rows, which may be stale. Otherwise, it converts documents."""


async def find_unrecorded(connection: Connection, layout: Layout) -> list[Unrecorded]:
    """Return a table's views without a record, in any schema."""
    names = layout.names
    found = await fetch(
        connection,
        _SINKS_VIEWS,
        truncated(names.table),
        kept_start(f"{names.table}__"),
        quoted(names.schema),
        names.quoted["rows"],
    )
    plans = plans_of(layout)
    recorded = set[tuple[str, str]]()
    if found and await columns_of(connection, plans):
        cursor = await connection.execute(f"select view_schema::name, view_name from {plans}")
        recorded.update(await cursor.fetchall())
    return [Unrecorded(*it) for it in found if it[:2] not in recorded]


def explain_unrecorded(views: list[Unrecorded], layout: Layout) -> str:
    """Return the problem and its remedies."""
    names = ", ".join(quoted(it.schema, it.name) for it in views)
    return (
        f"no sink keeps {names}, because {plans_of(layout)} has no record of them. If the database "
        "was copied without the rows of mnc_view_plans and mnc_typed_states, copy those rows from "
        "the original. If you have renamed a view, give it a name that doesn't begin with "
        f"{layout.names.table}. If you have renamed the views' schema, undo that, or follow "
        '"Remove the views" in docs/postgres-reference.md. Otherwise, drop these views, and the '
        "sink creates new ones"
    )


async def require_records(connection: Connection, layout: Layout, schema: str) -> None:
    """Raise SetupError if one of a table's views in a schema has no record."""
    found = await find_unrecorded(connection, layout)
    if views := [it for it in found if it.schema == truncated(schema)]:
        raise SetupError(explain_unrecorded(views, layout))
