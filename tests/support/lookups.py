"""Compare mnc's bulk lookup of documents with MongoDB's own `updateLookup`, byte for byte."""

from contextlib import aclosing, contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import datetime
from unittest.mock import patch
from uuid import UUID

import bson
import trio
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Timestamp
from bson.datetime_ms import DatetimeMS
from pymongo.synchronous.pool import Connection

from mnc.config import pipeline_stages
from mnc.config.change_streams import CaptureOptions
from mnc.model import ClusterTime, Namespace
from mnc.mongo.changes import update_lookup
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.change_stream import StartAt
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.changes.lookup_choice import LookupChoice, Workload
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.decode.raw_documents import RAW
from mnc.mongo.documents import document_lookup
from mnc.mongo.pymongo_internals.get_more import GetMore

BULK, SERVER = "default", "updateLookup"
"""The option `fullDocument` of a change stream, by who looks up the documents."""

IDS = [
    *(ObjectId(), 1, Int64(2), Int64(2**53 + 1), 2.5, -0.0, float("nan"), float("inf")),
    *(Decimal128("3.10"), "", "text", "ünï\0code", "$dollar", "k" * 5000, None, True),
    *(datetime(2026, 1, 5), DatetimeMS(-(2**62)), Timestamp(5, 1), MinKey(), MaxKey()),  # noqa: DTZ001
    *(b"bytes", Binary.from_uuid(UUID(int=7)), Binary(b"old", 2), Code("f()"), DBRef("users", 1)),
    *({}, {"a": 1, "b": [2]}, {"b": [2], "a": 1}, {"_id": {"a.b": 1.5}}),
]
"""Ids of every type that MongoDB allows. No two of them are equal."""

_TIMEOUT_S = 60


class _AlwaysBulk(LookupChoice):
    """Chooses bulk lookups for even a single update, except for the reply after a failure."""

    def __init__(self):
        super().__init__()
        self.is_bulk = True

    def is_unaffected_by(self, _events):
        return False

    def note(self, _workload):
        self.is_bulk = True

    def note_idle(self):
        pass


@dataclass
class Reading:
    """What mnc has read, and how."""

    events: list[bytes] = field(default_factory=list)
    reply_bytes: list[int] = field(default_factory=list)
    bulk_replies: int = 0
    """How many of the replies got their documents from a bulk lookup."""
    commands: list[dict] = field(default_factory=list)
    """Every command that mnc sent, with the server's port under the key `port`."""

    @property
    def lookups(self):
        """Who looked up the documents: BULK or SERVER, for each stretch of the change stream."""
        stages = [it["pipeline"][0] for it in self.commands if "pipeline" in it]
        opened = [it["$changeStream"].get("fullDocument") for it in stages if "$changeStream" in it]
        opened = [it for it in opened if it]
        return [it for it, last in zip(opened, [None, *opened], strict=False) if it != last]

    @property
    def queries(self):
        """The commands that fetched documents by their ids."""
        return [it for it in self.commands if "afterClusterTime" in it.get("readConcern", ())]


def nearby():
    """Ignore the measured round trip, which a busy machine makes look like another region."""
    return patch.object(ChangeCursor, "round_trip_s", 0.0)


@contextmanager
def always_bulk():
    """Let change streams look up documents in bulk from their first reply on, at any cost."""
    with (
        patch.object(update_lookup, "LookupChoice", _AlwaysBulk),
        patch.object(Workload, "is_prohibitive", new=False),
    ):
        yield


def now(database):
    """Return a cluster time after all writes so far."""
    time = database.command("ping")["operationTime"]
    return type(time)(time.time, time.inc + 1)


async def read(uri, collections, start, *, count, is_forced=True, batch_size=300, **options):
    """Read `count` events from the time `start` on. `is_forced` begins with bulk lookups."""
    reading, send, send_get_more = Reading(), Connection.command, GetMore.send

    def noting(connection, database, command, *args, **kwargs):
        reading.commands.append({**command, "port": connection.address[1]})
        return send(connection, database, command, *args, **kwargs)

    def noting_get_more(command, connection, *limits):
        reading.commands.append({"getMore": limits, "port": connection.address[1]})
        return send_get_more(command, connection, *limits)

    connection = MongoConnection(uri, app_name="lookups")
    source = MongoChangeSource(connection, options=CaptureOptions(**options))
    namespaces = [Namespace.of(key, home=connection.database.name) for key in collections]
    with (
        trio.fail_after(_TIMEOUT_S),
        nearby(),
        patch.object(document_lookup, "_EXPLAIN_S", _TIMEOUT_S),
        patch.object(Connection, "command", noting),
        patch.object(GetMore, "send", noting_get_more),
        always_bulk() if is_forced else nullcontext(),
    ):
        at = StartAt(ClusterTime(start.time, start.inc))
        try:
            async with aclosing(await source.open(namespaces, start=at)) as stream:
                while len(reading.events) < count:
                    reply = await stream.next_reply(batch_size=batch_size)
                    reading.events += reply.events.raws() if reply.events else ()
                    reading.reply_bytes.append(reply.size_bytes)
                    reading.bulk_replies += reply.lookup_s > 0
        finally:
            with trio.CancelScope(shield=True):
                await connection.close()
    return reading


def read_from_server(database, collections, start, *, count, **options):
    """Return the BSON of `count` events, for which MongoDB has looked up the documents."""
    wanted = CaptureOptions(**options)
    with database.with_options(codec_options=RAW).watch(
        [{"$match": {"ns.coll": {"$in": collections}}}, *pipeline_stages(wanted.pipeline)],
        full_document="updateLookup",
        full_document_before_change=wanted.before_change,
        show_expanded_events=wanted.expanded_events,
        start_at_operation_time=start,
    ) as stream:
        return [next(stream).raw for _ in range(count)]


def of_documents(events):
    """Leave out drops and renames, to which mnc adds a field of its own behind a mongos."""
    return [raw for raw in events if b"\x03documentKey\x00" in raw]


async def compare(uri, database, collections, start, *, count, is_forced=True, **options):
    """Assert that mnc reads the same bytes as a change stream with `updateLookup`.

    Returns how mnc has read them.
    """
    expected = read_from_server(database, collections, start, count=count, **options)
    reading = await read(uri, collections, start, count=count, is_forced=is_forced, **options)
    assert_same(reading.events, expected)
    return reading


def assert_same(events, expected):
    """Assert that two lists of events have the same BSON, and show the first pair that differs."""
    assert len(events) == len(expected), (len(events), len(expected))
    pairs = zip(of_documents(events), of_documents(expected), strict=True)
    # Not a comparison of the lists, because pytest would take minutes to show the difference.
    different = [(own, other) for own, other in pairs if own != other]
    if different:
        own, other = (_summary(raw) for raw in different[0])
        raise AssertionError(f"{len(different)} events differ, first:\n{own}\ninstead of\n{other}")


def _summary(raw):
    event = bson.decode(raw, RAW.with_options(document_class=dict))
    shown = ("operationType", "ns", "documentKey", "fullDocument", "updateDescription")
    return ", ".join(f"{name}: {event[name]!r:.300}" for name in shown if name in event)
