"""A change stream's cursor, read reply by reply. Blocking, so use it in a thread.

It sends the commands `aggregate` and `getMore` itself, because pymongo's iterator hides the size of
a reply and its post-batch resume token, and has one batch size for all. Replies are raw BSON, whose
events are decoded later (`mnc.mongo.decoding`).
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from threading import Lock
from typing import Any, cast

import bson
import pymongo
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo.client_session import ClientSession
from pymongo.errors import ConfigurationError, ExecutionTimeout, PyMongoError
from pymongo.read_preferences import ReadPreference

from mnc.model import ALL_DATABASES
from mnc.mongo.connection import MongoConnection
from mnc.mongo.decoding import Document, Events, decode, decode_reply
from mnc.mongo.read_member import ReadMember

_AWAIT_MS = 500
"""How long the server waits for an event by default, before it sends an empty reply."""

_CLOSE_S = 1.0
"""How long closing a cursor may take. A server that is down has no cursor to close."""


class RawDocument(RawBSONDocument):
    """A document as BSON. pymongo itself gives a memoryview of it from 4 KB on."""

    @property
    def raw(self) -> bytes:
        """The BSON, copied each time if the document is part of another one."""
        return bytes(super().raw)


RAW: CodecOptions[RawDocument] = CodecOptions(
    document_class=RawDocument,
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    unicode_decode_error_handler="replace",
)
"""Keeps documents as BSON. Reading any field of one decodes all its fields, so this also has to
accept dates outside the years 1 to 9999, and invalid UTF-8."""

Stage = Mapping[str, object]


@dataclass(frozen=True, slots=True, kw_only=True)
class CursorReply:
    """The server's reply to `getMore`."""

    events: Events | Sequence[Mapping[str, Any]]
    token: Document
    """The post-batch resume token, in MongoDB's own form."""
    size_bytes: int
    is_last: bool
    """Whether the server has closed the cursor."""
    lookup_s: float = 0.0
    """The estimated fixed cost of the bulk lookup that added the documents, if there was one."""


class ChangeCursor:
    """One cursor at a time, in one session. All methods but `close` raise PyMongoError."""

    def __init__(
        self,
        connection: MongoConnection,
        *,
        database: str | None,
        member: ReadMember | None = None,
    ) -> None:
        """`database` None is the one that MONGO_URI names, and it can be ALL_DATABASES.

        Other cursors may share the `member`; None is the primary.
        """
        self._connection = connection
        self._member = member or ReadMember(ReadPreference.PRIMARY)
        self._host = self._member
        """The member that has the open cursor. `_member` may have moved on to another one."""
        self._client = connection.client
        """The connection's client when the session began."""
        self._has_all_databases = database == ALL_DATABASES
        self._database = connection.database.name if database is None else database or "admin"
        self._session: ClientSession | None = None
        self._ending = Lock()
        """Taken by the thread that ends the session. If two do that at once, pymongo fails, or it
        gives the session to two later cursors."""
        self._id = 0
        self._collection = ""
        self._quickest_s = inf
        """The duration of the quickest command so far."""

    @property
    def round_trip_s(self) -> float:
        """The network's round-trip time to the server of an open cursor. Never blocks."""
        # A command's duration includes the server's work, so it is only an upper bound. It is all
        # there is behind a load balancer, where pymongo sends no heartbeats.
        return min(self._quickest_s, self._host.round_trip_s(self._client.topology_description))

    def open(self, pipeline: Sequence[Stage]) -> tuple[Document, Timestamp | None]:
        """Open the cursor; return its first resume token, and the current cluster time."""
        reply = self._aggregate(pipeline, batch_size=0)
        # The time of the last operation alone would be too early on a secondary that is behind.
        known = reply.get("$clusterTime", {}).get("clusterTime"), reply.get("operationTime")
        return reply["cursor"]["postBatchResumeToken"], max(filter(None, known), default=None)

    def probe(self, pipeline: Sequence[Stage]) -> None:
        """Open the cursor and let the server search for an event for half a second.

        A mongos doesn't search before `getMore`, and gets half a second to hear from all shards.
        """
        with suppress(ExecutionTimeout):
            self._aggregate(pipeline, batch_size=1, maxTimeMS=_AWAIT_MS)
            if self._connection.is_sharded:
                self.get_more(1)

    def get_more(self, batch_size: int, *, await_ms: int = _AWAIT_MS) -> CursorReply:
        """Wait up to `await_ms` for events, and return at most `batch_size`."""
        reply = self._command(
            {
                "getMore": bson.Int64(self._id),
                "collection": self._collection,
                "batchSize": batch_size,
                "maxTimeMS": await_ms,
            }
        )
        raw = reply.raw
        cursor, events = decode_reply(raw)
        self._id = cursor["id"]
        return CursorReply(
            events=events,
            token=cursor["postBatchResumeToken"],
            size_bytes=len(raw),
            is_last=self._id == 0,
        )

    def leave(self) -> None:
        """Close the cursor if the server can be reached, and keep the session."""
        if not self._id or self._session is None:
            return
        # The server never times out a cursor while its session lives, and pymongo reuses sessions.
        with suppress(PyMongoError), pymongo.timeout(_CLOSE_S):
            # Without the session, because another thread may be using it.
            self._session.client[self._database].command(
                {"killCursors": self._collection, "cursors": [bson.Int64(self._id)]},
                read_preference=self._host,
            )
        self._id = 0

    def close(self) -> None:
        """Close the cursor if the server can be reached; never raises.

        Another thread may wait in `get_more` meanwhile. It fails at the next entry of the oplog, or
        when its time is up, and then has to call `close` itself.
        """
        if self._session is not None:
            self.leave()
            if self._ending.acquire(blocking=False):
                self._connection.end_session(self._session)

    def _aggregate(
        self, pipeline: Sequence[Stage], *, batch_size: int, **options: object
    ) -> Document:
        """Open the cursor in place of the previous one, and return the whole reply."""
        self.leave()
        if self._has_all_databases:
            first, *others = pipeline
            of_stream = cast(Stage, first["$changeStream"])
            pipeline = [{"$changeStream": {**of_stream, "allChangesForCluster": True}}, *others]
        command = {
            "aggregate": 1,
            "pipeline": pipeline,
            "cursor": {"batchSize": batch_size},
            "readConcern": {"level": "majority"},
        }
        reply = decode(self._command(command | options).raw)
        self._host = self._member.pinned()
        self._id = reply["cursor"]["id"]
        self._collection = reply["cursor"]["ns"].partition(".")[2]
        return reply

    def _command(self, command: Document) -> RawDocument:
        # pymongo would end an implicit session after `aggregate`, and the server would then refuse
        # `getMore`.
        try:
            if self._session is None:
                self._client = self._connection.client
            with self._connection.explaining(self._client):
                if self._session is None:
                    self._session = self._connection.start_session()
                began_at = time.monotonic()
                reply = self._session.client[self._database].command(
                    command, codec_options=RAW, session=self._session, read_preference=self._member
                )
                self._quickest_s = min(self._quickest_s, time.monotonic() - began_at)
                return reply
        except ConfigurationError:  # without sessions; the next attempt has them
            self._connection.renew_connections()
            raise
