"""The fake and the real discovery source, behind the same interface."""

import trio
from tests.contract.sources import FakeSourceHarness
from tests.fakes.discovery import FakeDiscoverySource

from mnc.config import Selection
from mnc.mongo.read.discovery import MongoDiscoverySource


class FakeDiscoveryHarness:
    def __init__(self):
        self._changes = FakeSourceHarness()

    def source(self, *entries):
        return FakeDiscoverySource(self._changes.source, Selection.of(entries).wants)

    async def insert(self, collection):
        await self._changes.insert(collection, 1)

    async def drop_database(self):
        await self._changes.drop_database()


class MongoDiscoveryHarness:
    def __init__(self, changes, connection):
        self.changes = changes
        self._connection = connection

    def source(self, *entries):
        return MongoDiscoverySource(
            self._connection, Selection.of(entries), database=self._connection.database.name
        )

    async def insert(self, collection):
        await trio.to_thread.run_sync(self.changes.database[collection].insert_one, {})

    async def drop_database(self):
        await self.changes.drop_database()
