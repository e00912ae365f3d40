"""Selects messages on the client side, where a subject filter of NATS isn't precise enough."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from mnc.encode.dead_letter import CAUSE_HEADER, SUBJECT_HEADER
from mnc.encode.document_id import (
    Digest,
)
from mnc.encode.headers import ID_OF_DOCUMENT_HEADER, subject_of
from mnc.encode.subject import StreamSubjects, SubjectTemplate, dead_letter_subject
from mnc.nats.config.subject_patterns import disjoint
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.event_location import Documents, EventLocation, filters_of_documents
from mnc.nats.read.event_parsing import id_in_payload, parsed
from mnc.nats.read.tail import MessageSource


class DocumentMessages:
    """Selects the messages about documents with given ids.

    nats-server does most of the work with the subject `filters`. Those also match dead letters and
    events whose subject has no id, so `has` checks each message that arrives.
    """

    def __init__(
        self,
        ids: Mapping[str, object],
        subjects: StreamSubjects,
        changed: Sequence[EventLocation] = (),
    ) -> None:
        """`ids` maps each id's subject token to the id.

        `changed` are the locations that include events under an earlier NATS_SUBJECT.
        """
        self._ids = ids
        self._subjects = subjects
        self._changed = changed
        self._documents = Documents(ids)

    def filters(self, collection: str | None) -> Sequence[str]:
        """Return subject filters that match the documents' messages, and possibly others."""
        subjects = self._subjects
        found = [dead_letter_subject(subjects.stream, collection)]
        for template in self._templates(collection):
            found += filters_of_documents(template, subjects.stream, collection, self._ids)
        for location in self._changed:
            found += location.filters
        return disjoint(found)

    def exact_filters(self, collection: str | None) -> Sequence[str]:
        """Return the filters that match nothing but the documents' events."""
        return [
            found
            for template in self._templates(collection)
            if template.has_id
            for found in filters_of_documents(
                template, self._subjects.stream, collection, self._ids
            )
        ]

    def _templates(self, collection: str | None) -> Collection[SubjectTemplate]:
        subjects = self._subjects
        return subjects.templates if collection is None else [subjects.template_of(collection)]

    def has(self, message: StreamMessage) -> bool:
        """Return whether a message is about one of the documents."""
        if self._changed and CAUSE_HEADER not in message.headers:
            return bool(self._documents.concerned(message))
        parts = self._subjects.read(message.headers.get(SUBJECT_HEADER, message.subject))
        if parts is not None and parts.document_id is not None:
            return parts.document_id in self._ids
        written = message.headers.get(ID_OF_DOCUMENT_HEADER)
        if written is not None:
            known = (it for it in self._ids.values() if not isinstance(it, Digest))
            return written in map(subject_of, known)
        return id_in_payload(parsed(message.payload)) in self._ids


@dataclass(frozen=True, slots=True)
class SelectedMessages:
    """The messages of another source that `wants` selects."""

    source: MessageSource
    wants: Callable[[StreamMessage], bool]

    @property
    def is_at_end(self) -> bool:
        """See `MessageSource.is_at_end`."""
        return self.source.is_at_end

    async def next_batch(self) -> Sequence[StreamMessage]:
        """See `MessageSource.next_batch`."""
        return [message for message in await self.source.next_batch() if self.wants(message)]
