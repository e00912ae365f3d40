"""The view `mnc_progress`, which tells analysts how current each of their views is.

A function reads the progress table of each recorded view, in the snapshot of the analyst's query.
A union of those tables would have to be replaced for each new collection, would lock all of them
for each query, and would keep their owner from dropping one.
"""

from typing import Final

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.views.quoting import literal, quoted

NAME: Final = "mnc_progress"

_READ: Final = """declare
    plans regclass := (select typrelid from pg_type where oid = pg_typeof(entry));
    progress regclass := (
        select it.oid from pg_class as it join pg_class as beside using (relnamespace)
        where beside.oid = plans and it.relname = (entry.table_name || '_progress')::name
            and has_table_privilege(it.oid, 'select')
    );
begin
    if progress is not null then
        execute format($query$
            select it.* from %s as stored, jsonb_to_record(to_jsonb(stored.*)) as it (
                database text, collection text, complete boolean,
                source_until timestamptz, views_until timestamptz
            )
            where ($1, $2) in (select view_schema, table_name from %s)
        $query$, progress, plans)
        into database, collection, complete, source_until, views_until
        using {schema}, entry.table_name;
    end if;
end"""
"""The argument's type leads to the tables' schema, even after that was renamed. The argument's
values are checked, because callers can make them up. A progress table may lack columns."""

_CREATE: Final = """
create or replace function {function}(
    entry {plans}, out database text, out collection text, out complete boolean,
    out source_until timestamptz, out views_until timestamptz
) language plpgsql stable security definer set search_path = pg_catalog, pg_temp as {body};
grant execute on function {function}({plans}) to public;

create view {view} as
select view_name,
    coalesce(database, substring(collection from '^([^.]*)[.]')) as database,
    regexp_replace(collection, '^[^.]*[.]', '') as collection,
    (
        select coalesce(substr(string_agg(coalesce('.' || step, '[]'), '' order by number), 2), '')
        from jsonb_array_elements_text(plan -> 'path') with ordinality as steps (step, number)
    ) as path,
    complete, source_until, views_until
from {plans} as entry, {function}(entry)
where view_schema = {schema} and to_regclass(format('%I.%I', view_schema, view_name)) is not null
"""
"""Readers of the view need EXECUTE. To call the function itself, they need USAGE on the schema."""


async def exists(connection: Connection, schema: str, plans: str) -> bool:
    """Return whether a schema has the view for a table of records, given by its quoted name."""
    query = """select from pg_depend where classid = 'pg_rewrite'::regclass
    and (refclassid, refobjid) = ('pg_proc'::regclass, to_regprocedure(%s))"""
    return bool(await fetch(connection, query, f"{quoted(schema, NAME)}({plans})"))


async def create(connection: Connection, schema: str, name: str, plans: str) -> None:
    """Create the view under a free `name`."""
    statements = _CREATE.format(
        function=quoted(schema, NAME),
        body=literal(_READ.format(schema=literal(schema))),
        view=quoted(schema, name),
        plans=plans,
        schema=literal(schema),
    )
    await connection.execute(statements)
