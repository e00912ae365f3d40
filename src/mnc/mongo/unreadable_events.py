"""Read the change events that MongoDB can't return as usual. Blocking, so use it in a thread.

**Too large for a reply.** MongoDB returns up to 16 MiB at once, and an event may contain its
document three times. So this reads it first without the fields that can be large, and then each of
them on its own. `$changeStreamSplitLargeEvent` would do that on the server, but MongoDB 6.0 can't
resume it after every event, and no version can split an event if a single field is too large.

**Behind a mongos**, `batchSize` isn't passed on to the shards, so events can't be read one by one,
and one that fails takes the good ones before it along. So this reads the events' tokens first, and
then so few events that none fails. If even a token can't be read, it searches for a cluster time
before that event, because shards don't look at events after a time at which the pipeline ends.

**Unreadable entries.** After a step back from MongoDB 8.0 or newer, change streams fail
at each entry of an `insertMany` but its first one, also if nobody wants its events. The oplog
itself can still be read, if the user may, and says whose events they are.

**Without an image.** MongoDB writes null for an image that it lacks. That is normal if the
collection keeps none. But a member that was synced again also lacks those of earlier changes, which
the others have.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from math import isqrt
from typing import Any, Final, cast

from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo.errors import NetworkTimeout, OperationFailure, PyMongoError
from pymongo.read_preferences import ReadPreference

from mnc.config.change_streams import CaptureOptions
from mnc.encode.defects import merge_fields
from mnc.model import ChangeEvent, ResumeToken
from mnc.mongo.connection import MongoConnection
from mnc.mongo.cursor import ChangeCursor, CursorReply, Stage
from mnc.mongo.decoding import Document, Events
from mnc.mongo.failures import TOO_LARGE

_SECOND: Final = 2**32
"""Cluster times are numbers here, and a second has so many of them."""

_AWAIT_MS: Final = 50

_Read = Callable[[int], CursorReply | OperationFailure]


def read_around_failure(
    make_cursor: Callable[[], ChangeCursor],
    pipeline: Sequence[Stage],
    *,
    filters: Sequence[Stage],
    after: Document,
    now: Timestamp,
    batch_size: int,
    is_from_event: Callable[[OperationFailure], bool],
) -> CursorReply:
    """Return some events of `pipeline` before the first one that fails, or else that one.

    `pipeline` begins at the token `after`, and its first stages are `$changeStream` and `filters`.
    The event that fails isn't later than `now`, and `is_from_event` says whether an event has
    caused an error. If none fails any more, the reply may be empty. Raises PyMongoError, also that
    of the next event unless it is only too large.
    """
    # The server's tokens are replaced, because they may be after events that were left out here.
    first, *others = pipeline
    options = cast(Document, first["$changeStream"])
    no_images = {"fullDocument": "default", "fullDocumentBeforeChange": "off"}
    start = {"$changeStream": {**options, **no_images}}

    def read(stages: Sequence[Stage], until: int) -> CursorReply | OperationFailure:
        """Return the first events of a pipeline that ends at `until`, or why one of them fails."""
        deadline = time.monotonic() + 30  # by default, a quiet shard writes every ten seconds
        with closing(make_cursor()) as cursor:
            try:
                cursor.open(stages)
                while time.monotonic() < deadline:
                    reply = cursor.get_more(batch_size, await_ms=_AWAIT_MS)
                    if events := list(reply.events):
                        return replace(reply, events=events, token=events[-1]["_id"])
                    if _number(reply.token) > until:
                        return reply
            except OperationFailure as error:
                if is_from_event(error):
                    return error
                raise
        raise NetworkTimeout("not all shards have answered")

    def read_tokens(moment: int) -> CursorReply | OperationFailure:
        return read([start, _until(moment), *filters, {"$project": {"_id": 1}}], moment)

    def read_failing(error: OperationFailure, moment: int) -> CursorReply:
        if error.code not in TOO_LARGE:
            raise error
        stages = [first, _until(moment), *others]
        reply = read_large_event(make_cursor, stages, max_replies=_MAX_REPLIES)
        return reply if reply.events else replace(reply, token=after)

    end = now.time * _SECOND + now.inc
    listed, moment = _search(read_tokens, _number(after), end, middle=_middle_time)
    if isinstance(listed, OperationFailure):
        return read_failing(listed, moment)
    tokens = [event["_id"] for event in listed.events]
    if not tokens:
        return replace(listed, token=after)

    def read_part(last: int) -> CursorReply | OperationFailure:
        moment = _number(tokens[last])
        part = {"$match": {"_id._data": {"$lte": tokens[last]["_data"]}}}
        return read([first, _until(moment), part, *others], moment)

    found, last = _search(read_part, 0, len(tokens) - 1, middle=lambda a, b: (a + b) // 2)
    if isinstance(found, OperationFailure):
        return read_failing(found, _number(tokens[last]))
    return found if found.events else replace(found, token=tokens[last])


def _search(
    read: _Read, first: int, last: int, *, middle: Callable[[int, int], int]
) -> tuple[CursorReply | OperationFailure, int]:
    """Read up to `last`, or up to a lower number if that fails.

    Returns some events, or the first failure, and its number. Without either, the reply is empty.
    """
    found = read(last)
    while first < last and isinstance(found, OperationFailure):
        number = middle(first, last - 1)
        reply = read(number)
        if isinstance(reply, CursorReply) and not reply.events:
            first = number + 1
        else:
            found, last = reply, number
    return found, last


def _until(moment: int) -> Stage:
    return {"$match": {"clusterTime": {"$lte": Timestamp(*divmod(moment, _SECOND))}}}


def _number(token: Document) -> int:
    found = ResumeToken(token["_data"]).cluster_time
    return found.seconds * _SECOND + found.increment


def _middle_time(first: int, last: int) -> int:
    """Return a time between two, so that few steps lead to one with a small increment."""
    (first_s, first_inc), (last_s, last_inc) = divmod(first, _SECOND), divmod(last, _SECOND)
    if first_s < last_s:
        return ((first_s + last_s) // 2 + 1) * _SECOND - 1
    return first_s * _SECOND + isqrt((first_inc + 1) * (last_inc + 1)) - 1


LARGE_FIELDS: Final = ("fullDocument", "fullDocumentBeforeChange", "updateDescription")

_MAX_REPLIES: Final = 200
"""How many replies to wait for an event that has been read before."""


def read_large_event(
    make_cursor: Callable[[], ChangeCursor], pipeline: Sequence[Stage], *, max_replies: int = 1
) -> CursorReply:
    """Return a reply with the first event of `pipeline`, or none after `max_replies`.

    Fields that are too large on their own are left out, and listed in `truncated`. Raises
    PyMongoError, with a code of TOO_LARGE if the rest is still too large.
    """
    with closing(make_cursor()) as cursor:
        cursor.open([*pipeline, {"$project": dict.fromkeys(LARGE_FIELDS, 0)}])
        reply = cursor.get_more(1, await_ms=_AWAIT_MS)
        while not reply.events and (max_replies := max_replies - 1):
            reply = cursor.get_more(1, await_ms=_AWAIT_MS)
    rest = next(iter(reply.events), None)
    if rest is None:
        return reply
    event = merge_fields(rest, {})
    size_bytes = reply.size_bytes
    truncated = []
    for field in LARGE_FIELDS:
        try:
            with closing(make_cursor()) as cursor:
                found, found_bytes = _read_again(cursor, pipeline, rest["_id"]["_data"], field)
        except OperationFailure as error:
            if error.code not in TOO_LARGE:
                raise
            truncated.append(field)
        else:
            event = merge_fields(event, found)
            size_bytes += found_bytes
    if truncated:
        event["truncated"] = truncated
    return replace(reply, events=[event], token=rest["_id"], size_bytes=size_bytes)


def _read_again(
    cursor: ChangeCursor, pipeline: Sequence[Stage], token: str, field: str
) -> tuple[ChangeEvent, int]:
    """Return a field of the event with this token, and the size of the reply.

    Reads no event after it, which may fail.
    """
    # MongoDB also has to find the event of the token at which the pipeline begins.
    until = {"$match": {"_id._data": {"$lte": token}}}
    cursor.open([*pipeline, until, {"$project": {field: 1}}])
    for _ in range(_MAX_REPLIES):
        reply = cursor.get_more(1, await_ms=_AWAIT_MS)
        for found in reply.events:
            if found["_id"]["_data"] == token:
                return found, reply.size_bytes
    # The user's pipeline may test the looked-up document, which may have changed since.
    raise NetworkTimeout("an event can't be read again")


def emptying(token: str) -> Stage:
    """Return a stage that leaves out the documents in the event of `token`.

    Shards return this event once more to a mongos, which fails again if it is too large.
    """
    is_other = {"$ne": ["$_id._data", token]}
    return {"$set": {name: {"$cond": [is_other, f"${name}", "$$REMOVE"]} for name in LARGE_FIELDS}}


_DOT = {"$indexOfBytes": ["$o.applyOps.ns", "."]}
_EVENT: Stage = {
    "operationType": "insert",
    "ns.db": {"$substrBytes": ["$o.applyOps.ns", 0, _DOT]},
    "ns.coll": {"$substrBytes": ["$o.applyOps.ns", {"$add": [_DOT, 1]}, -1]},
}
"""What an event says of its collection."""


def time_after_unreadable(
    connection: MongoConnection, stages: Sequence[Stage], *, after: ResumeToken
) -> Timestamp | None:
    """Return the time after the next such entry if no event of it, after a token, passes `stages`.

    Returns None also if the user may not read the oplog, and behind a mongos, which has none.
    """
    begin = Timestamp(after.cluster_time.seconds, after.cluster_time.increment)
    oplog = connection.client.local.get_collection(
        "oplog.rs", read_preference=ReadPreference.PRIMARY
    )
    is_unreadable = {"multiOpType": {"$exists": True}, "prevOpTime.ts": {"$gt": Timestamp(0, 0)}}
    try:
        entry = oplog.find_one({"ts": {"$gte": begin}, **is_unreadable}, {"ts": 1})
        if entry is None:
            return None
        time: Timestamp = entry["ts"]
        read = after.index if time == begin else None
        events: Sequence[Stage] = [
            {"$match": {"ts": time}},
            {"$unwind": {"path": "$o.applyOps", "includeArrayIndex": "index"}},
            {"$match": {"index": {"$gt": -1 if read is None else read}}},
            {"$project": _EVENT},
            *stages,
            {"$limit": 1},
        ]
        return None if list(oplog.aggregate(events)) else Timestamp(time.time, time.inc + 1)
    except PyMongoError:
        return None


class MissingImages:
    """Finds events without images that another member may have, for one change stream."""

    def __init__(self, connection: MongoConnection, options: CaptureOptions) -> None:
        self._connection = connection
        wanted = {
            "fullDocument": options.full_document,
            "fullDocumentBeforeChange": options.before_change,
        }
        self._fields = {
            name: b"\x0a%b\x00" % name.encode()
            for name, choice in wanted.items()
            if choice == "whenAvailable"
        }
        """The fields with images, and how each begins in BSON if it is null."""
        self._keeps: dict[tuple[str, str], tuple[bool, float]] = {}
        """Whether a collection keeps images, and until when that is remembered."""

    def share_of(self, reply: CursorReply) -> float:
        """Return which part of a reply's events lacks an image that MongoDB should have.

        Raises PyMongoError.
        """
        events = reply.events
        if not isinstance(events, Events) or not any(map(events.contain, self._fields.values())):
            return 0.0
        return sum(map(self._lacks_image, events.raws())) / len(events)

    def _lacks_image(self, raw: bytes) -> bool:
        names = [name for name, head in self._fields.items() if head in raw]
        if not names:
            return False
        event: Any = RawBSONDocument(raw)
        is_null = any(event.get(name, "") is None for name in names)
        return is_null and self._keeps_images(event["ns"]["db"], event["ns"]["coll"])

    def _keeps_images(self, database: str, collection: str) -> bool:
        keeps, until = self._keeps.get((database, collection), (False, 0.0))
        if time.monotonic() >= until:
            try:
                wanted = {"name": collection}
                keeps = any(
                    each["options"].get("changeStreamPreAndPostImages", {}).get("enabled")
                    for each in self._connection.client[database].list_collections(filter=wanted)
                )
            except OperationFailure:  # the user may not list them
                keeps = False
            self._keeps[database, collection] = keeps, time.monotonic() + 60  # for a minute
        return keeps
