"""Write a view that has a typed column for each top-level field of a table's documents.

A new column gets a type that keeps all of its field's values. Postgres only replaces a view if its
columns keep their names, order and types, so those of an existing view take precedence.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import islice
from typing import Final, NamedTuple

from psycopg import sql

from mnc_postgres.conversions import FORM, KEPT_FORMS, function_name
from mnc_postgres.errors import SetupError
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.rows import NUL
from mnc_postgres.schema import Layout, columns_of, shortened
from mnc_postgres.stored_columns import MAX_STORED, store_conversions, stored_name

_log = logging.getLogger("mnc_postgres")

_MAX_COLUMNS: Final = 1000
"""Postgres allows 1,600, and a join needs room for the columns of its other tables."""

_EMPTY_NAME: Final = "(empty)"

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
    if len(fields) >= _MAX_COLUMNS:
        _log.warning("%s: the view omits fields beyond %d columns", table, _MAX_COLUMNS)
    existing = await columns_of(connection, view)
    planned = _plan_columns(fields, existing, await _renamed_fields(connection, layout, view))
    columns = await _with_stored(connection, layout, planned)
    options = await _options_of(connection, view, [columns[name] for name in existing])
    for name, column in columns.items():
        for warning in _warnings(column, view) if column.field in fields else ():
            _log.warning("%s: the column %r %s", table, name, warning)
    select = ",\n    ".join(
        f"{_conversion(layout, column)} as {_quoted(name)}" for name, column in columns.items()
    )
    # Two statements, so that the view keeps its stored columns if new ones can't be added.
    slow = filter(None, _choose_stored(layout, columns.values(), adds=stores))
    store = "".join(_do(store_conversions(layout.names, view, it)) + "\n" for it in slow)
    return (
        f"create or replace view {view}{options} as\nselect\n    {select}\n"
        f"from {rows}\nwhere document is not null;\n\n"
        f"{store}{_create_index(layout, columns['_id'])}"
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
            if name != field and name in islice(_names_for(field), _MAX_COLUMNS):
                renamed[name] = field
    return renamed


def _unquoted(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name


def _names_for(field: str) -> Iterator[str]:
    """Yield the names that a field's column can have, the best one first."""
    name = shortened(field) or _EMPTY_NAME
    while True:
        yield name
        name = shortened(f"{name}_")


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
        free = (it for it in _names_for(field) if it not in columns and it not in found)
        name = next(it for it in free if it == field or it not in fields)
        found[name] = _Column(field, _best_type(field, forms), forms)
    added = [*found][: max(_MAX_COLUMNS - len(columns), "_id" in found)]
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
    for it in columns:
        count = it.forms.total() - it.forms["number"]
        if it.has_users_column or it.field == "_id" or it.kind not in {"numeric", "timestamptz"}:
            continue
        if it.stored_as:
            kept[it.field] = it.kind
        elif count > it.forms.total() / 20 and layout.columns["document"] == "jsonb":
            parsed[it.field, it.kind] = count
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


def _best_type(field: str, forms: Counter[str]) -> str:
    """Return the type that loses no value. Only NaN and infinity don't keep numbers from theirs."""
    if not forms or "nested" in forms:
        return "text" if field == "_id" and len(forms) != 1 else "jsonb"
    if field == "_id" and "decimal" in forms:  # as numbers, "1.1" and "1.10" would be one id
        return "text"
    # Digits are whole decimals if there are other decimals. Beside a few numbers, they are codes.
    is_mostly_numbers = forms["number"] + forms["wrapped"] + forms["nan"] >= max(forms["digits"], 1)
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
        is_read = column.printed_value in definition or column.stored_as is not None
        return is_read and column.kind in {*KEPT_FORMS, "jsonb"}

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
    return _quoted(stored_as) if stored_as and column.has_users_column else call


def _create_index(layout: Layout, column: _Column) -> str:
    """Return the statement that indexes `_id`, if its user may. A B-tree would reject long ids."""
    expression, rows = _conversion(layout, column), layout.names.quoted["rows"]
    name = shortened(f"mnc_id_{sha256(expression.encode()).hexdigest()[:6]}_{layout.names.table}")
    warning = _literal(
        f"the view's column _id has no index unless the owner of {rows} runs this statement"
    )
    block = (
        f"begin\n    create index if not exists {_quoted(name)}\n"
        f"    on {rows} using hash (({expression}));\n    analyze {rows};\n"
        f"exception when insufficient_privilege then\n    raise warning '%', {warning};\nend"
    )
    return _do(block)


def _do(block: str) -> str:
    quote = "$mnc$"
    while quote in block:
        quote = f"{quote[:-1]}_$"
    return f"do {quote} {block} {quote};\n"


def _quoted(*names: str) -> str:
    return sql.Identifier(*names).as_string()


def _literal(text: str) -> str:
    return sql.Literal(text).as_string().strip()
