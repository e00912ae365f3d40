"""How `mnc` writes and reads JSON. Only this module knows the library for it."""

import math
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Raw, field
from msgspec import Struct as Object

__all__ = ["Object", "Raw", "field"]  # others import them from here

_Object = TypeVar("_Object", bound=Object)

_AS_IT_IS: Final = frozenset({str, int, bool, type(None)})

_EXPONENT_FROM: Final = 1e15
"""Numbers from here on may be written with an exponent."""

_read: Final = msgspec.json.Decoder().decode


def from_json(data: bytes | bytearray | str) -> Any:
    """Read JSON. Raises ValueError."""
    try:
        return _read(data)
    except RecursionError as error:
        raise ValueError("the JSON is nested too deeply") from error


def reader_of(kind: type[_Object]) -> Callable[[bytes], _Object]:
    """Return what reads the fields of a class from JSON, and leaves a Raw one as it is written."""
    return msgspec.json.Decoder(kind).decode


def to_json(value: object) -> bytes:
    """Write a value in UTF-8 and without spaces; a dataclass becomes an object.

    Raises TypeError for other classes, and ValueError for text that isn't valid Unicode.
    """
    return msgspec.json.encode(value)


def to_indented_json(value: object) -> str:
    """Write a value for people, who may also read it."""
    return msgspec.json.format(to_json(value), indent=2).decode()


def plain(
    value: Any,
    convert: Callable[[object], object],
    non_finite: Callable[[float], object] = lambda _: None,
) -> object:
    """Return a value with only the types that JSON has.

    `convert` is called for all others, whose results are converted, too, and `non_finite` for NaN
    and the infinities.
    """
    kind = type(value)
    if kind in _AS_IT_IS:
        return value
    if isinstance(value, float):
        return _number(value) if math.isfinite(value) else non_finite(value)
    if kind is dict:
        return {name: plain(item, convert, non_finite) for name, item in value.items()}
    if kind in (list, tuple):
        return [plain(item, convert, non_finite) for item in value]
    return plain(convert(value), convert, non_finite)


def _number(value: float) -> object:
    """Write large numbers as compiled code does, and as Go does: 1e+21 instead of 1e21."""
    if -_EXPONENT_FROM < value < _EXPONENT_FROM:
        return value
    return Raw(to_json(value).replace(b"e", b"e+"))
