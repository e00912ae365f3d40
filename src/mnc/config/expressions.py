"""Find the fields that a MongoDB query or an aggregation expression reads. Pure.

Every rule about MONGO_QUERY and MONGO_PIPELINE asks this module, so that all of them agree. A path
starts at the input of the query, which is a document or a change event. The empty path means that
any field may be read. An invalid query has no defined result, because MongoDB rejects it.
"""

from collections.abc import Iterator
from typing import Final

EVERYTHING: Final = ""
"""The path of the whole input."""

_INPUT: Final = ("$$ROOT", "$$CURRENT")


def conditions_in(query: object) -> Iterator[tuple[str, object]]:
    """Yield the conditions below a query's logical operators, each after its path or operator."""
    if not isinstance(query, dict):
        return
    for name, value in query.items():
        if name in {"$and", "$or", "$nor"} and isinstance(value, list):
            for part in value:
                yield from conditions_in(part)
        else:
            yield name, value


def read_by_query(query: object) -> Iterator[str]:
    """Yield the paths that a query reads, such as `a` and `b` for `{"a": 1, "$expr": "$b"}`."""
    for name, condition in conditions_in(query):
        if name == "$expr":
            yield from read_by_expression(condition)
        elif name == "$jsonSchema":
            yield from _read_by_schema(condition)
        elif name == "$where":
            yield EVERYTHING
        elif not name.startswith("$"):
            yield name


def read_by_expression(expression: object) -> Iterator[str]:
    """Yield the paths that an aggregation expression reads.

    A variable such as `$$this` adds nothing, because the expression that defines it is read too.
    """
    match expression:
        case str() if expression.startswith("$$"):
            variable, _, path = expression.partition(".")
            if variable in _INPUT:
                yield path
        case str() if expression.startswith("$"):
            yield expression[1:]
        case {"$literal": _}:
            pass
        case {"$getField": arguments}:
            yield from _read_by_get_field(arguments)
        case dict():
            yield from read_by_expression([*expression.values()])
        case list():
            for part in expression:
                yield from read_by_expression(part)


def _read_by_get_field(arguments: object) -> Iterator[str]:
    field = arguments
    if isinstance(arguments, dict) and "field" in arguments:
        if arguments.get("input", "$$CURRENT") not in _INPUT:
            yield from read_by_expression(arguments)
            return
        field = arguments["field"]
    if isinstance(field, str) and not field.startswith("$"):
        yield field
    else:
        yield EVERYTHING


def _read_by_schema(schema: object) -> Iterator[str]:
    if not isinstance(schema, dict):
        return
    for keyword, value in schema.items():
        match keyword, value:
            case "required" | "properties", list(names) | dict(names):
                yield from map(str, names)
            case "allOf" | "anyOf" | "oneOf", list(parts):
                for part in parts:
                    yield from _read_by_schema(part)
            case "not", _:
                yield from _read_by_schema(value)
            case "bsonType" | "type" | "title" | "description", _:
                pass
            case _:
                yield EVERYTHING  # such as `additionalProperties` or `maxProperties`
