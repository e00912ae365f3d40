"""Write a view that has a typed column for each top-level field of a table's documents.

A column gets the type of most of its field's values. Plain JSON has dates, decimals and large
integers as strings, so those are recognised by their form; Extended JSON says what they are.

The view converts values with SQL functions, which return null instead of failing. They depend on no
setting of the session, so they are immutable and can be indexed.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from psycopg import sql

from mnc_postgres.pool import Connection, fetch
from mnc_postgres.rows import NUL
from mnc_postgres.schema import Layout, shortened

_log = logging.getLogger("mnc_postgres")

_MAX_COLUMNS: Final = 1000
"""Postgres allows 1,600, and a join needs room for the columns of its other tables."""

_DAY: Final = (
    "[0-9]{4}-((0[13578]|1[02])-31|(0[13-9]|1[0-2])-(29|30)|(0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8]))"
    "|([0-9]{2}(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29"
)
_TIME: Final = "([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]([.][0-9]{1,9})?"
_TIMESTAMP: Final = f"^(?!0000)({_DAY})T{_TIME}(Z|[+-](0[0-9]|1[0-5]):[0-5][0-9])$"
"""Only matches times that exist. With its offset, such a text is the same time in every session."""

_NUMBER: Final = "^-?(0|[1-9][0-9]{0,39})([.][0-9]{1,40})?([Ee][+-][0-9]{1,4})?$"

_TEXT: Final = "value #>> '{}'"

_FUNCTIONS: Final = {
    "text": f"""case
        when jsonb_typeof(value) = 'string' then {_TEXT}
        when coalesce(value #>> '{{$binary,subType}}', value ->> '$type') = '04'
            and binary_data ~ '^[A-Za-z0-9+/]{{22}}==$'
            then encode(decode(binary_data, 'base64'), 'hex')::uuid::text
        else coalesce(value ->> '$oid', value ->> '$uuid', value ->> '$symbol', binary_data)
    end
    from coalesce(value #>> '{{$binary,base64}}', value ->> '$binary') as binary_data""",
    "numeric": f"""case
        when jsonb_typeof(value) = 'number' then value::numeric
        when digits ~ '{_NUMBER}' then digits::numeric
    end
    from coalesce(
        value ->> '$numberInt', value ->> '$numberLong', value ->> '$numberDouble',
        value ->> '$numberDecimal', {_TEXT}
    ) as digits""",
    "timestamptz": f"""case
        when moment ~ '{_TIMESTAMP}'
            then moment::timestamptz
        when value -> '$date' is not null and moment ~ '^(-[0-9]{{1,14}}|[0-9]{{1,15}})$'
            then (timestamp '1970-01-01' + moment::bigint / 86400000 * interval '1 day'
                + moment::bigint % 86400000 * interval '1 millisecond') at time zone 'UTC'
    end
    from coalesce(value #>> '{{$date,$numberLong}}', value ->> '$date', {_TEXT}) as moment""",
    "boolean": "case when jsonb_typeof(value) = 'boolean' then value::boolean end",
}
"""The query that converts `value` to each type."""

_FORM: Final = f"""case jsonb_typeof(value)
    when 'string' then case
        when {_TEXT} ~ '{_TIMESTAMP}' then 'timestamptz'
        when {_TEXT} !~ '{_NUMBER}' then 'text'
        when {_TEXT} ~ '[.Ee]' or abs(({_TEXT})::numeric) between 2 ^ 53 and 2 ^ 63 then 'decimal'
        else 'digits'
    end
    when 'object' then case
        when value ? '$date' then 'timestamptz'
        when value ?| '{{$numberInt,$numberLong,$numberDouble,$numberDecimal}}' then 'numeric'
        when value ?| '{{$oid,$uuid,$symbol,$binary}}' then 'text'
        else 'jsonb'
    end
    when 'array' then 'jsonb'
    when 'number' then 'numeric'
    else jsonb_typeof(value)
end"""
"""A value's SQL type, `null`, or for a string that may be a number `decimal` or `digits`."""


def create_functions(schema: str) -> str:
    """Return the statements for the functions that a schema's views call."""
    return "\n".join(
        f"create or replace function {_quoted(schema, f'mnc_{kind}')}(value jsonb) returns {kind}\n"
        f"language sql immutable parallel safe as $mnc$\n    select {query}\n$mnc$;\n"
        for kind, query in _FUNCTIONS.items()
    )


async def create_view(connection: Connection, layout: Layout) -> str:
    """Return the statement for a table's view. Postgres reads the whole table for it."""
    schema, table, rows = layout.names.schema, layout.names.table, layout.names.quoted["rows"]
    document = "document"
    if layout.columns["document"] == "json":
        replacement = _literal(r"\1\\ufffd")
        document = f"regexp_replace(document::text, {_literal(NUL.pattern)}, {replacement}, 'g')"
        document += "::jsonb"
    query = f"select key, {_FORM}, count(*) from {rows}, jsonb_each({document}) group by 1, 2"
    forms = defaultdict[str, Counter[str]](Counter)
    # With ids as field names, there is no limit to the fields.
    frequent = f"{query} order by 3 desc, 1 limit {10 * _MAX_COLUMNS}"
    for field, form, count in await (await connection.execute(frequent)).fetchall():
        forms[field][form] = count
    if not forms:
        _log.warning("%s: the table is empty, so its view only has the column _id", table)
    fields = sorted(forms.keys() - {"_id"}, key=lambda it: (-forms[it].total(), it))
    if len(fields) >= _MAX_COLUMNS:
        _log.warning("%s: the view only has the %d most frequent fields", table, _MAX_COLUMNS)
    columns = [
        f"{_conversion(schema, f'{document} -> {_literal(field)}', field, forms[field])} as {name}"
        for field, name in _column_names(["_id", *sorted(fields[: _MAX_COLUMNS - 1])])
    ]
    select = ",\n    ".join(columns)
    return (
        f"create view {await _view_name(connection, schema, table)} as\nselect\n    {select}\n"
        f"from {rows}\nwhere document is not null;\n"
    )


async def _view_name(connection: Connection, schema: str, table: str) -> str:
    """Return the quoted name, which avoids the table of a collection such as `page_view`."""
    name = _quoted(schema, shortened(f"{table}_view"))
    query = "select from pg_class where oid = to_regclass(%s) and relkind <> 'v'"
    is_taken = await fetch(connection, query, name)
    return _quoted(schema, shortened(f"{table}_typed_view")) if is_taken else name


def _column_names(fields: Iterable[str]) -> list[tuple[str, str]]:
    return [(field, _quoted(shortened(field) or "(empty)")) for field in fields]


def _types_of(forms: Mapping[str, int]) -> Counter[str]:
    """Count a field's values by SQL type. Digits are only numbers beside other numbers."""
    has_numbers = "numeric" in forms or "decimal" in forms
    renamed = {"decimal": "numeric", "digits": "numeric" if has_numbers else "text"}
    types = Counter[str]()
    for form, count in sorted(forms.items()):
        if form != "null":
            types[renamed.get(form, form)] += count
    return types


def _conversion(schema: str, value: str, field: str, forms: Mapping[str, int]) -> str:
    types = _types_of(forms)
    if field == "_id" and len(types) != 1:  # no document may lose its id
        return f"coalesce({_quoted(schema, 'mnc_text')}({value}), {value} #>> '{{}}')"
    kind = types.most_common(1)[0][0] if types else "jsonb"
    if kind == "jsonb":
        return f"nullif({value}, 'null')"
    return f"{_quoted(schema, f'mnc_{kind}')}({value})"


def _quoted(*names: str) -> str:
    return sql.Identifier(*names).as_string()


def _literal(text: str) -> str:
    return sql.Literal(text).as_string().strip()
