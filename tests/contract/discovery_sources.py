"""The fake and the real discovery source, behind the same interface."""

import trio
from tests.contract.sources import FakeSourceHarness
from tests.fakes.discovery import FakeDiscoverySource
from tests.fakes.values import DATABASE

from mnc.config import Selection
from mnc.model import Namespace
from mnc.mongo.discovery.collections import MongoDiscoverySource


class FakeDiscoveryHarness:
    def __init__(self):
        self._changes = FakeSourceHarness()

    def source(self, *entries):
        selection = Selection.of(entries, database=DATABASE)
        return FakeDiscoverySource(self._changes.source, selection.wants)

    def namespaces(self, *names):
        return {Namespace(DATABASE, name) for name in names}

    async def insert(self, collection):
        await self._changes.insert(collection, 1)

    async def drop_database(self):
        await self._changes.drop_database()


class MongoDiscoveryHarness:
    def __init__(self, changes, connection):
        self.changes = changes
        self._connection = connection

    def source(self, *entries):
        selection = Selection.of(entries, database=self._connection.database.name)
        return MongoDiscoverySource(self._connection, selection)

    def namespaces(self, *names):
        return {Namespace(self._connection.database.name, name) for name in names}

    async def insert(self, collection):
        await trio.to_thread.run_sync(self.changes.database[collection].insert_one, {})

    async def drop_database(self):
        await self.changes.drop_database()
