"""Make seeded random changes to a few collections in a thread, and count their events."""

import math
import random
import threading
import time
from datetime import UTC, datetime
from typing import Any

from bson import Binary, Decimal128, Int64, ObjectId
from pymongo import MongoClient
from pymongo.errors import (
    ConnectionFailure,
    OperationFailure,
    PyMongoError,
    WriteConcernError,
)
from tests.support.leaks import CANARY
from tests.support.waiting import wait_until

Document = dict[str, Any]

_PAUSE_S = 0.005
_TRANSACTION_SHARE = 0.07
_MOST_EVENTS = 5
"""The most events that one write causes."""

_INTERRUPTED = {
    175,  # QueryPlanKilled: the collection was dropped or renamed during the write
    189,  # PrimarySteppedDown
    215,  # DatabaseDropPending
}

_ANSWERED_MS = 20_000
"""How long a write waits for its reply, which never comes if the connection outlives the server."""

_BUSY_S = 1.0
_SLOWER = 12

_LARGE_SHARE = 0.01
_LARGE_CHARACTERS = 20_000


class Writer:
    """Writes during a `with` block. Leaving the block raises any error of the thread.

    It slows down while no test is waiting for events, because most of a fault test is waiting.

    Invariants: `events` is the number of change events of the writes that MongoDB acknowledged;
    `uncertain` is an upper bound for the events of writes that an outage, a drop or a rename
    interrupted.
    """

    def __init__(self, mongo_uri, database, collections, *, seed, pause_s=_PAUSE_S):
        self.events = 0
        self.uncertain = 0
        self._mongo_uri = mongo_uri
        self._database = database
        self._rng = random.Random(seed)
        self._pause_s = pause_s
        self._present = {name: [] for name in collections}
        self._deleted = {name: [] for name in collections}
        self._made = 0
        self._stopped = threading.Event()
        self._failure = None
        self._busy_until = time.monotonic() + _BUSY_S
        self._thread = threading.Thread(target=self._run, name=f"writer with seed {seed}")

    @property
    def possible_events(self):
        """The possible numbers of change events; a single number unless a write failed."""
        return range(self.events, self.events + self.uncertain + 1)

    def fill(self, documents):
        """Insert `documents` into each collection before the `with` block; `events` omits them."""
        with MongoClient(self._mongo_uri) as client:
            for name, present in self._present.items():
                ids = [self._next_id(name) for _ in range(documents)]
                present.extend(ids)
                client[self._database][name].insert_many(
                    {"_id": document_id, **_content(self._rng)} for document_id in ids
                )

    def wait_for_events(self, count, *, timeout_s=30):
        """Wait until the writes have caused `count` more change events."""
        enough = self.events + count
        self._busy_until = math.inf
        wait_until(
            lambda: self.events >= enough or self._failure is not None,
            timeout_s=timeout_s,
            what=f"{count} more events to be written",
        )
        self._busy_until = time.monotonic() + _BUSY_S

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, _, __, ___):
        self._stopped.set()
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    # --- in the thread ---------------------------------------------------------------------------

    def _run(self):
        try:
            with MongoClient(self._mongo_uri, socketTimeoutMS=_ANSWERED_MS) as client:
                while not self._stopped.wait(self._next_pause_s()):
                    self._write(client)
        except BaseException as error:  # noqa: BLE001 - raised again in the test's thread
            self._failure = error

    def _next_pause_s(self):
        is_busy = time.monotonic() < self._busy_until
        return self._pause_s * self._rng.expovariate(1) * (1 if is_busy else _SLOWER)

    def _write(self, client):
        names = self._rng.choices(list(self._present), k=self._rng.randint(2, _MOST_EVENTS))
        collections = [client[self._database][name] for name in names]
        try:
            if self._rng.random() < _TRANSACTION_SHARE:
                with client.start_session() as session, session.start_transaction():
                    events = sum(self._change_one(each, session) for each in collections)
            elif self._rng.random() < _TRANSACTION_SHARE:
                events = self._update_some(collections[0])
            else:
                events = self._change_one(collections[0], None)
        except PyMongoError as error:
            if not _is_interruption(error):
                raise
            self.uncertain += _MOST_EVENTS
            for ids in self._deleted.values():
                ids.clear()  # some may still exist
        else:
            self.events += events

    def _change_one(self, collection, session):
        """Insert, update, replace or delete one document; return the number of events."""
        rng, present = self._rng, self._present[collection.name]
        operation = rng.choices(("insert", "update", "replace", "delete"), (40, 30, 15, 15))[0]
        if operation == "insert" or not present:
            document_id = self._next_id(collection.name)
            present.append(document_id)
            collection.insert_one({"_id": document_id, **_content(rng)}, session=session)
            return 1
        index = rng.randrange(len(present))
        key = {"_id": present[index]}
        if operation == "update":
            return collection.update_one(key, _update(rng), session=session).modified_count
        if operation == "replace":
            return collection.replace_one(key, _content(rng), session=session).modified_count
        self._deleted[collection.name].append(present.pop(index))
        return collection.delete_one(key, session=session).deleted_count

    def _update_some(self, collection):
        present = self._present[collection.name]
        chosen = self._rng.sample(present, min(len(present), _MOST_EVENTS))
        return collection.update_many({"_id": {"$in": chosen}}, _update(self._rng)).modified_count

    def _next_id(self, name):
        """Make a new `_id`, or reuse that of a deleted document."""
        deleted = self._deleted[name]
        if deleted and self._rng.random() < 0.2:
            return deleted.pop()
        self._made += 1
        ids = (self._made, f"{CANARY}-{self._made}", ObjectId(self._rng.randbytes(12)))
        return self._rng.choice(ids)


