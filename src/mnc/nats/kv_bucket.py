"""The key-value bucket of a collection: its documents, by id.

nats-server fills it: the bucket is a stream that takes the collection's events from the stream that
`mnc` publishes to, and keeps the last one of each document. A message without a document counts as
a deleted key.

Events that concern the whole collection mark a *boundary* in the bucket: documents that were stored
before it no longer exist, and no event deletes them. `mnc` does, with a message for each, so that
whoever watches the bucket is told. It also lets the messages of deleted keys expire.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Self

import structlog
import trio

from mnc.config import Retention
from mnc.encode.event import REWIND_HEADER, SNAPSHOT_HEADER
from mnc.errors import FenceLostError, SinkRefusedError, StreamFullError, StreamMissingError
from mnc.formatting import format_version
from mnc.model import NO_MESSAGE, ResumeToken, StreamSeq
from mnc.nats import bucket_config
from mnc.nats.bucket_config import BOUNDARY_KEYS, BucketPlan, StreamInfo, WantedBucket
from mnc.nats.failures import INVALID_JSON, SUBJECTS_OVERLAP
from mnc.nats.large_payloads import Bucket
from mnc.nats.lookup import MessageLookup
from mnc.nats.position_markers import position_in, read_event
from mnc.nats.publishing_mode import all_have
from mnc.nats.retention import of_bucket
from mnc.nats.retention_keeper import RetentionKeeper
from mnc.nats.session import NatsSession
from mnc.nats.stream_api import StreamApi, StreamMessage, is_delete_marker
from mnc.nats.stream_config import BUCKETS, MESSAGE_TTLS
from mnc.nats.tail import StreamFollower
from mnc.position import legacy
from mnc.position.model import BucketGeneration
from mnc.quoting import shell_word

_ID_HEADER: Final = "Nats-Msg-Id"
_EXPIRING_HEADER: Final = "Mnc-Expiring"

_SOURCE: Final = re.compile(r"\S+ (\d+)( |$)")
"""The name of the source, and the message's number there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Boundaries:
    """The last events of a bucket that concerned the whole collection.

    All numbers are those of the bucket's messages, except for `copied`; 0 means none.
    """

    gone: StreamSeq = NO_MESSAGE
    """The last drop or rename."""
    begin: StreamSeq = NO_MESSAGE
    end: StreamSeq = NO_MESSAGE
    """The last snapshot's begin, and the last end."""
    copied: StreamSeq = NO_MESSAGE
    """The number that the last of them has in the stream of events."""
    is_complete: bool = False
    """Whether the bucket has got every document since its source began."""

    @classmethod
    def of(
        cls,
        gone: StreamMessage | None,
        begin: StreamMessage | None,
        end: StreamMessage | None,
        *,
        since: StreamSeq,
    ) -> Self:
        """Read the messages of the three keys. The source began after the message `since`."""
        new = [it for it in (gone, begin, end) if it is not None and it.stream_seq > since]
        copied = max((copied_seq(it.headers) for it in new), default=NO_MESSAGE)
        # People may have published something, which must not remove any documents.
        gone, begin, end = (it if it and _is_event(it) else None for it in (gone, begin, end))
        # After a drop nothing is missing, unless a snapshot or a rewind has to follow or go on.
        is_plain = gone in new and not {SNAPSHOT_HEADER, REWIND_HEADER} & set(gone.headers)
        return cls(
            gone=_seq(gone),
            begin=_seq(begin),
            end=_seq(end),
            copied=copied,
            # An earlier snapshot doesn't have the documents that came with a rename.
            is_complete=is_plain or (begin in new and end in new and _seq(end) > _seq(gone)),
        )

    @property
    def oldest(self) -> StreamSeq:
        """The boundary: the documents that were stored before this message no longer exist."""
        return max(self.gone, self.begin if self.end > self.begin else NO_MESSAGE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Expiring:
    """How far the deletions of a bucket were replaced by others that expire.

    The newest message that nats-server has copied isn't replaced, because after a restart the
    server continues from there.
    """

    read: StreamSeq = NO_MESSAGE
    """The bucket's last message that was read."""
    copied: StreamSeq = NO_MESSAGE
    """The number that the newest copied message has in the stream of events."""
    newest: StreamMessage | None = None
    """That message, if it is a deletion."""

    @classmethod
    def of(cls, note: StreamMessage | None, *, since: StreamSeq) -> Self:
        """Read the note of an earlier look. The source began after the message `since`."""
        text = "" if note is None else note.headers.get(_EXPIRING_HEADER, "")
        found = re.fullmatch(r"(\d+) (\d+)", text)
        if note is None or found is None:
            return cls()
        read, copied = (StreamSeq(int(number)) for number in found.groups())
        return cls(read=read, copied=copied if note.stream_seq > since else NO_MESSAGE)

    @property
    def note(self) -> Mapping[str, str]:
        """The headers of the message that notes this in the bucket."""
        read = self.read if self.newest is None else self.newest.stream_seq - 1
        return {"KV-Operation": "DEL", _EXPIRING_HEADER: f"{read} {self.copied}"}

    def after(self, messages: Sequence[StreamMessage]) -> tuple[Self, Sequence[StreamMessage]]:
        """Return the state after the next messages, and the deletions to replace."""
        endless = []
        read, copied, newest = self.read, self.copied, self.newest
        for message in messages:
            read = message.stream_seq
            if source_seq := copied_seq(message.headers):
                copied = source_seq
                endless += [] if newest is None else [newest]
                newest = message if _is_endless(message) else None
            elif _is_endless(message):
                endless.append(message)
        return replace(self, read=read, copied=copied, newest=newest), endless


_CATCH_UP_S: Final = 2.0
"""How long nats-server may take to copy what the stream has."""

_LOOK_AGAIN_S: Final = 0.1


class KvBucket:
    """The bucket of one collection.

    Its methods raise SinkError. They may be repeated after an error or a cancellation, and several
    instances may call them at the same time.
    """

    def __init__(self, session: NatsSession, wanted: WantedBucket) -> None:
        self._session = session
        self._wanted = wanted
        self._api = StreamApi(session, stream=wanted.bucket_stream)
        self._events = StreamApi(session, stream=wanted.stream)
        self._in_bucket, self._in_events = MessageLookup(self._api), MessageLookup(self._events)
        self._payloads = StreamApi(session, stream=Bucket.of_stream(wanted.stream).stream)
        self.retention = RetentionKeeper(self._api)
        self._keys = wanted.keys
        self._found: StreamInfo | None = None
        """What the bucket was like when `ensure` succeeded last."""
        self._checked_at_s = -math.inf
        """When the connection was made on which its newest message was checked."""
        self._was_full = False
        self._may_update = True
        self._log = structlog.get_logger().bind(collection=wanted.collection)

    async def ensure(
        self, generation: BucketGeneration, *, last_change: ResumeToken | None = None
    ) -> bool:
        """Create the bucket, or correct its source and its limits, if necessary.

        `generation` is the collection's present one, and `last_change` a change that the bucket
        must have copied, or copies soon.

        Returns whether the bucket is new here, or has a new source.

        Raises SinkRefusedError if the bucket can't equal the collection until a person has helped,
        and StreamFullError if it has no room.
        """
        connected_at_s = self._session.connected_at_s
        info = await self._api.info()
        found = None if info is None else StreamInfo.of(info)
        events = await self._info_of_events()
        plan = bucket_config.plan_bucket(
            self._wanted,
            found,
            events,
            generation=generation,
            has_ttls=await self._may_have_ttls(found),
            is_sound=found is None or await self._is_sound(found, last_change),
            was_right=self.is_checked,  # after a restart, a backup may have another source
            has_payloads=found is not None and await self._has_payloads(found),
        )
        if plan.config is not None and (plan.is_needed or self._may_update):
            found = await self._store(plan, found)
        if plan.refusal is not None:
            raise plan.refusal
        assert found is not None  # noqa: S101 - or there would be a plan
        if self._wanted.retention != Retention():
            wanted = of_bucket(self._wanted.retention, events.config, expires=False)
            if (applied := await self.retention.apply(wanted)) is not None:
                found = StreamInfo.of(applied)
        earlier, self._found = self._found, found
        self._checked_at_s = connected_at_s
        if earlier and found.is_stuck(earlier, largest_bytes=self._session.max_payload_bytes):
            self._was_full = True
            raise StreamFullError(
                f"the bucket {self._wanted.name} is full, and {found.waiting} events wait",
                remedy="raise NATS_STREAM_MAX_BYTES, or "
                f"run: nats stream edit {shell_word(self._api.stream)} --max-bytes=-1",
            )
        return earlier is None or earlier.config.get("sources") != found.config.get("sources")

    @property
    def is_checked(self) -> bool:
        """Whether the newest message was checked on the present connection."""
        return self._checked_at_s == self._session.connected_at_s

    async def _may_have_ttls(self, found: StreamInfo | None) -> bool:
        """Say whether deletions can expire. The servers are asked once for each connection."""
        if found is not None and found.config.get("allow_msg_ttl"):
            return True
        if self.is_checked:
            return False
        events = await self._events.info()
        return events is not None and await all_have(self._session, events, MESSAGE_TTLS)

    async def _info_of_events(self) -> StreamInfo:
        info = await self._events.info()
        if info is None:
            raise StreamMissingError(f"there is no stream {self._events.stream} yet")
        return StreamInfo.of(info)

    async def _is_sound(self, found: StreamInfo, last_change: ResumeToken | None) -> bool:
        """Say whether the bucket has copied all that it should have, as far as that is known."""
        if self._was_full and found.waiting == 0:
            self._was_full = False  # events may have expired meanwhile
            return False
        # Streams forget messages only when a server restarts.
        if self.is_checked or found.last_seq <= found.since:
            return True
        newest = await self._in_bucket.at(found.last_seq)
        if newest is None:
            return True
        number = copied_seq(newest.headers)
        event = await self._in_events.at(number) if number else None
        # Its number must not be newer than this one.
        last_event = (await self._info_of_events()).last_seq
        if not is_sound(newest, event, last_event=last_event):
            return False
        if not number or last_change is None or position_in(newest).token >= last_change:
            return True
        # The last change has to follow, unless it has expired before there was room for it.
        return await self._last_event() > number

    async def _last_event(
        self, operations: Iterable[str] = (*bucket_config.OF_DOCUMENTS, *BOUNDARY_KEYS)
    ) -> StreamSeq:
        """Return the number of the last event to copy, or 0."""
        found = await self._in_events.last(list(map(self._wanted.events, operations)))
        return max(map(_seq, found), default=NO_MESSAGE)

    async def _has_payloads(self, found: StreamInfo) -> bool:
        """Say whether the bucket may refer to large documents that have expired."""
        if not legacy.may_lack_payloads(has_metadata=found.is_noted):
            return False
        try:
            return await self._payloads.info() is not None
        except SinkRefusedError:  # this user stores none
            return False

    async def _store(self, plan: BucketPlan, found: StreamInfo | None) -> StreamInfo | None:
        """Store the configuration; return what the bucket is like then."""
        verb = "CREATE" if found is None else "UPDATE"
        try:
            reply = await self._api.ask(f"STREAM.{verb}", plan.config)
        except SinkRefusedError as error:
            if plan.refusal is not None:
                return found
            refusal = self._not_stored(verb, error)
            if plan.is_needed:
                raise refusal from error
            self._may_update = False
            self._log.warning("kv.bucket_outdated", error=str(refusal))
            return found
        log = self._log.bind(bucket=self._wanted.name, stream=self._events.stream)
        if found is None:
            log.info("kv.bucket_created")
        elif plan.refusal is None:
            log.info("kv.bucket_corrected")
        return StreamInfo.of(reply)

    def _not_stored(self, verb: str, error: SinkRefusedError) -> SinkRefusedError:
        """Explain why NATS rejected the bucket, with the remedy for the server's reason."""
        remedy = error.remedy
        if error.code is None:  # JetStream never saw the request
            subject = self._session.api.sent(f"$JS.API.STREAM.{verb}.{self._api.stream}")
            remedy = f"permit it to publish to {subject}"
        elif error.code == SUBJECTS_OVERLAP:
            remedy = f"remove {self._keys}.> from the other stream, or change NATS_KV_BUCKET"
        elif error.code == INVALID_JSON:  # for example because of a field that it doesn't know
            remedy = f"buckets need nats-server {format_version(BUCKETS)} or newer"
        if verb == "UPDATE":
            again = "delete the bucket: mnc then creates it again"
            remedy = f"{remedy}, or {again}" if remedy else again
        return SinkRefusedError(
            f"can't {verb.lower()} the bucket {self._wanted.name}: {error.message}",
            remedy=remedy,
            code=error.code,
        )

    # --- the collection as a whole --------------------------------------------------------------

    async def boundaries(self) -> Boundaries:
        """Return the last events that concerned the whole collection, as far as they are copied."""
        keys = ("=gone", "=begin", "=end")
        found = await self._api.last_messages([f"{self._keys}.{key}" for key in keys])
        return Boundaries.of(*found, since=self._since)

    async def last_boundary(self) -> StreamSeq:
        """Return the number in the stream of events of the last such event to copy, or 0."""
        last = await self._last_event(BOUNDARY_KEYS)
        is_copied = self._found is not None and last >= self._found.copied_from
        return last if is_copied else NO_MESSAGE

    async def last_copied(self) -> StreamSeq:
        """Return the number in the stream of events of the newest message.

        Returns 0 if the source hasn't filled the bucket yet, or `mnc` has stored the message.
        """
        (newest,) = await self._in_bucket.last([f"{self._keys}.>"])
        if newest is None or newest.stream_seq <= self._since:
            return NO_MESSAGE
        return copied_seq(newest.headers)

    async def remove_before(self, boundary: StreamSeq) -> int:
        """Delete the documents that were stored before a message; return how many there were."""
        follower = self._follower(StreamSeq(1))
        removed, seq = 0, NO_MESSAGE
        while seq < boundary and not follower.is_at_end:
            messages = await follower.next_batch()
            old = [
                message
                for message in messages
                if message.stream_seq < boundary and not is_deletion(message.headers)
            ]
            await self._delete(old)
            removed += len(old)
            seq = messages[-1].stream_seq if messages else seq
        return removed

    # --- single documents -----------------------------------------------------------------------

    async def expire_deletions(self) -> int:
        """Let the deletions expire that nats-server has copied; return how many there were.

        This reads what is new in the bucket, but only after a delete event.
        """
        if not self._has_ttls:
            return 0
        deleted = await self._last_event(["delete"])
        key = f"{self._keys}.{bucket_config.EXPIRING_KEY}"
        (note,) = await self._api.last_messages([key])
        state = Expiring.of(note, since=self._since)
        if deleted <= state.copied:
            return 0
        last = await self._last_event()
        with trio.move_on_after(_CATCH_UP_S) as behind:
            while NO_MESSAGE < await self.last_copied() < last:  # noqa: ASYNC110 - it is on a server
                await trio.sleep(_LOOK_AGAIN_S)
        if behind.cancelled_caught:
            # It may be full. After a restart, its newest message has to say how far it was copied,
            # or nobody would notice what has expired meanwhile.
            return 0
        follower = self._follower(StreamSeq(state.read + 1))
        replaced = 0
        while not follower.is_at_end:
            state, deletions = state.after(await follower.next_batch())
            await self._delete(deletions)
            replaced += len(deletions)
        await self._api.store(key, b"", state.note)
        return replaced

    @property
    def _since(self) -> StreamSeq:
        return NO_MESSAGE if self._found is None else self._found.since

    @property
    def _has_ttls(self) -> bool:
        return self._found is not None and bool(self._found.config.get("allow_msg_ttl"))

    def _follower(self, start: StreamSeq) -> StreamFollower:
        """Read the bucket from `start` up to its last message."""
        return StreamFollower(
            self._session,
            stream=self._api.stream,
            subject_filters=[f"{self._keys}.>"],
            start=start,
            headers_only=True,
            until_now=True,
        )

    async def _delete(self, messages: Sequence[StreamMessage]) -> None:
        """Delete keys for a while, unless they have changed since these messages."""
        if not messages:
            return
        *others, last = messages
        with suppress(FenceLostError):  # the document is there again
            await self._api.store(
                last.subject,
                b"",
                self._deletion(last),
                preceded_by=[
                    self._session.encode(it.subject, b"", self._deletion(it)) for it in others
                ],
            )

    def _deletion(self, of: StreamMessage) -> Mapping[str, str]:
        """Return the headers that delete a key whose last message is this one.

        Earlier values go, too, or they would be there again when the deletion expires.
        """
        return {
            "KV-Operation": "PURGE",
            "Nats-Rollup": "sub",
            "Nats-Expected-Last-Subject-Sequence": str(of.stream_seq),
            # The deleted key stays for an hour, for clients that don't always watch the bucket.
            **({"Nats-TTL": "1h"} if self._has_ttls else {}),
        }


def _is_endless(message: StreamMessage) -> bool:
    """Say whether a message is a document's deletion that never expires."""
    headers, key = message.headers, message.subject.rpartition(".")[2]
    return is_deletion(headers) and "Nats-TTL" not in headers and key not in bucket_config.OWN_KEYS


def _is_event(message: StreamMessage) -> bool:
    try:
        read_event(message)
    except SinkRefusedError:
        return False
    return True


def _seq(message: StreamMessage | None) -> StreamSeq:
    return NO_MESSAGE if message is None else message.stream_seq


def copied_seq(headers: Mapping[str, str]) -> StreamSeq:
    """Return the number in the stream of events of a message that nats-server has copied, or 0."""
    found = _SOURCE.match(headers.get("Nats-Stream-Source", ""))
    return StreamSeq(int(found[1]) if found else 0)


def is_deletion(headers: Mapping[str, str]) -> bool:
    """Say whether a message deletes its key."""
    return "KV-Operation" in headers


def is_sound(newest: StreamMessage, event: StreamMessage | None, *, last_event: StreamSeq) -> bool:
    """Say whether a bucket's `newest` message is one that the stream of events had.

    `event` is the message that has its number there, and `last_event` is the stream's last number.
    If they don't agree, the stream has forgotten messages or is another one, and nats-server would
    leave out the new messages with the same numbers.
    """
    headers = newest.headers
    if copied_seq(headers) > last_event or is_delete_marker(headers):
        return False
    return event is None or event.headers.get(_ID_HEADER) == headers.get(_ID_HEADER)
