"""Change streams of one database, or of all.

A filter on the server selects the collections, because a stream for each would cost far more. The
user's pipeline follows after it.

A single event can make a whole reply fail, including the good events before it: the event is too
large, a required image is missing, or the user's pipeline fails on it. Then the stream is opened
again after the last reply, and its events are read one by one. An event that is too large is read
field by field (`read_large_event`). Any other error is raised after the good events are delivered.
A mongos can't read events one by one, so `read_around_failure` does it in another way.

While updates are plentiful, their documents are looked up in bulk (`mnc.mongo.update_lookup`). The
cursor is reopened after the last reply to change between that and MongoDB's own lookup. Recovery
from a failing event always uses MongoDB's lookup.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import TypeVar, cast

import trio
from bson.timestamp import Timestamp
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_preferences import ReadPreference

from mnc.concurrency.batched_calls import BatchedCalls
from mnc.config import pipeline_stages
from mnc.config.change_streams import CaptureOptions
from mnc.errors import ForeignPositionError, ImageMissingError, PositionLostError, SourceError
from mnc.model import ALL_DATABASES, ChangeEvent, ClusterTime, Namespace, ResumeToken
from mnc.mongo import failures, unreadable_events
from mnc.mongo.connection import MongoConnection
from mnc.mongo.cursor import ChangeCursor, CursorReply, Stage
from mnc.mongo.decoding import Document, Events
from mnc.mongo.name_filter import FEW_NAMES, has_collection, is_among
from mnc.mongo.read_member import ReadMember
from mnc.mongo.sharded_events import ShardedEvents, passing
from mnc.mongo.update_lookup import UpdateLookup
from mnc.resume_token import without_conditions

_T = TypeVar("_T")

_FUTURE_SLACK_S = 10
"""How far a position may be ahead of the server's clock. A token of "now" is one tick ahead."""

_FIRST_AWAIT_MS = 500
_LONGEST_AWAIT_MS = 8000
"""How long MongoDB waits for an event before it sends an empty reply. The time doubles with each
one, because replies wake up both sides. With mongos it never grows: a mongos waits for all shards,
so the events of one would be delayed by the quiet ones."""

_OPENING_AWAIT_MS = 10
"""The same for the first reply, which only shows that the stream is open."""

_SHARDS_AWAIT_MS = 500
"""The same for the first reply of a mongos, whose shards report only then that their oplogs don't
reach back to the start."""

_BACKLOG_S = 2
"""A change stream that starts this far in the past probably has a backlog."""

_LONG_TOKEN = 64 * 1024
"""After a token with more digits, the cursor is opened at its cluster time, with a filter for later
events. With a document key of some megabytes, MongoDB takes seconds to resume after a token, and
the command may get too large."""


@dataclass(frozen=True, slots=True)
class StartAt:
    """Open a change stream at a cluster time, including the events of that time.

    This works with any filter, whereas MongoDB refuses a resume token (code 280) whose event
    doesn't pass the current filter. The caller has to skip events up to its own token.
    """

    cluster_time: ClusterTime
    reached: ResumeToken | None = field(default=None, compare=False)
    """The caller needs no event up to this one."""


@dataclass(frozen=True, slots=True)
class StartAfter:
    """Open a change stream after an `invalidate` event, which closes every stream that reads it."""

    token: ResumeToken


Start = StartAt | StartAfter


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """A batch of events from the server."""

    events: Events | Sequence[ChangeEvent]
    """In commit order. Iterating may decode them, a few at a time, so it can take long."""
    token: ResumeToken
    """The post-batch resume token: every event up to it has been read."""
    size_bytes: int
    """The size of the reply's BSON, including the documents that were looked up."""
    invalidated: bool
    """Whether the server closed the cursor: continue with `StartAfter(token)`."""
    round_trip_s: float = 0.0
    """The network's round-trip time to the server."""
    lookup_s: float = 0.0
    """The fixed cost of the bulk lookup that added the documents; 0 if there was none."""


