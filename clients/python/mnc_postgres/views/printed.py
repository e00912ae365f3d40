"""`--view`: write a view that has a typed column for each top-level field of a table's documents.

A new column gets a type that keeps all of its field's values. Postgres only replaces a view if its
columns keep their names, order and types, so those of an existing view take precedence.

The user runs the SQL, and may edit it first. So no plan is recorded, and the existing view's
definition is the only evidence of what its columns show.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from mnc_postgres.errors import SetupError
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Layout, columns_of, shortened
from mnc_postgres.views.catalog import options_of
from mnc_postgres.views.conversions import (
    FORM,
    FROM_KEY,
    HAS_KEY,
    KEPT_FORMS,
    create_field_functions,
    function_name,
)
from mnc_postgres.views.plan import MAX_COLUMNS, lossless_kind, names_for
from mnc_postgres.views.quoting import do, literal, quoted
from mnc_postgres.views.stored_columns import MAX_STORED, store_conversions, stored_name
from mnc_postgres.views.tuning import create_index, create_statistics

_log = logging.getLogger("mnc_postgres")

_PRINTED_NAME: Final = r'(?:"[^"]*")+|\w+'
_PRINTED_FIELD: Final = r"-> '((?:[^']|'')*)'::text\)"
_PRINTED_COLUMN: Final = re.compile(
    rf"(?:{_PRINTED_FIELD}(?:, 'null'::jsonb)?\)+|(?P<stored>{_PRINTED_NAME}))"
    rf" AS (?P<name>{_PRINTED_NAME})"
)
"""The end of a column in a view's definition, as Postgres prints it."""


class _Column(NamedTuple):
    field: str
    kind: str
    forms: Counter[str]
    """How many of the field's values have each form, not counting null."""
    stored_as: str | None = None
    """The table's generated column that has this conversion."""

    @property
    def has_users_column(self) -> bool:
        """Whether the generated column is one that a user has added."""
        return self.stored_as not in {None, stored_name(self.field, self.kind)}

    @property
    def printed_value(self) -> str:
        """How Postgres prints the end of the expression that reads the field."""
        return "-> '{}'::text)".format(self.field.replace("'", "''"))


async def create_view(connection: Connection, layout: Layout, *, stores: bool | None) -> str:
    """Return the statements for a table's view. Postgres reads the whole table for them.

    With `stores`, they add generated columns for slow conversions. With None, the log suggests it.
    Raises SetupError if replacing the view would discard what its user has added.
    """
    table, rows = layout.names.table, layout.names.quoted["rows"]
    view = await _view_name(connection, layout.names.schema, table)
    fields = await _count_forms(connection, layout)
    if not fields:
        _log.warning("%s: the table is empty, so its view only has the column _id", table)
    if len(fields) >= MAX_COLUMNS:
        _log.warning("%s: the view omits fields beyond %d columns", table, MAX_COLUMNS)
    columns, _ = await _columns(connection, layout, view, fields)
    for name, column in columns.items():
        for warning in _warnings(column, view) if column.field in fields else ():
            _log.warning("%s: the column %r %s", table, name, warning)
    values = {name: _conversion(layout, column) for name, column in columns.items()}
    by_frequency = sorted(columns, key=lambda it: -columns[it].forms.total())
    converted = {
        name: values[name]
        for name in by_frequency
        if name != "_id" and columns[name].kind != "jsonb" and not columns[name].stored_as
    }
    slow, functions = _choose_stored(layout, columns.values(), adds=stores), ""
    if is_large := await _has_large_documents(connection, layout):
        functions = create_field_functions(layout.names.schema)
        indexes = await _indexes(connection, layout)
        skipped = {*slow[1], *await _large_fields(connection, layout)}
        # An index, a generated column and `_renamed_fields` all need the plain conversion.
        converted = {
            name: _conversion(layout, columns[name], of_field=True)
            for name in converted
            if name == columns[name].field and name not in skipped
            if columns[name].printed_value not in indexes
        }
        for name, call in converted.items():
            values[name] = _in_place_of(values[name], call)
    from_key = await _from_key(connection, layout, columns["_id"])
    index = create_index(
        layout.names, from_key or values["_id"], replaces=from_key and values["_id"]
    )
    if from_key:
        values["_id"] = _in_place_of(values["_id"], from_key)
    select = ",\n    ".join(f"{value} as {quoted(name)}" for name, value in values.items())
    # Two statements, so that the view keeps its stored columns if new ones can't be added.
    store = "".join(do(store_conversions(layout.names, view, it)) + "\n" for it in slow if it)
    statistics = create_statistics(layout.names, converted.values(), only_of_fields=is_large)
    return (
        f"{functions}create or replace view {view}{await options_of(connection, view)} as\n"
        f"select\n    {select}\nfrom {rows}\nwhere document is not null;\n\n"
        f"{store}{index}{statistics}"
    )


