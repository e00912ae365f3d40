"""Hypothesis strategies for BSON values, builders for raw BSON, and MongoDB's equality rules."""

import re
import struct
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal

import bson
from bson import Binary, Code, DBRef, Decimal128, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.datetime_ms import DatetimeMS
from bson.decimal128 import create_decimal128_context
from hypothesis import strategies as st

DECODED_LIKE_CAPTURE = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_AUTO)


def decoded(value):
    """Return `value` after a round trip through BSON, with the type that capture would see."""
    return bson.decode(bson.encode({"": value}), codec_options=DECODED_LIKE_CAPTURE)[""]


def raw_document(*elements):
    """Return a BSON document of raw elements, including ones that PyMongo wouldn't write."""
    body = b"".join(elements)
    return struct.pack("<i", len(body) + 5) + body + b"\x00"


def raw_int(name, value):
    """Return an element with a number."""
    return b"\x10" + name + b"\x00" + struct.pack("<i", value)


def raw_string(name, value):
    """Return an element with a string in any encoding."""
    return b"\x02" + name + b"\x00" + struct.pack("<i", len(value) + 1) + value + b"\x00"


def raw_old_binary(name, value):
    """Return an element with a binary of subtype 2, whose inner length is the caller's."""
    return b"\x05" + name + b"\x00" + struct.pack("<i", len(value)) + b"\x02" + value


def damaged(raw, rng):
    """Return a document with up to three bytes changed, and half of the time cut short."""
    changed = bytearray(raw)
    for _ in range(rng.randint(1, 3)):
        changed[rng.randrange(len(changed))] = rng.randrange(256)
    return bytes(changed[: rng.choice([None, rng.randrange(len(raw))])])


texts = st.text(max_size=30)
names = st.text(
    st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=20
)
field_names = names.filter(lambda name: not name.startswith("$"))
int32s = st.integers(-(2**31), 2**31 - 1)
int64s = st.integers(-(2**63), 2**63 - 1)
decimals = st.one_of(
    st.decimals(places=3, min_value=-(10**20), max_value=10**20),
    st.sampled_from(["0E+3", "1.50", "0.5", "1E+6144", "-1E-6176", "1E+20", "9" * 34]).map(Decimal),
).map(lambda value: Decimal128(create_decimal128_context().create_decimal(value)))
halves = st.integers(-6, 6).map(lambda doubled: doubled / 2)  # few, so that two are often equal
numbers = st.one_of(
    int32s,
    int64s,
    st.floats(),
    int32s.map(float),
    decimals,
    halves,
    halves.map(int),
    halves.map(lambda half: Decimal128(str(half))),
)
dates = st.one_of(
    st.datetimes().map(lambda date: date.replace(microsecond=date.microsecond // 1000 * 1000)),
    int64s.map(DatetimeMS),
    st.integers(-1_000_000, 1_000_000).map(DatetimeMS),
)
binaries = st.builds(Binary, st.binary(max_size=20), st.integers(0, 255))
uuids = st.uuids().map(lambda uuid: Binary(uuid.bytes, 4))
regexes = st.builds(
    Regex,
    st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=10),
    st.sampled_from([0, re.IGNORECASE, re.MULTILINE | re.DOTALL, re.VERBOSE | re.UNICODE]),
)
scalars = st.one_of(
    st.none(),
    st.booleans(),
    numbers,
    texts,
    st.binary(min_size=12, max_size=12).map(ObjectId),
    binaries,
    uuids,
    dates,
    st.builds(Timestamp, st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1)),
    regexes,
    st.sampled_from([MinKey(), MaxKey()]),
    texts.map(Code),
)
values = st.recursive(
    scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(field_names, inner, max_size=3),
        st.builds(Code, texts, st.dictionaries(field_names, inner, max_size=2)),
        st.builds(DBRef, names, inner),
    ),
    max_leaves=6,
).map(decoded)
documents = st.dictionaries(field_names, values, max_size=6)


def mongo_key(value):
    """Return a key that is equal for two ids if and only if MongoDB considers them equal."""
    return bson.encode({"": _by_value(value)})


def _by_value(value):
    """Replace numbers, at any depth, with a form that depends on their value but not their type."""
    if isinstance(value, Decimal128):
        return _exact(value.to_decimal())
    if isinstance(value, int | float) and not isinstance(value, bool):
        return _exact(Decimal(value))
    if isinstance(value, DBRef):
        value = value.as_doc()
    if isinstance(value, dict):
        return {name: _by_value(part) for name, part in value.items()}
    if isinstance(value, list):
        return [_by_value(part) for part in value]
    if isinstance(value, Code) and value.scope is not None:
        return Code(str(value), {"": _by_value(value.scope)})
    return value


def _exact(number):
    enough = Context(prec=800, Emin=MIN_EMIN, Emax=MAX_EMAX)
    normal = "NaN" if number.is_nan() else str((number or Decimal(0)).normalize(enough))
    return {"$number": normal}
