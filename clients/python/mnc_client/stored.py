"""Restore a change from its JSON.

All three clients store the message and decode it again, because only the payload's text has the
exact types and digits.
"""

import json
from base64 import b64decode
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

from nats.aio.client import Client

from .change import Change
from .decoding import as_outbox_message, decode_event, unreadable
from .errors import NoDocumentError
from .session import ReadOnlyMessage


def restore_change(stored: str | bytes | Mapping[str, Any]) -> Change:
    """Return the change in the result of `Change.to_json`, or in a line of `mnc tail --json`.

    Takes that text or its parsed form. Raises ValueError for anything else.
    """
    record = json.loads(stored) if isinstance(stored, str | bytes) else stored
    try:
        parse = _parse_stored if "message" in record else _parse_line
        subject, headers, data, kept = parse(record)
    except (AttributeError, KeyError, TypeError):
        raise ValueError(
            "this is not a stored change: pass the result of `to_json`, or a line of "
            "`mnc tail --json`"
        ) from None
    message = ReadOnlyMessage(cast("Client", None), subject, data=data, headers=headers)
    if kept.get("action") == "unreadable":
        error = NoDocumentError("the change was unreadable when it was stored")
        return replace(unreadable(message, data, error), **kept)
    return replace(as_outbox_message(decode_event(message, data)), **kept)


_Parts = tuple[str, dict[str, str], bytes, dict[str, Any]]
"""A message's subject, headers and payload, and the change's fields that those don't determine."""


def _parse_stored(record: Mapping[str, Any]) -> _Parts:
    kept = {name: record[name] for name in ("action", "sequence", "attempt")}
    message = record["message"]
    is_text = "payload" in message
    data = message["payload"].encode() if is_text else b64decode(message["payloadBase64"])
    return message["subject"], dict(message["headers"]), data, kept


def _parse_line(line: Mapping[str, Any]) -> _Parts:
    kept = {"sequence": line["seq"]} | ({"action": "unreadable"} if "dead_letter" in line else {})
    text = line["payload"]  # a string if the payload isn't JSON
    if not isinstance(text, str):
        text = json.dumps(text, ensure_ascii=False, separators=(",", ":"))
    return line["subject"], dict(line["headers"]), text.encode(), kept
