"""Keep an aggregation expression from failing on the fields of an absent document. Pure.

MongoDB can't catch an error in an expression, and one error ends the change stream. Most operators
accept a missing field, and return null, "" or 0. The operators that reject such a value get a
guard, and yield a missing value instead. Any other result stays as MongoDB computes it.
"""

from collections.abc import Sequence
from typing import Any, Final


def _each(operators: str, rejected: object, *operands: int | str) -> dict[str, Any]:
    return dict.fromkeys(operators.split(), (rejected, operands))


_REJECTED: Final[dict[str, tuple[object, Sequence[int | str]]]] = {
    **_each("$size $strLenBytes $strLenCP $allElementsTrue $anyElementTrue", None),
    **_each("$setEquals $setIsSubset $range", None),
    **_each("$in $indexOfBytes $indexOfCP $substr $substrBytes $substrCP", None, 1, 2, 3),
    **_each("$indexOfArray", None, 2, 3),
    **_each("$firstN $lastN $minN $maxN", None, "input", "n"),
    **_each("$toInt $toLong $toDouble $toDecimal $toDate $toObjectId $toUUID", ""),
    **_each("$divide $mod", 0, 1),
    **_each("$ln $log $log10", 0),
}
"""For each operator, the value that it rejects, and in which operands; none listed means all."""

_FALLBACKS: Final = {"$switch": "default", "$convert": "onError", "$dateFromString": "onError"}
"""The operators that have an option for their result in place of an error."""


def lenient(expression: Any) -> Any:
    """Return `expression` with guards. If it is invalid, MongoDB still reports that."""
    if isinstance(expression, list):
        return [lenient(it) for it in expression]
    if not isinstance(expression, dict) or "$literal" in expression:
        return expression
    return _with_guard({name: lenient(it) for name, it in expression.items()})


def _with_guard(expression: dict[str, Any]) -> object:
    match list(expression.items()):
        case [(operator, dict(options))] if operator in _FALLBACKS:
            return {operator: {_FALLBACKS[operator]: "$$REMOVE"} | options}
        case [("$function", {"args": list(arguments)})]:
            return _unless_among(None, arguments, expression)  # JavaScript may throw on any null
        case [("$arrayToObject", [list(pairs)])]:
            parts = [part for it in pairs for part in _operands(it, (0, "k", "v"))]
            return _unless_among(None, parts, expression)
        case [(operator, arguments)] if operator in _REJECTED:
            rejected, places = _REJECTED[operator]
            return _unless_among(rejected, _operands(arguments, places), expression)
        case _:
            return expression


def _operands(arguments: object, places: Sequence[int | str]) -> Sequence[object]:
    """Return the operands with these positions or names, or all of them without `places`."""
    if isinstance(arguments, list):
        return [it for place, it in enumerate(arguments) if place in places or not places]
    if isinstance(arguments, dict) and places:
        return [it for place, it in arguments.items() if place in places]
    return [arguments]


def _unless_among(rejected: object, operands: Sequence[object], expression: object) -> object:
    values = [{"$ifNull": [it, None]} for it in operands]
    return {"$cond": [{"$in": [rejected, values]}, "$$REMOVE", expression]}
