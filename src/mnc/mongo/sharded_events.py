"""Correct what a sharded cluster reports wrongly. Blocking, so use it in a thread.

**Moved documents.** An update that changes the shard key may move its document to another shard.
MongoDB reports that as a `delete` and an `insert`, in any order. And `updateLookup` searches under
the earlier shard key, so it may find nothing. Consumers would lose a document that exists. So these
documents are looked up by `_id`. If one exists, its `delete` becomes a `replace`, and its `update`
gets the document. Then the event goes through the user's pipeline once more, which hasn't seen the
document yet.

**Moved collections.** `movePrimary` copies the unsharded collections of a database without events,
and then drops them on the old shard, which MongoDB reports. Nothing distinguishes that from a real
drop after which the collection was created again, because the copy has a UUID of its own, too. So a
`drop` says whether there is such a collection now, and a snapshot can follow.

**Repeated events.** Each shard reports an index, a changed option or, on MongoDB 6.0, a rename of a
sharded collection, with a cluster time and a token of its own. The oplog shows whether an event is
the first one. So every connector decides the same, also after a restart between the two.

A stage before the user's pipeline marks all these events, so the others cost nothing.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import bson
import pymongo
from bson.timestamp import Timestamp
from pymongo.database import Database
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_preferences import ReadPreference

from mnc.config import pipeline_stages
from mnc.config.change_streams import CaptureOptions
from mnc.encode.event import EXISTS
from mnc.errors import PositionLostError
from mnc.model import WRITES, ClusterTime, ResumeToken
from mnc.mongo.connection import MongoConnection
from mnc.mongo.cursor import RAW, ChangeCursor, CursorReply, RawDocument, Stage
from mnc.mongo.decoding import Document, Events, decode
from mnc.mongo.document_lookup import DocumentLookup, RawId, Target, id_of
from mnc.mongo.failures import (
    NAMESPACE_NOT_FOUND,
    TOO_LARGE,
    UNAUTHORIZED,
    pipeline_error,
    source_error,
)
from mnc.mongo.paging import ResultTooLargeError, read_all
from mnc.mongo.read_member import ReadMember
from mnc.mongo.unreadable_events import LARGE_FIELDS

_Event = dict[str, Any]
"""The fields of an event. Documents in it are RawDocuments, so they stay as they are."""

_MARK: Final = "mustCheck"
"""The field of marked events. It contains the operation."""

_MARK_HEAD: Final = b"\x02" + _MARK.encode() + b"\x00"

_COMMAND_BYTES: Final = 15 * 1024 * 1024
"""The most bytes of events in one command. MongoDB accepts 16 MiB, with the pipeline. It also
bounds the memory for the results about several events."""

_LARGE: Final = ("fullDocumentBeforeChange", "updateDescription")
"""What an event leaves out if it is too large for a command."""


class ShardedEvents:
    """Corrects the replies of a change stream. It leaves those of a replica set alone."""

    def __init__(self, connection: MongoConnection, options: CaptureOptions) -> None:
        self._connection = connection
        self._documents = DocumentLookup(connection, ReadMember(ReadPreference.PRIMARY))
        self._user_stages = pipeline_stages(options.pipeline)
        self._is_sharded = False
        self._parts: list[CursorReply] = []
        """The rest of a reply, with its next part at the end."""

    def marking(self, user_stages: Sequence[Stage], *, is_looked_up: bool) -> Sequence[Stage]:
        """Return the user's pipeline, after a stage that marks events for `correct`.

        Marked updates always pass it, because it can't judge them without their document.
        `is_looked_up` says whether MongoDB itself looks up the documents of updates.
        """
        with self._connection.explaining():
            self._is_sharded = self._connection.is_sharded
        if not self._is_sharded:
            return user_stages
        stages = (passing({_MARK: "update"}, stage) for stage in user_stages)
        return [marking_stage(is_looked_up=is_looked_up), *stages]

    def correct(self, read: Callable[[], CursorReply]) -> CursorReply:
        """Return what `read` returns, with correct events. Raises PyMongoError.

        If the documents are too large for one reply, it comes in parts, and `read` is called again
        when all were returned.
        """
        if not self._is_sharded:
            return read()
        parts = self._parts = self._parts or [read()]
        while raws := _raws_if_marked(parts[-1]):
            try:
                found = self._corrected(raws)
            except ResultTooLargeError:
                parts[-1:] = _halves(parts[-1], raws)
            except OperationFailure as error:
                if len(raws) == 1 or not (pipeline_error(error) or error.code in TOO_LARGE):
                    raise
                # The events before the one at which the pipeline fails can still be published.
                parts[-1:] = _halves(parts[-1], raws)
            else:
                size_bytes = sum(map(len, found))
                parts[-1] = replace(parts[-1], events=Events.of(found), size_bytes=size_bytes)
                break
        return parts.pop()

    def _corrected(self, raws: Sequence[bytes]) -> Sequence[bytes]:
        """Return the events, without those that the user's pipeline drops now."""
        is_single = len(raws) == 1
        events = [_fields_if_marked(raw) for raw in raws]
        marked = [
            event
            for event in events
            if event
            and (event["operationType"] in WRITES or not is_repeated(self._connection, event))
        ]
        by_collection = defaultdict[tuple[str, str], list[_Event]](list)
        for event in marked:
            database, collection = event["ns"]["db"], event["ns"]["coll"]
            if event["operationType"] == "drop":
                event[EXISTS] = self._exists(database, collection)
            elif "documentKey" in event:
                by_collection[database, collection].append(event)
        found: list[_Event] = []
        for (database, collection), changes in by_collection.items():
            if self._may_have_moved(database, collection, changes):
                documents = self._look_up(database, collection, changes, is_single=is_single)
                found += [it for it in changes if set_document(it, documents.get(_id_of(it)))]
        passed: dict[str, bytes | None] = {_token(event): bson.encode(event) for event in marked}
        if self._user_stages and found:
            passed |= dict.fromkeys(map(_token, found))
            passed |= self._through_pipeline(found, is_single=is_single)
        corrected = [
            passed.get(_token(event)) if event else raw
            for event, raw in zip(events, raws, strict=True)
        ]
        return [raw for raw in corrected if raw is not None]

    def _exists(self, database: str, collection: str) -> bool:
        """Return whether there is a collection; also True if the user may not list them."""
        find = {
            "listCollections": 1,
            "filter": {"name": collection},
            "nameOnly": True,
            "authorizedCollections": True,
        }
        try:
            return bool(self._query(database, find))
        except OperationFailure as error:
            if error.code != UNAUTHORIZED:
                raise
            return True

    def _may_have_moved(self, database: str, collection: str, changes: Sequence[_Event]) -> bool:
        """Return whether the `_id` isn't the shard key, which an event's key may lack."""
        if any(len(event["documentKey"]) > 1 for event in changes):
            return True
        # A shard finds an `_id` among documents that it no longer owns, unless it is the shard key.
        find = {"find": collection, "filter": {"_id": 0}, "hint": {"_id": 1}}
        explain = {"explain": find, "verbosity": "queryPlanner"}
        try:
            with self._calling(database) as target:
                plan = target.command(explain, codec_options=RAW)
        except OperationFailure as error:
            if error.code == NAMESPACE_NOT_FOUND:  # the database was dropped, with its documents
                return False
            raise
        return b"SHARDING_FILTER" in plan.raw

    def _look_up(
        self, database: str, collection: str, changes: Sequence[_Event], *, is_single: bool
    ) -> Mapping[RawId, RawDocument]:
        """Return the documents of these events that exist, by their ids."""
        target = Target(database, collection)
        found = self._documents.find(
            {target: {_id_of(event) for event in changes}},
            after=_time(changes[-1]),
            max_bytes=None if is_single else _COMMAND_BYTES,
        )
        return {id_of(raw): bson.decode(raw, RAW) for raw in found[target]}

    def _through_pipeline(self, events: Sequence[_Event], *, is_single: bool) -> dict[str, bytes]:
        """Return the events that pass the user's pipeline, by their tokens."""
        is_large = sum(len(bson.encode(event)) for event in events) > _COMMAND_BYTES
        if is_single:
            (event,) = events
            return self._one_through_pipeline(_shortened(event) if is_large else event)
        if is_large:
            raise ResultTooLargeError
        passed = self._apply_pipeline(events, max_bytes=_COMMAND_BYTES)
        return {_token(event): event.raw for event in passed}

    def _one_through_pipeline(self, event: _Event) -> dict[str, bytes]:
        """Like `_through_pipeline`. A result over 16 MiB is read field by field.

        As in `read_large_event`, a field that is too large on its own is listed in `truncated`.
        """
        try:
            return {_token(event): passed.raw for passed in self._apply_pipeline([event])}
        except OperationFailure as error:
            if error.code not in TOO_LARGE:
                raise
        (rest,) = self._apply_pipeline([event], {"$project": dict.fromkeys(LARGE_FIELDS, 0)})
        passed = dict(rest)
        for field in LARGE_FIELDS:
            try:
                (part,) = self._apply_pipeline([event], {"$project": {field: 1}})
            except OperationFailure as error:
                if error.code not in TOO_LARGE:
                    raise
                passed["truncated"] = [*passed.get("truncated", ()), field]
            else:
                passed.update(part)
        return {_token(event): bson.encode(passed)}

    def _apply_pipeline(
        self, events: Sequence[_Event], *more: Stage, max_bytes: int | None = None
    ) -> Sequence[RawDocument]:
        """Return what the user's pipeline, followed by `more` stages, makes of these events."""
        pipeline = [{"$documents": {"$literal": events}}, *self._user_stages, *more]
        aggregate = {"aggregate": 1, "pipeline": pipeline, "cursor": {"batchSize": len(events) + 1}}
        return self._query(self._connection.database.name, aggregate, max_bytes=max_bytes)

    def _query(
        self, database: str, command: Mapping[str, object], *, max_bytes: int | None = None
    ) -> Sequence[RawDocument]:
        with self._calling(database) as target:
            return read_all(target, command, max_bytes=max_bytes)

    @contextmanager
    def _calling(self, database: str) -> Iterator[Database[Document]]:
        # A look-up uses the index of `_id`, but the disk may be busy.
        with pymongo.timeout(seconds=60), self._connection.explaining():
            yield self._connection.client[database]


