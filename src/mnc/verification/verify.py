"""Compare the copy that a stream gives its consumers with the collection, while writes go on.

First the stream is read, then the collection in the order of `_id`. Documents that seem to differ
may just have changed, so they are looked at again: when the stream has everything up to the time of
the second look, and still no later message about the document, the difference is real.

Documents beyond the greatest `_id` at the start are only compared if the stream has messages about
them, so a verification ends while the collection grows. A difference that expired events could
explain is reported as unknown; see `mnc.verification.expiry`.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Final, ParamSpec, TypeVar, cast

import trio
from trio_util import run_and_cancelling

from mnc.backoff import Backoff
from mnc.capture.demultiplex import FIRST_BATCH_SIZE, next_batch_size
from mnc.concurrency.offload import run_encoding
from mnc.config import NO_PIPELINE, CollectionSettings
from mnc.encode.bson_json import to_extended_json
from mnc.encode.document_id import Digest, decode_document_id, encode_document_id
from mnc.encode.event import SUBJECT_HEADER, Encode, token_of, with_token
from mnc.encode.headers import decode_headers
from mnc.encode.subject import SubjectTemplate
from mnc.errors import MncError, SinkRefusedError, SinkUnavailableError, StreamMissingError
from mnc.model import ENDINGS, ChangeEvent, ClusterTime, Namespace, ResumeToken, Snapshot, StreamSeq
from mnc.mongo.change_stream import MongoChangeSource, StartAt
from mnc.mongo.checkpoint_store import MongoCheckpointStore
from mnc.mongo.documents import Chunk, MongoDocuments
from mnc.nats.position_markers import LastPositions
from mnc.nats.stream_api import StreamMessage
from mnc.nats.tail import MessageSource
from mnc.position.model import Position
from mnc.position.requests import paused_error
from mnc.position.resume import resume_from
from mnc.verification.bucket import BucketMessages
from mnc.verification.notes import (
    EXPIRED,
    GONE,
    Content,
    Difference,
    MessageReader,
    Notes,
    Result,
    Stored,
    Suspect,
)

_P = ParamSpec("_P")
_T = TypeVar("_T")

_AT_ONCE: Final = 200
"""How many suspects to look up together."""

_LOOKS: Final = 20
"""How often to look at a document that changes all the time."""

_REFRESH_S: Final = 5.0
"""How often to read the stream while the collection is read, so that there are fewer suspects."""

_PAUSE: Final = Backoff(first_s=0.02, max_s=1.0)

_FILTERED: Final = "MONGO_PIPELINE leaves it out now"
_UNENCODABLE: Final = "it can't be encoded"
_TWINS: Final = "several documents have its _id, on different shards"
_RESTLESS: Final = "it changes all the time"
_UNREADABLE: Final = "its id can't be read from its subject"


@dataclass(kw_only=True)
class Verification:
    """Verifies one collection. Raises MncError if it can't, and continues if it is run again."""

    collection: str
    """Its key; see `mnc.model.collection_key`."""
    namespace: Namespace
    settings: CollectionSettings
    template: SubjectTemplate
    """That of its subjects."""
    reader: MessageReader
    messages: MessageSource
    """The messages of the collection from `notes.progress.next_seq` on, which doesn't wait."""
    bucket: BucketMessages | None = None
    """The same as `messages`, if those come from a key-value bucket."""
    dead_letters: Callable[[], MessageSource]
    """Returns a source of the collection's dead letters, which doesn't wait either."""
    last_seq: Callable[[], Awaitable[StreamSeq]]
    horizon: Callable[[], Awaitable[float]]
    """Returns the number before which `messages` may have expired by now, or 0."""
    in_stream: Callable[[], Awaitable[LastPositions]]
    checkpoints: MongoCheckpointStore
    changes: MongoChangeSource
    documents: MongoDocuments
    encode: Encode
    notes: Notes
    patience_s: float
    """How long to wait for a server, or for a stream that doesn't advance."""
    report: Callable[[str], None]
    """Tells how far it is."""

    async def run(self) -> None:
        """Find all differences and note them."""
        # Raises SourceRefusedError for a view or a time series.
        await self._patiently(self.documents.estimate, self.namespace)
        since = (await self._patiently(self._position)).token.cluster_time
        await self._read_stream()
        has_expired = await self._patiently(self.horizon) > 0
        await self._read_collection(since, has_expired=has_expired)
        if EXPIRED in self.notes.unknown():
            await self._check_expired()
        await self._look_again()
        if any(True for _ in self.notes.differences()):
            async for key, stream_seq in self._dead_letters():
                self.notes.note_dead_letter(key, stream_seq)
            # Last, because events also expire while they are compared.
            self.notes.note_horizon(await self._patiently(self.horizon))

    # --- the stream ------------------------------------------------------------------------------

    async def _read_stream(self) -> None:
        """Note what the messages say that the stream has now."""
        async with _reading_ahead(self._new_messages()) as batches:
            async for messages in batches:
                size_bytes = sum(map(len, map(attrgetter("payload"), messages)))
                await run_encoding(partial(self._store, messages), size_bytes=size_bytes)
                self.report(f"read the stream up to message {messages[-1].stream_seq}")

    async def _new_messages(self) -> AsyncGenerator[Sequence[StreamMessage]]:
        """Yield the messages that the stream has now and that aren't stored yet."""
        end = await self._patiently(self.last_seq)
        next_seq = self.notes.progress.next_seq
        while next_seq <= end:
            if messages := await self._patiently(self.messages.next_batch):
                next_seq = StreamSeq(messages[-1].stream_seq + 1)
                yield messages
            if self.messages.is_at_end:
                return

    def _store(self, messages: Sequence[StreamMessage]) -> None:
        progress = self.notes.progress
        versions = []
        for message in messages:
            subject = message.headers.get(SUBJECT_HEADER, message.subject)
            version = self.reader.read(subject, message.headers, message.payload)
            if version.key is not None:
                versions.append((message.stream_seq, version))
            elif version.operation in ENDINGS:
                progress = progress._replace(emptied_at=message.stream_seq)
            elif version.operation == "snapshotBegin":
                progress = progress._replace(snapshot_at=message.stream_seq)
            elif version.operation == "snapshotEnd":
                emptied_at = max(progress.emptied_at, progress.snapshot_at)
                progress = progress._replace(emptied_at=emptied_at)
        next_seq = StreamSeq(messages[-1].stream_seq + 1)
        self.notes.store(versions, progress._replace(next_seq=next_seq))

    async def _dead_letters(self) -> AsyncGenerator[tuple[str, StreamSeq]]:
        """Yield the id and the number of each dead letter that consumers got for a change."""
        source = self.dead_letters()
        while not source.is_at_end:
            for message in await self._patiently(source.next_batch):
                parts = self.template.read(message.headers.get(SUBJECT_HEADER, ""))
                if parts is not None and parts.document_id is not None:
                    yield parts.document_id, message.stream_seq

    async def _check_expired(self) -> None:
        """Suspect the documents without a message for which expiry isn't the reason after all."""
        await self._catch_up()  # they may be new
        self.notes.suspect_others()
        self.notes.suspect_expired([key async for key, _ in self._dead_letters()])

    # --- the collection --------------------------------------------------------------------------

    async def _read_collection(self, since: ClusterTime, *, has_expired: bool) -> None:
        """Compare each document, and note those that seem to differ."""
        if not self.notes.progress.until:
            until = await self._patiently(self.documents.last_key, self.namespace, since=since)
            self.notes.compared((), (), self.notes.progress._replace(until=until))
        refresh_at = trio.current_time() + _REFRESH_S
        async with _reading_ahead(self._chunks(since)) as chunks:
            async for chunk in chunks:
                if trio.current_time() >= refresh_at:
                    await self._read_stream()
                    refresh_at = trio.current_time() + _REFRESH_S
                compare = partial(self._compare, chunk, has_expired=has_expired)
                await run_encoding(compare, size_bytes=chunk.size_bytes)
                self.report(f"compared {self.notes.progress.documents} documents")

    async def _chunks(self, since: ClusterTime) -> AsyncGenerator[Chunk]:
        """Yield the documents that weren't compared yet, and an empty chunk at the end."""
        if self.notes.progress.is_read:
            return
        until = self.notes.progress.until
        read = partial(self.documents.read, self.namespace, since=since, until=until)
        after, limit = self.notes.progress.after, FIRST_BATCH_SIZE
        pipeline = self.settings.mongo_pipeline
        while True:
            chunk = await self._patiently(read, after=after, limit=limit, pipeline=pipeline)
            yield chunk
            if not chunk.documents:
                return
            after = chunk.documents[-1].key
            limit = next_batch_size(limit, events=len(chunk.documents), size_bytes=chunk.size_bytes)

    def _compare(self, chunk: Chunk, *, has_expired: bool) -> None:
        progress = self.notes.progress
        if not chunk.documents:
            self.notes.suspect_others()
            self.notes.compared((), (), progress._replace(is_read=True))
            return
        equal, others = self._match(_changes(chunk))
        found: dict[str, tuple[Content, ChangeEvent]] = {}
        for change in others:
            key, content = self._content(change)
            found[key] = _TWINS if key in found else content, change
        stored = self.notes.find(found)
        suspects, expired = [], []
        for key, (content, change) in found.items():
            if judge(stored[key].content, content) is None:
                equal.append(key)
            elif has_expired and not stored[key].stream_seq:
                expired.append(key)  # which may be most, so they aren't looked up again
            else:
                suspects.append(Suspect(key, _written(_id(change))))
        after, documents = chunk.documents[-1].key, progress.documents + len(chunk.documents)
        progress = progress._replace(after=after, documents=documents)
        self.notes.compared(equal, suspects, progress, expired=expired)

    def _match(self, changes: Sequence[ChangeEvent]) -> tuple[list[str], Sequence[ChangeEvent]]:
        """Return the keys of documents that are certainly equal, and all other documents.

        Most are equal, and that shows in a fraction of the time that it takes to encode a message.
        """
        read = [self.reader.read_document(change) for change in changes]
        matches = iter(self.notes.match([document for document in read if document]))
        equal, others = [], []
        for change, document in zip(changes, read, strict=True):
            if document is not None and next(matches):
                equal.append(document[0])
            else:
                others.append(change)
        return equal, others

    def _content(self, change: ChangeEvent) -> tuple[str, Content]:
        """Return a document's id as in subjects, and its content as a message would have it."""
        change = with_token(change, _ANY, read_at=datetime.now(UTC).replace(tzinfo=None))
        try:
            event = self.encode(change, self.collection)
        except MncError:
            return encode_document_id(_id(change)), _UNENCODABLE
        version = self.reader.read(event.subject, decode_headers(event.headers), event.payload)
        if event.dead_letter is not None or version.key is None:
            return encode_document_id(_id(change)), _UNENCODABLE
        return version.key, version.content

    # --- what seems to differ --------------------------------------------------------------------

    async def _look_again(self) -> None:
        """Look at suspects until it is clear whether they differ."""
        for look in range(1, _LOOKS + 1):
            if not await self._look():
                return
            await self._decide(is_last=look == _LOOKS)
            await trio.sleep(_PAUSE.longest_s(look))

    async def _look(self) -> bool:
        """Compare all suspects once more, and return whether any of them still seems to differ."""
        await self._read_stream()
        # The collection is read as of this position or later, so that it isn't behind the stream.
        position = await self._patiently(self._position)
        is_any = False
        for suspects in self._suspects():
            stored = self.notes.find(suspect.key for suspect in suspects)
            contents = await self._find(suspects, position.token.cluster_time)
            equal, others = [], []
            for suspect in suspects:
                seen = suspect._replace(stored=stored[suspect.key], content=contents[suspect.key])
                if judge(seen.stored.content, seen.content) is None:
                    equal.append(suspect.key)
                else:
                    others.append(seen)
            self.notes.look(equal, suspects=others)
            is_any |= bool(others)
            self.report(f"looked again at documents up to {suspects[-1].key}")
        return is_any

    async def _decide(self, *, is_last: bool) -> None:
        """Find out which suspects differ, as of the last look; those that changed stay suspects.

        This waits once for all of them, because the stream of a sharded cluster may be ten seconds
        behind.
        """
        await self._catch_up()
        for suspects in self._suspects():
            stored = self.notes.find(suspect.key for suspect in suspects)
            equal, differences = [], []
            for key, _, before, content in suspects:
                result = judge(stored[key].content, content)
                if result is None:
                    equal.append(key)
                elif stored[key] == before:
                    differences.append(_difference(key, result, before, content))
                elif is_last:
                    differences.append(Difference(key, "unknown", _RESTLESS))
            self.notes.look(equal, differences=differences)

    def _suspects(self) -> Iterator[Sequence[Suspect]]:
        """Yield all suspects, some at a time."""
        after = ""
        while suspects := self.notes.suspects(after=after, limit=_AT_ONCE):
            yield suspects
            after = suspects[-1].key

    async def _find(self, suspects: Sequence[Suspect], since: ClusterTime) -> Mapping[str, Content]:
        """Return the present contents of suspects in the collection."""
        contents: dict[str, Content] = {}
        left = {it.key: it.document_id or _id_in_subject(it.key) for it in suspects}
        read = partial(self.documents.read, self.namespace, after="", since=since, limit=_AT_ONCE)
        for pipeline in dict.fromkeys((self.settings.mongo_pipeline, NO_PIPELINE)):
            after, is_last = "", False
            while not is_last and (ids := ",".join(filter(None, left.values()))):
                search = self.documents.search(self.namespace, f'{{"_id":{{"$in":[{ids}]}}}}')
                found = await self._patiently(search.next, after, since=since, limit=_AT_ONCE)
                after, is_last, keys = found.after, found.is_last, found.keys
                while keys:
                    chunk = await self._patiently(read, pipeline=pipeline, keys=keys)
                    keys = chunk.rest_of(keys)
                    for change in _changes(chunk):
                        key, content = self._content(change)
                        if pipeline != self.settings.mongo_pipeline:
                            content = _FILTERED
                        contents[key] = _TWINS if key in contents else content
                        left.pop(key, None)
        return contents | {key: GONE if written else _UNREADABLE for key, written in left.items()}

    # --- how far the stream is -------------------------------------------------------------------

    async def _catch_up(self) -> None:
        """Read the messages of all changes up to now."""
        now = (await self._patiently(self.changes.current_token)).cluster_time
        # The token is one tick later than the last change, and an idle MongoDB gets there only
        # after ten seconds.
        await self._wait_until_stored(ClusterTime(now.seconds, now.increment - 1))
        await self._read_stream()
        if self.bucket is not None:
            await self._wait_until_copied(self.bucket)

    async def _wait_until_copied(self, bucket: BucketMessages) -> None:
        """Read a bucket until it has every event that the stream has now."""
        last, advanced_at = await self._patiently(bucket.last_event), trio.current_time()
        for look in count(1):
            if (copied := bucket.copied) >= last:
                return
            if trio.current_time() - advanced_at > self.patience_s:
                raise SinkUnavailableError(
                    f"{self.collection}: its key-value bucket lacks events, and didn't advance for "
                    f"{self.patience_s:g} s",
                    remedy="`mnc status` says why; then run this command again",
                )
            self.report("waiting until the bucket has the latest events")
            await trio.sleep(_PAUSE.longest_s(look))
            await self._read_stream()
            if bucket.copied > copied:
                advanced_at = trio.current_time()

    async def _wait_until_stored(self, time: ClusterTime) -> None:
        """Wait until the stream has every change up to `time`."""
        last: Position | None = None
        advanced_at = trio.current_time()
        for look in count(1):
            position = await self._patiently(self._position)
            if await self._patiently(self._has_all, position, time):
                return
            if position != last:
                last, advanced_at = position, trio.current_time()
            elif trio.current_time() - advanced_at > self.patience_s:
                raise SinkUnavailableError(
                    f"{self.collection}: the stream lacks changes, and didn't advance for "
                    f"{self.patience_s:g} s",
                    remedy="`mnc status` says why; then run this command again, and it continues",
                )
            self.report("waiting until the stream has the latest changes")
            await trio.sleep(_PAUSE.longest_s(look))

    async def _position(self) -> Position:
        """Return how far the collection is. Raises PausedError if it stays there."""
        in_stream = (await self.in_stream()).fenced_by_marker
        stored, requests = await self.checkpoints.inspect(self.namespace)
        if requests.must_pause:
            raise paused_error(self.namespace)
        reached = resume_from(in_stream, stored)
        if reached is None:
            raise SinkRefusedError(
                f"{self.collection} isn't watched for stream {self.settings.nats_stream_name} yet",
                remedy="start `mnc serve` first",
            )
        return reached.position

    async def _has_all(self, position: Position, time: ClusterTime) -> bool:
        """Return whether there is no change after `position` and up to `time`."""
        if position.backfill is not None:
            return False
        if position.token.cluster_time > time:
            return True
        start = StartAt(position.token.cluster_time)
        async with aclosing(await self.changes.open([self.collection], start=start)) as stream:
            while True:
                reply = await stream.next_reply(batch_size=FIRST_BATCH_SIZE)
                if any(self._is_missing(change, position) for change in reply.events):
                    return False
                # After an event, more may follow that have the same time.
                reached = reply.token.cluster_time
                if reply.invalidated or reached > time or (reached == time and not reply.events):
                    return True

    def _is_missing(self, change: ChangeEvent, position: Position) -> bool:
        is_published = change["operationType"] in self.settings.operations
        return is_published and token_of(change) > position.token

    async def _patiently(
        self, call: Callable[_P, Awaitable[_T]], *args: _P.args, **kwargs: _P.kwargs
    ) -> _T:
        """Call a function again while a server is away. Raises its last error."""
        give_up_at = trio.current_time() + self.patience_s
        attempts = count(1)
        while True:
            try:
                return await call(*args, **kwargs)
            except MncError as error:
                is_transient = error.is_transient and not isinstance(error, StreamMissingError)
                if not is_transient or trio.current_time() >= give_up_at:
                    raise
                self.report(f"waiting: {error.message}")
            await trio.sleep(_PAUSE.longest_s(next(attempts)))


