"""Generates the test vectors that keep the clients' encoding of ids equal to the connector's."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final
from uuid import UUID

from bson import Binary, Int64, ObjectId
from bson.binary import UUID_SUBTYPE

from mnc.encode.bson_json import to_extended_json
from mnc.encode.document_id import encode_document_id, to_key

FILE: Final = Path(__file__).parents[1] / "clients" / "vectors.json"

_OBJECT_ID: Final = "65f0c0ffee65f0c0ffee65f0"
_DIGITS: Final = "4" * len(_OBJECT_ID)
_IDS: Final = {
    "string": (
        *("ann", "user:42", "ann@example.com", "a_b-c", "Ab:c", "a:b", "", "42", "-7", "4.2"),
        *("é 100%", "%2E=3A==", "~(d)!*'/+,>\"\\\n", "x" * 200, "x" * 201, "ü" * 40),
        *(_OBJECT_ID, _OBJECT_ID.upper(), _DIGITS),
    ),
    "int64": ("0", "-42", str(2**53 + 1), str(-(2**63))),
    "ObjectId": (_OBJECT_ID, _DIGITS),
    "UUID": ("550e8400-e29b-41d4-a716-446655440000",),
    "other": ("1.5", "-Infinity"),
}
_READ: Final[Mapping[str, Callable[[str], object]]] = {
    "string": str,
    "int64": Int64,
    "ObjectId": ObjectId,
    "UUID": lambda text: Binary(UUID(text).bytes, UUID_SUBTYPE),
    "other": float,
}

_REFERENCE: Final = {"bucket": "photos", "object": "ann.jpg"}
_TOKEN: Final = {"_data": "82"}
_FALSE_REFERENCES: Final = (
    {"_id": _TOKEN, "operationType": "insert", "fullDocument": {"_id": 1, "payload": _REFERENCE}},
    {"_id": _TOKEN, "payload": _REFERENCE},
)
"""Events that resemble a reference to a payload in the object store, but aren't one."""


def files() -> Mapping[Path, str]:
    """Return the text of clients/vectors.json."""
    payloads = [to_extended_json(change).decode() for change in _FALSE_REFERENCES]
    return {FILE: json.dumps({"ids": list(_ids()), "payloads": payloads}, indent=1) + "\n"}


def _ids() -> Iterator[Mapping[str, str]]:
    for kind, texts in _IDS.items():
        for text in texts:
            token = encode_document_id(_READ[kind](text))
            yield {"type": kind, "id": text, "token": token, "key": to_key(token)}
