"""The checkpoint collection in memory, for the real drivers of checkpoints and requests.

It replaces a `MongoConnection`, and executes the queries and updates that those drivers send. So
tests in virtual time see what the drivers really store, overwrite and delete.

A command that was sent takes effect even if its sender is cancelled meanwhile, because the real
driver abandons the thread that waits for it. No task executes the commands: those that are due are
executed in the order of their arrival, on the next access by a driver or a test.
"""

import heapq
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from itertools import count
from operator import eq, ne
from types import SimpleNamespace

import bson
import trio
from bson import MaxKey, Timestamp
from pymongo import DeleteOne, ReturnDocument
from pymongo.errors import BulkWriteError, OperationFailure, PyMongoError
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.source import FakeSource
from tests.fakes.values import DATABASE

from mnc.errors import CheckpointError
from mnc.model import Namespace
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.own_documents import read_checkpoint
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.connection.client import MongoConnection

_DUPLICATE_KEY = 11000

_MISSING = object()

_AWARE = bson.CodecOptions(tz_aware=True)


@dataclass(frozen=True, slots=True)
class Unacknowledged:
    """A fault: the write is applied, but fails because a majority didn't confirm it in time."""

    error: CheckpointError


@dataclass(order=True)
class _Command:
    """A command in flight, and its outcome once it has arrived."""

    arrives_at: float
    number: int
    act: Callable[[], object] = field(compare=False)
    result: object = field(default=None, compare=False)
    error: PyMongoError | CheckpointError | None = field(default=None, compare=False)


