"""Remove the statistics and the index that older sinks have added to a table for its views.

They slow down each write and ANALYZE, and views that read typed rows don't use them.
"""

from typing import Final

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Names, shortened
from mnc_postgres.views.quoting import quoted

_REMOVALS: Final = """
select format('drop statistics %%s.%%I', stxnamespace::regnamespace, stxname) from pg_statistic_ext
where stxrelid = to_regclass(%s) and stxname ~ '^mnc_statistics_' and pg_has_role(stxowner, 'usage')
union all
select format('drop index %%s', indexrelid::regclass)
from pg_index join pg_class on pg_class.oid = indexrelid
where indrelid = to_regclass(%s) and relname ~ '^mnc_id_' and pg_has_role(relowner, 'usage')
"""


async def remove_tuning(connection: Connection, names: Names) -> None:
    """Drop a table's statistics and its index for `_id`. Raises LockNotAvailable.

    They stay while the table has a flat view such as `users_view`, whose reports need them.
    """
    flat = [quoted(names.schema, shortened(names.table + it)) for it in ("_view", "_typed_view")]
    query = "select from pg_class where oid in (to_regclass(%s), to_regclass(%s)) and relkind = 'v'"
    if await fetch(connection, query, *flat):
        return
    rows = names.quoted["rows"]
    for (statement,) in await fetch(connection, _REMOVALS, rows, rows):
        async with connection.transaction():
            await connection.execute("set local lock_timeout = '10ms'")
            await connection.execute(statement)