def marking_stage(*, is_looked_up: bool) -> Stage:
    """Return a stage that marks the events to check.

    Without a shard key beside the `_id`, documents never move. The key of a delete lacks the fields
    that the document lacked, until an update added them. Such an update moves documents only in a
    transaction. If updates aren't looked up, their document may be null for other reasons.
    """
    key = {"$objectToArray": {"$ifNull": ["$documentKey", {"$literal": {}}]}}
    has_shard_key = {"$gt": [{"$size": key}, 1]}
    is_in_transaction = {"$ne": [{"$type": "$txnNumber"}, "missing"]}
    is_delete = {"$eq": ["$operationType", "delete"]}
    may_have_moved = {"$and": [is_delete, {"$or": [has_shard_key, is_in_transaction]}]}
    if is_looked_up:
        is_missing = {"$eq": [{"$type": "$fullDocument"}, "null"]}
        is_update = {"$eq": ["$operationType", "update"]}
        may_have_moved = {"$or": [may_have_moved, {"$and": [is_update, is_missing, has_shard_key]}]}
    is_about_collection = {
        "$and": [
            {"$not": [{"$in": ["$operationType", WRITES]}]},
            {"$eq": [{"$type": "$ns.coll"}, "string"]},
        ]
    }
    is_doubtful = {"$or": [is_about_collection, may_have_moved]}
    return {"$set": {_MARK: {"$cond": [is_doubtful, "$operationType", "$$REMOVE"]}}}