class MongoChangeSource:
    """Open change streams of the database in `options`."""

    def __init__(
        self, connection: MongoConnection, *, options: CaptureOptions, tokens: str = ""
    ) -> None:
        """`tokens` is the collection of token documents, which the server then skips quickly."""
        self._connection = connection
        self._options = options
        self._tokens = tokens if options.database in (None, ALL_DATABASES) else ""
        self._checks = trio.CapacityLimiter(8)
        self._now = BatchedCalls(self._current_tokens)

    async def current_token(self) -> ResumeToken:
        """Return a token that sorts after everything committed so far. Raises SourceError."""
        return await self._now(None)

    async def _current_tokens(self, calls: Sequence[None]) -> Sequence[ResumeToken]:
        # A secondary that is behind would call an earlier time "now".
        stream = MongoChangeStream(
            self._connection,
            _stages((), database=self._options.database),
            options=self._options,
            member=ReadMember(ReadPreference.PRIMARY),
        )
        async with aclosing(stream):
            return [await stream.open(None)] * len(calls)

    async def check_event(self, event: ResumeToken) -> None:
        """Check that this MongoDB committed an event, of which the token may only have the time.

        Raises PositionLostError if it didn't, which means that it has another history; SourceError
        otherwise. Passes if the oplog no longer reaches back to that time, or if a shard was
        removed since, which may have had the event.
        """
        time = event.cluster_time
        stage = {"$changeStream": {**_at(time), "showExpandedEvents": True}}
        pipeline: Sequence[Stage] = [stage, {"$project": {"_id": 1}}]
        in_thread = partial(trio.to_thread.run_sync, limiter=self._checks)

        async def find(cursor: ChangeCursor) -> bool:
            _, now = await in_thread(partial(cursor.open, pipeline))
            is_past = now is not None and ClusterTime(now.time, now.inc) >= time
            while True:
                reply = await in_thread(partial(cursor.get_more, 1))
                # The reply's own token may be ahead of its event.
                found = _token(next((it["_id"] for it in reply.events), reply.token))
                if reply.events and found.may_be(event):
                    return True
                # Replies have no events until a secondary, or all shards, have read past the start.
                if found.cluster_time != time or not (reply.events or is_past):
                    return found.cluster_time <= time

        try:
            has_event = await self._read_once(find)
        except PositionLostError:
            return
        # The caller checks on its own that its position is after the removal.
        if not has_event and not await self._was_shard_removed(time):
            raise PositionLostError(
                "this MongoDB doesn't have the last change that was stored: it was restored from a "
                "backup, is another cluster, or the shard of the change was removed",
                remedy="correct MONGO_URI; or, if it is right, set MONGO_ON_HISTORY_LOST to "
                "snapshot, to publish what the collection holds now, or to now",
            )

    async def check_history(self, since: ClusterTime) -> None:
        """Check that the oplog still reaches back to `since`, in about half a second at most.

        Raises PositionLostError if it doesn't, and SourceError otherwise.

        The server reports lost history only when a cursor is read. It checks its oldest entry
        first, and would then search the oplog for a change of this database, maybe for hours. So
        the read has a short time limit.
        """
        # Documents don't matter here, and may be too large for the reply.
        pipeline: Sequence[Stage] = [{"$changeStream": _at(since)}, {"$project": {"_id": 1}}]

        async def probe(cursor: ChangeCursor) -> None:
            await trio.to_thread.run_sync(cursor.probe, pipeline, limiter=self._checks)

        await self._read_once(probe)
        await self._check_shards(since)

    async def _check_shards(self, since: ClusterTime) -> None:
        """Raise PositionLostError if a shard was removed since then, and other SourceErrors."""
        if await self._was_shard_removed(since):
            raise failures.shard_removed()

    async def _was_shard_removed(self, since: ClusterTime) -> bool:
        """Return whether MongoDB's changelog has such a removal; False if the user may not read it.

        From version 8.0 on, a change stream reports a removal itself. Raises SourceError.
        """
        later = datetime.fromtimestamp(since.seconds + 5, UTC)  # the servers' clocks may differ
        removal = {"what": "removeShard", "time": {"$gt": later}}

        def find() -> bool:
            changelog = self._connection.client.config.changelog
            try:
                return self._connection.is_sharded and changelog.find_one(removal) is not None
            except OperationFailure as error:
                # The changelog has no index, and a slow search must not stop capture for good.
                if error.code in failures.DENIED or error.timeout:
                    return False
                raise

        return await self._connection.ask_source(find)

    async def _read_once(self, read: Callable[[ChangeCursor], Awaitable[_T]]) -> _T:
        """Return what `read` does with a cursor, which is closed then. Raises SourceError.

        If a member lacks the position, it is read from another one.
        """
        member = self._connection.read_member()
        while True:
            cursor = ChangeCursor(self._connection, database=self._options.database, member=member)
            try:
                return await read(cursor)
            except PyMongoError as error:
                reason = failures.source_error(error)
                topology = self._connection.client.topology_description
                if not (isinstance(reason, PositionLostError) and member.leave(topology)):
                    raise reason from error
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(cursor.close)

    async def open(self, collections: Collection[str], *, start: Start) -> MongoChangeStream:
        """Open a change stream over `collections`, which are given by their keys.

        Raises ForeignPositionError if `start` is in the future, and SourceError. If the oplog no
        longer contains `start`, either this or the first reply raises PositionLostError.
        """
        home, database = self._connection.database.name, self._options.database
        within = home if database is None else database
        names = [Namespace.of(key, home=home).name_in(within) for key in collections]
        stages = _stages(names, database=database, tokens=self._tokens)
        stream = MongoChangeStream(self._connection, stages, options=self._options)
        try:
            await stream.open(start)
            if isinstance(start, StartAt):
                await self._check_shards(start.cluster_time)
        except BaseException:
            await stream.aclose()
            raise
        return stream


