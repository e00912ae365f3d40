"""The links from events and markers to a collection's previous event."""

from __future__ import annotations

from typing import Final, NamedTuple

from .delivery import Delivery
from .publication import Publication, publication_in, resolve_link


class Link(NamedTuple):
    """A statement that the last event with the filter `events` was the one at `previous`."""

    events: str
    previous: int


NO_LINK: Final = Link("", 0)


def link_of(delivery: Delivery, stream: str) -> Link:
    """Return the link of an event or a marker, or NO_LINK."""
    first, _, rest = delivery.message.subject.partition(".")
    if "Nats-Stream-Source" in delivery.headers:  # a copy, with other sequence numbers
        return NO_LINK
    if first != stream:
        is_marker = first == f"{stream}_position"
        return link_in(publication_in(delivery, stream)) if is_marker else NO_LINK
    number, _, events = delivery.headers.get("Mnc-Previous", "").partition(" ")
    if not number.removeprefix("-").isdecimal():
        return NO_LINK
    events = events or f"{first}.{rest.partition('.')[0]}.>"
    return Link(events, resolve_link(int(number), delivery.seq))


def link_in(publication: Publication | None) -> Link:
    if publication is None or publication.last_event_seq is None:
        return NO_LINK
    return Link(publication.subject, publication.last_event_seq)
