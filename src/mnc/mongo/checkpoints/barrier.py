"""Write a *barrier*: a cluster time that follows every write so far, for `mnc wait`.

The time of the last write wouldn't do. That write may lack a majority yet, and all events of a
transaction share one time, so a position at that time may still precede some of them.

The barrier is the field `barrier` of the document with STORE_KEY, a timestamp that MongoDB itself
sets. It is announced like a request, so the instances learn of it without another query, and only
from somebody who may write the checkpoints.
"""

from secrets import token_hex
from typing import Final

from bson import Timestamp
from pymongo import ReturnDocument
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from mnc.model import ClusterTime
from mnc.mongo.checkpoints.own_documents import (
    ANNOUNCEMENT,
    STORE_KEY,
    CheckpointDocument,
    checkpoint_collection,
)
from mnc.mongo.connection.client import MongoConnection

_BARRIER: Final = "barrier"


def barrier_in(store: CheckpointDocument | None) -> ClusterTime | None:
    """Return the latest barrier in the document with STORE_KEY; None if there is none."""
    time = store and store.get(_BARRIER)
    return ClusterTime(time.time, time.inc) if isinstance(time, Timestamp) else None


def write_barrier(connection: MongoConnection, *, collection: str, readable: str) -> ClusterTime:
    """Store and announce a new barrier, and return it. Blocking. Raises PyMongoError.

    `readable` is a database whose changes the user may read.
    """
    with connection.client.start_session(causal_consistency=True) as session:
        database = session.client.get_database(
            readable, read_concern=ReadConcern("majority"), read_preference=ReadPreference.PRIMARY
        )

        def visit_shards() -> None:
            # A change stream opens on every shard. The first visit tells this mongos of the writes
            # that went through another. The second has `afterClusterTime`, for which a quiet shard
            # writes a no-op at once instead of after up to 20 seconds.
            if connection.is_sharded:
                database.watch(session=session, batch_size=0).close()

        visit_shards()
        store = checkpoint_collection(connection, collection).find_one_and_update(
            {"_id": STORE_KEY},
            {
                "$currentDate": {_BARRIER: {"$type": "timestamp"}},
                "$set": {ANNOUNCEMENT: token_hex(6)},
            },
            upsert=True,  # after a drop of the database, running lanes don't restore this document
            return_document=ReturnDocument.AFTER,
            session=session,
        )
        visit_shards()
    barrier = barrier_in(store)
    assert barrier is not None  # noqa: S101 - the update has set it
    return barrier
