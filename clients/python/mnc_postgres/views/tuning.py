"""The statistics and the index with which Postgres plans reports on the views of `--view` well.

Without statistics, Postgres expects each condition on a converted field to keep 0.5 % of the rows,
and then joins by comparing every row with every other.
"""

from collections.abc import Iterable
from hashlib import sha256
from itertools import islice
from typing import Final

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Names, shortened
from mnc_postgres.views.quoting import do, literal, quoted

MAX_STATISTICS: Final = 50
"""For each of a table's statistics, ANALYZE converts a field of up to 30,000 documents."""

_STATISTICS: Final = """declare
    it record; is_new boolean := false;
begin
    if current_setting('server_version_num')::int < 140000 then return; end if;{removal}
    for it in select * from (values
        {statistics}
    ) as wanted (name, expression) loop
        exit when (select count(*) >= {limit} from pg_statistic_ext
            where stxrelid = {rows}::regclass and stxname ~ '^mnc_statistics_');
        continue when exists (select from pg_statistic_ext
            where stxname = it.name and stxnamespace = {schema}::regnamespace);
        execute format('create statistics %s.%I on (%s) from %s',
            {schema}, it.name, it.expression, {rows});
        is_new := true;
    end loop;
    if is_new then execute 'analyze ' || {rows}; end if;{handler}
end"""

_REMOVE_PLAIN: Final = """
    for it in select stxnamespace::regnamespace as home, stxname from pg_statistic_ext
        where stxrelid = {rows}::regclass and stxname ~ '^mnc_statistics_'
            and strpos(pg_get_statisticsobjdef(oid), '_of(document, ') = 0
    loop
        execute format('drop statistics %s.%I', it.home, it.stxname);
    end loop;"""

_REMOVALS: Final = """
select format('drop statistics %%s.%%I', stxnamespace::regnamespace, stxname) from pg_statistic_ext
where stxrelid = to_regclass(%s) and stxname ~ '^mnc_statistics_' and pg_has_role(stxowner, 'usage')
union all
select format('drop index %%s', indexrelid::regclass)
from pg_index join pg_class on pg_class.oid = indexrelid
where indrelid = to_regclass(%s) and relname ~ '^mnc_id_' and pg_has_role(relowner, 'usage')
"""

_UNLESS_OWNER: Final = "\nexception when insufficient_privilege then\n    raise warning '%', {};"


def _name(prefix: str, names: Names, expression: str, *, digits: int) -> str:
    return shortened(f"{prefix}_{sha256(expression.encode()).hexdigest()[:digits]}_{names.table}")


def create_statistics(names: Names, expressions: Iterable[str], *, only_of_fields: bool) -> str:
    """Return the statement that adds statistics for the first expressions, if there are any.

    With `only_of_fields`, it drops those that don't call `conversions.create_field_functions`.
    """
    rows = names.quoted["rows"]
    statistics = ",\n        ".join(
        f"({literal(_name('mnc_statistics', names, it, digits=10))}, {literal(it)})"
        for it in islice(expressions, MAX_STATISTICS)
    )
    warning = f"the view has no statistics unless the owner of {rows} runs this statement"
    block = _STATISTICS.format(
        statistics=statistics,
        limit=MAX_STATISTICS,
        rows=literal(rows),
        schema=literal(quoted(names.schema)),
        handler=_UNLESS_OWNER.format(literal(warning)),
        removal=_REMOVE_PLAIN.format(rows=literal(rows)) if only_of_fields else "",
    )
    return do(block) if statistics else ""


def _index(names: Names, expression: str) -> tuple[str, str]:
    """Return the name and the definition of the index for `_id`. A B-tree would reject long ids."""
    name = _name("mnc_id", names, expression, digits=6)
    return name, f"{quoted(name)}\n    on {names.quoted['rows']} using hash (({expression}))"


def create_index(names: Names, expression: str, *, replaces: str | None) -> str:
    """Return the statement that indexes `_id`, and drops the index that this one `replaces`."""
    rows = names.quoted["rows"]
    warning = f"the view's column _id has no index unless the owner of {rows} runs this statement"
    drop = ""
    if replaces:
        old = quoted(names.schema, _index(names, replaces)[0])
        drop = f"    if to_regclass({literal(old)}) is not null then drop index {old}; end if;\n"
    return do(
        f"begin\n    create index if not exists {_index(names, expression)[1]};\n{drop}"
        f"    analyze {rows};{_UNLESS_OWNER.format(literal(warning))}\nend"
    )


async def remove_tuning(connection: Connection, names: Names) -> None:
    """Drop a table's statistics and its index for `_id`, which typed rows don't need.

    The sink of mnc 0.7.0 creates them for `--view-schema`. Raises LockNotAvailable.
    """
    for (statement,) in await fetch(connection, _REMOVALS, *[names.quoted["rows"]] * 2):
        async with connection.transaction():
            await connection.execute("set local lock_timeout = '10ms'")
            await connection.execute(statement)