def passing(events: Mapping[str, object], stage: Stage) -> Stage:
    """Return a stage of the user's pipeline, changed so that `events`, a query, pass it."""
    match stage:
        case {"$match": condition}:
            return {"$match": {"$or": [events, condition]}}
        case _:
            return stage


def set_document(event: _Event, document: object | None) -> bool:
    """Say in a marked event what is true of its document, which is None if it is gone.

    Returns whether the event says more than before. A `delete` of a document that is gone doesn't.
    """
    is_delete = event["operationType"] == "delete"
    if document is None and is_delete:
        return False
    event["fullDocument"] = document
    if is_delete:
        event["operationType"] = "replace"
    return True


def _raws_if_marked(reply: CursorReply) -> Sequence[bytes]:
    """Return the BSON of all events if any of them is marked."""
    events = reply.events
    if isinstance(events, Events):
        return events.raws() if events.contain(_MARK_HEAD) else ()
    return [bson.encode(event) for event in events] if any(_MARK in it for it in events) else ()


def _halves(reply: CursorReply, raws: Sequence[bytes]) -> Sequence[CursorReply]:
    """Return both halves of a reply, the second one first."""
    half = len(raws) // 2
    first, second = Events.of(raws[:half]), Events.of(raws[half:])
    token = decode(raws[half - 1])["_id"]
    return replace(reply, events=second), replace(reply, events=first, token=token, is_last=False)


