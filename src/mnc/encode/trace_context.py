"""Combine the trace context of a batch with the headers that its events have copied from fields.

An outbox copies the `traceparent` of the request that wrote a message. Clients disagree on which of
two headers with one name they return, so the copied header must be the only one.
"""

from collections.abc import Mapping, Sequence

from mnc.encode.headers import encode_headers
from mnc.model import EncodedEvent


def with_context(
    events: Sequence[EncodedEvent], context: Mapping[str, str]
) -> tuple[Sequence[EncodedEvent], Mapping[str, str]]:
    """Return the events, and the headers that all their messages can share.

    An event that has one of the context's headers gets none of them, because they belong together.
    """
    if not context:
        return events, context
    beginnings = [f"\n{name.lower()}: " for name in context]

    def has_own(event: EncodedEvent) -> bool:
        lines = f"\n{event.headers.lower()}"
        return any(it in lines for it in beginnings)

    if not any(has_own(it) for it in events if it.headers):
        return events, context
    lines = encode_headers(context.items())
    traced = list(events)
    for index, event in enumerate(events):
        if not has_own(event):
            traced[index] = event.replace(headers=lines + event.headers)
    return traced, {}
