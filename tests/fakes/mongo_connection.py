"""One process's connection to a fake MongoDB, for the service's requests outside its drivers."""

from functools import partial
from types import SimpleNamespace

from pymongo.errors import OperationFailure
from tests.fakes.faults import one_millisecond

from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import MEMBER_STALLED


class FakeMongoConnection:
    """See `MongoConnection`. The replica set is healthy whenever it can be reached."""

    is_majority_missing = is_shard_member = is_sharded = False
    named_servers = ("0a1b2c3d",)
    replica_set = SimpleNamespace(warnings=tuple)
    ask_source = MongoConnection.ask_source
    ask_store = MongoConnection.ask_store
    check = MongoConnection.check

    def __init__(self, checkpoints, *, latency=one_millisecond):
        """`checkpoints` is a `FakeCheckpointCollection`."""
        self._checkpoints = checkpoints
        self._latency = latency
        self.database = checkpoints.database
        self.client = checkpoints.client
        self.estimated_count = checkpoints.estimated_count
        self.poll_until = checkpoints.poll_until

    async def run(self, function, *args, **kwargs):
        return await self._checkpoints.execute(partial(function, *args, **kwargs), self._latency)

    async def cluster_time(self):
        return await self.ask_source(lambda: self._checkpoints.source.now)

    def read(self, *_, **__):
        """Deny a sample of documents, because the fake can't run an aggregation."""
        raise OperationFailure("not authorized", code=13)

    def known_delay(self):
        """Return None, because no member lags."""

    def explain_stall(self):
        return MEMBER_STALLED