def _shortened(event: _Event) -> _Event:
    truncated = [name for name in _LARGE if name in event]
    rest = {name: value for name, value in event.items() if name not in truncated}
    return rest | {"truncated": [*event.get("truncated", ()), *truncated]}


def _fields_if_marked(raw: bytes) -> _Event | None:
    """Return the fields of an event without its mark, or None if it has none."""
    event = dict(bson.decode(raw, RAW)) if _MARK_HEAD in raw else {}
    return event if event.pop(_MARK, None) else None


def _token(event: Mapping[str, Any]) -> str:
    data: str = event["_id"]["_data"]
    return data


def _id_of(event: _Event) -> RawId:
    return id_of(event["documentKey"].raw)


def is_repeated(connection: MongoConnection, event: Mapping[str, Any]) -> bool:
    """Return whether an event repeats the last one about the same collection. Blocking.

    Returns False if the oplog doesn't say it. Raises PyMongoError.
    """
    time = _time(event)
    # Look back a minute: shards that build an index take longer if they have more documents.
    start = Timestamp(max(time.seconds - 60, 1), 0)
    name = event["ns"]["coll"]
    about = {"$or": [{"ns.coll": name}, {"to.coll": name}], "documentKey": {"$exists": False}}
    stage = {"startAtOperationTime": start, "showExpandedEvents": True}
    cursor = ChangeCursor(connection, database=event["ns"]["db"])
    found: list[Mapping[str, Any]] = []
    try:
        cursor.open([{"$changeStream": stage}, {"$match": about}])
        for _ in range(20):  # half a second each
            reply = cursor.get_more(1000)
            found += reply.events
            if reply.is_last or (found and _time(found[-1]) >= time):
                break
    except PyMongoError as error:
        if isinstance(source_error(error), PositionLostError):
            return False
        raise
    finally:
        cursor.close()
    return repeats_last(found, time)


def repeats_last(events: Iterable[Mapping[str, Any]], time: ClusterTime) -> bool:
    """Return whether the event at `time` says the same as the one before it."""
    # The shards have the same UUID for a sharded collection.
    compared = ("operationType", "ns", "to", "operationDescription", "collectionUUID")
    last = None
    for event in events:
        said = [event.get(name) for name in compared]
        if _time(event) >= time:
            return said == last
        last = said
    return False


def _time(event: Mapping[str, Any]) -> ClusterTime:
    return ResumeToken(event["_id"]["_data"]).cluster_time
