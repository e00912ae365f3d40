"""Verify a key-value bucket instead of a stream whose events have expired.

A bucket keeps the last event of each document with no age limit, so all documents can be compared.
Its messages are copies of events, plus the delete markers that mnc adds.
"""

from collections.abc import Mapping, Sequence

from mnc.commands.verification.message_reader import GONE, MessageReader, Version
from mnc.encode.document_id import from_key
from mnc.encode.headers import TYPE_HEADER
from mnc.model import NO_MESSAGE, StreamSeq
from mnc.nats.buckets.kv_bucket import copied_seq, is_deletion
from mnc.nats.config.bucket_config import BOUNDARY_KEYS, OF_DOCUMENTS, WantedBucket, is_own_key
from mnc.nats.connection.stream_api import StreamApi, StreamMessage
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.read.tail import MessageSource


class BucketReader(MessageReader):
    """A MessageReader that also understands the messages of a key-value bucket."""

    def read(self, subject: str, headers: Mapping[str, str], payload: bytes) -> Version:
        """See `MessageReader.read`."""
        if not subject.startswith("$KV."):
            return super().read(subject, headers, payload)
        key = subject.rpartition(".")[2]
        if is_own_key(key):
            return Version(headers.get(TYPE_HEADER, "").rpartition(".")[2], None)
        if is_deletion(headers):
            return Version("delete", from_key(key), GONE)
        return super().read("", headers, payload)._replace(key=from_key(key))


class BucketMessages:
    """The messages of a bucket, which nats-server sources asynchronously from the event stream."""

    def __init__(self, source: MessageSource, wanted: WantedBucket, events: StreamApi) -> None:
        """`source` reads the bucket from its beginning, and `events` is the stream of events."""
        self._source = source
        self._events = MessageLookup(events)
        self._filters = [wanted.events(it) for it in (*OF_DOCUMENTS, *BOUNDARY_KEYS)]
        self.copied = NO_MESSAGE
        """The sequence number, in the event stream, of the newest message read from the bucket."""

    @property
    def is_at_end(self) -> bool:
        """See `MessageSource.is_at_end`."""
        return self._source.is_at_end

    async def next_batch(self) -> Sequence[StreamMessage]:
        """See `MessageSource.next_batch`."""
        messages = await self._source.next_batch()
        self.copied = max([self.copied, *(copied_seq(it.headers) for it in messages)])
        return messages

    async def last_event(self) -> StreamSeq:
        """Return the sequence of the last event that the bucket sources. Raises NatsError."""
        found = await self._events.last(self._filters)
        return max((it.stream_seq for it in found if it is not None), default=NO_MESSAGE)
