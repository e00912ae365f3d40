"""Link each event to the previous event of its collection, for consumers to detect loss.

Gaps in a stream's sequence numbers are normal: superseded markers are removed, and different
collections are interleaved. So a consumer can't tell from the numbers whether a purge or a limit
has removed an event that it hasn't read. Links make that detectable: each event says where the
previous event is, and the marker says where the last event is.

A link is a number. A positive link is a sequence number. A negative link is relative to the message
that carries it, because the sequence numbers of a batch are only known once the batch is stored,
and a batch is always contiguous. For example, three events after one at sequence number 70 have the
links 70, -1 and -1.

0 means that the collection has had no event. If the previous event is unknown, there is no link,
and an event or a marker without a link proves nothing about its predecessor.
Links skip dead letters, which consumers of events don't receive.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final

from mnc.encode.subject import encode_name
from mnc.model import EncodedEvent, StreamSeq

HEADER: Final = "Mnc-Previous"


def scope_of(events: str, collection: str) -> str:
    """Return the subject filter that the header carries after the link.

    `events` is the filter for all events of the collection. The result is empty in the usual case
    that the collection is the subject's second token, as in `cs.users.>`.
    """
    stream, _, _ = events.partition(".")
    return "" if events.startswith(f"{stream}.{encode_name(collection)}.") else events


def headers_of(events: Sequence[EncodedEvent], previous: int | None, scope: str) -> Sequence[str]:
    """Return the header line for each event of a batch; `previous` is the first event's link."""
    suffix = f" {scope}" if scope else ""

    def line(link: int | None) -> str:
        return "" if link is None else f"{HEADER}: {link}{suffix}\r\n"

    if not any(map(attrgetter("dead_letter"), events)):  # the usual case
        later_lines = [line(-1)] * (len(events) - 1)
        return [line(previous), *later_lines]
    lines = []
    for event in events:
        if event.dead_letter:
            lines.append("")
        else:
            lines.append(line(previous))
        previous = after([event], previous)
    return lines


def after(events: Sequence[EncodedEvent], previous: int | None) -> int | None:
    """Return the link for the message after `events`; `previous` is the first event's link."""
    for distance, event in enumerate(reversed(events), 1):
        if event.dead_letter is None:
            return -distance
    if previous is not None and previous < 0:
        return previous - len(events)
    return previous


def read(headers: Mapping[str, str]) -> int | None:
    """Return the link in an event's headers, or None."""
    number, _, _ = headers.get(HEADER, "").partition(" ")
    return int(number) if number.removeprefix("-").isdecimal() else None


def resolve(link: int | None, stream_seq: StreamSeq) -> int | None:
    """Return the sequence number to which the link of the message at `stream_seq` refers."""
    if link is not None and link < 0:
        return stream_seq + link
    return link