def _is_interruption(error):
    """Return whether an outage, a drop or a rename caused an error, by its type, code or labels.

    An interrupted write to many documents has no label, only a code or a write concern error.
    """
    if isinstance(error, OperationFailure) and error.code in _INTERRUPTED:
        return True
    labels = ("TransientTransactionError", "UnknownTransactionCommitResult", "RetryableWriteError")
    is_outage = isinstance(error, ConnectionFailure | WriteConcernError)
    return is_outage or any(map(error.has_error_label, labels))


def _content(rng):
    """Make a document without its `_id`; `n` is a number, `tags` an array, `nested` a document."""
    large = rng.random() < _LARGE_SHARE
    return {
        "stamp": rng.random(),
        "n": rng.randrange(1000),
        "text": "x" * (_LARGE_CHARACTERS if large else rng.randrange(300)),
        "tags": [_value(rng) for _ in range(rng.randrange(5))],
        "nested": {"a": _value(rng), "b": {"c": _value(rng)}},
    }


def _update(rng):
    """Make an update that changes any document from `_content`, and preserves its shape."""
    if rng.random() < 0.2:  # only a pipeline produces `truncatedArrays` in the event
        return [{"$set": {"stamp": rng.random(), "tags": {"$slice": ["$tags", rng.randint(1, 3)]}}}]
    update = rng.choice(
        (
            {"$set": {"nested.a": _value(rng), "extra": _value(rng)}},
            {"$set": {"nested.b.d": _value(rng), f"tags.{rng.randrange(5)}": _value(rng)}},
            {"$inc": {"n": 1}},
            {"$push": {"tags": _value(rng)}},
            {"$pop": {"tags": rng.choice((-1, 1))}},
            {"$unset": {"text": "", "nested.a": "", "nested.b.c": ""}},
            {"$rename": {"text": "label"}},
        )
    )
    return update | {"$set": {"stamp": rng.random(), **update.get("$set", {})}}


def _value(rng):
    return rng.choice(
        (
            rng.randrange(-1000, 1000),
            Int64(rng.randrange(2**40)),
            rng.uniform(-1e9, 1e9),
            f"žluťoučký {CANARY} {rng.random()}",
            None,
            rng.random() < 0.5,
            datetime.fromtimestamp(rng.randrange(2**31), UTC),
            Decimal128(f"{rng.randrange(10**9)}.50"),
            Binary(rng.randbytes(rng.randrange(20))),
            ObjectId(rng.randbytes(12)),
            [1, {"in": [rng.random()]}],
            {"x": {"y": rng.random()}},
        )
    )
