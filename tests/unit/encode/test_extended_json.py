"""Payloads are relaxed Extended JSON v2, as the Go driver writes it, and lose nothing."""

import json
import math
import re
import tracemalloc
from datetime import datetime

import pytest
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
from bson.codec_options import DatetimeConversion
from bson.datetime_ms import DatetimeMS
from hypothesis import example, given
from hypothesis import strategies as st
from tests.unit.encode.bson_values import decimals, documents

from mnc.encode import bson_json
from mnc.encode.bson_json import decimal_text, to_extended_json
from mnc.support.json_text import to_json
from mnc.support.runtime_tuning import MMAP_THRESHOLD_BYTES

UUID_BYTES = bytes.fromhex("550e8400e29b41d4a716446655440000")

RELAXED = json_util.JSONOptions(
    json_mode=json_util.JSONMode.RELAXED,
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    tz_aware=False,
)


def date(year, month, day, *time):
    """Return a naive datetime, as BSON's dates are decoded."""
    return datetime(year, month, day, *time)  # type: ignore[arg-type] # noqa: DTZ001 - no tzinfo


EXAMPLES = [
    ("text", '"text"'),
    ('"\\\n\x00é😀', '"\\"\\\\\\n\\u0000é😀"'),
    (None, "null"),
    (True, "true"),
    (42, "42"),
    (Int64(2**63 - 1), "9223372036854775807"),
    (1.0, "1.0"),
    (-0.0, "-0.0"),
    (0.1, "0.1"),
    (math.nan, '{"$numberDouble":"NaN"}'),
    (math.inf, '{"$numberDouble":"Infinity"}'),
    (-math.inf, '{"$numberDouble":"-Infinity"}'),
    (Decimal128("1.50"), '{"$numberDecimal":"1.50"}'),
    (Decimal128("NaN"), '{"$numberDecimal":"NaN"}'),
    (ObjectId("65f0c0ffee65f0c0ffee65f0"), '{"$oid":"65f0c0ffee65f0c0ffee65f0"}'),
    (date(2024, 3, 1, 12, 30), '{"$date":"2024-03-01T12:30:00Z"}'),
    (date(2024, 3, 1, 0, 0, 0, 100_000), '{"$date":"2024-03-01T00:00:00.1Z"}'),
    (date(2024, 3, 1, 0, 0, 0, 123_000), '{"$date":"2024-03-01T00:00:00.123Z"}'),
    (date(1970, 1, 1), '{"$date":"1970-01-01T00:00:00Z"}'),
    (date(9999, 12, 31, 23, 59, 59, 999_000), '{"$date":"9999-12-31T23:59:59.999Z"}'),
    (date(1969, 12, 31, 23, 59, 59, 999_000), '{"$date":{"$numberLong":"-1"}}'),
    (DatetimeMS(253_402_300_800_000), '{"$date":{"$numberLong":"253402300800000"}}'),
    (DatetimeMS(-(2**63)), '{"$date":{"$numberLong":"-9223372036854775808"}}'),
    (DatetimeMS(50), '{"$date":"1970-01-01T00:00:00.05Z"}'),
    (Timestamp(1700000000, 3), '{"$timestamp":{"t":1700000000,"i":3}}'),
    (b"\x01", '{"$binary":{"base64":"AQ==","subType":"00"}}'),
    (Binary(b"\x01", 128), '{"$binary":{"base64":"AQ==","subType":"80"}}'),
    (Binary(UUID_BYTES, 4), '{"$binary":{"base64":"VQ6EAOKbQdSnFkRmVUQAAA==","subType":"04"}}'),
    (Regex("^a", "mi"), '{"$regularExpression":{"pattern":"^a","options":"im"}}'),
    (Code("f()"), '{"$code":"f()"}'),
    (Code("f()", {}), '{"$code":"f()","$scope":{}}'),
    (Code("f()", {"n": math.nan}), '{"$code":"f()","$scope":{"n":{"$numberDouble":"NaN"}}}'),
    (DBRef("c", ObjectId(b"x" * 12)), '{"$ref":"c","$id":{"$oid":"787878787878787878787878"}}'),
    (
        DBRef("c", math.inf, "d", a=1),
        '{"$ref":"c","$id":{"$numberDouble":"Infinity"},"$db":"d","a":1}',
    ),
    (MinKey(), '{"$minKey":1}'),
    (MaxKey(), '{"$maxKey":1}'),
    ([1, [None, math.nan], {}], '[1,[null,{"$numberDouble":"NaN"}],{}]'),
]


@pytest.mark.parametrize(("value", "written"), EXAMPLES)
def test_each_bson_type_has_the_expected_extended_json_form(value, written):
    """The expected texts follow the relaxed mode of Extended JSON v2."""
    assert to_extended_json({"v": value}).decode() == f'{{"v":{written}}}'


def test_a_document_at_mongodbs_maximum_nesting_depth_can_be_encoded():
    """MongoDB allows 180 levels, and the change event adds its own levels around the document."""
    deep = {"v": math.nan}
    for _ in range(182):
        deep = {"v": deep}
    assert b"NaN" in to_extended_json(deep)


def test_very_large_and_small_doubles_are_formatted_as_in_go():
    """The notation of exponents is fixed, so that every encoder produces the same bytes."""
    document = {"a": 1e21, "b": -2.5e300, "c": 1e15, "d": 1e-7}
    assert (
        to_extended_json(document) == b'{"a":1e+21,"b":-2.5e+300,"c":1000000000000000.0,"d":1e-7}'
    )


@given(documents)
def test_extended_json_output_matches_pymongos_json_util(document):
    """In relaxed mode, PyMongo produces the same JSON, apart from trailing zeros in dates."""
    theirs = json_util.dumps(document, json_options=RELAXED)
    shortened = re.sub(r'(\.\d+?)0+Z"', r'\1Z"', theirs)
    assert json.loads(to_extended_json(document)) == json.loads(shortened)


@pytest.mark.parametrize("text_bytes", [1000, 100_000])
def test_a_payload_holds_little_more_memory_than_its_length(text_bytes):
    """The payload must not keep the serialiser's buffer alive, which may be much larger."""
    document = {"text": "x" * text_bytes}
    tracemalloc.start()
    try:
        payload = to_extended_json(document)
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(payload) <= held_bytes < len(payload) + 1000


def test_very_large_payloads_are_not_copied_out_of_their_buffer(monkeypatch):
    """`mnc` copies small JSON payloads out of the serialiser's oversized buffer, to free it.

    For a very large payload, a copy would double the memory use, while the buffer's untouched pages
    cost nothing.
    """
    written = []

    def noting(value):
        written.append(to_json(value))
        return written[-1]

    monkeypatch.setattr(bson_json, "to_json", noting)
    assert to_extended_json({"text": "x" * MMAP_THRESHOLD_BYTES}) is written[-1]


@given(decimals | st.binary(min_size=16, max_size=16).map(Decimal128.from_bid))
@example(Decimal128("0.00"))
@example(Decimal128("-0.000001"))
@example(Decimal128("0.0000001"))
@example(Decimal128("-Infinity"))
def test_a_decimal128_is_formatted_as_in_pymongo(value):
    """The text matches `str(Decimal128)` for ordinary values and for arbitrary bit patterns."""
    assert decimal_text(value) == str(value)