class MongoChangeStream:
    """An open change stream.

    It opens its cursor again if an event makes a reply fail, and if another member should be read.

    Invariants: `_after` is a resume token between the last returned event and the next one.
    """

    def __init__(
        self,
        connection: MongoConnection,
        stages: Sequence[Stage],
        *,
        options: CaptureOptions,
        member: ReadMember | None = None,
    ) -> None:
        """`stages` select the collections. The user's pipeline from `options` follows them.

        `member` is read instead of one that MONGO_URI allows.
        """
        self._connection = connection
        self._database = connection.database.name if options.database is None else options.database
        self._member = member or connection.read_member()
        self._make_cursor = partial(
            ChangeCursor, connection, database=options.database, member=self._member
        )
        self._cursor = self._make_cursor()
        self._sharded = ShardedEvents(connection, options)
        self._updates = UpdateLookup(connection, options, self._member)
        self._is_bulk = False
        """Whether the open cursor leaves the documents of updates to `_updates`."""
        self._images = unreadable_events.MissingImages(connection, options)
        self._stage = {
            "fullDocument": "default" if options.full_document == "off" else options.full_document,
            "fullDocumentBeforeChange": options.before_change,
            "showExpandedEvents": options.expanded_events,
        }
        self._stages = stages
        self._user_stages = pipeline_stages(options.pipeline)
        self._after: Document = {}
        self._single_reads = 0
        """How many events to read one by one, because one of them fails."""
        self._await_ms = _OPENING_AWAIT_MS
        self._limiter = trio.CapacityLimiter(1)
        self._is_closed = False
        self._asked = SimpleQueue[int | None]()
        self._reached: ResumeToken | None = None
        self.opening_time = ClusterTime(0, 0)
        """The cluster time when it was opened."""

    async def open(self, start: Start | None) -> ResumeToken:
        """Open the cursor, without `start` at the current time; return its first token.

        Raises ForeignPositionError if `start` is in the server's future, and SourceError.
        """
        where: Mapping[str, object] = {}
        if isinstance(start, StartAt):
            where, self._reached = _at(start.cluster_time), start.reached
        elif isinstance(start, StartAfter):
            where = {"startAfter": _document(start.token)}
        now = await self._in_thread(partial(self._open_first, where), opening=True)
        if now is not None:
            self.opening_time = ClusterTime(now.time, now.inc)
        latest_s = inf if now is None else now.time + _FUTURE_SLACK_S
        if isinstance(start, StartAt) and start.cluster_time.seconds > latest_s:
            # MongoDB accepts it, and would deliver nothing until then.
            raise ForeignPositionError(
                "the position to resume from lies in the future of this MongoDB cluster",
                remedy="check that MONGO_URI names the cluster that the stream was filled from; "
                "after a restore of MongoDB, run `mnc forget` for the collection",
            )
        return _token(self._after)

    async def next_reply(self, *, batch_size: int) -> Reply:
        """Wait for events and return at most `batch_size` of them, or none after a while.

        The first wait takes about half a second. Each further wait without events takes longer, up
        to some seconds. Raises SourceError.

        Cancellation: takes effect at once, and the thread runs until MongoDB answers. After it, the
        stream can only be closed.
        """
        return await self._in_thread(partial(self._next_reply, batch_size), abandon=True)

    def ask(self, batch_size: int) -> None:
        """Let `run` read the next reply, as `next_reply` does."""
        self._asked.put(batch_size)

    async def run(self, receive: Callable[[Reply | SourceError], None], /) -> None:
        """Read the replies that are asked for, and pass them on, until cancelled.

        Takes fewer steps than `next_reply`, and the caller can do something else meanwhile.

        Cancellation: as in `next_reply`.
        """
        soon = trio.lowlevel.current_trio_token().run_sync_soon
        is_running = True

        def pass_on(answer: Reply | SourceError) -> None:
            if is_running:
                receive(answer)

        def answer_all() -> None:
            while (batch_size := self._asked.get()) and is_running:
                try:
                    answer: Reply | SourceError = self._next_reply(batch_size)
                except PyMongoError as error:
                    answer = self._explained(error)
                with suppress(trio.RunFinishedError):
                    soon(pass_on, answer)

        try:
            await self._in_thread(answer_all, abandon=True)
        finally:
            is_running = False
            self._asked.put(None)

    async def aclose(self) -> None:
        """Close the cursor on the server if the server can be reached. Never raises."""
        self._is_closed = True
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._cursor.close)

    # --- in the thread ---------------------------------------------------------------------------

    def _next_reply(self, batch_size: int) -> Reply:
        try:
            found = self._sharded.correct(partial(self._read, batch_size))
        finally:
            if self._is_closed:
                self._cursor.close()
        # Near the end of the oplog, all members have what comes next.
        self._member.go_on(has_caught_up=not self._single_reads and len(found.events) < batch_size)
        may_grow = not found.events and not self._connection.is_sharded
        longer_ms = min(2 * self._await_ms, _LONGEST_AWAIT_MS) if may_grow else 0
        self._await_ms = max(longer_ms, _FIRST_AWAIT_MS)
        if not found.events and _token(found.token) < _token(self._after):
            found = replace(found, token=self._after)  # see _LONG_TOKEN
        self._after = found.token
        # The first replies of a mongos are empty even in a backlog, while its shards still search.
        if not found.events and _token(found.token).cluster_time >= self.opening_time:
            self._updates.choice.note_idle()
        self._single_reads = max(0, self._single_reads - len(found.events))
        return Reply(
            events=found.events,
            token=_position(found.token),
            size_bytes=found.size_bytes,
            invalidated=found.is_last,
            round_trip_s=self._cursor.round_trip_s,
            lookup_s=found.lookup_s,
        )

    def _open_first(self, start: Mapping[str, object]) -> Timestamp | None:
        now = self._open(start)
        if now is not None and self._updates.is_possible and self._connection.is_sharded:
            # At the first `getMore`, each shard reads up to 16 MiB of events ahead, whatever the
            # batch size. It would look up all their documents before a reply shows the backlog.
            behind_s = now.time - _token(self._after).cluster_time.seconds
            if behind_s >= _BACKLOG_S:
                self._updates.choice.expect_backlog()
                return self._open(start)
        return now

    def _open(self, start: Mapping[str, object]) -> Timestamp | None:
        """Open the cursor with the lookup that is preferred now; return the cluster time."""
        was_bulk, self._is_bulk = self._is_bulk, self._updates.choice.is_bulk
        # When only the lookup changes, the last event is unlikely to be too large. Emptying it
        # would add a stage that costs time for every later event.
        pipeline = self._pipeline(start, empties_last=was_bulk == self._is_bulk)
        try:
            opened_at, now = self._cursor.open(pipeline)
        except OperationFailure as error:
            if self._may_be_elsewhere(error):
                return self._open(start)
            raise
        self._after = cast(Document, start.get("startAfter", opened_at))
        if self._connection.is_sharded:
            self._await_ms = _SHARDS_AWAIT_MS
        return now

    def _pipeline(self, start: Mapping[str, object], *, empties_last: bool = True) -> list[Stage]:
        filters, user_stages = self._filters(start), self._user_stages
        match start:
            case {"startAfter": {"_data": token}} if len(token) > _LONG_TOKEN:
                start = _at(ResumeToken(token).cluster_time)
            case {"startAfter": {"_data": token}}:
                # MongoDB resumes after a token only if its event passes the pipeline once more. If
                # `$match` tests the looked-up document, that may have changed since.
                user_stages = [passing({"_id._data": token}, stage) for stage in user_stages]
                if empties_last and self._connection.is_sharded:
                    user_stages.append(unreadable_events.emptying(token))
        stage = {**self._stage, **start}
        if self._is_bulk:
            stage["fullDocument"] = "default"
            filters = [*filters, self._updates.placeholder_stage]
        is_looked_up = stage["fullDocument"] == "updateLookup"
        user_stages = self._sharded.marking(user_stages, is_looked_up=is_looked_up)
        return [{"$changeStream": stage}, *filters, *user_stages]

    def _filters(self, start: Mapping[str, object]) -> Sequence[Stage]:
        """Return the stages that select events from `start` on."""
        match start:
            case {"startAfter": {"_data": token}} if len(token) > _LONG_TOKEN:
                is_later = {"$match": {"_id._data": {"$gt": ResumeToken(token).data}}}
                return [*self._stages, is_later]
        return self._stages

    def _read(self, batch_size: int) -> CursorReply:
        if self._member.is_outdone(self._connection.client.topology_description):
            self._member.choose_again()
            self._open({"startAfter": self._after})
        elif self._is_bulk != self._updates.choice.is_bulk:
            self._open({"startAfter": self._after})
        size = 1 if self._single_reads else batch_size
        try:
            reply = self._cursor.get_more(size, await_ms=self._await_ms)
            missing = self._images.share_of(reply)
            is_best_member = not missing or not self._leave_member(missing=missing)
            if is_best_member and (complete := self._with_documents(reply)):
                return complete
            del reply  # up to 16 MiB, which would stay in memory during the next attempt
        except OperationFailure as error:
            if not self._may_be_elsewhere(error):
                if not (self._is_bulk and self._is_from_event(error)):
                    return self._read_past(error, size=size, batch_size=batch_size)
                self._updates.choice.note_failure()
        self._open({"startAfter": self._after})
        return self._read(batch_size)

    def _with_documents(self, reply: CursorReply) -> CursorReply | None:
        """Return the reply with the documents of its updates; None if it must be read again."""
        if self._is_bulk:
            return self._updates.complete(reply, round_trip_s=self._cursor.round_trip_s)
        self._updates.observe(reply, round_trip_s=self._cursor.round_trip_s)
        return reply

    def _read_past(self, error: OperationFailure, *, size: int, batch_size: int) -> CursorReply:
        """Read on after an event has made a reply of `size` events fail. Raises other errors."""
        if not self._is_from_event(error):
            raise error
        if self._connection.is_sharded:
            return self._read_from_shards(batch_size)
        resume = {"startAfter": self._after}
        if size > 1:
            self._single_reads = size
            self._open(resume)
            return self._read(batch_size)
        if error.code in failures.UNREADABLE and self._has_passed_unreadable():
            return CursorReply(events=(), token=self._after, size_bytes=0, is_last=False)
        if error.code not in failures.TOO_LARGE:
            raise error
        found = unreadable_events.read_large_event(self._make_cursor, self._pipeline(resume))
        self._open({"startAfter": found.token})
        self._single_reads = 0
        return found

    def _read_from_shards(self, batch_size: int) -> CursorReply:
        """Read on after an event has made a mongos's reply fail."""
        resume = {"startAfter": self._after}
        now = cast(Timestamp, self._open(resume))  # a mongos always has it
        found = unreadable_events.read_around_failure(
            self._make_cursor,
            self._pipeline(resume),
            filters=self._filters(resume),
            after=self._after,
            now=now,
            batch_size=batch_size,
            is_from_event=self._is_from_event,
        )
        self._open({"startAfter": found.token})
        return found

    def _has_passed_unreadable(self) -> bool:
        """Open the cursor after an entry that MongoDB can't read, if nobody needs its events."""
        after = max(_token(self._after), self._reached or ResumeToken(""))
        stages = self._stages
        if self._database != ALL_DATABASES:
            stages = [{"$match": {"ns.db": self._database}}, *stages]
        time = unreadable_events.time_after_unreadable(self._connection, stages, after=after)
        if time is not None:
            self._open({"startAtOperationTime": time})
            self._single_reads = 0
        return time is not None

    def _may_be_elsewhere(self, error: OperationFailure) -> bool:
        """Return whether to look for a position or an image on another member."""
        is_missing = isinstance(failures.source_error(error), PositionLostError | ImageMissingError)
        return is_missing and self._leave_member()

    def _leave_member(self, *, missing: float = inf) -> bool:
        return self._member.leave(self._connection.client.topology_description, missing=missing)

    def _is_from_event(self, error: OperationFailure) -> bool:
        is_pipeline = bool(self._user_stages) and failures.pipeline_error(error) is not None
        return is_pipeline or error.code in failures.FROM_EVENT

    async def _in_thread(
        self, function: Callable[[], _T], *, opening: bool = False, abandon: bool = False
    ) -> _T:
        try:
            return await trio.to_thread.run_sync(
                function, limiter=self._limiter, abandon_on_cancel=abandon
            )
        except PyMongoError as error:
            raise self._explained(error, opening=opening) from error

    def _explained(self, error: PyMongoError, *, opening: bool = False) -> SourceError:
        failed = failures.pipeline_error(error, opening=opening) if self._user_stages else None
        return failed or failures.source_error(error)


