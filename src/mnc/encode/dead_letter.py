"""Dead letters: messages that stand in for events that can't be published.

If an event can't be encoded or the stream rejects it, and the settings allow it, a dead letter is
stored in the event's place. It keeps the event's resume token and message id, so it is stored
exactly once and in order. It goes to the collection's dead-letter subject, with the reason in its
headers.
"""

from typing import Final

from mnc.encode.headers import encode_headers
from mnc.errors import MncError
from mnc.model import EncodedEvent

CAUSE_HEADER: Final = "Mnc-Dead-Letter"
"""The kind of error, as in the labels of metrics."""

ERROR_HEADER: Final = "Mnc-Error"
"""The error's message, as one line of ASCII."""

SUBJECT_HEADER: Final = "Mnc-Subject"
"""The subject that the event would have had."""

_ERROR_LIMIT_CHARS: Final = 500


def dead_letter(event: EncodedEvent, error: MncError, *, subject: str) -> EncodedEvent:
    """Return `event` as a dead letter on `subject`, with `error` as the reason."""
    message = " ".join(error.message.encode("ascii", "replace").decode().split())
    reasons = (
        (CAUSE_HEADER, error.kind),
        (ERROR_HEADER, message[:_ERROR_LIMIT_CHARS]),
        (SUBJECT_HEADER, event.subject),
    )
    return event.replace(
        subject=subject, headers=event.headers + encode_headers(reasons), dead_letter=error
    )
