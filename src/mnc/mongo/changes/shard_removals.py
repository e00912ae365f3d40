"""Notice that a shard was removed while a change stream is open. Blocking, so use it in a thread.

An open cursor keeps reading a removed shard for as long as that shard's servers run. A new cursor
doesn't: if it starts before the removal, MongoDB 8.0 reports lost history, and earlier versions
silently omit the shard's events. So a change stream that is still working off changes from before a
removal must keep its cursor, even if switching to or from bulk lookups would be faster.

The shards are listed by explaining a change stream, because `listShards` and the changelog need
privileges that mnc's user usually lacks.
"""

import math
import time
from typing import Final

import pymongo
from pymongo.errors import NetworkTimeout, OperationFailure

from mnc.model import ALL_DATABASES, ClusterTime
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.read_member import ReadMember
from mnc.mongo.decode.raw_documents import RAW

_TIMEOUT_S: Final = 10
_POLL_S: Final = 10


class ShardRemovals:
    """Watches one change stream's shards. Methods raise PyMongoError if MongoDB is unreachable."""

    def __init__(self, connection: MongoConnection, database: str, member: ReadMember) -> None:
        """`database` is the name of the watched database, or ALL_DATABASES."""
        self._connection = connection
        self._database = database
        self._member = member
        self._shards: frozenset[str] = frozenset()
        """The shards at the last successful listing."""
        self._removed_by = ClusterTime(0, 0)
        """The cluster time at which the last removal was noticed."""
        self._poll_at = -math.inf

    def poll(self) -> None:
        """List the shards if that is due, so that one which is added and removed is noticed too."""
        if time.monotonic() >= self._poll_at:
            self._refresh()

    def may_reopen_at(self, position: ClusterTime) -> bool:
        """Return whether a new cursor at `position` is known to read all the shards it needs."""
        if not self._connection.is_sharded:
            return True
        if self.has_removal_after(position) or not self._refresh():
            return False
        return not self.has_removal_after(position)

    def has_removal_after(self, position: ClusterTime) -> bool:
        """Return whether the removal of a shard was noticed after `position`. Never blocks."""
        return position < self._removed_by

    def _refresh(self) -> bool:
        """Compare the shards with the last listing; return False if MongoDB doesn't list them."""
        listed = self._list()
        self._poll_at = time.monotonic() + _POLL_S
        if listed is None:
            return False
        shards, now = listed
        if not shards >= self._shards:
            self._removed_by = now
        self._shards = shards
        return True

    def _list(self) -> tuple[frozenset[str], ClusterTime] | None:
        """Return the names of the shards and the cluster time; None if MongoDB doesn't say."""
        stage = {"allChangesForCluster": True} if self._database == ALL_DATABASES else {}
        aggregate = {"aggregate": 1, "pipeline": [{"$changeStream": stage}], "cursor": {}}
        try:
            with pymongo.timeout(_TIMEOUT_S), self._connection.explaining():
                reply = self._connection.client[self._database or "admin"].command(
                    {"explain": aggregate, "verbosity": "queryPlanner"},
                    codec_options=RAW,
                    read_preference=self._member,
                )
        except (OperationFailure, NetworkTimeout):
            return None
        now = reply["$clusterTime"]["clusterTime"]
        return frozenset(reply.get("shards", ())), ClusterTime(now.time, now.inc)
