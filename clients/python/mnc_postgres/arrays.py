"""Pack the arrays of a batch in Postgres's binary format.

For a list, psycopg calls several Python functions per element, which is a large part of a first
load. These functions pack all elements at once. Their results are parameters for `%b`.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import psycopg
from psycopg.adapt import Dumper
from psycopg.pq import Format

_TYPES: Final = psycopg.postgres.types
_HEADER: Final = struct.Struct("!5i")
"""The number of dimensions, whether there are nulls, the type, the length, and the first index."""

_LENGTH: Final = struct.Struct("!i")
_NULL: Final = _LENGTH.pack(-1)
_BIGINT: Final = struct.Struct("!iq")
_BOOLEANS: Final = _LENGTH.pack(1) + b"\0", _LENGTH.pack(1) + b"\1"


class Packed(NamedTuple):
    """An array with one dimension. The statement has to cast it to its type."""

    data: bytes


class _PackedDumper(Dumper):
    """Leaves the parameter's type unspecified, so that Postgres takes it from the cast."""

    format = Format.BINARY

    def dump(self, obj: Packed) -> bytes:
        return obj.data


psycopg.adapters.register_dumper(Packed, _PackedDumper)


def _array(type_name: str, elements: Sequence[bytes], *, has_nulls: bool = False) -> Packed:
    """Join elements, each of which begins with its length."""
    header = _HEADER.pack(1, has_nulls, _TYPES[type_name].oid, len(elements), 1)
    return Packed(b"".join([header, *elements]))


def texts(values: Sequence[str | None]) -> Packed:
    """Return a `text[]`, for a connection whose encoding is UTF-8."""
    encoded = [None if it is None else it.encode() for it in values]
    elements = [_NULL if it is None else _LENGTH.pack(len(it)) + it for it in encoded]
    return _array("text", elements, has_nulls=None in encoded)


def bigints(values: Sequence[int]) -> Packed:
    """Return a `bigint[]`."""
    return _array("int8", [_BIGINT.pack(8, it) for it in values])


def booleans(values: Sequence[bool]) -> Packed:
    """Return a `boolean[]`."""
    return _array("bool", [_BOOLEANS[it] for it in values])
