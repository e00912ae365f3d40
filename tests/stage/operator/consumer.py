"""Read a stream as a consumer would, relying only on the documented message format."""

import json
from dataclasses import dataclass

_GONE = frozenset({"drop", "rename", "dropDatabase"})

_OF_SNAPSHOTS = frozenset({"read", "snapshotBegin", "snapshotEnd"})


@dataclass(frozen=True)
class Message:
    """A message, as docs/messages.md describes it."""

    seq: int
    operation: str
    document: str
    """The document's id."""
    change: str
    """The resume token of the change. Messages of snapshots have their own."""
    is_rewound: bool
    payload: bytes

    @property
    def is_change(self):
        """Whether this is a live change, as opposed to part of a rewind or a snapshot."""
        return not self.is_rewound and self.operation not in _OF_SNAPSHOTS


def messages_of(stream, collection):
    """Return the messages of a collection."""
    found = []
    for message in stream.messages:
        if not message.is_event_of(collection):
            continue  # of another collection, or a position marker
        headers = message.headers
        found.append(
            Message(
                seq=message.stream_seq,
                operation=headers["ce-type"].removeprefix("mongodb."),
                document=headers.get("ce-subject", ""),
                change=headers["ce-id"],
                is_rewound="Mnc-Rewind" in headers,
                payload=message.payload,
            )
        )
    return found


def copy_of(messages):
    """Apply messages as a sink does (docs/followers.md); return when each document was written."""
    copy, begun = {}, 0
    for it in messages:
        if it.operation in _GONE:
            copy.clear()
        elif it.operation == "snapshotBegin":
            begun = it.seq
        elif it.operation == "snapshotEnd":
            copy = {key: stored for key, stored in copy.items() if stored.seq >= begun}
        elif it.payload:
            copy[it.document] = it
        else:
            copy.pop(it.document, None)
    return {int(key): json.loads(stored.payload)["written"] for key, stored in copy.items()}