_ANY: Final = Snapshot(since=ResumeToken.before(0))
"""A position for the events that are only made to be compared."""


def judge(stored: Content, content: Content) -> Result | None:
    """Compare a document of the copy with that of the collection; None means equal.

    A document whose content is unknown on a side counts as equal if both have it.
    """
    if stored == GONE:
        return None if content in {GONE, _FILTERED, _UNREADABLE} else "missing"
    if content == GONE:
        return "extra"
    if isinstance(content, str):
        return "unknown"
    return None if isinstance(stored, str) or stored == content else "changed"


def _difference(key: str, result: Result, stored: Stored, content: Content) -> Difference:
    if isinstance(content, str):
        explanation = content
    elif stored.stream_seq:
        explanation = f"its last message is {stored.stream_seq}"
    else:
        explanation = "the stream has no message about it"
    return Difference(key, result, explanation, stored.stream_seq)


def _id(change: ChangeEvent) -> object:
    return cast("Mapping[str, object]", change["documentKey"])["_id"]


def _id_in_subject(key: str) -> str:
    """Return the id in a subject as Extended JSON, or an empty string if it isn't known."""
    try:
        document_id = decode_document_id(key)
    except ValueError:
        return ""
    return "" if isinstance(document_id, Digest) else _written(document_id)


def _written(document_id: object) -> str:
    return to_extended_json({"": document_id})[len(b'{"":') : -1].decode()


def _changes(chunk: Chunk) -> Sequence[ChangeEvent]:
    """Return the documents that the pipeline doesn't drop."""
    # Without `is not None`, each document would be decoded to see whether it has fields.
    return [it.change for it in chunk.documents if it.change is not None]


@asynccontextmanager
async def _reading_ahead(items: AsyncGenerator[_T]) -> AsyncGenerator[trio.abc.ReceiveChannel[_T]]:
    """Read the next item while the last one is used."""
    send, receive = trio.open_memory_channel[_T](0)

    async def read() -> None:
        async with send, aclosing(items):
            async for item in items:
                await send.send(item)

    async with run_and_cancelling(read):
        yield receive
