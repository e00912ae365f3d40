"""The commands on the checkpoint collection that lanes and discovery share.

Concurrent reads and writes share one command each, because thousands of lanes may start or stop
together. Checkpoints are read with their `extensions`.
"""

from collections.abc import Mapping, Sequence
from secrets import token_hex
from typing import Any, Final

from pymongo import DeleteOne, UpdateOne
from pymongo.collection import Collection as MongoCollection
from pymongo.errors import BulkWriteError, OperationFailure, PyMongoError

from mnc.errors import (
    CheckpointError,
)
from mnc.model import (
    Namespace,
)
from mnc.mongo.checkpoints import extensions, own_documents
from mnc.mongo.checkpoints.own_documents import (
    ID_COPY,
    STORE_KEY,
    CheckpointDocument,
    StreamOf,
    checkpoints_id_in,
)
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import checkpoint_error, foreign_index_in
from mnc.support.concurrency.batched_calls import BatchedCalls

ID_FIELDS: Final = ("id", ID_COPY)
"""The fields with the id of the checkpoint collection; see `MongoCheckpointStore.identity`."""

_DUPLICATE_KEY = 11000

_Key = dict[str, str]

_Write = UpdateOne | DeleteOne


class BatchedCollection:
    """One connector's access to the checkpoint collection. Every command raises CheckpointError."""

    def __init__(
        self, connection: MongoConnection, *, name: str, stream_of: StreamOf, connector: str | None
    ) -> None:
        self._connection = connection
        self._name = name
        self.stream_of = stream_of
        self.connector = connector
        self._streams: Sequence[str] = ()
        """The cached result of `all_streams`."""
        self._uncopied_id: str | None = None
        """The checkpoint collection's id, if the document that holds it lacks the field ID_COPY."""
        self.find = BatchedCalls(self._find_all)
        """Returns the existing documents for a list of keys."""
        self._write = BatchedCalls(self._write_all)
        self._find_streams = BatchedCalls(self._find_all_streams)

    @property
    def _documents(self) -> MongoCollection[CheckpointDocument]:
        return own_documents.checkpoint_collection(self._connection, self._name)

    def key(self, namespace: Namespace) -> _Key:
        """Return the `_id` of a collection's document for its present stream."""
        return own_documents.document_key(self.stream_of(namespace), namespace)

    def with_connector(self, fields: CheckpointDocument) -> CheckpointDocument:
        """Add this connector's name to the fields of a checkpoint."""
        return fields | {"connector": self.connector}

    async def create_id(self) -> None:
        """Give the checkpoint collection a random id, unless it has one."""
        without_id = {"_id": STORE_KEY, "$nor": [{it: {"$type": "string"}} for it in ID_FIELDS]}
        new_id = {"$set": dict.fromkeys(ID_FIELDS, token_hex(6))}
        await self.apply(UpdateOne(without_id, new_id, upsert=True))

    async def copy_id(self) -> None:
        """Add the field ID_COPY if `find_with_id` has found it missing."""
        if (uncopied := self._uncopied_id) is not None:
            self._uncopied_id = None
            copy = {"$set": {ID_COPY: uncopied}}
            await self.apply(UpdateOne({"_id": STORE_KEY, "id": uncopied}, copy))

    async def find_with_id(
        self, namespace: Namespace
    ) -> tuple[CheckpointDocument | None, str | None]:
        """Return a collection's document, and the id of the checkpoint collection."""
        found = await self.find([self.key(namespace), STORE_KEY])
        others = [document for document in found if document["_id"] != STORE_KEY]
        if any(it["_id"] == STORE_KEY and ID_COPY not in it for it in found):
            self._uncopied_id = checkpoints_id_in(found)
        return next(iter(others), None), checkpoints_id_in(found)

    async def all_streams(self) -> Sequence[str]:
        """Return the streams that have checkpoints. The first non-empty result is cached."""
        return self._streams or await self._find_streams(None)

    async def _find_all_streams(self, calls: Sequence[None]) -> Sequence[Sequence[str]]:
        if not self._streams:
            # This reads all documents, which would take too long for each collection.
            self._streams = await self.distinct("_id.stream")
        return [self._streams] * len(calls)

    async def apply(self, write: _Write) -> None:
        """Execute a write, batched with concurrent ones.

        An upsert whose document exists but doesn't match the query does nothing, without an error.
        """
        error = await self._write(write)
        if error is not None:
            raise error

    async def update_one(self, query: Mapping[str, object], update: Mapping[str, object]) -> bool:
        """Send an update alone, and return whether it matched, which a batch wouldn't report."""
        result = await self._connection.ask_store(self._documents.update_one, query, update)
        return result.matched_count == 1

    async def delete_one(self, query: Mapping[str, object]) -> None:
        """Send a delete alone, so that a missing privilege fails no other write."""
        await self._connection.ask_store(self._documents.delete_one, query)

    async def distinct(self, path: str) -> Sequence[str]:
        """Return the strings that any document has at `path`."""
        found = await self._connection.ask_store(self._documents.distinct, path)
        return [it for it in found if isinstance(it, str)]

    async def search(
        self, query: Mapping[str, object], fields: Sequence[str] | None = None
    ) -> Sequence[CheckpointDocument]:
        """Return the matching documents, without their extensions."""
        return await self._connection.ask_store(
            lambda: list(self._documents.find(query, fields, hint=own_documents.BY_ID))
        )

    async def _find_all(
        self, calls: Sequence[Sequence[_Key]]
    ) -> Sequence[Sequence[CheckpointDocument]]:
        """Return the existing documents for the keys of each call."""
        # The index has the extensions before the checkpoints, so they are read first. Otherwise a
        # checkpoint could be saved again in between, and the extension that it had be removed.
        wanted = {"_id": {"$in": [extensions.KEY, *(key for keys in calls for key in keys)]}}
        found = {tuple(it["_id"].values()): it for it in await self.search(wanted)}
        extend = extensions.Extensions.among(found.values()).apply
        return [
            [extend(found[name]) for key in keys if (name := tuple(key.values())) in found]
            for keys in calls
        ]

    async def _write_all(self, writes: Sequence[_Write]) -> Sequence[CheckpointError | None]:
        """Return an error for each write, or None if it succeeded."""

        def write() -> None:
            try:
                self._documents.bulk_write(writes, ordered=False)
            except BulkWriteError as error:
                failures = (error.details or {}).get("writeErrors", ())
                if not any(map(_is_lost_race, failures)):
                    raise
                # A concurrent upsert may have inserted an older checkpoint, so try once more. A
                # write that fails again has lost to a newer checkpoint.
                self._documents.bulk_write(writes, ordered=False)

        try:
            await self._connection.run(write)
        except BulkWriteError as error:
            errors = _errors(error, count=len(writes))
            return [None if each is None else checkpoint_error(each) for each in errors]
        except PyMongoError as error:
            raise checkpoint_error(error) from error
        return [None] * len(writes)


def _is_lost_race(failure: Mapping[str, Any]) -> bool:
    """Return whether an upsert failed only because the document exists, and doesn't match."""
    return failure["code"] == _DUPLICATE_KEY and foreign_index_in(failure) is None


def _errors(error: BulkWriteError, *, count: int) -> Sequence[PyMongoError | None]:
    """Return an error for each of `count` writes, or None if it succeeded.

    The code of `error` itself is the same for every failed bulk write, and doesn't name a cause.
    """
    details: Mapping[str, Any] = error.details or {}
    # A write concern error applies to all writes.
    unconfirmed = details.get("writeConcernErrors")
    failures = [unconfirmed[0] if unconfirmed else None] * count
    for failure in details.get("writeErrors", ()):
        # With a duplicate key, the upsert found no older document because there is a newer one.
        if not _is_lost_race(failure):
            failures[failure["index"]] = failure
    return [it and OperationFailure(it["errmsg"], it["code"], it) for it in failures]
