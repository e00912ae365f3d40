"""The messages of a rewind, which publishes earlier changes again.

A change is encoded exactly as it was the first time, so its subject and payload are the same. The
rewind then gives it a new position, a new message id and the header `Mnc-Rewind`.
"""

from collections.abc import Sequence

from mnc.encode.headers import decode_headers, encode_headers
from mnc.encode.message_id import rewound_message_id
from mnc.encode.progress_header import (
    REWIND_HEADER,
    SNAPSHOT_HEADER,
    progress_line,
    progress_template,
)
from mnc.encode.raw_events import backfill_tokens
from mnc.model import EncodedEvent, ResumeToken, Rewind, Snapshot, replace_fields


def rewound(events: Sequence[EncodedEvent], rewind: Rewind) -> list[EncodedEvent]:
    """Return the next messages of `rewind`, given the changes after `rewind.replayed`.

    Changes after the end of the rewind are left out. If the last event begins a snapshot, as a
    rename to the collection may, that snapshot takes the place of the rewind.
    """
    since, _, _, request = rewind  # fails if Rewind gets a field that the loop below lacks
    if events and events[-1].token > since:
        events = [event for event in events if event.token <= since]
    before, between, after = progress_template(REWIND_HEADER, rewind)
    first = rewind.events + 1
    tokens = backfill_tokens(since, first, [event.token.data for event in events])
    messages = []
    for count, event in enumerate(events, first):
        if event.backfill is not None:
            messages.append(_beginning_snapshot(event, Snapshot(rewind.end)))
            continue
        token = ResumeToken(tokens[count - first])
        messages.append(
            replace_fields(
                event,
                token=token,
                message_id=rewound_message_id(event.message_id, token),
                headers=f"{event.headers}{before}{count}{between}{event.token.data}{after}",
                # `tuple.__new__` takes a fifth of the time of `_replace`.
                backfill=tuple.__new__(Rewind, (since, event.token, count, request)),
            )
        )
    return messages


def _beginning_snapshot(event: EncodedEvent, snapshot: Snapshot) -> EncodedEvent:
    """Return `event` so that it begins `snapshot`, instead of the snapshot it originally began."""
    headers = decode_headers(event.headers)
    headers.pop(SNAPSHOT_HEADER, None)
    return event.replace(
        token=snapshot.token,
        message_id=rewound_message_id(event.message_id, snapshot.token),
        headers=encode_headers(headers.items()) + progress_line(REWIND_HEADER, snapshot),
        backfill=snapshot,
    )