class FakeCheckpointCollection:
    """A connection to a MongoDB whose only collection has the checkpoints."""

    def __init__(self, source=None, *, latency=one_millisecond, home=DATABASE):
        """Each write is an entry in the oplog of `source`. `home` is the database in MONGO_URI."""
        self.database = SimpleNamespace(name=home, get_collection=lambda *_, **__: self)
        self.source = source or FakeSource()
        self.neighbours = {}
        """The checkpoint collections of other connectors in the same MongoDB, by name."""
        self.latency = latency
        self.faults = Script()
        """The errors with which commands fail before they reach the server."""
        self.read_faults = Script()
        """The errors with which the server answers queries."""
        self.write_faults = Script()
        """The errors with which the server answers bulk writes, or `Unacknowledged`."""
        self.changed = trio.Event()
        """Replaced by a new event when a document changes."""
        self.examined = 0
        """How many documents the queries have looked at, with an index on `_id` only."""
        self._documents = {}
        """The documents by `_id`. Keys and values are BSON."""
        self._saved = []
        """Each version of a document in which a driver has saved a position, in BSON."""
        self._sent = []
        self._numbers = count()

    def store(self, stream="cs", *, connector=None):
        """Return the real store, for a connector that publishes everything to `stream`."""
        return MongoCheckpointStore(
            self, collection="", stream_of=lambda _: stream, connector=connector
        )

    def requests(self):
        """Return the real driver of requests, for the stream "cs"."""
        return MongoRequests(self, collection="", stream_of=lambda _: "cs")

    # --- what a test does and sees ---------------------------------------------------------------

    def saved(self, stream="cs"):
        """Return the progress in each checkpoint of a stream, by namespace."""
        self._let_arrive()
        return {
            _namespace(it): read_checkpoint(it).progress
            for it in self._find({"_id.stream": stream})
        }

    def history(self):
        """Return the namespace and the progress of each checkpoint that was written, in order."""
        self._let_arrive()
        return [(_namespace(it), read_checkpoint(it).progress) for it in map(_shared, self._saved)]

    def ask(self, collection, *, snapshot=None, rewind=None, cancel=None, pause=None):
        """Store requests for a collection of the stream "cs", which must have a checkpoint.

        Unlike `MongoRequests`, this takes no time, checks nothing, and lets the test choose the
        requests' numbers. `rewind` is a cluster time; `pause` is "pause" or "resume".
        """
        fields = {}
        if snapshot is not None:
            fields["snapshotRequestedAt"] = _date(snapshot.number)
            fields["snapshotWhere"] = snapshot.where
            fields["snapshotDocumentsPerS"] = snapshot.documents_per_s
        if rewind is not None:
            fields |= {"rewindTo": _date(1000 * rewind.seconds), "rewindRequestedAt": self.now()}
        if cancel is not None:
            fields["snapshotCancelledAt"] = _date(cancel)
        if pause is not None:
            is_resumed = pause == "resume"
            fields["paused"] = {"since": self.now(), "isDone": is_resumed, "isResumed": is_resumed}
            fields["pauseChangedAt"] = self.now()
        self._let_arrive()
        query = {"_id": {"stream": "cs", "database": DATABASE, "collection": collection}}
        assert self.update_one(query, {"$set": fields}).matched_count, "there is no checkpoint"

    def drop(self):
        """Remove all documents, as happens with their database; what was sent may still arrive."""
        self._let_arrive()
        self._documents.clear()
        self._note_change()

    def collections(self, stream_of):
        """Return the collections that have a document for their present stream."""
        keys = [it["_id"] for it in self._find({}) if "stream" in it["_id"]]
        return {it["collection"] for it in keys if stream_of(it["collection"]) == it["stream"]}

    def remove(self, stream, collection):
        self._let_arrive()
        key = {"stream": stream, "database": DATABASE, "collection": collection}
        self._documents.pop(_key({"_id": key}), None)
        self._note_change()

    def set_everywhere(self, name, value):
        """Set a field in all documents, as a migration of every collection does."""
        self._let_arrive()
        for document in self._find({}):
            self.update_one({"_id": document["_id"]}, {"$set": {name: value}})

    # --- the connection --------------------------------------------------------------------------

    async def run(self, function, *args, **kwargs):
        return await self.execute(partial(function, *args, **kwargs), self.latency)

    async def execute(self, act, latency):
        """Call `act` when it has reached the server over a link with this `latency`."""
        await trio.lowlevel.checkpoint_if_cancelled()
        fault = self.faults()
        latency_s = latency()
        arrives_at = trio.current_time() + latency_s / 2
        command = _Command(arrives_at, next(self._numbers), act)
        if fault is None:
            heapq.heappush(self._sent, command)
        await trio.sleep(latency_s)
        self._let_arrive()
        if error := fault or command.error:
            raise error
        return command.result

    async def poll_until(self, condition, *, interval_s):
        """Like a read without latency, which leaves the scripted faults to other commands.

        To save CPU time, it skips the intervals in which no document changes.
        """
        began_at = trio.current_time()
        while True:
            await trio.sleep(interval_s - (trio.current_time() - began_at) % interval_s)
            self._let_arrive()
            faults, examined, self.read_faults = self.read_faults, self.examined, Script()
            try:
                if condition():
                    return
            finally:
                self.read_faults, self.examined = faults, examined
            await self.changed.wait()

    ask_store = MongoConnection.ask_store

    def estimated_count(self, namespace):
        return len(self.source.documents[namespace.collection])

    @property
    def client(self):
        """A client for queries about other collections and the oplog."""
        return _OtherCollections(self)

    def read_member(self):
        """Return None, because there is only one member to read from."""

    # --- the collection --------------------------------------------------------------------------

    def find(self, query, fields=None, *, hint=None):
        del hint  # there is only one index
        if fault := self.read_faults():
            raise fault
        found = self._find(query)
        if fields is None:
            return found
        return [{name: it[name] for name in it if name in {"_id", *fields}} for it in found]

    def find_one(self, query):
        return next(iter(self.find(query)), None)

    def estimated_document_count(self):
        return len(self._documents)

    def with_options(self, **_):
        return self

    def distinct(self, path, query=None):
        values = []
        for document in self.find(query or {}):
            if (value := _value(document, path)) not in values:
                values.append(value)
        return values

    def update_one(self, query, update, *, upsert=False):
        found = next(iter(self._find(query)), None)
        if found is None and not upsert:
            return SimpleNamespace(matched_count=0)
        document = {"_id": query["_id"]} if found is None else found
        is_new = found is None
        if is_new and _key(document) in self._documents:
            failure = {"index": 0, "code": _DUPLICATE_KEY, "errmsg": "duplicate key"}
            raise BulkWriteError({"writeErrors": [failure]})
        for operator, changes in update.items():
            for path, value in changes.items():
                match operator:
                    case "$set":
                        _set(document, path, value)
                    case "$setOnInsert" if is_new:
                        _set(document, path, value)
                    case "$setOnInsert":
                        pass
                    case "$currentDate" if value == {"$type": "timestamp"}:
                        self.source.tick()
                        now = self.source.now
                        _set(document, path, Timestamp(now.seconds, now.increment))
                    case "$currentDate":
                        _set(document, path, self.now())
                    case "$unset":
                        _unset(document, path)
                    case _:
                        raise NotImplementedError(operator)
        self._documents[_key(document)] = bson.encode(document)
        if "token" in (document if is_new else update.get("$set", ())):
            self._saved.append(self._documents[_key(document)])
        self._note_change()
        return SimpleNamespace(matched_count=0 if is_new else 1)

    def find_one_and_update(self, query, update, *, upsert, return_document, session):
        del session  # every read sees every write
        assert return_document is ReturnDocument.AFTER
        self.update_one(query, update, upsert=upsert)
        return next(iter(self._find(query)), None)

    def delete_one(self, query):
        for found in self._find(query)[:1]:
            del self._documents[_key(found)]
            self._note_change()

    def bulk_write(self, writes, *, ordered):
        """Apply each write, even if others fail."""
        assert not ordered
        fault = self.write_faults()
        if isinstance(fault, Exception):
            raise fault
        failures = []
        for index, write in enumerate(writes):
            try:
                if isinstance(write, DeleteOne):
                    self.delete_one(write._filter)
                else:
                    self.update_one(write._filter, write._doc, upsert=bool(write._upsert))
            except BulkWriteError as error:
                failures += [it | {"index": index} for it in error.details["writeErrors"]]
        if fault is not None:
            raise fault.error
        if failures:
            raise BulkWriteError({"writeErrors": failures})

    # ---------------------------------------------------------------------------------------------

    def _find(self, query):
        """Return copies of the matching documents; use the index if the query lists their ids."""
        match query.get("_id"):
            case {"$in": ids}:
                keys = dict.fromkeys(_key({"_id": it}) for it in ids)
            case dict(only) if not any(name.startswith("$") for name in only):
                keys = [_key({"_id": only})]
            case {"$gt": _} as bounds:
                stored = self._documents.items()
                keys = [key for key, it in stored if _matches(_shared(it), {"_id": bounds})]
            case _:
                self.examined += len(self._documents)
                return [
                    _decoded(it) for it in self._documents.values() if _matches(_shared(it), query)
                ]
        rest = {path: wanted for path, wanted in query.items() if path != "_id"}
        found = [_decoded(self._documents[it]) for it in keys if it in self._documents]
        self.examined += len(found)
        return [it for it in found if _matches(it, rest)]

    def _let_arrive(self):
        now = trio.current_time()
        while self._sent and self._sent[0].arrives_at <= now:
            command = heapq.heappop(self._sent)
            try:
                command.result = command.act()
            except (PyMongoError, CheckpointError) as error:
                command.error = error

    def now(self):
        """Return the server's time."""
        now = self.source.now
        return datetime.fromtimestamp(now.seconds, UTC) + timedelta(milliseconds=now.increment)

    def _note_change(self):
        self.source.tick()
        self.changed.set()
        self.changed = trio.Event()


