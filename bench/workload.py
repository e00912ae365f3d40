"""The writes of a typical application: mostly updates, over many unevenly busy collections.

30 % of the writes are inserts, 60 % updates of three fields, and 10 % deletes. They go to 50
collections with Zipf's distribution, so the busiest gets 22 % and the quietest 0.4 %. The
application sends five writes per request, and every fifth request is a transaction. A request is
one `bulkWrite` command, which needs MongoDB 8.0.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import count
from typing import Any, NamedTuple

from pymongo import DeleteOne, InsertOne, MongoClient, UpdateOne
from pymongo.database import Database

from bench.child_processes import Ready
from bench.documents import id_of, number_of, order
from bench.open_loop import THREADS, Load, call_on_time

COLLECTIONS = tuple(f"orders{rank}" for rank in range(1, 51))

WRITES_PER_REQUEST = 5

_WEIGHTS = [1 / rank for rank, _ in enumerate(COLLECTIONS, 1)]
_MIX = {"insert": 3, "update": 6, "delete": 1}
_TRANSACTION_EVERY = 5
_EXISTING_DOCUMENTS = 20_000


class Write(NamedTuple):
    """One write, which causes one event."""

    number: int
    """Counts all writes. An insert uses it for the `_id`, and an update as the new `version`."""
    operation: str
    collection: str
    document: int
    """The number of the document."""


class Request(NamedTuple):
    """Writes that are sent in one command."""

    writes: Sequence[Write]
    is_transaction: bool


class Workload:
    """Plans requests. The plan is the same in every run.

    Requests that `call_on_time` runs in different threads never touch the same document. So an
    update always finds its document, and transactions don't conflict.
    """

    def __init__(self) -> None:
        self._rng = random.Random(1)  # noqa: S311 - not for secrets
        self._numbers = count()
        self._documents = defaultdict[tuple[int, str], list[int]](list)
        """The documents that exist, by thread and collection."""
        self.existing = [self._plan("insert", it % THREADS) for it in range(_EXISTING_DOCUMENTS)]
        """The inserts that precede the first request."""

    def requests(self, events: int) -> Sequence[Request]:
        """Return the next requests, which have `events` writes, rounded down to whole requests."""
        requests = []
        for index in range(events // WRITES_PER_REQUEST):
            operations = self._rng.choices(list(_MIX), list(_MIX.values()), k=WRITES_PER_REQUEST)
            writes = [self._plan(operation, index % THREADS) for operation in operations]
            requests.append(Request(writes, is_transaction=index % _TRANSACTION_EVERY == 0))
        return requests

    def _plan(self, operation: str, thread: int) -> Write:
        (collection,) = self._rng.choices(COLLECTIONS, _WEIGHTS)
        number, documents = next(self._numbers), self._documents[thread, collection]
        if operation == "insert" or not documents:
            documents.append(number)
            return Write(number, "insert", collection, number)
        index = self._rng.randrange(len(documents))
        document = documents.pop(index) if operation == "delete" else documents[index]
        return Write(number, operation, collection, document)


def insert_existing(database: Database[dict[str, Any]], workload: Workload) -> None:
    """Create the collections with the documents that the first requests change."""
    for name in COLLECTIONS:
        numbers = [write.number for write in workload.existing if write.collection == name]
        database[name].insert_many(map(order, numbers))


def write_backlog(uri: str, requests: Sequence[Request]) -> None:
    """Send requests as fast as possible; return when a majority has them all."""
    for concern, some in ((1, requests[:-1]), ("majority", requests[-1:])):
        with MongoClient[dict[str, Any]](uri, w=concern) as client:
            for request in some:
                _send(client, request)


def write_on_time(
    ready: Ready, uri: str, requests: Sequence[Request], load: Load
) -> Sequence[float]:
    """Send one request for each call of `load`. Returns how late the calls began, sorted."""
    with MongoClient[dict[str, Any]](uri) as client:
        client.admin.command("ping")
        return call_on_time(ready, load, lambda call: _send(client, requests[call]))


def _send(client: MongoClient[dict[str, Any]], request: Request) -> None:
    database = client.get_default_database().name
    models = [_model(write, f"{database}.{write.collection}") for write in request.writes]
    if not request.is_transaction:
        client.bulk_write(models)
        return
    with client.start_session() as session:
        session.with_transaction(lambda _: client.bulk_write(models, session=session))


def _model(write: Write, namespace: str) -> InsertOne[Any] | UpdateOne | DeleteOne:
    if write.operation == "insert":
        return InsertOne(order(write.document), namespace=namespace)
    query = {"_id": id_of(write.document)}
    if write.operation == "delete":
        return DeleteOne(query, namespace=namespace)
    fields = {"status": "shipped", "updatedAt": datetime.now(UTC), "version": write.number}
    return UpdateOne(query, {"$set": fields}, namespace=namespace)


def write_numbers(events: Iterable[Mapping[str, Any]], requests: Sequence[Request]) -> list[int]:
    """Return the number of the write that caused each event, which is given in Extended JSON."""
    numbers = {(it.operation, it.document): it.number for each in requests for it in each.writes}
    return [
        event["updateDescription"]["updatedFields"]["version"]
        if event["operationType"] == "update"
        else numbers[event["operationType"], number_of(event["documentKey"]["_id"]["$oid"])]
        for event in events
    ]
