"""Document ids become subject tokens and key-value keys that are readable, valid and unique."""

import hashlib
import math
import re
from datetime import datetime
from pathlib import Path

import bson
import pytest
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.encode.bson_values import DECODED_LIKE_CAPTURE, mongo_key, numbers, values

from mnc.encode.document_id import (
    SUBJECT_TOKEN_LIMIT,
    Digest,
    decode_document_id,
    encode_document_id,
    from_key,
    ids_written_as,
    to_key,
)

UUID_BYTES = bytes.fromhex("550e8400e29b41d4a716446655440000")

EXAMPLES = [
    (ObjectId("65f0c0ffee65f0c0ffee65f0"), "65f0c0ffee65f0c0ffee65f0"),
    (42, "42"),
    (Int64(-7), "-7"),
    (42.0, "42"),
    (-0.0, "0"),
    (2.0**62, "4611686018427387904"),
    (Decimal128("42.00"), "42"),
    (1.5, "f:1%2E5"),
    (Decimal128("1.50"), "f:1%2E5"),
    (1e300, "f:1e%2B300"),
    (Decimal128("1E+300"), "n:1E%2B300"),
    (Decimal128("0.1"), "n:0%2E1"),
    (math.nan, "f:NaN"),
    (Decimal128("NaN"), "f:NaN"),
    (Decimal128("sNaN"), "f:NaN"),
    (-math.inf, "f:-Infinity"),
    (Decimal128("Infinity"), "f:Infinity"),
    ("ann", "ann"),
    ("user:42", "user:42"),
    ("ann@example.com", "s:ann@example%2Ecom"),
    ("", "s:"),
    ("42", "s:42"),
    ("-1", "s:-1"),
    ("65f0c0ffee65f0c0ffee65f0", "s:65f0c0ffee65f0c0ffee65f0"),
    ("65F0C0FFEE65F0C0FFEE65F0", "s:65F0C0FFEE65F0C0FFEE65F0"),
    ("s:x", "s:s:x"),
    ("a:()", "s:a:%28%29"),
    ("*", "s:%2A"),
    (">", "s:%3E"),
    ("100%", "s:100%25"),
    ("a\tb\n\0", "s:a%09b%0A%00"),
    ("Zoë", "s:Zo%C3%AB"),
    (None, "k:null"),
    (True, "k:true"),
    (False, "k:false"),
    (MinKey(), "k:minKey"),
    (MaxKey(), "k:maxKey"),
    (b"\x00\xff", "b:00:00ff"),
    (b"", "b:00:"),
    (Binary(b"\x01", 128), "b:80:01"),
    (Binary(UUID_BYTES, 4), "u:550e8400-e29b-41d4-a716-446655440000"),
    (Binary(UUID_BYTES, 3), "b:03:550e8400e29b41d4a716446655440000"),
    (Binary(b"\x01", 4), "b:04:01"),
    (datetime(2024, 3, 1, 12, 30), "t:2024-03-01T12:30:00Z"),  # noqa: DTZ001 - as BSON decodes it
    (datetime(2024, 3, 1, 0, 0, 0, 120_000), "t:2024-03-01T00:00:00%2E12Z"),  # noqa: DTZ001 - same
    (datetime(1969, 12, 31, 23, 59, 59), "t:-1000"),  # noqa: DTZ001 - same
    (DatetimeMS(2**62), "t:4611686018427387904"),
    (Timestamp(1700000000, 3), "c:1700000000:3"),
    (Regex("^a.b", "im"), "r:im:%5Ea%2Eb"),
    (Regex("x"), "r::x"),
    (Code("f()"), "j:f%28%29"),
    (Code("f", {"n": 1}), "w:(f,d:(n=1))"),
    (DBRef("c", 1), "d:(%24ref=c,%24id=1)"),
    ({}, "d:()"),
    ({"tenant": "acme", "user": 5}, "d:(tenant=acme,user=5)"),
    ({"user": 5, "tenant": "acme"}, "d:(user=5,tenant=acme)"),
    ({"": {"a.b": [1, "x,y"]}}, "d:(=d:(a%2Eb=a:(1,s:x%2Cy)))"),
    ([], "a:()"),
    ([["a"], [], None], "a:(a:(a),a:(),k:null)"),
]