class _OtherCollections:
    """The parts of `MongoClient` that the drivers use outside the checkpoint collection."""

    def __init__(self, checkpoints):
        self._source, self._checkpoints = checkpoints.source, checkpoints

    @property
    def local(self):
        """The database with the oplog."""
        oldest = self._source.oldest
        first = {"ts": Timestamp(oldest.seconds, oldest.increment)}
        oplog = SimpleNamespace(find_one=lambda **_: first)
        return SimpleNamespace(get_collection=lambda *_, **__: oplog)

    def list_databases(self, **_):
        return [{"name": self._source.database}]

    def __getitem__(self, _):
        return _Database(self._checkpoints)

    def get_database(self, name, **_):
        return self[name]

    def start_session(self, **_):
        return nullcontext(SimpleNamespace(client=self))

    @property
    def admin(self):
        now = datetime.fromtimestamp(self._source.now.seconds, UTC).replace(tzinfo=None)
        return SimpleNamespace(command=lambda _: {"localTime": now})


class _Database:
    def __init__(self, checkpoints):
        self._source, self._checkpoints = checkpoints.source, checkpoints

    def list_collection_names(self, **_):
        return {*self._source.collections(), *self._checkpoints.neighbours}

    def get_collection(self, name, **_):
        if name in self._source.collections():
            return SimpleNamespace(find_one=lambda _: None)
        return self._checkpoints.neighbours.get(name, self._checkpoints)

    def list_collections(self, **_):
        return [{"name": it, "type": "collection"} for it in self._source.collections()]

    def command(self, command, *_, **__):
        """Accept any `explain` command, so every query counts as valid. Deny an aggregation."""
        if command == "aggregate":
            raise OperationFailure("not authorized", code=13)
        assert "explain" in command


