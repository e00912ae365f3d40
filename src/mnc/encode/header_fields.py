"""Copy fields of a document to headers (NATS_HEADER_FIELDS). Pure.

Anyone who can write a document controls these values, so they are percent-encoded like those of
CloudEvents, and can't end a line. `transcoder/headers.h` writes the same lines.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from bson import DBRef

from mnc.encode.field_paths import field_of
from mnc.encode.headers import subject_of
from mnc.model import ChangeEvent

MAX_FIELDS: Final = 16

_VALUE_LIMIT_CHARS: Final = 512
"""A longer value gives no header, because a part of it would be a wrong value."""

_RESERVED: Final = re.compile(r"(?i:nats-|kv-|^mnc-|^ce-|^content-type$)|^(Status|Description)$")
"""NATS' clients report a reply's status under the last two names."""

_NOT_A_FIELD: Final = re.compile(r"\d*|\$(?!(?:ref|id|db)$).*|.*[\0*\[].*")
"""An index, an operator or a wildcard. Only a DBRef's fields begin with `$`."""

_OF_SERVER: Final = re.compile(r"(Nats|KV)-")
"""Some releases of nats-server find their own headers by searching the whole block for the name."""


class HeaderField(NamedTuple):
    """A header, and the field that has its value."""

    name: str
    path: str

    @classmethod
    def parse(cls, entry: str) -> Self:
        """Read `path:Header`, or a path whose last name is the header's. Raises ValueError."""
        path, colon, name = (it.strip() for it in entry.partition(":"))
        if path.startswith("$") or any(map(_NOT_A_FIELD.fullmatch, path.split("."))):
            raise ValueError(f"{path!r} isn't the path of a single field outside of arrays")
        if not colon:
            name = path.rpartition(".")[2]
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(
                f"{name!r} isn't a header's name, which has up to 64 letters, digits, - and _: "
                "put one after a colon, as in type:Event-Type"
            )
        if _RESERVED.search(name):
            raise ValueError(f"the header {name} is reserved: choose another, as in {path}:My-Name")
        return cls(name, path)


def field_headers(fields: Iterable[HeaderField], change: ChangeEvent) -> str:
    """Return the header lines for an event's document, or else for its pre-image."""
    lines = ""
    for header, path in fields:
        value = field_of(change, path.split("."))
        if value is not None and not isinstance(value, dict | list | DBRef):
            text = _OF_SERVER.sub(r"\1%2D", subject_of(value))
            if 0 < len(text) <= _VALUE_LIMIT_CHARS:
                lines += f"{header}: {text}\r\n"
    return lines
