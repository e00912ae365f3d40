"""Documents for benches, in the shapes that applications have."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache

import bson
from bson import Decimal128, ObjectId
from bson.raw_bson import RawBSONDocument

Make = Callable[[int], Mapping[str, object]]
"""Returns the document with a number. It is always the same one."""

_ID_PREFIX = bytes.fromhex("69450a31")
_ID_FIELD = b"\x07_id\x00"
_NOTE = "Please leave the parcel with the neighbours if nobody is at home. "
_FIRST_AT = datetime(2026, 1, 5, 8, 30, 12, 345_000, tzinfo=UTC)
_KINDS = 2000
"""The number of different orders, apart from their `_id`; enough that no cache of values helps."""


def flat(text_bytes: int = 120) -> Make:
    """Return a maker of documents with three fields."""
    text = "x" * text_bytes
    return lambda number: {"_id": number, "name": "small", "text": text}


def order(number: int) -> RawBSONDocument:
    """Return an order with one to six items. It has 0.5 to 1.4 KB in BSON."""
    # To encode it here would take longer than mnc needs to publish it.
    return _with_id(number, _orders()[number % _KINDS])


def bundle(orders: int) -> Make:
    """Return a maker of documents with so many orders, of a kilobyte each."""
    elements = bson.encode({"orders": [order(number) for number in range(orders)]})[4:]
    return lambda number: _with_id(number, elements)


def _with_id(number: int, elements: bytes) -> RawBSONDocument:
    """Return a document with an `_id` before these elements, which end with a null byte."""
    elements = _ID_FIELD + _ID_PREFIX + number.to_bytes(8) + elements
    return RawBSONDocument((len(elements) + 4).to_bytes(4, "little") + elements)


def id_of(number: int) -> ObjectId:
    """Return the `_id` of an order."""
    return ObjectId(_ID_PREFIX + number.to_bytes(8))


def number_of(order_id: ObjectId | str) -> int:
    """Return the number of an order, from its `_id` or that in hexadecimal digits."""
    return int(str(order_id)[8:], 16)


def number_in(payload: bytes) -> int:
    """Return the number of the order in a JSON payload, whichever connector has written it."""
    begin = payload.index(_ID_PREFIX.hex().encode())
    return number_of(payload[begin : begin + 24].decode())


def _order(kind: int) -> Mapping[str, object]:
    ordered_at = _FIRST_AT + timedelta(minutes=7 * kind, milliseconds=kind)
    is_paid = kind % 3 > 0
    return {
        "customer": {
            "id": ObjectId(_ID_PREFIX + (kind * 7919).to_bytes(8)),
            "name": f"Zoë Müller {kind}",
            "email": f"zoe.mueller{kind}@example.com",
            "address": {
                "street": f"{kind + 1} Station Road",
                "city": "Zürich",
                "postcode": f"{8000 + kind}",
                "country": "CH",
                "location": [8.5417 + kind / 1000, 47.3769],
            },
            "newsletter": kind % 2 == 0,
        },
        "status": "paid" if is_paid else "open",
        "createdAt": ordered_at,
        "updatedAt": ordered_at + timedelta(minutes=kind),
        "paidAt": ordered_at + timedelta(seconds=90) if is_paid else None,
        "items": [
            {
                "sku": f"SKU-{kind}-{place}",
                "title": f"Notebook with {place * 20 + 60} pages",
                "quantity": place + 1,
                "price": Decimal128(f"{kind % 90 + place}.{kind % 100:02}"),
                "weight": 0.21 * (kind % 70 + place),
                "gift": False,
                "discount": None,
            }
            for place in range(kind % 6 + 1)
        ],
        "total": Decimal128(f"{kind + 90}.95"),
        "tags": ["web", "express"],
        "note": _NOTE * (kind % 4),
        "version": 3,
    }


@cache
def _orders() -> Sequence[bytes]:
    """Return the elements of orders without their `_id`."""
    return [bson.encode(_order(kind))[4:] for kind in range(_KINDS)]


DOCUMENTS: Mapping[str, Make] = {"flat": flat(), "nested": order, "10 KB": bundle(10)}
