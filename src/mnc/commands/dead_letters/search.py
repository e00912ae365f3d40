"""Read the dead letters of a stream, or of one of its collections."""

from collections.abc import AsyncIterator, Callable, Sequence

from mnc.config import Settings
from mnc.config.stream_commands import mnc_for_stream
from mnc.encode.subject import dead_letter_subject
from mnc.errors import NatsRefusedError
from mnc.model import StreamSeq
from mnc.nats.connection.stream_api import StreamApi, StreamMessage, is_delete_marker
from mnc.nats.markers.event_location import (
    EventLocation,
)
from mnc.nats.read.lookup import MessageLookup, omitted_bytes
from mnc.nats.read.tail import StreamFollower


def own_command(settings: Settings) -> str:
    """Return `mnc dead-letters` as a remedy must spell it to reach the same stream again."""
    return f"{mnc_for_stream(settings, settings.nats_stream_name)} dead-letters"


def location_of(settings: Settings, collection: str) -> EventLocation:
    """Return a location that is only good for finding a collection's dead letters.

    Without MONGO_URI, a name without a database selects only its own subject. The marker of that
    name can't supply the database, because it may date from another default database.
    """
    return EventLocation.assumed(settings.subjects_of(settings.nats_stream_name), collection)


def _filters(api: StreamApi, location: EventLocation | None) -> Sequence[str]:
    return location.dead_letter_filters if location else [dead_letter_subject(api.stream)]


async def batches(
    api: StreamApi, location: EventLocation | None, *, after: int = 0
) -> AsyncIterator[Sequence[StreamMessage]]:
    """Yield the dead letters from sequence number `after` (exclusive) to the current end.

    A `location` limits the subjects. The caller still has to check `EventLocation.has_dead_letter`.
    """
    follower = StreamFollower(
        api.session,
        stream=api.stream,
        subject_filters=_filters(api, location),
        start=StreamSeq(after + 1),
        until_now=True,
    )
    while not follower.is_at_end:
        yield await follower.next_batch()


async def visit(
    api: StreamApi, location: EventLocation | None, note: Callable[[StreamMessage], None]
) -> None:
    """Call `note` at least once with each dead letter of `batches`, even without a consumer."""
    try:
        async for messages in batches(api, location):
            for message in messages:
                note(message)
    except NatsRefusedError:  # the user may lack the permission to create a consumer
        lookup = MessageLookup(api)
        last = await api.last_seq()
        for subject in _filters(api, location):
            start = 1
            while (found := await lookup.first(subject, start)) and found.stream_seq <= last:
                start = found.stream_seq + 1
                if is_delete_marker(found.headers):
                    continue
                # Unlike `lookup.whole`, this needs no consumer for a large payload.
                whole = await api.message(found.stream_seq) if omitted_bytes(found) else found
                if whole is not None:
                    note(whole)


def own_letters(
    messages: Sequence[StreamMessage], location: EventLocation | None
) -> Sequence[StreamMessage]:
    """Return the dead letters of the collection with this `location`; all if it is None."""
    return messages if location is None else [*filter(location.has_dead_letter, messages)]
