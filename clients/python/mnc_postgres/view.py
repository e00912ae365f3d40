"""Write a view that has a typed column for each top-level field of a table's documents.

A new column gets a type that keeps all of its field's values. Postgres only replaces a view if its
columns keep their names, order and types, so those of an existing view take precedence.
"""

import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Final, NamedTuple

from psycopg import sql

from mnc_postgres.conversions import FORM, KEPT_FORMS, function_name
from mnc_postgres.errors import SetupError
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.rows import NUL
from mnc_postgres.schema import Layout, columns_of, shortened

_log = logging.getLogger("mnc_postgres")

_MAX_COLUMNS: Final = 1000
"""Postgres allows 1,600, and a join needs room for the columns of its other tables."""

_EMPTY_NAME: Final = "(empty)"


class _Column(NamedTuple):
    field: str
    kind: str
    forms: Counter[str]
    """How many of the field's values have each form, not counting null."""
    stored_as: str | None = None
    """The table's generated column that has this conversion."""

    @property
    def printed_value(self) -> str:
        """How Postgres prints the end of the expression that reads the field."""
        return "-> '{}'::text)".format(self.field.replace("'", "''"))


async def create_view(connection: Connection, layout: Layout) -> str:
    """Return the statements for a table's view. Postgres reads the whole table for them.

    Raises SetupError if replacing the view would discard what its user has added.
    """
    table, rows = layout.names.table, layout.names.quoted["rows"]
    view = await _view_name(connection, layout.names.schema, table)
    fields = await _count_forms(connection, layout)
    if not fields:
        _log.warning("%s: the table is empty, so its view only has the column _id", table)
    if len(fields) >= _MAX_COLUMNS:
        _log.warning("%s: the view omits fields beyond %d columns", table, _MAX_COLUMNS)
    existing = await columns_of(connection, view)
    columns = await _with_stored(connection, layout, _plan_columns(fields, existing))
    options = await _options_of(connection, view, [columns[name] for name in existing])
    for name, column in columns.items():
        for warning in _warnings(column, view) if column.field in fields else ():
            _log.warning("%s: the column %r %s", table, name, warning)
    select = ",\n    ".join(
        f"{_conversion(layout, column)} as {_quoted(name)}" for name, column in columns.items()
    )
    return (
        f"create or replace view {view}{options} as\nselect\n    {select}\n"
        f"from {rows}\nwhere document is not null;\n\n{_create_index(layout, columns['_id'])}"
    )


async def _view_name(connection: Connection, schema: str, table: str) -> str:
    """Return the quoted name, which avoids the table of a collection such as `page_view`."""
    name = _quoted(schema, shortened(f"{table}_view"))
    query = "select from pg_class where oid = to_regclass(%s) and relkind <> 'v'"
    is_taken = await fetch(connection, query, name)
    return _quoted(schema, shortened(f"{table}_typed_view")) if is_taken else name


async def _count_forms(connection: Connection, layout: Layout) -> Mapping[str, Counter[str]]:
    """Return the forms of the most frequent fields. With ids as names, there is no end to them."""
    query = f"""
    select key, jsonb_object_agg(form, total) - 'null' from (
        select key, {FORM} as form, count(*) as total
        from (select document from {layout.names.quoted["rows"]}) as documents,
            jsonb_each({_document(layout)})
        group by 1, 2
    ) as forms
    group by key order by sum(total) desc, key limit {10 * _MAX_COLUMNS}
    """
    return {field: Counter(forms) async for field, forms in await connection.execute(query)}


def _plan_columns(
    fields: Mapping[str, Counter[str]], existing: Mapping[str, str]
) -> Mapping[str, _Column]:
    """Return the view's columns by name: the `existing` ones with their types, and new ones."""
    found: dict[str, _Column] = {}
    for field, forms in {"_id": Counter[str](), **fields}.items():
        name = shortened(field) or _EMPTY_NAME
        while name != field and name in fields:
            name = shortened(f"{name}_")
        found[name] = _Column(field, _best_type(field, forms), forms)
    columns = {}
    for name, kind in existing.items():
        absent = _Column("" if name == _EMPTY_NAME else name, kind, Counter())
        short_kind = kind.replace("timestamp with time zone", "timestamptz")
        columns[name] = found.pop(name, absent)._replace(kind=short_kind)
    added = [*found][: max(_MAX_COLUMNS - len(columns), "_id" in found)]
    return columns | {name: found[name] for name in sorted(added, key=lambda it: (it != "_id", it))}