def _key(document):
    return bson.encode({"_id": document["_id"]})


def _namespace(document):
    return Namespace(database=document["_id"]["database"], collection=document["_id"]["collection"])


def _date(milliseconds):
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=milliseconds)


def _decoded(document):
    return bson.decode(document, _AWARE)


_shared = lru_cache(1024)(_decoded)
"""Like `_decoded`, for callers that don't change the document."""


def _value(document, path):
    """Return the value at a path such as `paused.isDone`."""
    for name in path.split("."):
        if not isinstance(document, dict) or name not in document:
            return _MISSING
        document = document[name]
    return document


def _set(document, path, value):
    *parents, name = path.split(".")
    for parent in parents:
        document = document.setdefault(parent, {})
    document[name] = value


def _unset(document, path):
    parent, _, name = path.rpartition(".")
    found = _value(document, parent) if parent else document
    if isinstance(found, dict):
        found.pop(name, None)


def _matches(document, query):
    return all(
        any(_matches(document, each) for each in wanted) == (path == "$or")
        if path in {"$or", "$nor"}
        else _is_wanted(_value(document, path), wanted)
        for path, wanted in query.items()
    )


_COMPARISONS = {
    "$exists": lambda value, wanted: (value is not _MISSING) == wanted,
    "$in": lambda value, wanted: value in wanted,
    "$lt": lambda value, wanted: value is not _MISSING and value < wanted,
    "$lte": lambda value, wanted: value is not _MISSING and value <= wanted,
    "$ne": ne,
    "$type": lambda value, wanted: isinstance(value, {"string": str, "date": datetime}[wanted]),
}


def _is_wanted(value, wanted):
    match wanted:
        case {"$gt": dict(prefix), "$lt": {"name": MaxKey()}}:  # the only range of documents
            return isinstance(value, dict) and list(value.items())[:1] == list(prefix.items())
    if isinstance(wanted, Mapping) and any(name.startswith("$") for name in wanted):
        return all(_COMPARISONS[name](value, other) for name, other in wanted.items())
    if wanted is None:
        return value in (None, _MISSING)
    return eq(value, wanted)
