"""Write decoded documents as JSON.

There are three styles:

- Relaxed Extended JSON v2, byte for byte as MongoDB's Go driver writes it.
- Canonical Extended JSON, which also keeps the types of numbers.
- Plain JSON, for tools that don't know MongoDB. docs/messages.md lists the form of each BSON type.
  Nothing is rounded: a number that a double can't hold becomes a string.

The input comes from `bson` with `DatetimeConversion.DATETIME_AUTO`, so a date is a naive datetime
in UTC, or a DatetimeMS if it is outside of Python's years 1 to 9999. Deprecated types never occur,
because `bson` decodes a symbol to a string, undefined to None and a DBPointer to a DBRef.
"""

import math
import re
from base64 import b64encode
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import lru_cache
from struct import Struct
from typing import Any, Final
from uuid import UUID

from bson import (
    Binary,
    Code,
    DBRef,
    Decimal128,
    Int64,
    MaxKey,
    MinKey,
    ObjectId,
    Regex,
    Timestamp,
    json_util,
)
from bson.binary import UUID_SUBTYPE, UuidRepresentation
from bson.datetime_ms import DatetimeMS
from bson.json_util import JSONMode, JSONOptions

from mnc.support.json_text import plain, to_json
from mnc.support.runtime_tuning import MMAP_THRESHOLD_BYTES

NS_PER_MS: Final = 1_000_000

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - BSON decodes dates to naive datetimes in UTC
_MILLISECOND = timedelta(milliseconds=1)
_LAST_ISO_MS = 253_402_300_799_999
"""9999-12-31T23:59:59.999Z: relaxed Extended JSON writes ISO 8601 from 1970 up to here."""

_CACHED_DATES = 64
"""A small cache is enough, because events that were committed together share their dates."""

_DECIMAL_HALVES = Struct("<QQ")
_LEAST_POINT_POSITION = -5
"""`str` writes a decimal with an exponent if more than five zeros would follow the point."""
_DECIMAL_DIGITS = 34
"""By the standard, a decimal128 whose coefficient has more digits has the value zero."""

_REGEX_OPTIONS = {
    "i": re.IGNORECASE,
    "l": re.LOCALE,
    "m": re.MULTILINE,
    "s": re.DOTALL,
    "u": re.UNICODE,
    "x": re.VERBOSE,
}
"""Python's flag for each option letter, in the alphabetical order that BSON requires."""


@lru_cache(maxsize=_CACHED_DATES)
def iso_date(date: datetime | DatetimeMS) -> str | None:
    """Write `date` as the Go driver does; return None outside of the years 1970 to 9999.

    Fractions of a second have up to three digits, without trailing zeros.
    """
    if isinstance(date, DatetimeMS):
        if not 0 <= int(date) <= _LAST_ISO_MS:
            return None
        date = _EPOCH + int(date) * _MILLISECOND
    if date.year < _EPOCH.year:
        return None
    text = date.isoformat()
    return f"{text.rstrip('0')}Z" if date.microsecond else f"{text}Z"


def decimal_text(value: Decimal128) -> str:
    """Return `str(value)`, in a tenth of its time for everyday numbers such as prices."""
    low, high = _DECIMAL_HALVES.unpack(value.bid)
    exponent = (high >> 49 & 0x3FFF) - 6176
    coefficient = (high & 0x1_FFFF_FFFF_FFFF) << 64 | low
    digits = str(coefficient)
    point = len(digits) + exponent
    if exponent > 0 or point < _LEAST_POINT_POSITION or len(digits) > _DECIMAL_DIGITS:
        return str(value)  # also for NaN and the infinities, which have the largest exponents
    if point <= 0:
        digits = f"0.{'0' * -point}{digits}"
    elif exponent:
        digits = f"{digits[:point]}.{digits[point:]}"
    return f"-{digits}" if high >> 63 else digits


def millis(date: datetime | DatetimeMS) -> int:
    """Return the milliseconds since 1970, which are negative for earlier dates."""
    return int(date) if isinstance(date, DatetimeMS) else (date - _EPOCH) // _MILLISECOND


@lru_cache(maxsize=_CACHED_DATES)
def seconds(date: datetime) -> float:
    """Return the seconds since 1970, with BSON's precision of a millisecond."""
    return (date - _EPOCH).total_seconds()


def from_millis(value: int) -> datetime | DatetimeMS:
    """Return the date `value` milliseconds after the beginning of 1970."""
    try:
        return _EPOCH + value * _MILLISECOND
    except OverflowError:
        return DatetimeMS(value)


def regex_options(flags: int) -> str:
    """Return the letters of a BSON regular expression's options, sorted."""
    return "".join(letter for letter, flag in _REGEX_OPTIONS.items() if flags & flag)


Convert = Callable[[object], object]
"""Converts a value of a BSON type that JSON doesn't have to the value to write in its place."""


def write_json(
    document: Mapping[str, object], convert: Convert, non_finite: Callable[[float], object]
) -> bytes:
    """Write `document` in UTF-8 and without spaces.

    `convert` is called for BSON's own types, and `non_finite` for NaN and the infinities. `bson`
    must have decoded the document with `DatetimeConversion.DATETIME_AUTO` and no UUID
    representation.

    Raises TypeError for a type that BSON doesn't have, and for a string that isn't valid Unicode.
    """
    try:
        written = to_json(plain(document, convert, non_finite))
    except UnicodeEncodeError as error:
        raise TypeError("a string isn't valid Unicode") from error
    if len(written) >= MMAP_THRESHOLD_BYTES:
        return written  # the buffer is memory-mapped, so its unused part takes no memory
    return b"".join((written, b""))  # copy it, or it would keep msgspec's oversized buffer alive


