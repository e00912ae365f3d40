"""Encode a document's `_id`, or any other BSON value, as one token of a NATS subject.

ASCII letters, digits and `-_:@` stay as they are. Every other byte of UTF-8 is percent-encoded, as
in a URL. nats-server would accept non-ASCII letters, but some clients garble or reject them
(nats.java#1143, nats.net#1023), and some of them look alike or are invisible. With ASCII only, a
limit in characters is also a limit in bytes.

Common ids stay readable: an ObjectId becomes its 24 hexadecimal digits, an integer its decimal
digits, and a string without special characters stays itself. Every other value begins with a *tag*,
a lower-case letter and a colon. So does a string that could be mistaken for another type: the
string "42" becomes `s:42`. Documents and arrays list their elements in parentheses, which are
escaped everywhere else: `{a: 1, b: "x"}` becomes `d:(a=1,b=x)`.

Two ids have the same token if and only if MongoDB treats them as the same key. MongoDB compares
numbers by value, so 42, 42.0 and NumberDecimal("42.0") are one key, and replacing the document may
change which of these types is stored. Decoding returns the first type that can hold the number:
int, double or Decimal128.

`transcoder/subject_tokens.h` writes the same tokens for the common types.
"""

import hashlib
import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Context
from typing import Any, Final
from urllib.parse import unquote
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
from bson.codec_options import DatetimeConversion
from bson.datetime_ms import DatetimeMS
from bson.errors import BSONError

from mnc.encode.bson_json import from_millis, iso_date, millis, name_of_double, regex_options
from mnc.support.json_text import from_json, to_json

SUBJECT_TOKEN_LIMIT: Final = 200
"""The maximum length of a token; a longer one is replaced by a digest. nats-server closes the
connection if a control line exceeds 4,096 bytes (by default), and keeps every subject of a stream
in memory."""

SAFE: Final = "A-Za-z0-9_:@-"
"""Characters that aren't escaped, for a character class of a regular expression."""

