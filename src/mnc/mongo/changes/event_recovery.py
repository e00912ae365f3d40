"""Get a change stream past an event that makes its replies fail. Blocking, so use it in a thread.

A single event can make a whole reply fail, including the good events before it: the event is too
large, a required pre- or post-image is missing, or the user's pipeline fails on it. On a replica
set, `ResumingCursor` first reads events one by one, until the failing event is the next. A mongos
can't do that, so a binary search isolates the event there.

An oversized event is then read field by field, and an unreadable oplog entry is skipped if no
collection needs it; `mnc.mongo.changes.unreadable_events` has these techniques. Any other error is
raised, but only once the good events have been delivered.
"""

from collections.abc import Callable
from dataclasses import dataclass

from bson.timestamp import Timestamp
from pymongo.errors import OperationFailure

from mnc.model import ALL_DATABASES, ResumeToken
from mnc.mongo.changes import unreadable_events
from mnc.mongo.changes.change_pipeline import ChangePipeline, token_of
from mnc.mongo.changes.cursor import ChangeCursor, CursorReply
from mnc.mongo.connection import failures
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.decode.decoding import Document


@dataclass(slots=True)
class EventRecovery:
    """Reads the failing events of one change stream with temporary cursors."""

    connection: MongoConnection
    database: str
    pipeline: ChangePipeline
    make_cursor: Callable[[], ChangeCursor]
    reached: ResumeToken | None = None
    """The reader's own token. Events up to it may be skipped if MongoDB can't read them."""

    def is_from_event(self, error: OperationFailure) -> bool:
        """Return whether a single event may have caused the error of a reply."""
        is_pipeline = bool(self.pipeline.user_stages) and failures.pipeline_error(error) is not None
        return is_pipeline or error.code in failures.FROM_EVENT

    def read_next(self, error: OperationFailure, *, after: Document) -> CursorReply | Timestamp:
        """Return the event after a token, on which a replica set has failed with `error`.

        If the event can be skipped, returns the time at which to continue. Raises `error` if the
        event can be neither read nor skipped, and PyMongoError for other failures.
        """
        if error.code in failures.UNREADABLE and (time := self._time_after_unreadable(after)):
            return time
        if error.code not in failures.TOO_LARGE:
            raise error
        stages = self.pipeline.stages({"startAfter": after})
        return unreadable_events.read_large_event(self.make_cursor, stages)

    def read_from_shards(self, *, after: Document, now: Timestamp, batch_size: int) -> CursorReply:
        """Return the next events of a mongos; see `unreadable_events.read_around_failure`."""
        resume = {"startAfter": after}
        return unreadable_events.read_around_failure(
            self.make_cursor,
            self.pipeline.stages(resume, empties_last=True),
            filters=self.pipeline.filters(resume),
            after=after,
            now=now,
            batch_size=batch_size,
            is_from_event=self.is_from_event,
        )

    def _time_after_unreadable(self, after: Document) -> Timestamp | None:
        stages = self.pipeline.selection
        if self.database != ALL_DATABASES:
            stages = [{"$match": {"ns.db": self.database}}, *stages]
        token = max(token_of(after), self.reached or ResumeToken(""))
        return unreadable_events.time_after_unreadable(self.connection, stages, after=token)
