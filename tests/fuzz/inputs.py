"""The fuzzer's seed corpus, and a mutator that knows BSON. `comparison.py` describes an input.

BSON prefixes each container with its length, so inserting or removing a byte almost always gives
invalid BSON, which the C encoder declines at once. `mutate` therefore changes a single element at
any depth, and corrects the lengths around that element. A few mutations damage the BSON instead.
"""

import struct
from datetime import UTC, datetime

import bson
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from bson.errors import BSONError
from tests.fuzz.comparison import SETTINGS

from mnc.mongo.decode.incremental_decoder import Span, as_document, elements

_STRING, _DOCUMENT, _ARRAY, _BINARY, _CODE, _SYMBOL = 0x02, 0x03, 0x04, 0x05, 0x0D, 0x0E

_DOCUMENT_FIELDS = {
    "_id": ObjectId("65f0c0ffee65f0c0ffee65f0"),
    "a": 'Zürich "1"\n',
    "b": {"a": 0.1, "c": [1, Int64(2**53 + 1)]},
    "c": Decimal128("12.50"),
    "d": [{"a": True}],
    "e": None,
    "f": "CH",
}

_INSERT = {
    "_id": {"_data": "826B243889000000012B022C0100296E5A100498BCA2B642474D4A9FD50C06D8396E4A0004"},
    "operationType": "insert",
    "clusterTime": Timestamp(1_797_535_881, 1),
    "wallTime": datetime(2026, 12, 17, 19, 31, 21, 120_000, tzinfo=UTC),
    "ns": {"db": "shop", "coll": "orders"},
    "documentKey": {"_id": 1},
    "fullDocument": _DOCUMENT_FIELDS,
}

_UPDATE = _INSERT | {
    "_id": _INSERT["_id"] | {"_typeBits": b"\x82"},
    "operationType": "update",
    "updateDescription": {
        "updatedFields": {"a": 1, "d.0.a": 2},
        "removedFields": ["b.c", "f"],
        "truncatedArrays": [{"field": "d", "newSize": 1}, {"field": "e", "newSize": 0}],
        "disambiguatedPaths": {"d.0.a": ["d", 0, "a"]},
    },
    "txnNumber": Int64(3),
    "lsid": {"id": Binary(bytes(range(16)), 4), "uid": b"user"},
}

_DELETE = _INSERT | {
    "operationType": "delete",
    "fullDocument": None,
    "fullDocumentBeforeChange": _DOCUMENT_FIELDS,
}

_OTHER_VALUES = [
    *(-1, 1e300, float("nan"), "", "x" * 200, b"bytes", Binary(b"old", 2), {}, []),
    *(DatetimeMS(-1), Regex("^a", "i"), Code("f()"), Code("f()", {"a": 1}), MinKey(), MaxKey()),
    DBRef("shops", 1, "other"),
    {str(number): None for number in range(64)},
]

_DEPRECATED_VALUES = [
    (0x06, b""),  # undefined
    (0x0C, b"\x02\0\0\0a\0" + bytes(12)),  # DBPointer
    (_SYMBOL, b"\x02\0\0\0a\0"),
]
"""The type and the bytes of the values that PyMongo can't write."""

_OTHER_NAMES = [b"", b"0", b"$date", b"to", b"truncated", b"operationDescription", b"validator"]


def seed_corpus():
    """Yield a few ordinary replies for each combination of settings."""
    large = _INSERT | {"operationType": "replace", "fullDocument": {"a": "x" * 4096}}
    for number in range(len(SETTINGS)):
        for reply in [_INSERT], [_UPDATE], [_DELETE, _INSERT], [large], [_DOCUMENT_FIELDS]:
            yield bytes([number]) + _join([(_DOCUMENT, b"", bson.encode(it)) for it in reply])


def mutate(data, rng, mutate_bytes):
    """Return an input that differs slightly from `data`; `mutate_bytes` does that for any bytes."""
    if not data or rng.random() < 0.1:
        return bytes([rng.randrange(len(SETTINGS))]) + data[1:]
    return data[:1] + _mutate_elements(data[1:], rng, mutate_bytes, depth=0)


def _mutate_elements(raw, rng, mutate_bytes, depth):
    try:
        items = _split(raw)
    except BSONError:
        return mutate_bytes(raw)
    if rng.random() < 0.03:
        return mutate_bytes(raw)  # probably invalid BSON
    if not items:
        return _join([_random_element(rng)])
    place = rng.randrange(len(items))
    type_, name, value = items[place]
    is_container = type_ in (_DOCUMENT, _ARRAY)
    if is_container and rng.random() < (0.7 if depth else 0.95):
        inside = _mutate_elements(value[4:-1], rng, mutate_bytes, depth + 1)
        items[place] = type_, name, as_document(inside)
        return _join(items)
    other_type, other_name, other_value = rng.choice([_random_element(rng), rng.choice(items)])
    match rng.choice(["insert", "remove", "move", "rename", "replace", "nest", *["edit"] * 4]):
        case "insert":
            items.insert(place, (other_type, other_name, other_value))
        case "remove":
            del items[place]
        case "move":
            items.append(items.pop(place))
        case "rename":
            new_name = rng.choice([other_name, name + b"." + other_name, mutate_bytes(name)])
            items[place] = type_, new_name.replace(b"\0", b""), value
        case "nest":
            nested = as_document(_join([(type_, other_name, value)]))
            items[place] = rng.choice([_DOCUMENT, _ARRAY]), name, nested
        case "edit" if not is_container:
            items[place] = type_, name, _mutate_value(type_, value, mutate_bytes)
        case _:
            items[place] = other_type, name, other_value
    return _join(items)


def _mutate_value(type_, value, mutate_bytes):
    if type_ in (_STRING, _CODE, _SYMBOL):
        text = mutate_bytes(value[4:-1]) + b"\0"
        return struct.pack("<i", len(text)) + text
    if type_ == _BINARY:
        subtype_and_data = mutate_bytes(value[4:]) or b"\0"
        return struct.pack("<i", len(subtype_and_data) - 1) + subtype_and_data
    return mutate_bytes(value).ljust(len(value), b"\0")[: len(value)]


def _split(raw):
    """Return the type, the name and the value of each element. Raises BSONError."""
    return [
        (raw[begin], raw[begin + 1 : value - 1], raw[value:end])
        for begin, value, end in elements(raw, Span(0, len(raw)))
    ]


def _join(items):
    return b"".join(b"%c%b\0%b" % item for item in items)


def _at_any_depth(document):
    """Yield the elements of a BSON document, and those of the containers within it."""
    for type_, name, value in _split(document[4:-1]):
        yield type_, name, value
        if type_ in (_DOCUMENT, _ARRAY):
            yield from _at_any_depth(value)


_KNOWN = [*_at_any_depth(bson.encode({"update": _UPDATE, "delete": _DELETE, "": _OTHER_VALUES}))]
_NAMES = sorted({name for _, name, _ in _KNOWN if not name.isdigit()}.union(_OTHER_NAMES))
_VALUES = sorted({(type_, value) for type_, _, value in _KNOWN}.union(_DEPRECATED_VALUES))


def _random_element(rng):
    type_, value = rng.choice(_VALUES)
    return type_, rng.choice(_NAMES), value