def name_of_double(value: float) -> str:
    """Return the name of NaN or an infinity."""
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


DATA_ERRORS: Final = (TypeError, ValueError, ArithmeticError, LookupError, RecursionError)
"""The errors that encoding may raise for unusual data."""


def to_extended_json(document: Mapping[str, object]) -> bytes:
    """Write `document` as relaxed Extended JSON; see `write_json`."""
    return write_json(document, convert, non_finite)


_CANONICAL: Final = JSONOptions(
    json_mode=JSONMode.CANONICAL, uuid_representation=UuidRepresentation.UNSPECIFIED
)


def to_canonical_json(document: Mapping[str, object]) -> bytes:
    """Write `document` as canonical Extended JSON, which keeps the types of numbers."""
    text = json_util.dumps(
        document, json_options=_CANONICAL, ensure_ascii=False, separators=(",", ":")
    )
    return text.encode()


def convert(value: object) -> object:
    """Return the Extended JSON form of a BSON value. The most frequent types are checked first."""
    if type(value) is datetime:
        return {"$date": iso_date(value) or {"$numberLong": str(millis(value))}}
    if type(value) is Timestamp:
        return {"$timestamp": {"t": value.time, "i": value.inc}}
    if type(value) is ObjectId:
        return {"$oid": value.binary.hex()}
    if type(value) is Int64:
        return int(value)
    if isinstance(value, dict):
        return dict(value)
    write = _INFREQUENT.get(type(value))
    if write is None:
        raise TypeError(f"no Extended JSON for the type {type(value).__name__}")
    return write(value)


def _binary(value: bytes) -> object:
    subtype = value.subtype if isinstance(value, Binary) else 0
    return {"$binary": {"base64": b64encode(value).decode(), "subType": f"{subtype:02x}"}}


def _regex(value: Regex[str]) -> object:
    return {"$regularExpression": {"pattern": value.pattern, "options": regex_options(value.flags)}}


def _code(value: Code) -> object:
    code = {"$code": str(value)}
    return code if value.scope is None else {**code, "$scope": value.scope}


_INFREQUENT: Final[Mapping[type, Callable[[Any], object]]] = {
    Decimal128: lambda value: {"$numberDecimal": decimal_text(value)},
    DatetimeMS: lambda value: {"$date": iso_date(value) or {"$numberLong": str(millis(value))}},
    bytes: _binary,
    Binary: _binary,
    Regex: _regex,
    Code: _code,
    DBRef: lambda value: dict(value.as_doc()),
    MinKey: lambda _: {"$minKey": 1},
    MaxKey: lambda _: {"$maxKey": 1},
}


def non_finite(value: float) -> object:
    """Return the Extended JSON form of NaN or an infinity."""
    return {"$numberDouble": name_of_double(value)}


_MAX_EXACT_INTEGER: Final = 2**53
"""Up to this number, a double holds every integer."""

_UUID_BYTES: Final = 16

_CYCLE_YEARS: Final = 400
_CYCLE_MS: Final = timedelta(days=146_097) // timedelta(milliseconds=1)
"""The Gregorian calendar repeats after 400 years."""


def to_plain_json(document: Mapping[str, object]) -> bytes:
    """Write `document` as plain JSON; see `write_json`."""
    return write_json(document, _plain, name_of_double)


def rfc3339(date: datetime | DatetimeMS) -> str:
    """Write a BSON date as in RFC 3339, with milliseconds.

    Years before 1 and after 9999, which RFC 3339 doesn't have, get a sign and six digits, as in
    JavaScript.
    """
    if isinstance(date, datetime):
        return f"{date.isoformat(timespec='milliseconds')}Z"
    cycles, rest_ms = divmod(int(date), _CYCLE_MS)
    moved = from_millis(rest_ms)  # the same day of the 400-year cycle that begins in 1970
    assert isinstance(moved, datetime)  # noqa: S101 - for mypy
    year = moved.year + cycles * _CYCLE_YEARS
    return f"{year:+07}{moved.isoformat(timespec='milliseconds')[4:]}Z"


def _plain(value: object) -> object:
    """Return the plain JSON form of a BSON value. The most frequent types are checked first."""
    if type(value) is datetime:
        return rfc3339(value)
    if type(value) is ObjectId:
        return value.binary.hex()
    if type(value) is Int64:
        return int(value) if -_MAX_EXACT_INTEGER <= value <= _MAX_EXACT_INTEGER else str(int(value))
    write = _INFREQUENT_PLAIN.get(type(value), convert)  # `convert` handles documents and errors
    return write(value)


def _plain_binary(value: bytes) -> str:
    if isinstance(value, Binary) and value.subtype == UUID_SUBTYPE and len(value) == _UUID_BYTES:
        return str(UUID(bytes=bytes(value)))
    return b64encode(value).decode()


def _plain_code(value: Code) -> object:
    return str(value) if value.scope is None else {"code": str(value), "scope": value.scope}


_INFREQUENT_PLAIN: Final[Mapping[type, Callable[[Any], object]]] = {
    Decimal128: decimal_text,
    bytes: _plain_binary,
    Binary: _plain_binary,
    Timestamp: lambda value: {"t": value.time, "i": value.inc},
    Regex: lambda value: f"/{value.pattern}/{regex_options(value.flags)}",
    DatetimeMS: rfc3339,
    Code: _plain_code,
    MinKey: lambda _: "MinKey",
    MaxKey: lambda _: "MaxKey",
}