def _in_place_of(conversion: str, equivalent: str) -> str:
    """Postgres removes the second branch, which `_check_unedited` looks for."""
    return f"case when true then {equivalent} else {conversion} end"


async def _has_large_documents(connection: Connection, layout: Layout) -> bool:
    """Return whether ANALYZE would decompress more than 6 MB in its sample of 30,000 rows."""
    query = """
    select avg(case when bytes > 2000 then bytes else 0 end) > 200
    from (select pg_column_size(document #> '{{}}') as bytes from {rows} offset 0) as sizes
    """
    return await fetch(connection, layout.names.fill(query)) == [(True,)]


async def _large_fields(connection: Connection, layout: Layout) -> list[str]:
    """Return the fields whose values alone would take much memory in ANALYZE."""
    query = """
    select key from (select document from {rows}) as documents, jsonb_each(document)
    group by key having avg(pg_column_size(value)) > 500
    """
    return [field for (field,) in await fetch(connection, layout.names.fill(query))]


async def _indexes(connection: Connection, layout: Layout) -> str:
    """Return the definitions of the table's indexes."""
    query = "select pg_get_indexdef(indexrelid) from pg_index where indrelid = to_regclass(%s)"
    return " ".join(it for (it,) in await fetch(connection, query, layout.names.quoted["rows"]))


async def has_view(connection: Connection, layout: Layout) -> bool:
    """Return whether a table has a view with the name that `--view` gives it."""
    view = await _view_name(connection, layout.names.schema, layout.names.table)
    return bool(await columns_of(connection, view))


async def expected_values(connection: Connection, layout: Layout) -> tuple[str, Mapping[str, int]]:
    """Return the quoted name of a table's view, and how many values its columns should have.

    There are no columns if the view doesn't exist, or if its user has made it something else.
    """
    view = await _view_name(connection, layout.names.schema, layout.names.table)
    if not await columns_of(connection, view):
        return view, {}
    try:
        columns, existing = await _columns(
            connection, layout, view, await _count_forms(connection, layout)
        )
    except SetupError:
        return view, {}
    return view, {name: _count_convertible(columns[name]) for name in existing}


def _count_convertible(column: _Column) -> int:
    """Return how many values a column should have. NaN and infinity are null by design."""
    forms = column.forms
    return forms.total() - (forms["nan"] + forms["nan_text"] if column.kind == "numeric" else 0)


async def _columns(
    connection: Connection, layout: Layout, view: str, fields: Mapping[str, Counter[str]]
) -> tuple[Mapping[str, _Column], list[str]]:
    """Return the columns that a view should have, and which of them exist. Raises SetupError."""
    existing = await columns_of(connection, view)
    planned = _plan_columns(fields, existing, await _renamed_fields(connection, layout, view))
    columns = await _with_stored(connection, layout, planned)
    await _check_unedited(connection, view, [columns[name] for name in existing])
    return columns, [*existing]