def _stages(names: Collection[str], *, database: str | None, tokens: str = "") -> Sequence[Stage]:
    """Return the server-side filter for the collections with `names` in `database`.

    dropDatabase and invalidate have no collection. The one concerns all collections of its
    database, and the other ends the stream.

    With many collections, `tokens` gets the most writes, so it is ruled out first. With few, that
    would only cost MongoDB a twelfth more for each event. It is never among `names`.
    """
    is_end = {"$in": ["$operationType", ["dropDatabase", "invalidate"]]}
    is_wanted = {"$or": [has_collection(is_among(names), database=database), is_end]}
    if tokens and len(names) > FEW_NAMES:
        is_wanted = {"$and": [{"$ne": ["$ns.coll", {"$literal": tokens}]}, is_wanted]}
    return [{"$match": {"$expr": is_wanted}}]


def _at(time: ClusterTime) -> Mapping[str, object]:
    return {"startAtOperationTime": Timestamp(time.seconds, time.increment)}


def _token(document: Document) -> ResumeToken:
    return ResumeToken(document["_data"], document.get("_typeBits"))


def _position(document: Document) -> ResumeToken:
    """Return a reply's token without the values in validators and the like.

    Every collection of the change stream may store the token as its position, so the value of
    another collection's hidden field would end up in its marker and in the tokens of its snapshots.
    """
    data = without_conditions(document["_data"])
    return _token(document) if data == document["_data"] else ResumeToken(data)


def _document(token: ResumeToken) -> dict[str, object]:
    document: dict[str, object] = {"_data": token.data}
    if token.type_bits is not None:
        document["_typeBits"] = token.type_bits
    return document
