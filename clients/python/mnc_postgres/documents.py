"""Cut a change's document out of its message, without parsing the document.

The sink only passes the text on to Postgres. `Change.document_json` has to parse a change event's
document to find its end, because the client only uses the standard library. msgspec skips over the
document instead, and creates no objects for it.
"""

from typing import Final

import msgspec
from mnc_client import Change


class _Event(msgspec.Struct):
    document: msgspec.Raw = msgspec.field(name="fullDocument")


_DECODER: Final = msgspec.json.Decoder(_Event)


def document_of(change: Change) -> bytes | None:
    """Return the same document as `change.document_json`."""
    may_be_plain = "ce-type" in (change.message.headers or ())  # and may have a field of that name
    if change.action != "upsert" or may_be_plain:
        return change.document_json
    try:
        return bytes(_DECODER.decode(change.payload).document)
    except (msgspec.DecodeError, RecursionError):  # another format, or stricter rules for JSON
        return change.document_json