async def _with_stored(
    connection: Connection, layout: Layout, columns: Mapping[str, _Column]
) -> Mapping[str, _Column]:
    """Add the generated columns with which users avoid a conversion in each report."""
    query = """
    select regexp_replace(pg_get_expr(adbin, adrelid), '^[^(]*[.]', ''), attname
    from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
    where adrelid = to_regclass(%s) and attgenerated = 's'
    """
    stored = dict(await fetch(connection, query, layout.names.quoted["rows"]))
    return {
        name: it._replace(stored_as=stored.get(f"mnc_{it.kind}((document {it.printed_value})"))
        for name, it in columns.items()
    }


def _best_type(field: str, forms: Counter[str]) -> str:
    """Return the type that loses no value. Only NaN and infinity don't keep numbers from theirs."""
    if not forms or "nested" in forms:
        return "text" if field == "_id" and len(forms) != 1 else "jsonb"
    if field == "_id" and "decimal" in forms:  # as numbers, "1.1" and "1.10" would be one id
        return "text"
    # Digits are whole decimals if there are other decimals. Beside a few numbers, they are codes.
    is_mostly_numbers = forms["number"] + forms["nan"] >= max(forms["digits"], 1)
    has_numbers = is_mostly_numbers or "decimal" in forms or "long" in forms
    tolerated = set() if field == "_id" else {"nan", "nan_text"}
    if has_numbers and forms.keys() <= KEPT_FORMS["numeric"] | tolerated:
        return "numeric"
    return next((it for it in ("timestamptz", "boolean") if forms.keys() <= KEPT_FORMS[it]), "text")


def _count_others(forms: Counter[str], kind: str) -> int:
    """Return for how many values a type's function returns null."""
    return sum(count for form, count in forms.items() if form not in KEPT_FORMS[kind])


def _warnings(column: _Column, view: str) -> Iterator[str]:
    field, kind, forms, _ = column
    total, best = forms.total(), _best_type(field, forms)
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


async def _options_of(connection: Connection, view: str, columns: list[_Column]) -> str:
    """Return an existing view's WITH clause. Raises SetupError if it has more than conversions."""
    if not columns:
        return ""
    query = "select pg_get_viewdef(oid), reloptions from pg_class where oid = to_regclass(%s)"
    ((definition, options),) = await fetch(connection, query, view)

    def is_field(column: _Column) -> bool:
        is_gone = not column.forms and len(column.field.encode()) > 59  # its name was shortened
        is_read = column.printed_value in definition or column.stored_as is not None
        return (is_read or is_gone) and column.kind in {*KEPT_FORMS, "jsonb"}

    is_nested = "::text) ->" in definition
    is_filtered = not definition.endswith("document IS NOT NULL);")
    if is_nested or is_filtered or not all(map(is_field, columns)):
        raise SetupError(
            f"the view {view} has columns or conditions that --view would discard; rename that "
            "view with `alter view`, and run --view again"
        )
    return f" with ({', '.join(options)})" if options else ""


def _document(layout: Layout) -> str:
    if layout.columns["document"] != "json":
        return "document"
    replacement = _literal(r"\1\\ufffd")
    return f"regexp_replace(document::text, {_literal(NUL.pattern)}, {replacement}, 'g')::jsonb"


def _conversion(layout: Layout, column: _Column) -> str:
    (field, kind, forms, stored_as), schema = column, layout.names.schema
    value = f"{_document(layout)} -> {_literal(field)}"
    if kind == "jsonb":
        return f"nullif({value}, 'null')"
    call = f"{function_name(schema, kind)}({value})"
    if kind == "text" and (_count_others(forms, kind) or not forms):
        return f"coalesce({call}, {function_name(schema, 'any_text')}({value}))"
    return _quoted(stored_as) if stored_as else call


def _create_index(layout: Layout, column: _Column) -> str:
    """Return the statement that indexes `_id`, if its user may. A B-tree would reject long ids."""
    expression, rows = _conversion(layout, column), layout.names.quoted["rows"]
    name = shortened(f"mnc_id_{sha256(expression.encode()).hexdigest()[:6]}_{layout.names.table}")
    warning = _literal(f"_id has no index unless the owner of {rows} runs this statement")
    block = (
        f"begin\n    create index if not exists {_quoted(name)}\n"
        f"    on {rows} using hash (({expression}));\n    analyze {rows};\n"
        f"exception when insufficient_privilege then\n    raise warning '%', {warning};\nend"
    )
    quote = "$mnc$"
    while quote in block:
        quote = f"{quote[:-1]}_$"
    return f"do {quote} {block} {quote};\n"


def _quoted(*names: str) -> str:
    return sql.Identifier(*names).as_string()


def _literal(text: str) -> str:
    return sql.Literal(text).as_string().strip()