_UNSAFE = re.compile(rf"[^{SAFE}]".encode())
_DIGEST = re.compile(r"h:[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Digest:
    """The digest of a token that was longer than SUBJECT_TOKEN_LIMIT."""

    sha256: str
    """The SHA-256 of the original token, as lower-case hexadecimal digits."""

    def __str__(self) -> str:
        """Return the token that replaces the original one."""
        return f"h:{self.sha256}"


def escape(text: str) -> str:
    """Escape every unsafe byte of `text`. Raises UnicodeEncodeError for a lone surrogate."""
    return _UNSAFE.sub(lambda unsafe: b"%%%02X" % ord(unsafe[0]), text.encode()).decode()


def unescape(escaped: str) -> str:
    """Undo `escape`. Raises ValueError if the result isn't valid Unicode."""
    return unquote(escaped, errors="strict")


def bounded(token: str) -> str:
    """Return `token`, or `h:` and its SHA-256 if it is longer than SUBJECT_TOKEN_LIMIT."""
    if len(token) <= SUBJECT_TOKEN_LIMIT:
        return token
    return f"h:{hashlib.sha256(token.encode()).hexdigest()}"


def digest_of(token: str) -> Digest | None:
    """Return the digest in a token that was too long, or None for any other token."""
    return Digest(token[2:]) if _DIGEST.fullmatch(token) else None


_OBJECT_ID = re.compile(r"[0-9a-f]{24}")
_INTEGER = re.compile(r"-?[0-9]+")
_TAGGED = re.compile(r"[a-z]:")
_PLAIN = re.compile(rf"(?!(?:[0-9A-Fa-f]{{24}}|-?[0-9]+)\Z|[a-z]:)[{SAFE}]+")
"""A string that needs neither escapes nor a tag. 24 hexadecimal digits get a tag even in upper
case, because a reader might mistake them for an ObjectId."""

_INT64: Final = range(-(2**63), 2**63)
_DECIMAL128 = Context(prec=34)
_UUID_BYTES: Final = 16


def encode_document_id(document_id: object) -> str:
    """Return the subject token for a decoded `_id`; pass None for an event without a document.

    Raises TypeError for a type that BSON doesn't have.
    """
    # A shortcut for the two most frequent types.
    if type(document_id) is ObjectId:
        return document_id.binary.hex()
    if type(document_id) is int:
        return str(document_id)
    return bounded(_encode(document_id))


def decode_document_id(part: str) -> object:
    """Return the `_id` of a subject token `part`, or its Digest if it was too long for a subject.

    A number may have another type than in MongoDB (see the module's docstring), and a DBRef is
    returned as a document. Raises ValueError if `encode_document_id` never returns such a token.
    """
    part = from_key(part)
    digest = digest_of(part)
    if digest is not None:
        return digest
    try:
        document_id = _decode(part)
    except (ArithmeticError, LookupError, TypeError) as error:
        raise ValueError("the subject token doesn't encode a document id") from error
    if _encode(document_id) != part:
        raise ValueError("the subject token doesn't encode a document id")
    return document_id


def _encode(value: object) -> str:
    encode = _ENCODERS.get(type(value))
    if encode is not None:
        return encode(value)
    if isinstance(value, Mapping):
        return _encode_document(value)
    raise TypeError(
        "the document's _id, or a field that NATS_SUBJECT uses, has a value of type "
        f"{type(value).__name__}, which can't be part of a subject"
    )


def _encode_double(value: float) -> str:
    if value.is_integer() and int(value) in _INT64:
        return str(int(value))
    if math.isfinite(value):
        return f"f:{escape(repr(value))}"
    return f"f:{name_of_double(value)}"


def _encode_decimal(value: Decimal128) -> str:
    number = value.to_decimal()
    if number.is_nan():
        return _encode_double(math.nan)
    double = float(number)
    if double == number:
        return _encode_double(double)
    if _INT64.start <= number < _INT64.stop and number == int(number):
        return str(int(number))
    return f"n:{escape(str(number.normalize(_DECIMAL128)))}"


def _encode_binary(value: Binary) -> str:
    if value.subtype == UUID_SUBTYPE and len(value) == _UUID_BYTES:
        return f"u:{UUID(bytes=bytes(value))}"
    return f"b:{value.subtype:02x}:{value.hex()}"


def _encode_date(value: datetime | DatetimeMS) -> str:
    text = iso_date(value)
    if text is None:
        text = str(millis(value))
    return f"t:{escape(text)}"


def _encode_code(value: Code) -> str:
    if value.scope is None:
        return f"j:{escape(value)}"
    return f"w:({_encode(str(value))},{_encode_document(value.scope)})"


def _encode_document(value: Mapping[str, object]) -> str:
    fields = ",".join(f"{escape(name)}={_encode(item)}" for name, item in value.items())
    return f"d:({fields})"


_ENCODERS: Final[Mapping[type, Callable[[Any], str]]] = {
    ObjectId: str,
    str: lambda value: value if _PLAIN.fullmatch(value) else f"s:{escape(value)}",
    int: str,
    Int64: str,
    float: _encode_double,
    Decimal128: _encode_decimal,
    bool: lambda value: "k:true" if value else "k:false",
    type(None): lambda _: "k:null",
    MinKey: lambda _: "k:minKey",
    MaxKey: lambda _: "k:maxKey",
    bytes: lambda value: f"b:00:{value.hex()}",
    Binary: _encode_binary,
    datetime: _encode_date,
    DatetimeMS: _encode_date,
    Timestamp: lambda value: f"c:{value.time}:{value.inc}",
    Regex: lambda value: f"r:{regex_options(value.flags)}:{escape(value.pattern)}",
    Code: _encode_code,
    DBRef: lambda value: _encode_document(value.as_doc()),
    list: lambda value: f"a:({','.join(map(_encode, value))})",
}


def _decode(text: str) -> object:
    if _OBJECT_ID.fullmatch(text):
        return ObjectId(text)
    if _INTEGER.fullmatch(text):
        return int(text)
    if _TAGGED.match(text):
        return _DECODERS[text[0]](text[2:])
    return text


def _decode_binary(body: str) -> object:
    subtype_hex, _, data = body.partition(":")
    value = bytes.fromhex(data)
    subtype = int(subtype_hex, 16)
    return Binary(value, subtype) if subtype else value


def _decode_date(body: str) -> object:
    text = unescape(body)
    return datetime.fromisoformat(text[:-1]) if text.endswith("Z") else from_millis(int(text))


def _decode_document(body: str) -> Mapping[str, object]:
    fields = (item.partition("=") for item in _items(body))
    return {unescape(name): _decode(value) for name, _, value in fields}


def _decode_regex(body: str) -> object:
    options, _, pattern = body.partition(":")
    return Regex(unescape(pattern), options)


def _decode_scoped_code(body: str) -> object:
    code, scope = _items(body)
    return Code(str(_decode(code)), _decode_document(scope[2:]))


def _items(bracketed: str) -> Iterator[str]:
    """Yield the comma-separated items of a list in parentheses, keeping nested lists whole."""
    item = ""
    depth = 0
    for character in bracketed[1:-1]:
        if character == "," and not depth:
            yield item
            item = ""
            continue
        if character == "(":
            depth += 1
        elif character == ")":
            depth -= 1
        item += character
    if item:
        yield item


_DECODERS: Final[Mapping[str, Callable[[str], object]]] = {
    "a": lambda body: [_decode(item) for item in _items(body)],
    "b": _decode_binary,
    "c": lambda body: Timestamp(*map(int, body.split(":"))),
    "d": _decode_document,
    "f": lambda body: float(unescape(body)),
    "j": lambda body: Code(unescape(body)),
    "k": {
        "null": None,
        "false": False,
        "true": True,
        "minKey": MinKey(),
        "maxKey": MaxKey(),
    }.__getitem__,
    "n": lambda body: Decimal128(unescape(body)),
    "r": _decode_regex,
    "s": unescape,
    "t": _decode_date,
    "u": lambda body: Binary(UUID(body).bytes, UUID_SUBTYPE),
    "w": _decode_scoped_code,
}
"""For each tag, the function that decodes the text after the tag."""

# --- keys of key-value buckets, which allow fewer characters than subjects -----------------------

_ILLEGAL_IN_KEY: Final = re.compile(r"[^A-Za-z0-9_-]")
_KEY_ESCAPE: Final = re.compile(r"==|=([0-9A-F]{2})")


def to_key(token: str) -> str:
    """Convert a result of `encode_document_id` to a legal key for a key-value bucket.

    `%` becomes `==`, and any other illegal character `=` and its hexadecimal code. For example,
    `s:a%20b` becomes `s=3Aa==20b`.
    """
    return _ILLEGAL_IN_KEY.sub(_escape_in_key, token)


def _escape_in_key(illegal: re.Match[str]) -> str:
    character = illegal[0]
    return "==" if character == "%" else f"={ord(character):02X}"


def from_key(token: str) -> str:
    """Undo `to_key`. A subject token that isn't a key is returned unchanged."""
    if "=" not in token or "(" in token:  # a document's token has `=`, but isn't a key
        return token
    return _KEY_ESCAPE.sub(_unescape_in_key, token)


def _unescape_in_key(escaped: re.Match[str]) -> str:
    code = escaped[1]
    return chr(int(code, 16)) if code else "%"


# --- ids that users type, as in `mnc tail --id` --------------------------------------------------

_JSON_OPTIONS: Final = json_util.JSONOptions(
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    tz_aware=False,
    uuid_representation=UuidRepresentation.UNSPECIFIED,
)
"""Makes `json_util` return the same types as decoding BSON does."""

_SHELL_SYNTAX: Final = re.compile(r"""(\w+)\((["']?)(.*)\2\)""", re.DOTALL)
"""A value as in MongoDB's shell, such as `ObjectId("65f0c0ffee65f0c0ffee65f0")`."""

_SHELL_TYPES: Final = {
    "ObjectId": "$oid",
    "UUID": "$uuid",
    "ISODate": "$date",
    "NumberInt": "$numberInt",
    "NumberLong": "$numberLong",
    "NumberDecimal": "$numberDecimal",
}
"""For each type's name in the shell, its name in Extended JSON."""

_BARE: Final = {
    "$oid": re.compile(r"[0-9A-Fa-f]{24}"),
    "$uuid": re.compile(r"[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}"),
    "$date": re.compile(r"\d{4}-\d\d-\d\dT.+"),
    "$numberDecimal": re.compile(r"-?[0-9.]+"),
}
"""For each type of Extended JSON, the pattern of a value that is typed without naming the type."""


def from_extended_json(value: object) -> object:
    """Return the BSON value that parsed Extended JSON stands for.

    Raises TypeError or ValueError if `value` isn't valid Extended JSON.
    """
    try:
        document: dict[str, object] = json_util.loads(
            to_json({"": value}), json_options=_JSON_OPTIONS
        )
    except (ArithmeticError, BSONError) as error:
        raise ValueError("not Extended JSON") from error
    return document[""]


def ids_written_as(text: str) -> Mapping[str, object]:
    """Return every id that `text` may mean, by subject token. An `h:` token maps to its Digest.

    For example, `42` means both the number and the string. `text` may be a string, a number, an
    ObjectId, a UUID or a date; a value in the syntax of MongoDB's shell or of Extended JSON; or a
    subject token, with or without its escapes.
    """
    digest = digest_of(text)
    found: dict[str, object] = {} if digest is None else {text: digest}
    for value in _interpretations(text):
        with suppress(TypeError, ValueError):  # a lone surrogate
            found[encode_document_id(value)] = value
    return found


def _interpretations(text: str) -> Iterator[object]:
    yield text
    written = [{name: text} for name, form in _BARE.items() if form.fullmatch(text)]
    in_shell = _SHELL_SYNTAX.fullmatch(text)
    if in_shell and in_shell[1] in _SHELL_TYPES:
        written.append({_SHELL_TYPES[in_shell[1]]: in_shell[3]})
    for value in written:
        with suppress(TypeError, ValueError):
            yield from_extended_json(value)
    with suppress(TypeError, ValueError):
        yield from_extended_json(from_json(text))
    if _TAGGED.match(text):
        for token in (text, text[:2] + escape(text[2:])):
            with suppress(ValueError):
                document_id = decode_document_id(token)
                if not isinstance(document_id, Digest):
                    yield document_id
