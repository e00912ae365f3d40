"""Generates the test vectors that keep the three clients equal to the connector and each other."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final
from uuid import UUID

from bson import Binary, Int64, ObjectId
from bson.binary import UUID_SUBTYPE

from generate import (
    change_vectors,
    layout_vectors,
    order_vectors,
    report_vectors,
    stored_vectors,
    subset_vectors,
)
from generate.audit_scenarios import records
from generate.worker_model import scenarios as worker_scenarios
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

_ERRORS: Final = {
    "missing": {404: (10059,), 503: (10035, 10039, 10076)},
    "transient": {
        400: (10002, 10026, 10124, 10202, 10226),
        404: (10014,),
        429: (10167,),
        500: (
            *(10007, 10009, 10012, 10028, 10041, 10047, 10049, 10051, 10096, 10104),
            *(10118, 10119, 10194, 10195),
        ),
        503: (10004, 10008, 10023, 10075),
    },
    "permanent": {
        400: (10003, 10025, 10120, 10126, 10153),
        404: (10037,),
        412: (10185,),
        500: (10006, 10052, 10074, 10117),
        503: (10010, 10036),
    },
}
"""The codes in nats-server's errors.json that a client's requests can get, by class and status."""


def files() -> Mapping[Path, str]:
    """Return the text of clients/vectors.json."""
    payloads = [to_extended_json(change).decode() for change in _FALSE_REFERENCES]
    errors = [
        {"status": status, "code": code, "class": kind}
        for kind, by_status in _ERRORS.items()
        for status, codes in by_status.items()
        for code in codes
    ]
    vectors = {"ids": [*_ids()], "payloads": payloads, "errors": errors, "audits": [*records()]}
    vectors["changes"] = [*change_vectors.records()]
    vectors["stored"] = [*stored_vectors.records()]
    vectors["lines"] = [*change_vectors.lines()]
    vectors["subsets"] = [*subset_vectors.records()]
    vectors["views"] = [*subset_vectors.views()]
    vectors["layouts"] = [*layout_vectors.records()]
    vectors["orders"] = [*order_vectors.records()]
    vectors["reports"] = [*report_vectors.records()]
    vectors["workers"] = [*worker_scenarios.records()]
    return {FILE: _to_text(vectors) + "\n"}


def _to_text(value: object, indent: str = "") -> str:
    """Write JSON with a line for each vector, each round of an audit and each worker's step."""
    inner = f"\n{indent} "
    if isinstance(value, list):
        return f"[{','.join(inner + _to_text(it, indent + ' ') for it in value)}\n{indent}]"
    if isinstance(value, dict) and value.keys() & {"audits", "rounds", "steps"}:
        fields = (f'{inner}"{name}": {_to_text(it, indent + " ")}' for name, it in value.items())
        return f"{{{','.join(fields)}\n{indent}}}"
    return json.dumps(value, separators=(",", ":"))


def _ids() -> Iterator[Mapping[str, str]]:
    for kind, texts in _IDS.items():
        for text in texts:
            token = encode_document_id(_READ[kind](text))
            yield {"type": kind, "id": text, "token": token, "key": to_key(token)}
