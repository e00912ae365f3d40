"""The fake and the real change source, behind the same interface."""

from contextlib import asynccontextmanager
from dataclasses import replace

import trio
from tests.fakes.source import FakeSource
from tests.fakes.values import DATABASE

from mnc.encode.event import token_of
from mnc.model import Namespace
from mnc.mongo.changes.change_stream import StartAfter, StartAt
from mnc.mongo.pymongo_internals.cursor_connection import CursorConnection


class FakeSourceHarness:
    def __init__(self):
        self.source = FakeSource()

    async def insert(self, collection, document_id):
        self.source.write(collection, document_id=document_id)

    async def transact(self, *collections):
        self.source.transact(*collections)

    async def rename(self, collection, target):
        self.source.rename(collection, target)

    async def drop_database(self):
        self.source.drop_database()

    def open_cursors(self):
        return sum(not stream.is_closed for stream in self.source.streams)

    def note_waits(self, _patch):
        return self.source.waits_s


class MongoHarness:
    def __init__(self, source, *, client, database):
        self.source = source
        self.client = client
        self.database = client[database]

    async def insert(self, collection, document_id):
        await trio.to_thread.run_sync(self.database[collection].insert_one, {"_id": document_id})

    async def transact(self, *collections):
        def write(session):
            for name in collections:
                self.database[name].insert_one({}, session=session)

        def transact():
            for name in set(collections) - set(self.database.list_collection_names()):
                self.database.create_collection(name)
            with self.client.start_session() as session:
                session.with_transaction(write)

        await trio.to_thread.run_sync(transact)

    async def rename(self, collection, target):
        await trio.to_thread.run_sync(self.database[collection].rename, target)

    async def drop_database(self):
        await trio.to_thread.run_sync(self.client.drop_database, self.database.name)

    def open_cursors(self):
        """Count the cursors on this database, of the mongos if there is one."""
        stages = [
            {"$currentOp": {"allUsers": True, "idleCursors": True, "localOps": True}},
            {"$match": {"type": "idleCursor", "ns": {"$regex": f"^{self.database.name}\\."}}},
        ]
        return len(list(self.client.admin.aggregate(stages)))

    def note_waits(self, patch):
        """Record each `getMore`'s wait time here, since MongoDB's profiler omits change streams."""
        noted = []
        send = CursorConnection.get_more

        def get_more(connection, batch_size, await_ms):
            noted.append(await_ms / 1000)
            return send(connection, batch_size, await_ms)

        patch.setattr(CursorConnection, "get_more", get_more)
        return noted


def namespaces_in(source, collections):
    """Return the collections with these keys, relative to the default database of a source."""
    home = DATABASE if isinstance(source, FakeSource) else source._connection.database.name
    return [Namespace.of(key, home=home) for key in collections]


@asynccontextmanager
async def opened(source, collections, start):
    stream = await source.open(namespaces_in(source, collections), start=start)
    try:
        yield stream
    finally:
        await stream.aclose()
        await stream.aclose()  # closing is idempotent, even after an invalidation


async def read_after(source, collections, position, *, count, start=None, batch_size=100):
    """Read events after `position` until there are `count`; for 0, until an empty reply."""
    found = []
    start = start or StartAt(position.cluster_time)
    async with opened(source, collections, start) as stream:
        while True:
            reply = await stream.next_reply(batch_size=batch_size)
            found += [change for change in reply.events if token_of(change) > position]
            if len(found) >= count and (count or not reply.events):
                return found


async def read_until_invalidated(source, collections, start):
    """Return the reply with which the server closes the cursor, with the events of all replies."""
    found = []
    async with opened(source, collections, start) as stream:
        while True:
            reply = await stream.next_reply(batch_size=100)
            found += reply.events
            if reply.invalidated:
                return replace(reply, events=found)


async def resume_exactly(source, collections, changes):
    """Assert that resuming after each of `changes` returns exactly the remaining ones."""
    tokens = [token_of(change) for change in changes]
    for index, token in enumerate(tokens[:-1]):
        rest = tokens[index + 1 :]
        found = await read_after(source, collections, token, count=len(rest))
        assert [token_of(change) for change in found] == rest


def after_invalidate(reply):
    assert reply.invalidated
    return StartAfter(reply.token)