@pytest.mark.parametrize(("document_id", "token"), EXAMPLES)
def test_an_id_of_each_bson_type_encodes_to_its_documented_subject_token(document_id, token):
    """Each token also decodes to a value that MongoDB considers equal to the original id."""
    assert encode_document_id(document_id) == token
    assert mongo_key(decode_document_id(token)) == mongo_key(document_id)


def test_a_whole_number_id_decodes_to_an_int():
    """The id 42 decodes to an int whether MongoDB stored an int32, int64, double or decimal."""
    for number in (42, Int64(42), 42.0, Decimal128("42.0")):
        assert type(decode_document_id(encode_document_id(number))) is int


def test_an_id_longer_than_the_subject_token_limit_becomes_a_sha256_digest():
    """An id one character over SUBJECT_TOKEN_LIMIT is encoded as `h:<sha256>`.

    An id of exactly that limit isn't hashed, and decodes to the original id.
    """
    longest = "x" * SUBJECT_TOKEN_LIMIT
    assert decode_document_id(encode_document_id(longest)) == longest
    token = encode_document_id(longest + "x")
    sha256 = hashlib.sha256((longest + "x").encode()).hexdigest()
    assert token == f"h:{sha256}"
    assert decode_document_id(token) == Digest(sha256)


def test_an_id_at_mongodbs_maximum_nesting_depth_is_encoded_as_a_digest():
    """An id with 180 levels of nesting must not cause a recursion error."""
    deep = {}
    for _ in range(180):
        deep = {"v": deep}
    assert isinstance(decode_document_id(encode_document_id(deep)), Digest)


def test_a_string_id_that_looks_like_a_digest_decodes_as_a_string():
    """Long ids are replaced by digests, and a string id must not be mistaken for one of those."""
    forged = encode_document_id("x" * 201)
    assert decode_document_id(encode_document_id(forged)) == forged


@pytest.mark.parametrize(
    "token",
    [
        "",
        "q:1",
        "h:12",
        "k:maybe",
        "n:one",
        "f:1.5",
        "t:yesterdayZ",
        "t:1",
        "s:plain",
        "s:%2e",
        "s:%FF",
        "007",
        "a.b",
        "b:00:zz",
        "b:100:00",
        "c:1",
        "c:1:2:3",
        "u:1",
        "w:(f)",
        "w:(f,1)",
        "d:(a)",
        "d:",
        "a:(1,",
        "a:(1,)",
        "a:((1)",
    ],
)
def test_malformed_or_non_canonical_id_tokens_are_rejected(token):
    """Decoding raises ValueError for a subject token that the encoder would never produce."""
    with pytest.raises(ValueError):  # noqa: PT011 - the message doesn't matter
        decode_document_id(token)


@given(values)
def test_any_id_encodes_to_a_valid_subject_token_and_round_trips(document_id):
    """The token has no dots or wildcards. Only the digest of a long id is irreversible."""
    token = encode_document_id(document_id)
    assert re.fullmatch(r"[A-Za-z0-9_:@%(),=-]{1,200}", token)
    back = decode_document_id(token)
    assert isinstance(back, Digest) or mongo_key(back) == mongo_key(document_id)


@given(values)
def test_a_string_id_never_has_the_same_subject_token_as_an_id_of_another_type(document_id):
    """For example, the string "42" is escaped so that it differs from the number 42."""
    token = encode_document_id(document_id)
    assert encode_document_id(token) != token or document_id == token


@given(numbers, numbers)
def test_numeric_ids_share_a_subject_token_only_if_they_are_equal_in_mongodb(one, other):
    """Two numbers have the same token if and only if MongoDB compares them as equal."""
    same_part = encode_document_id(one) == encode_document_id(other)
    assert same_part == (mongo_key(one) == mongo_key(other))


