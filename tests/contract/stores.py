"""The checkpoint store on a real MongoDB, behind the interface of `FakeCheckpointCollection`."""

from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests

TOKENS_COLLECTION = "cs_resume_tokens"


class MongoStoreHarness:
    def __init__(self, connection):
        self._connection = connection

    def store(self, stream="cs"):
        return MongoCheckpointStore(
            self._connection, collection=TOKENS_COLLECTION, stream_of=lambda _: stream
        )

    def requests(self):
        return MongoRequests(
            self._connection, collection=TOKENS_COLLECTION, stream_of=lambda _: "cs"
        )
