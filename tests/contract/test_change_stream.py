"""The driver reads all tokens and documents of a real MongoDB's change stream."""

import gc
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import bson
import pytest
import trio
from bson import Decimal128, Int64
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from pymongo import MongoClient
from pymongo.client_session import ClientSession
from tests.contract.sources import opened, read_after, resume_exactly
from tests.injection.processes import freeze, thaw
from tests.support.servers import OLD_RELEASE, RELEASE, on_mongod

from mnc.config.change_streams import CaptureOptions
from mnc.encode.event import token_of
from mnc.errors import PositionLostError
from mnc.model import TOKEN_LIMIT, ResumeToken
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.change_stream import StartAt
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.connection.client import MongoConnection

_ON_BOTH = on_mongod(RELEASE, OLD_RELEASE)
"""Runs a test on two MongoDB releases, to cover both resume token versions."""

_LARGE = 9 * 1024 * 1024


async def _insert(mongo, *documents):
    await trio.to_thread.run_sync(mongo.database["users"].insert_many, documents)


@_ON_BOTH
async def test_reading_resumes_exactly_after_a_document_id_of_any_numeric_type(mongo):
    """For some numeric types of `_id`, the resume token has an additional `_typeBits` field."""
    plain = [2, "2"]
    typed = [
        *(Int64(3), 4.0, 2.5, float("nan"), -0.0, Decimal128("5"), Decimal128("2.75")),
        *(2**53 + 1, 1e300, {"a": Int64(1), "b": [1.5, "x"]}),
    ]
    start = await mongo.source.current_token()
    await _insert(mongo, *({"_id": document_id} for document_id in (*plain, *typed)))
    await trio.to_thread.run_sync(mongo.database["users"].update_many, {}, {"$set": {"x": 1}})
    found = await read_after(mongo.source, ["users"], start, count=2 * len(plain + typed))
    inserted = found[: len(plain + typed)]
    has_type_bits = [token_of(change).type_bits is not None for change in inserted]
    assert has_type_bits == [False] * len(plain) + [True] * len(typed)
    await resume_exactly(mongo.source, ["users"], found)


async def test_out_of_range_dates_and_invalid_utf8_are_read(mongo):
    """Dates beyond Python's `datetime` keep their value, and invalid bytes are replaced."""
    start = await mongo.source.current_token()
    usual, *beyond = datetime(2024, 1, 1), DatetimeMS(2**62), DatetimeMS(-(2**62))  # noqa: DTZ001
    spoilt = bson.encode({"_id": 9, "it": "aXXb"}).replace(b"XX", b"\xff\xfe")
    await _insert(mongo, *({"it": date} for date in (usual, *beyond)), RawBSONDocument(spoilt))
    await _insert(mongo, {"it": "ö"})
    found = await read_after(mongo.source, ["users"], start, count=5)
    values = [change["fullDocument"]["it"] for change in found]
    assert values == [usual, *beyond, "a\N{REPLACEMENT CHARACTER}\N{REPLACEMENT CHARACTER}b", "ö"]


async def test_a_large_document_is_exempt_from_garbage_collector_scans(mongo):
    """After mnc decodes a document with 100,000 values, the garbage collector doesn't scan them.

    Python's collector stops all threads while it scans, which would delay every collection's
    events. The collector must stay enabled for later objects, or memory would leak.
    """
    start = await mongo.source.current_token()
    await _insert(mongo, {"text": "x" * _LARGE, "values": [[]] * 100_000})
    (change,) = await read_after(mongo.source, ["users"], start, count=1)
    document = change["fullDocument"]
    gc.collect()
    seen = {id(found) for found in gc.get_objects()}
    assert seen.isdisjoint(map(id, document["values"]))
    assert gc.isenabled()


async def test_a_resume_token_is_rejected_if_mongodb_has_no_event_at_its_time(mongo):
    """`mnc` checks that the last event it published is in the oplog, and fails if it isn't.

    A missing event means that MongoDB is another cluster or was restored from a backup, so resuming
    could silently skip changes. The test checks a made-up token twice: before and after an insert
    adds a newer event to the oplog.
    """
    start = await mongo.source.current_token()
    between = ResumeToken.before(start.cluster_time.seconds - 1, 2**31)
    with pytest.raises(PositionLostError, match="another cluster"):
        await mongo.source.check_event(between)
    await mongo.insert("users", 1)
    with pytest.raises(PositionLostError, match="another cluster"):
        await mongo.source.check_event(between)


async def test_a_resume_token_with_a_matching_time_but_another_collection_uuid_is_rejected(mongo):
    """A resume token is accepted only if the oplog has its event, not just any event at that time.

    mnc uses this check to detect a token from another MongoDB cluster. Two busy clusters often have
    events with the same cluster time.
    """
    start = await mongo.source.current_token()
    await mongo.insert("users", 1)
    (change,) = await read_after(mongo.source, ["users"], start, count=1)
    token = token_of(change)
    await mongo.source.check_event(token)
    uuid = token.data.partition("5A1004")[2][:32]
    with pytest.raises(PositionLostError, match="another cluster"):
        await mongo.source.check_event(ResumeToken(token.data.replace(uuid, "0" * 32)))