async def _from_key(connection: Connection, layout: Layout, column: _Column) -> str | None:
    """Return the expression that reads `_id` from the table's key, if that has all ids so far."""
    if not column.forms or column.has_users_column or column.kind not in FROM_KEY:
        return None
    cursor = await connection.execute(f"""
    select from (
        select id, document -> '_id' as value from {layout.names.quoted["rows"]}
        where document is not null offset 0
    ) as ids
    where ({HAS_KEY[column.kind]}) is not true limit 1
    """)
    return None if cursor.rowcount else FROM_KEY[column.kind]


async def _view_name(connection: Connection, schema: str, table: str) -> str:
    """Return the quoted name, which avoids the table of a collection such as `page_view`."""
    name = quoted(schema, shortened(f"{table}_view"))
    query = "select from pg_class where oid = to_regclass(%s) and relkind <> 'v'"
    is_taken = await fetch(connection, query, name)
    return quoted(schema, shortened(f"{table}_typed_view")) if is_taken else name


async def _count_forms(connection: Connection, layout: Layout) -> Mapping[str, Counter[str]]:
    """Return the forms of the most frequent fields. With ids as names, there is no end to them."""
    query = f"""
    select key, jsonb_object_agg(form, total) - 'null' from (
        select key, {FORM} as form, count(*) as total
        from (select document from {layout.names.quoted["rows"]}) as documents,
            jsonb_each(document)
        group by 1, 2
    ) as forms
    group by key order by sum(total) desc, key limit {10 * MAX_COLUMNS}
    """
    return {field: Counter(forms) async for field, forms in await connection.execute(query)}


async def _renamed_fields(connection: Connection, layout: Layout, view: str) -> Mapping[str, str]:
    """Return the fields, by column, that an existing view couldn't give their own names."""
    query = "select coalesce(pg_get_viewdef(to_regclass(%s)), '')"
    ((definition,),) = await fetch(connection, query, view)
    generated = {name: it for it, name in (await _generated_columns(connection, layout)).items()}
    renamed = {}
    for match in _PRINTED_COLUMN.finditer(definition):
        expression = generated.get(_unquoted(match["stored"] or ""), match[0])
        if value := re.search(_PRINTED_FIELD, expression):
            field, name = value[1].replace("''", "'"), _unquoted(match["name"])
            if name != field and name in islice(names_for(field), MAX_COLUMNS):
                renamed[name] = field
    return renamed


