"""Validate MONGO_QUERY, and find the fields on which its result depends. Pure.

MongoDB evaluates the query (`mnc.mongo.filters.query`), but only when a document is written. So
the result must depend on nothing but fields that the query names. That rules out an index, as for
`$text`, the time, and JavaScript.
"""

import json
import re
from collections.abc import Mapping
from functools import cache
from itertools import takewhile
from typing import Final

from mnc.config.aggregation_pipeline import normalized, parse_query
from mnc.config.expressions import EVERYTHING, read_by_expression, read_by_query

NO_QUERY: Final = "{}"

_UNSUPPORTED: Final = {
    **dict.fromkeys(
        ("$text", "$meta"),
        "the operator needs an index, which change streams can't use; try $regex",
    ),
    **dict.fromkeys(
        ("$near", "$nearSphere", "$geoNear"),
        "the operator needs an index, which change streams can't use; use $geoWithin",
    ),
    **dict.fromkeys(("$where", "$function"), "JavaScript may depend on more than the document"),
    **dict.fromkeys(
        ("$rand", "$sampleRate", "$currentDate", "$$NOW", "$$CLUSTER_TIME", "$$USER_ROLES"),
        "a document could start or stop matching without being written",
    ),
}

_FIELD_OPERATORS: Final = frozenset(
    {
        *("$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$in", "$nin", "$not", "$exists", "$type"),
        *("$regex", "$options", "$mod", "$all", "$elemMatch", "$size"),
        *("$bitsAllClear", "$bitsAllSet", "$bitsAnyClear", "$bitsAnySet"),
        *("$geoWithin", "$geoIntersects"),
    }
)


def check_query(text: str) -> str:
    """Check a query, and return its normalized text. Raises ValueError."""
    if re.search(r'[{,]\s*""\s*:', text):
        raise ValueError(
            "a key is empty, probably because an operator such as $ne was taken for a variable: "
            "write $$ne in a Compose file, and use single quotes in a shell or an env_file"
        )
    _check_operators(parse_query(text))
    return normalized(json.loads(text))


@cache  # for each of hundreds of sections
def queried_paths(text: str) -> tuple[str, ...]:
    """Return the fields that a checked query reads.

    A path ends before an array index, because other elements can affect that position.
    """
    paths = set()
    for path in read_by_query(parse_query(text)):
        first, *others = path.split(".")
        paths.add(".".join([first, *takewhile(lambda it: not it.isdecimal(), others)]))
    return tuple(sorted(paths))


def _check_operators(query: Mapping[str, object]) -> None:
    for name, value in query.items():
        match name, value:
            case "$and" | "$or" | "$nor", list(parts) if all(isinstance(it, dict) for it in parts):
                for part in parts:
                    _check_operators(part)
            case "$and" | "$or" | "$nor", _:
                raise ValueError(f"{name} needs an array of queries")
            case "$expr", _:
                _check_expression(value)
            case "$jsonSchema", _:
                _check_schema(value)
            case "$comment", _:
                pass
            case _ if name.startswith("$"):
                raise _unsupported(name)
            case _:
                _check_condition(value)


def _check_condition(condition: object) -> None:
    """Check the operators for one field. MongoDB checks their operands."""
    for name in condition if isinstance(condition, dict) else ():
        if name.startswith("$") and name not in _FIELD_OPERATORS:
            raise _unsupported(name)


def _check_expression(expression: object) -> None:
    match expression:
        case "$$ROOT" | "$$CURRENT":
            raise ValueError(
                f"{expression} is not supported: name the fields instead of the whole document"
            )
        case str(text) if text.startswith("$$"):
            variable = text.partition(".")[0]
            if variable in _UNSUPPORTED:
                raise _unsupported(variable)
        case list(items):
            for item in items:
                _check_expression(item)
        case {"$literal": _}:
            pass
        case dict(fields):
            for name, value in fields.items():
                if name in _UNSUPPORTED:
                    raise _unsupported(name)
                _check_expression(value)
            if "$getField" in fields and EVERYTHING in read_by_expression(fields):
                raise ValueError(
                    "$getField is only supported with an `input` argument or with a literal field "
                    "name"
                )


def _check_schema(schema: object) -> None:
    if not isinstance(schema, dict):
        raise ValueError("$jsonSchema needs an object")  # noqa: TRY004
    for keyword, value in schema.items():
        if EVERYTHING in read_by_query({"$jsonSchema": {keyword: value}}):
            raise ValueError(
                f"$jsonSchema with {keyword} at its top level is not supported, because it tests "
                "the whole document"
            )


def _unsupported(operator: str) -> ValueError:
    reason = _UNSUPPORTED.get(
        operator, "it is not a query operator that mnc accepts at this level of a query"
    )
    return ValueError(f"{operator} is not supported: {reason}")
