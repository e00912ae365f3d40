"""Who owns a collection's typed rows and views, and who may read the typed rows.

The triggers run as the role that has created them. So that role has to own every typed table and
view, even after the sink's login was rotated to another user.

The typed rows are copies of the documents, to which neither the privileges nor the policies of the
documents' table apply. So only their owner may read them, and everybody else uses the views.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from psycopg.errors import LockNotAvailable

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import columns_of
from mnc_postgres.views.catalog import plans_of
from mnc_postgres.views.quoting import literal
from mnc_postgres.views.reports import BRIEFLY
from mnc_postgres.views.triggers import Triggers

_OWNER: Final = """
select proowner::regrole::text, proowner <> quote_ident(current_user)::regrole from pg_proc
where oid = to_regprocedure(%s) and pg_has_role(proowner, 'usage')
"""

_TRANSFERS: Final = """
select format('alter table %%s owner to %%s', oid::regclass, %s::text)
from unnest(%s::text[]) as name join pg_class on oid = to_regclass(name)
where relowner = quote_ident(current_user)::regrole
"""

_REVOCATIONS: Final = """
select distinct format('revoke all on %%s from %%s cascade', oid::regclass,
    case grantee when 0 then 'public' else grantee::regrole::text end)
from unnest(%s::text[]) as name join pg_class on oid = to_regclass(name), aclexplode(relacl)
where grantee <> relowner and pg_has_role(relowner, 'usage')
"""

_ROW_SECURITY: Final = """
select format('alter table %%s enable row level security', oid::regclass)
from unnest(%s::text[]) as name join pg_class on oid = to_regclass(name)
where not relrowsecurity and pg_has_role(relowner, 'usage')
    and (select relrowsecurity from pg_class where oid = to_regclass(%s))
"""
"""Without a policy, this hides all rows from `pg_read_all_data`, which no revocation affects. It
would make that role's `pg_dump` fail, so it is only for tables that have the same effect."""


async def act_as_owner(connection: Connection, sql: Triggers) -> None:
    """Give the session the role of a collection's triggers, and protect the existing typed rows.

    Without triggers, or without a membership in their role, the session has its user's role.
    Raises LockNotAvailable.
    """
    await connection.execute("reset role")
    found = await fetch(connection, _OWNER, f"{sql.function}()")
    if not found:
        return
    ((owner, is_other),) = found
    tables = [sql.pending, sql.versions]
    typed = f"select format('%I.%I', {literal(sql.layout.names.schema)}, jsonb_object_keys(tables))"
    tables += await _listed(connection, sql, typed, sql.states)
    if is_other:  # an older sink may have created some of these as the user
        name = "select format('%I.%I', view_schema, view_name)"
        views = await _listed(connection, sql, name, plans_of(sql.layout))
        await _run_each(connection, _TRANSFERS, owner, [*tables, *views])
        await connection.execute(f"set role {owner}")
    with suppress(LockNotAvailable):
        await protect(connection, sql, tables)


async def protect(connection: Connection, sql: Triggers, tables: Collection[str]) -> None:
    """Keep other roles from reading some tables of typed rows. Raises LockNotAvailable."""
    await _run_each(connection, _REVOCATIONS, [*tables])
    await _run_each(connection, _ROW_SECURITY, [*tables], sql.layout.names.quoted["rows"])


async def _listed(connection: Connection, sql: Triggers, select: str, table: str) -> list[str]:
    """Return the names in a table's rows for this collection, unless the table was dropped."""
    if not await columns_of(connection, table):
        return []
    cursor = await connection.execute(f"{select} from {table} where {sql.is_own}")
    return [name async for (name,) in cursor]


async def _run_each(connection: Connection, query: str, *values: object) -> None:
    """Run the statements that a query returns, without making reports or the sink wait."""
    for (statement,) in await fetch(connection, query, *values):
        async with connection.transaction():
            await connection.execute(f"{BRIEFLY}; {statement}")
