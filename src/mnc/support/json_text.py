"""JSON encoding and decoding. No other module uses msgspec for that."""

import math
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Raw, field
from msgspec import Struct as Object

__all__ = ["Object", "Raw", "field"]  # re-exported

_Object = TypeVar("_Object", bound=Object)

_JSON_SCALARS: Final = frozenset({str, int, bool, type(None)})

_EXPONENT_FROM: Final = 1e15
"""Floats of at least this magnitude may be written with an exponent."""

_read: Final = msgspec.json.Decoder().decode
_skip: Final = msgspec.json.Decoder(Raw).decode


def from_json(data: bytes | bytearray | str) -> Any:
    """Parse JSON. Raises ValueError."""
    try:
        return _read(data)
    except RecursionError as error:
        raise ValueError("the JSON is nested too deeply") from error


def is_json(data: bytes) -> bool:
    """Return whether `data` is valid JSON in UTF-8, without building its values."""
    try:
        _skip(data if data.isascii() else data.decode())
    except (ValueError, RecursionError):
        return False
    return True


def reader_of(kind: type[_Object]) -> Callable[[bytes], _Object]:
    """Return a function that parses JSON into `kind`. Fields of type Raw stay unparsed."""
    return msgspec.json.Decoder(kind).decode


def to_json(value: object) -> bytes:
    """Serialize a value as compact UTF-8 JSON. A dataclass becomes an object.

    Raises TypeError for other classes, and ValueError for text that isn't valid Unicode.
    """
    return msgspec.json.encode(value)


def to_indented_json(value: object) -> str:
    """Serialize a value as indented, human-readable JSON."""
    return msgspec.json.format(to_json(value), indent=2).decode()


def plain(
    value: Any,
    convert: Callable[[object], object],
    non_finite: Callable[[float], object] = lambda _: None,
) -> object:
    """Convert a value recursively, so that it contains only JSON types.

    `convert` is called for each value of another type, and its result is converted in turn.
    `non_finite` supplies the replacement for NaN and the infinities.
    """
    kind = type(value)
    if kind in _JSON_SCALARS:
        return value
    if isinstance(value, float):
        return _number(value) if math.isfinite(value) else non_finite(value)
    if kind is dict:
        return {name: plain(item, convert, non_finite) for name, item in value.items()}
    if kind in (list, tuple):
        return [plain(item, convert, non_finite) for item in value]
    return plain(convert(value), convert, non_finite)


def _number(value: float) -> object:
    """Format large floats like the C encoder and like Go: 1e+21 instead of 1e21."""
    if -_EXPONENT_FROM < value < _EXPONENT_FROM:
        return value
    return Raw(to_json(value).replace(b"e", b"e+"))