def test_the_id_tokens_shown_in_the_documentation_are_valid():
    """Each example in docs/messages.md decodes, and then encodes to the same token again."""
    guide = Path(__file__).parents[3] / "docs" / "messages.md"
    _, _, section = guide.read_text(encoding="utf-8").partition("### Document ids")
    rows = [line.split(" | ") for line in section.partition("###")[0].splitlines()]
    forms = [form for row in rows if len(row) == 3 for form in re.findall("`([^`]+)`", row[2])]
    assert len(forms) > 20
    for form in set(forms) - {"h:"}:
        assert encode_document_id(decode_document_id(form)) == form


@pytest.mark.parametrize(
    ("document_id", "key"),
    [
        (42, "42"),
        ("ann", "ann"),
        ("user:42", "user=3A42"),
        ("ann@example.com", "s=3Aann=40example==2Ecom"),
        ({"a": "="}, "d=3A=28a=3Ds=3A==3D=29"),
    ],
)
def test_ids_encode_to_the_expected_kv_keys(document_id, key):
    """Simple ids stay as they are. Characters that a key can't contain are escaped with `=`."""
    assert to_key(encode_document_id(document_id)) == key
    assert decode_document_id(key) == document_id


@given(values)
def test_any_id_encodes_to_a_valid_kv_key_that_converts_back_to_its_subject_token(value):
    """A reader of the key-value bucket can therefore decode keys in the same way as subjects."""
    value = bson.decode(bson.encode({"a": value}), codec_options=DECODED_LIKE_CAPTURE)["a"]
    token = encode_document_id(value)
    key = to_key(token)
    assert re.fullmatch(r"[-/_=.a-zA-Z0-9]+", key)
    assert "." not in key
    assert from_key(key) == token
    assert from_key(token) == token


_HEX = "65f0c0ffee65f0c0ffee65f0"
_UUID = "550e8400-e29b-41d4-a716-446655440000"


@pytest.mark.parametrize(
    ("text", "tokens"),
    [
        ("ann", {"ann"}),
        ("42", {"42", "s:42"}),
        ("-1.50", {"f:-1%2E5", "s:-1%2E50"}),
        (_HEX, {_HEX, f"s:{_HEX}"}),
        (_UUID, {_UUID, f"u:{_UUID}"}),
        ("2024-03-01T12:30:00Z", {"t:2024-03-01T12:30:00Z", "2024-03-01T12:30:00Z"}),
        (f"h:{'0' * 64}", {f"h:{'0' * 64}", f"s:h:{'0' * 64}"}),
        ("", {"s:"}),
    ],
)
def test_an_id_typed_by_a_user_matches_every_bson_type_it_could_represent(text, tokens):
    """`42` matches the number and the string; 24 hex digits match an ObjectId and a string."""
    assert ids_written_as(text).keys() == tokens


@pytest.mark.parametrize(
    ("text", "token"),
    [
        (f'ObjectId("{_HEX.upper()}")', _HEX),
        (f"UUID('{_UUID}')", f"u:{_UUID}"),
        ("NumberLong(42)", "42"),
        (f'{{"$oid": "{_HEX}"}}', _HEX),
        ('{"tenant": "acme", "key": [1, null]}', "d:(tenant=acme,key=a:(1,k:null))"),
        ('"42"', "s:42"),
        ("s:ann@example.com", "s:ann@example%2Ecom"),
        ("s:ann@example%2Ecom", "s:ann@example%2Ecom"),
    ],
)
def test_an_id_typed_by_a_user_can_specify_its_bson_type(text, token):
    """Users can paste mongosh notation, Extended JSON, or the token that `mnc tail` shows."""
    assert token in ids_written_as(text)


@given(st.text())
def test_parsing_an_id_typed_by_a_user_never_raises(text):
    """Arbitrary text is accepted, because any string can be a document id."""
    ids_written_as(text)