@_ON_BOTH
async def test_the_last_event_of_a_large_transaction_is_found_without_fetching_the_others(
    mongo, monkeypatch
):
    """Each start checks the last published event, and publishes nothing until then."""
    database, get_more, fetched = mongo.database, ChangeCursor.get_more, []

    def import_prices():
        for name in ("prices", "users"):
            database[name].insert_one({})
        with database.client.start_session() as session, session.start_transaction():
            database.prices.insert_many([{} for _ in range(500)], session=session)
            database.users.insert_one({}, session=session)

    def noting(*arguments, **options):
        reply = get_more(*arguments, **options)
        fetched.append(len(reply.events))
        return reply

    start = await mongo.source.current_token()
    await trio.to_thread.run_sync(import_prices)
    _, change = await read_after(mongo.source, ["users"], start, count=2)
    token = token_of(change)
    monkeypatch.setattr(ChangeCursor, "get_more", noting)
    await mongo.source.check_event(token)
    assert sum(fetched) == 1
    await mongo.insert("users", 1)
    elsewhere = token.data.replace(token.uuid_digits, "5A1004" + "0" * 32)
    with pytest.raises(PositionLostError, match="another cluster"):
        await mongo.source.check_event(ResumeToken(elsewhere))
    assert sum(fetched) <= 2


async def test_concurrent_requests_for_the_current_resume_token_share_change_streams(mongo):
    """`mnc` gets MongoDB's current resume token by briefly opening a change stream.

    Many collections may start at once, so 50 concurrent requests must open at most two.
    """

    async def opened():
        status = await trio.to_thread.run_sync(mongo.database.client.admin.command, "serverStatus")
        return status["metrics"]["commands"]["aggregate"]["total"]

    before, tokens = await opened(), []

    async def ask():
        tokens.append(await mongo.source.current_token())

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(ask)
    assert len(tokens) == 50
    assert await opened() - before <= 2


@_ON_BOTH
async def test_a_very_long_document_id_gives_a_bounded_token_that_can_be_resumed_from(mongo):
    """`mnc` truncates the resume token of a 100 kB `_id`, yet resumes without a gap or a duplicate.

    A token contains the document's `_id`, so in full it would bloat markers and checkpoints. The
    part that identifies the event is at the start of the token, and is kept.
    """
    start = await mongo.source.current_token()
    await _insert(mongo, {"_id": "a" * 100_000}, {"_id": 2})
    found = await read_after(mongo.source, ["users"], start, count=2)
    assert len(token_of(found[0]).data) == TOKEN_LIMIT + 1
    await resume_exactly(mongo.source, ["users"], found)


async def test_the_getmore_wait_time_does_not_back_off_on_a_sharded_cluster(mongo, monkeypatch):
    """On a replica set, mnc lets `getMore` wait longer while idle. On shards, it stays at 0.5 s.

    A mongos returns one shard's event only after the other shards have replied, so a longer wait
    would add latency.
    """
    monkeypatch.setattr(MongoConnection, "is_sharded", True)
    now = await mongo.source.current_token()
    async with opened(mongo.source, ["users"], StartAt(now.cluster_time)) as stream:
        assert not (await stream.next_reply(batch_size=10)).events
        waits_s = mongo.note_waits(monkeypatch)
        for _ in range(3):
            assert not (await stream.next_reply(batch_size=10)).events
    assert waits_s == [0.5, 0.5, 0.5]


async def test_closing_a_change_stream_does_not_wait_for_an_unresponsive_server(mongo, mongod):
    """While mongod is frozen, a pending read can be cancelled and the change stream closed."""
    now = await mongo.source.current_token()
    async with opened(mongo.source, ["users"], StartAt(now.cluster_time)) as stream:
        await stream.next_reply(batch_size=10)
        freeze(mongod)
        try:
            with trio.move_on_after(0.1) as scope:
                await stream.next_reply(batch_size=10)
            await stream.aclose()
        finally:
            thaw(mongod)
    assert scope.cancelled_caught


def test_two_threads_can_close_a_cursor_concurrently(mongod, database, monkeypatch):
    """The reading thread also closes the cursor, and pymongo's sessions aren't thread-safe."""
    connection = MongoConnection(mongod.database_uri(database), app_name="test")
    cursor = ChangeCursor(connection, database=None)
    cursor.open([{"$changeStream": {}}])
    cursor.leave()
    with ThreadPoolExecutor(1) as another:

        def in_transaction(_):  # pymongo reads this while it ends a session
            monkeypatch.undo()
            another.submit(cursor.close).result()
            return False

        monkeypatch.setattr(ClientSession, "in_transaction", property(in_transaction))
        cursor.close()
    connection.client.close()


@pytest.mark.parametrize("compressor", ["snappy", "zlib", "zstd"])
async def test_each_mongodb_wire_compressor_works(mongod, database, compressor):
    """Traffic between zones costs money, so an operator may enable snappy, zlib or zstd."""

    def received_bytes():
        status = client.admin.command("serverStatus")
        return status["network"]["compression"][compressor]["decompressor"]["bytesIn"]

    with MongoClient(mongod.uri) as client, trio.fail_after(30):
        before = received_bytes()
        uri = f"{mongod.database_uri(database)}&compressors={compressor}"
        connection = MongoConnection(uri, app_name="test")
        await MongoChangeSource(connection, options=CaptureOptions()).current_token()
        await connection.close()
        assert received_bytes() > before
