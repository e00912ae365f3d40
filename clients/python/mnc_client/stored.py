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
    """Return the change that `Change.to_json` has stored, from that text or its parsed form.

    Raises ValueError for anything else.
    """
    record = json.loads(stored) if isinstance(stored, str | bytes) else stored
    try:
        kept = {name: record[name] for name in ("action", "sequence", "attempt")}
        it = record["message"]
        data = it["payload"].encode() if "payload" in it else b64decode(it["payloadBase64"])
        subject, headers = it["subject"], dict(it["headers"])
    except (AttributeError, KeyError, TypeError):
        raise ValueError("this is not a stored change: store the result of `to_json`") from None
    message = ReadOnlyMessage(cast("Client", None), subject, data=data, headers=headers)
    if record["action"] == "unreadable":
        error = NoDocumentError("the change was unreadable when it was stored")
        return replace(unreadable(message, data, error), **kept)
    return replace(as_outbox_message(decode_event(message, data)), **kept)
