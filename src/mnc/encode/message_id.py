"""The message id (`Nats-Msg-Id`), by which JetStream drops duplicates within its duplicate window.

The id is the event's resume token, which is the same whenever and wherever the event is read.
Where several messages would have the same token, a suffix makes their ids differ:

| Message                                              | Id                                   |
| ---------------------------------------------------- | ------------------------------------ |
| a change, for the collection in its `ns`             | `<token>`                            |
| a change, for another collection (a rename's target) | `<token>:<collection>`               |
| a message of a snapshot                              | `<token>:<digest of the collection>` |
| a change that a rewind publishes again               | `<id>:<the rewind's token>`          |
"""

import re
from functools import lru_cache
from hashlib import sha256
from typing import Final

from mnc.encode.subject import encode_name
from mnc.model import BRACKETS, DOCUMENT_OPERATIONS, TOKEN_LIMIT, ResumeToken, StoredOperation

_DIGEST_CHARS: Final = 16

_SNAPSHOT_OPERATIONS: Final = BRACKETS | {"read"}


def message_id(token_data: str, operation: StoredOperation, collection: str, ns: object) -> str:
    """Return the id of an event's message for the collection with the key `collection`.

    `token_data` is the uncut `_data` of the resume token, and `ns` the event's field of that name.
    A token longer than TOKEN_LIMIT is replaced by its digest, because JetStream keeps ids in memory
    for the duplicate window, and NATS closes the connection if a header is too large. A snapshot's
    tokens extend one that is already cut, so they stay as they are, and keep their order.
    """
    if operation in _SNAPSHOT_OPERATIONS:  # snapshots that begin together have the same tokens
        return f"{token_data}:{_digest(collection)}"
    if len(token_data) > TOKEN_LIMIT:
        token_data = f"sha256:{sha256(token_data.encode()).hexdigest()}"
    if operation in DOCUMENT_OPERATIONS or names_collection(ns, collection):
        return token_data
    return f"{token_data}:{encode_name(collection)}"


def rewound_message_id(original: str, rewind_token: ResumeToken) -> str:
    """Return a new id for a rewound change, so that JetStream doesn't drop it as a duplicate."""
    return f"{original}:{rewind_token.data}"


def collection_suffix(stored_id: str, *, is_rewound: bool) -> str:
    """Return the `<collection>` in the id of a change, or "" if the id has none."""
    original = stored_id.rpartition(":")[0] if is_rewound else stored_id
    return original.removeprefix("sha256:").partition(":")[2]


def cluster_time_s(stored_id: str) -> int | None:
    """Return the Unix time of the token in an id, or None if the id has no readable token."""
    found = re.match("82([0-9A-F]{8})", stored_id)
    return int(found[1], 16) if found else None


def names_collection(ns: object, collection: str) -> bool:
    """Return whether an event's `ns` names the collection with the key `collection`."""
    if not isinstance(ns, dict):
        return False
    name = ns.get("coll")
    if "." in collection:
        return collection == f"{ns.get('db')}.{name}"
    return bool(collection == name)


@lru_cache(maxsize=16)  # only a few snapshots run at a time
def _digest(collection: str) -> str:
    return sha256(collection.encode()).hexdigest()[:_DIGEST_CHARS]
