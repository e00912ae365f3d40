"""Store the record of a cluster's Raft group in the checkpoint collection.

The document is `{_id: {cluster, stream}, group, generation, voters, state, updatedAt}`.
"""

from datetime import UTC, datetime
from typing import Any

from pymongo import ReturnDocument
from pymongo.collection import Collection as MongoCollection
from pymongo.read_concern import ReadConcern

from mnc.errors import CheckpointRefusedError
from mnc.model import (
    SINGLE_INSTANCE,
    Epoch,
    GroupId,
    GroupRecord,
)
from mnc.mongo.checkpoints.own_documents import CheckpointDocument, checkpoint_collection
from mnc.mongo.connection.client import MongoConnection
from mnc.raft import NodeId


class MongoGroupRegister:
    """The Raft group record of one cluster and stream, in `MONGO_RESUME_TOKENS_COLLECTION`."""

    def __init__(
        self, connection: MongoConnection, *, collection: str, cluster: str, stream: str
    ) -> None:
        self._connection = connection
        self._collection = collection
        self._id = {"cluster": cluster, "stream": stream}

    @property
    def _documents(self) -> MongoCollection[CheckpointDocument]:
        # With "majority", a deposed primary that doesn't know it yet could return an older record,
        # and an instance would rejoin that group. "linearizable" costs a tenth of a second, because
        # MongoDB commits an empty write before it answers.
        return checkpoint_collection(self._connection, self._collection).with_options(
            read_concern=ReadConcern("linearizable")
        )

    async def read(self) -> GroupRecord | None:
        """Return the newest record, or None. Raises CheckpointError.

        The result is never older than a record that any instance has seen: an instance that went
        back to an older group could vote twice in it.
        """
        found = await self._connection.ask_store(self._documents.find_one, {"_id": self._id})
        return None if found is None else _read_group(found)

    async def newest_epoch(self) -> Epoch:
        """Return the newest epoch in any checkpoint. Raises CheckpointError.

        Checkpoints of other streams are included, because a collection that moves to another stream
        continues from its old checkpoint.
        """
        own = {"_id.stream": {"$exists": True}, "epoch": {"$type": ["int", "long"]}}
        found = await self._connection.ask_store(
            self._documents.find_one, own, {"epoch": 1}, sort=[("epoch", -1)]
        )
        epoch = None if found is None else found.get("epoch")
        return Epoch(epoch) if isinstance(epoch, int) else SINGLE_INSTANCE

    async def store(self, record: GroupRecord) -> GroupRecord:
        """Store `record` if its generation is the highest; return the record that is stored now.

        Raises CheckpointError. After an error or a cancellation, `record` may or may not be stored.
        """
        # If there is no document, its generation is missing, which MongoDB sorts before any number.
        is_older = {"$lt": ["$generation", record.generation]}
        fields = {
            "_id": self._id,
            "group": record.group,
            "generation": record.generation,
            "voters": sorted(record.voters),
            "state": record.state,
            "updatedAt": datetime.now(UTC),
        }
        document = await self._connection.ask_store(
            self._documents.find_one_and_update,
            {"_id": self._id},
            [{"$replaceWith": {"$cond": [is_older, {"$literal": fields}, "$$ROOT"]}}],
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )
        assert document is not None  # noqa: S101 - an upsert that returns the document after
        return _read_group(document)


def _read_group(document: dict[str, Any]) -> GroupRecord:
    """Read the record of a group. Raises CheckpointRefusedError if it is damaged."""
    match document:
        case {
            "group": str(group),
            "generation": int(generation),
            "voters": list(voters),
            "state": bytes(state),
        }:
            return GroupRecord(
                group=GroupId(group),
                generation=generation,
                voters=frozenset(NodeId(str(voter)) for voter in voters),
                state=state,
            )
        case _:
            raise CheckpointRefusedError(
                f"the document {document['_id']}, which records the cluster's Raft membership, "
                "can't be read: a field is missing or has the wrong type",
                remedy="restore the document, or remove it from MONGO_RESUME_TOKENS_COLLECTION: a "
                "running instance writes it again",
            )