def _unquoted(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name


def _plan_columns(
    fields: Mapping[str, Counter[str]], existing: Mapping[str, str], renamed: Mapping[str, str]
) -> Mapping[str, _Column]:
    """Return the view's columns by name: the `existing` ones with their types, and new ones."""
    remaining = {"_id": Counter[str](), **fields}
    columns, found = dict[str, _Column](), dict[str, _Column]()
    for name, kind in existing.items():
        field = renamed.get(name, name)
        short_kind = kind.replace("timestamp with time zone", "timestamptz")
        columns[name] = _Column(field, short_kind, remaining.pop(field, Counter()))
    for field, forms in remaining.items():
        free = (it for it in names_for(field) if it not in columns and it not in found)
        name = next(it for it in free if it == field or it not in fields)
        found[name] = _Column(field, lossless_kind(field, forms), forms)
    added = [*found][: max(MAX_COLUMNS - len(columns), "_id" in found)]
    return columns | {name: found[name] for name in sorted(added, key=lambda it: (it != "_id", it))}


async def _generated_columns(connection: Connection, layout: Layout) -> Mapping[str, str]:
    """Return the table's generated columns by their expressions, without the function's schema."""
    query = """
    select regexp_replace(pg_get_expr(adbin, adrelid), '^("[^"]*"|[^("])*[.]', ''), attname
    from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
    where adrelid = to_regclass(%s) and attgenerated = 's'
    """
    return dict(await fetch(connection, query, layout.names.quoted["rows"]))


async def _with_stored(
    connection: Connection, layout: Layout, columns: Mapping[str, _Column]
) -> Mapping[str, _Column]:
    """Add the generated columns that avoid a conversion in each report."""
    stored = await _generated_columns(connection, layout)
    return {
        name: it._replace(stored_as=stored.get(f"mnc_{it.kind}((document {it.printed_value})"))
        for name, it in columns.items()
    }


def _choose_stored(
    layout: Layout, columns: Iterable[_Column], *, adds: bool | None
) -> tuple[Mapping[str, str], Mapping[str, str]]:
    """Return the types of the stored fields, and of those others with the most values to parse."""
    kept, parsed = dict[str, str](), Counter[tuple[str, str]]()
    for column in columns:
        count = column.forms.total() - column.forms["number"]
        is_slow = column.kind in {"numeric", "timestamptz"}
        if column.has_users_column or column.field == "_id" or not is_slow:
            continue
        if column.stored_as:
            kept[column.field] = column.kind
        elif count > column.forms.total() / 20:
            parsed[column.field, column.kind] = count
    added = dict(key for key, _ in parsed.most_common(MAX_STORED - len(kept)))
    table, fields = layout.names.table, ", ".join(map(repr, added))
    if added and adds:
        _log.info("%s: the SQL locks and rewrites the table to store %s", table, fields)
    elif added and adds is None:
        _log.info(
            "%s: queries on %s would be faster with --stored-columns, which adds generated "
            "columns to the table",
            table,
            fields,
        )
    return kept, added if adds else {}


def _count_others(forms: Counter[str], kind: str) -> int:
    """Return for how many values a type's function returns null."""
    return sum(count for form, count in forms.items() if form not in KEPT_FORMS[kind])


def _warnings(column: _Column, view: str) -> Iterator[str]:
    field, kind, forms, _ = column
    total, best = forms.total(), lossless_kind(field, forms)
    remedy = f"to make it {best}, run `drop view {view}` and then --view again"
    if not forms:
        yield f"is always null, so its type is unknown; it is {kind} for now"
    elif kind not in {"text", "jsonb"}:
        if lost := _count_others(forms, kind):
            why = "they are NaN or infinite" if kind == best else remedy
            yield f"is {kind}, so {lost} of its {total} values are null: {why}"
    elif kind == "jsonb" and kind != best:
        yield f"stays jsonb: {remedy}"
    elif kind == best:
        for other in KEPT_FORMS:
            if other != kind and 0 < (lost := _count_others(forms, other)) < total / 2:
                yield f"is {kind}, because as {other}, {lost} of its {total} values would be null"


async def _check_unedited(connection: Connection, view: str, columns: list[_Column]) -> None:
    """Raise SetupError if an existing view has more than conversions."""
    if not columns:
        return
    ((definition,),) = await fetch(connection, "select pg_get_viewdef(to_regclass(%s))", view)

    def is_field(column: _Column) -> bool:
        is_read = column.printed_value in definition or column.stored_as is not None
        return is_read and column.kind in {*KEPT_FORMS, "jsonb"}

    is_nested = "::text) ->" in definition
    is_filtered = not definition.endswith("document IS NOT NULL);")
    if is_nested or is_filtered or not all(map(is_field, columns)):
        raise SetupError(
            f"the view {view} has columns or conditions that --view would discard; rename that "
            "view with `alter view`, and run --view again"
        )


def _conversion(layout: Layout, column: _Column, *, of_field: bool = False) -> str:
    (field, kind, forms, stored_as), schema = column, layout.names.schema
    value = f"document -> {literal(field)}"
    if kind == "jsonb":
        return f"nullif({value}, 'null')"
    suffix, arguments = ("_of", f"document, {literal(field)}") if of_field else ("", value)
    call = f"{function_name(schema, kind + suffix)}({arguments})"
    if kind == "text" and (_count_others(forms, kind) or not forms):
        return f"coalesce({call}, {function_name(schema, 'any_text' + suffix)}({arguments}))"
    return quoted(stored_as) if stored_as and column.has_users_column else call
