"""Snapshots rely on this behaviour of document sources, the fake and the real one."""

import base64
import json
import random
from contextlib import suppress
from datetime import datetime
from unittest.mock import patch
from uuid import uuid4

import bson
import pytest
import trio
from bson import Binary, Code, Decimal128, Int64, MaxKey, MinKey, ObjectId, Timestamp
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from pymongo import MongoClient
from pymongo.collation import Collation
from tests.contract.sources import FakeSourceHarness
from tests.fakes.documents import FakeDocuments
from tests.support.reads import note_operations, noted_operations
from tests.support.servers import failing
from tests.support.sharded_cluster import ShardedCluster
from tests.unit.encode.bson_values import raw_int, raw_old_binary, raw_string

from mnc.config import NO_PIPELINE, NO_QUERY
from mnc.encode.defects import Defect, find_defects
from mnc.errors import PipelineRefusedError, SourceRefusedError, SourceUnavailableError
from mnc.model import ClusterTime, Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.documents.chunks import MongoDocuments
from mnc.mongo.documents.scan import Scan

_EVERY_TYPE = (
    *(None, True, False, 0, 1, 2.5, -7, float("nan"), float("inf"), float("-inf")),
    *(Int64(2**40), Decimal128("3.5"), Decimal128("-1E+20"), "", "a", "b", "ž", "x" * 5000),
    *({}, {"a": 1}, {"a": {"b": 2}}, {"a": [1, {"c": None}]}, {"$ref": "users", "$id": 1}),
    *(b"", b"yy", Binary(b"xx", 5), Binary(b"0123456789abcdef", 4), ObjectId(), ObjectId()),
    *(datetime(2020, 1, 1), Timestamp(1, 2), MinKey(), MaxKey(), Code("x")),  # noqa: DTZ001 - bson
    Code("x", {"a": 1}),
)
_RAW_IDS = (
    b"\x02_id\x00\x03\x00\x00\x00\xff\xfe\x00",  # a string that isn't UTF-8
    b"\x0e_id\x00\x03\x00\x00\x00zz\x00",  # a symbol
    b"\x0c_id\x00\x02\x00\x00\x00u\x00" + b"\x07" * 12,  # a DBPointer
)


def _raw(elements):
    return RawBSONDocument((len(elements) + 5).to_bytes(4, "little") + elements + b"\x00")


_CLUSTERED = {"clusteredIndex": {"key": {"_id": 1}, "unique": True}}

_ANY = '[{"$match": {}}]'
"""A pipeline that every document passes."""

_LARGE = 9 * 1024 * 1024
"""Two of these don't fit into a reply."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = ShardedCluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.kill()


class _Users:
    """The collection `users`, and how a snapshot reads it."""

    def __init__(self, source, database, client=None):
        self.source = source
        self.namespace = Namespace(database=database, collection="users")
        self._client = client

    @property
    def collection(self):
        return self._client[self.namespace.database].users

    def create(self, **options):
        return self.collection.database.create_collection("users", **options)

    def insert_raw(self, *documents):
        for elements in documents:
            self.collection.database.command("insert", "users", documents=[_raw(elements)])

    def now(self):
        now = self._client.admin.command("ping")["operationTime"]
        return ClusterTime(now.time, now.inc)

    async def read(self, *, after="", since=None, limit=9, pipeline=NO_PIPELINE, **options):
        since = since or self.now()
        chunk = await self.source.read(
            self.namespace, after=after, since=since, limit=limit, pipeline=pipeline, **options
        )
        assert len({document.key for document in chunk.documents}) <= limit
        return chunk

    async def read_all(self, *, start="", **options):
        found, after = [], start
        while chunk := (await self.read(after=after, **options)).documents:
            found += chunk
            after = chunk[-1].key
        return found

    def scan(self, where="", *, pipeline=NO_PIPELINE, query=NO_QUERY):
        filters = {"where": where, "pipeline": pipeline, "query": query}
        return Scan(documents=self.source, namespace=self.namespace, **filters)

    async def search_all(self, where, *, limit=9, since=None, ahead=2, until="", **filters):
        """Return the matches, and the number of searches, each of which fills `ahead` chunks."""
        scan, bounds = self.scan(where, **filters), {"since": since or self.now(), "until": until}
        found, after, is_last, searches = [], "", False, 0
        while not is_last:
            searches += scan.needs_search(after)
            await scan.search(after, limit=ahead * limit, **bounds)
            chunk, after, is_last = await scan.read(after, limit=limit, **bounds)
            assert len({document.key for document in chunk.documents}) <= limit
            found += chunk.documents
        return found, searches


@pytest.fixture
def users(mongo_connection, mongo_client, database):
    return _Users(MongoDocuments(mongo_connection), database, mongo_client)


def _ids(documents):
    """Return the ids of the documents that pass the pipeline."""
    return [document.change["documentKey"]["_id"] for document in documents if document.change]


def _keys(documents):
    return [document.key for document in documents]


async def test_a_snapshot_reads_each_document_once_in_id_order(changes, users):
    """The result is the same for any chunk size, and reading can resume after a document."""
    if isinstance(changes, FakeSourceHarness):
        users = _Users(FakeDocuments(changes.source), "test")
    for number in (5, 3, 9, 1, 7):
        await changes.insert("users", number)
    since = (await changes.source.current_token()).cluster_time
    await changes.insert("movies", 1)  # which moves the clock past `since`
    assert await users.source.estimate(users.namespace) == 5
    for limit in (1, 2, 5, 9):
        found = await users.read_all(since=since, limit=limit)
        assert _ids(found) == [1, 3, 5, 7, 9]
    rest = await users.read(after=found[1].key, since=since)
    assert _ids(rest.documents) == [5, 7, 9]


@pytest.mark.parametrize(
    ("options", "pipeline"), [({}, NO_PIPELINE), (_CLUSTERED, _ANY)], ids=["ordinary", "clustered"]
)
async def test_a_snapshot_with_a_query_reads_only_the_matching_documents(users, options, pipeline):
    """The matches span several chunks, in both ordinary and clustered collections."""
    users.create(**options)
    users.collection.insert_many({"_id": number, "even": number % 2 == 0} for number in range(20))
    where = '{"even": true, "_id": {"$gt": 5}}'
    found, _ = await users.search_all(where, limit=3, pipeline=pipeline)
    assert _ids(found) == [6, 8, 10, 12, 14, 16, 18]


async def test_a_query_finds_more_ids_than_fit_into_a_reply(users):
    """A snapshot's query finds all matching documents, even if their ids total more than 16 MiB.

    MongoDB ends a reply at that size, which must not be taken for the end of the matches.
    """
    ids = [f"{number:03}{40_000 * 'x'}" for number in range(450)]
    users.collection.insert_many({"_id": each} for each in ids)
    found, _ = await users.search_all("{}", limit=1000)
    assert len(found) == len(ids)
    assert _ids(found) == ids
    assert len(await users.source.ids(users.namespace, where="{}")) == len(ids)


async def test_a_slow_snapshot_query_is_split_into_smaller_searches(users, monkeypatch):
    """A filtered snapshot searches the collection for matching documents one range at a time.

    With a slow filter, a single search over all documents would time out on every attempt.
    """
    monkeypatch.setattr("mnc.mongo.documents.chunks._SEARCH_S", 0.6)
    monkeypatch.setattr("mnc.mongo.documents.chunks._FIRST_WINDOW", 4)
    users.collection.insert_many({"_id": number} for number in range(40))
    where = '{"$where": "sleep(30) || this._id % 10 == 0"}'
    found, searches = await users.search_all(where, limit=1000)
    assert _ids(found) == [0, 10, 20, 30]
    assert searches > 2


@pytest.mark.parametrize(
    ("where", "query"),
    [("", '{"day": {"$gte": 98}}'), ('{"day": {"$gte": 98}}', '{"text": "x"}')],
    ids=["MONGO_QUERY", "both"],
)
async def test_a_selective_snapshot_uses_the_index_of_its_query(users, mongod, where, query):
    users.collection.insert_many({"_id": n, "day": n % 100, "text": "x"} for n in range(3000))
    users.collection.create_index("day")
    note_operations(mongod, users.namespace.database)
    with patch("mnc.mongo.documents.chunks._SEARCH_S", 600):
        found, searches = await users.search_all(where, query=query, ahead=100)
    notes = noted_operations(mongod, users.namespace.database)
    assert (_ids(found), searches) == ([n for n in range(3000) if n % 100 >= 98], 1)
    assert sum(it.get("docsExamined", 0) for it in notes) < 600


@pytest.mark.parametrize("options", [{}, _CLUSTERED], ids=["ordinary", "clustered"])
async def test_a_search_in_windows_finds_each_id_of_any_type_once(users, mongo_client, options):
    users.create(**options)
    users.collection.insert_many({"_id": document_id} for document_id in _EVERY_TYPE)
    *keys, _ = _keys(await users.read_all())
    app = users.source._connection._app_name
    with (
        patch.multiple("mnc.mongo.documents.chunks", _FIRST_WINDOW=2, _MIN_WINDOW=2, _WINDOW_S=-60),
        failing(mongo_client, "find", code=50, app=app, mode={"times": 1}),
    ):
        found, searches = await users.search_all("{}", until=keys[-1])
    assert (_keys(found), searches > 10) == (keys, True)


async def test_a_window_with_more_matches_than_the_limit_is_searched_again(users, mongo_client):
    users.collection.insert_many({"_id": number} for number in range(600))
    app = users.source._connection._app_name
    with failing(mongo_client, "find", code=50, app=app, mode={"times": 1}):
        found, _ = await users.search_all("{}", limit=50)
    assert _ids(found) == list(range(600))


async def test_a_search_of_a_clustered_collection_stays_between_its_bounds(users, mongod):
    users.create(**_CLUSTERED)
    users.collection.insert_many({"_id": number} for number in range(100))
    keys, search = _keys(await users.read_all(limit=100)), users.source.search(users.namespace, "")
    note_operations(mongod, users.namespace.database)
    found = await search.next(keys[49], since=users.now(), limit=99, until=keys[59])
    notes = noted_operations(mongod, users.namespace.database)
    assert found.keys == keys[50:60]
    assert max(it.get("docsExamined", 0) for it in notes) < 20


async def test_many_searches_share_a_limit_on_their_keys(users):
    """Thousands of collections may begin their snapshots together, and each holds its keys."""
    users.collection.insert_many({"_id": number} for number in range(300))
    searches = [users.source.search(users.namespace, "") for _ in range(1000)]
    assert len((await searches[0].next("", since=users.now(), limit=999)).keys) < 300


async def test_a_document_that_stops_matching_after_the_search_is_left_out(users):
    users.collection.insert_many({"_id": n, "public": True} for n in range(3))
    scan = users.scan(query='{"public": true}')
    await scan.search("", since=users.now())
    users.collection.update_one({"_id": 1}, {"$set": {"public": False}})
    assert _ids((await scan.read("", since=users.now(), limit=9)).chunk.documents) == [0, 2]


async def test_a_search_names_the_setting_whose_query_fails_at_a_document(users):
    users.collection.insert_one({"n": "a-secret"})
    with pytest.raises(PipelineRefusedError, match="MONGO_QUERY") as caught:
        await users.search_all("", query='{"$expr": {"$toInt": "$n"}}')
    assert "a-secret" not in str(caught.value)


async def test_a_chunk_that_takes_mongodb_too_long_gets_more_time(users, monkeypatch):
    """With a fixed limit, the snapshot would repeat the same query for ever."""
    monkeypatch.setattr("mnc.mongo.documents.chunks._READ_S", 0.05)
    users.collection.insert_many({"_id": n} for n in range(3))
    chunk = None
    for _ in range(14):
        with suppress(SourceUnavailableError):
            chunk = chunk or await users.read(query='{"$where": "sleep(40) || true"}')
    assert _ids(chunk.documents) == [0, 1, 2]


async def test_a_snapshot_pipeline_ignores_the_collation_of_the_collection(users):
    """Change streams compare strings without that collation, and snapshots must match them."""
    users.create(collation=Collation("en", strength=2))
    users.collection.insert_many([{"_id": "a", "status": "PAID"}, {"_id": "B", "status": "paid"}])
    found = await users.read_all(pipeline='[{"$match": {"fullDocument.status": "paid"}}]')
    assert _ids(found) == ["B"]


async def test_snapshot_filters_can_compare_dates_outside_the_years_1_to_9999(users):
    """A typo or an import can leave such dates in documents."""
    dates = {"early": -62_135_596_800_001, "fine": 0, "late": 253_402_300_800_000}
    users.collection.insert_many(
        {"_id": name, "until": DatetimeMS(date)} for name, date in dates.items()
    )
    early, late = ({"$date": {"$numberLong": str(dates[name])}} for name in ("early", "late"))
    pipeline = json.dumps([{"$match": {"fullDocument.until": {"$gte": late}}}])
    found, _ = await users.search_all(json.dumps({"until": {"$gt": early}}), pipeline=pipeline)
    assert _ids(found) == ["late"]


@pytest.mark.parametrize(
    ("options", "locale", "limit", "pipeline"),
    [({}, None, 1, NO_PIPELINE), ({}, "cs", 3, _ANY), (_CLUSTERED, None, 3, _ANY)],
    ids=["ordinary", "collation", "clustered"],
)
async def test_a_snapshot_can_resume_after_an_id_of_any_bson_type(
    users, options, locale, limit, pipeline
):
    """Reading in small chunks returns the same documents as one read, whatever the types of `_id`.

    Each chunk starts after the previous chunk's last `_id`. Some ids, such as a string with invalid
    UTF-8, would sort elsewhere if Python decoded and re-encoded them, and the snapshot would then
    skip or repeat documents.
    """
    users.create(collation=locale and Collation(locale, strength=2), **options)
    users.collection.insert_many({"_id": document_id} for document_id in _EVERY_TYPE)
    raw_ids = _RAW_IDS if locale is None else ()  # a collation rejects two of them
    users.insert_raw(*raw_ids)
    whole = (await users.read(limit=1000)).documents
    assert len(whole) == len(_EVERY_TYPE) + len(raw_ids)
    found = await users.read_all(limit=limit, pipeline=pipeline)
    assert _keys(found) == _keys(whole)
    assert all(document.change for document in found)
    keys = {bytes(base64.b64decode(key)) for key in _keys(found)}
    assert {bson.encode({"_id": document_id}) for document_id in _EVERY_TYPE} <= keys
    assert {bytes(_raw(elements).raw) for elements in raw_ids} <= keys
    selected, _ = await users.search_all("{}", limit=7)
    assert _keys(selected) == _keys(whole)
    assert await users.source.last_key(users.namespace, since=users.now()) == whole[-1].key
    for place, document in enumerate(whole):
        before = whole[max(place - 2, 0) : place]
        after = before[0].key if before else ""
        chunk = await users.read_all(start=after, until=document.key, pipeline=pipeline)
        assert _keys(chunk) == _keys([*before[1:], document])


@pytest.mark.parametrize("options", [{}, _CLUSTERED], ids=["ordinary", "clustered"])
async def test_a_snapshot_stops_at_the_id_that_was_highest_when_it_began(users, options):
    """Documents that are inserted with higher ids during a snapshot don't prolong it.

    The snapshot begins with the ids 0 to 4, and must not read 5 to 8, which are inserted later.
    That still holds if document 4 is deleted, or reinserted with the double 4.0 as its `_id`.
    """
    users.create(**options)
    empty = await users.source.last_key(users.namespace, since=users.now())
    users.collection.insert_many({"_id": number} for number in range(5))
    until = await users.source.last_key(users.namespace, since=users.now())
    users.collection.insert_many({"_id": number} for number in range(5, 9))
    assert await users.read_all(until=empty) == []
    search = users.source.search(users.namespace, "{}")
    assert len((await search.next("", since=users.now(), limit=9, until=until)).keys) == 5
    users.collection.delete_one({"_id": 4})
    assert _ids(await users.read_all(until=until, limit=2)) == [0, 1, 2, 3]
    users.collection.insert_one({"_id": 4.0})
    assert _ids(await users.read_all(until=until, limit=2)) == [0, 1, 2, 3, 4]
    beyond = (await users.read_all())[-1].key
    assert await users.read_all(start=beyond, until=until) == []


@pytest.mark.parametrize(
    ("make_id", "options", "pipeline"),
    [
        (int, {}, NO_PIPELINE),
        (str, {}, _ANY),
        (lambda _: ObjectId(), _CLUSTERED, NO_PIPELINE),
        (lambda number: {"a": number}, _CLUSTERED, _ANY),
    ],
    ids=["int", "text", "ObjectId", "document"],
)
async def test_a_snapshot_chunk_is_read_through_the_id_index(
    users, mongod, make_id, options, pipeline
):
    """MongoDB examines barely more documents than it returns."""
    users.create(**options)
    users.collection.insert_many({"_id": make_id(number)} for number in range(1000))
    since = users.now()
    keys = _keys((await users.read(limit=1000)).documents)
    note_operations(mongod, users.namespace.database)
    for number, count in ((900, 9), (999, 0)):
        chunk = await users.read(after=keys[number], since=since, pipeline=pipeline)
        assert len(chunk.documents) == count
    notes = noted_operations(mongod, users.namespace.database)
    notes = [note for note in notes if note["ns"].endswith(".users")]
    assert len(notes) >= 2
    assert max(max(it["keysExamined"], it["docsExamined"]) for it in notes) <= 11


@pytest.mark.parametrize("pipeline", [NO_PIPELINE, _ANY], ids=["whole", "piped"])
async def test_a_snapshot_ends_when_its_collection_is_dropped(users, pipeline):
    """After the collection is dropped, a snapshot's next read returns no documents and no error."""
    users.collection.insert_one({"_id": 1})
    first = await users.read(pipeline=pipeline)
    users.collection.drop()
    chunk = await users.read(after=first.documents[0].key, pipeline=pipeline)
    assert not chunk.documents


@pytest.mark.parametrize("limit", [4, 100])
async def test_the_users_pipeline_applies_to_snapshot_documents(users, limit):
    """MONGO_PIPELINE filters and transforms a snapshot's documents as it does change events.

    For a document that is filtered out, only the key is returned, so the snapshot can advance.
    """
    users.collection.insert_many({"_id": n, "is_even": n % 2 == 0, "notes": "x"} for n in range(20))
    pipeline = """[
        {"$match": {"operationType": "read", "ns.coll": "users", "fullDocument.is_even": true}},
        {"$unset": ["fullDocument._id", "fullDocument.notes"]}
    ]"""
    found = await users.read_all(limit=limit, pipeline=pipeline)
    assert [bool(document.change) for document in found] == [True, False] * 10
    assert _ids(found) == list(range(0, 20, 2))
    assert found[0].change == {
        "operationType": "read",
        "ns": {"db": users.namespace.database, "coll": "users"},
        "documentKey": {"_id": 0},
        "fullDocument": {"is_even": True},
    }


@pytest.mark.parametrize("collation", [None, Collation("en")], ids=["ordinary", "collation"])
async def test_snapshot_documents_that_exceed_one_mongodb_reply_are_all_read(
    users, mongo_client, collation
):
    """Documents that don't fit into a 16 MiB reply are read later, and no cursor is left open."""

    def open_cursors():
        status = mongo_client.admin.command("serverStatus")
        return int(status["metrics"]["cursor"]["open"]["total"])

    users.create(collation=collation)
    before = open_cursors()
    for number in range(3):
        users.collection.insert_one({"_id": number, "text": "x" * _LARGE})
    assert _ids(await users.read_all(pipeline=_ANY)) == [0, 1, 2]
    assert open_cursors() <= before  # cursors of earlier tests may close meanwhile


@pytest.mark.slow
@pytest.mark.parametrize("is_search", [False, True], ids=["whole", "searched"])
@pytest.mark.parametrize("pipeline", [NO_PIPELINE, _ANY], ids=["plain", "piped"])
@pytest.mark.own_topology
async def test_a_snapshot_reads_both_documents_if_two_shards_have_the_same_id(
    cluster, pipeline, *, is_search
):
    """Both documents must be in the same chunk, because the next one starts after that `_id`."""
    database = f"test_{uuid4().hex[:12]}"
    cluster.shard_collection(f"{database}.users", key="region", split=5)
    with MongoClient(cluster.uri) as client:
        for region, ids in ((1, [1, 2, 3, "a", "b"]), (7, [1, 3.0, "b"])):
            client[database].users.insert_many({"_id": it, "region": region} for it in ids)
    connection = MongoConnection(cluster.database_uri(database), app_name="test")
    users = _Users(MongoDocuments(connection), database)
    # A shard doesn't wait until it has reached a later time.
    options = {"since": ClusterTime(1, 1), "pipeline": pipeline}
    for limit in (1, 2, 3, 4, 9):
        if is_search:
            found, _ = await users.search_all("{}", limit=limit, **options)
        else:
            found = await users.read_all(limit=limit, **options)
        assert _ids(found) == [1, 1, 2, 3, 3, "a", "b", "b"]
    await connection.close()


@pytest.mark.parametrize("pipeline", [NO_PIPELINE, _ANY], ids=["whole", "piped"])
async def test_malformed_documents_are_flagged_and_do_not_stop_a_snapshot(users, pipeline):
    """Duplicate field names and invalid UTF-8 are detected, as they are in change events."""
    users.insert_raw(
        raw_int(b"_id", 1) + raw_int(b"n", 1) + raw_int(b"n", 2),
        raw_int(b"_id", 2) + raw_string(b"name", b"Zo\xeb"),
        raw_int(b"_id", 3) + raw_old_binary(b"data", b"abc"),
    )
    changes = [document.change for document in await users.read_all(pipeline=pipeline)]
    assert [list(find_defects(change)) for change in changes] == [
        [Defect("", "repeated_field")],
        [Defect("", "not_utf8")],
        [],
    ]
    assert changes[2]["fullDocument"] == {"_id": 3, "data": Binary(b"abc", 2)}


async def test_concurrent_writes_do_not_make_a_snapshot_skip_or_repeat_documents(users):
    """Each matching document that exists throughout the snapshot is read once, in order."""
    collection, rng, is_read = users.collection, random.Random(5), trio.Event()
    collection.insert_many({"_id": n, "is_kept": n % 3 > 0} for n in range(0, 600, 2))
    since = users.now()

    def write():
        while not is_read.is_set():
            number = rng.randrange(1, 600, 2)
            if not collection.delete_one({"_id": number}).deleted_count:
                collection.insert_one({"_id": number, "is_kept": True})

    pipeline = '[{"$match": {"fullDocument.is_kept": true}}]'
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, write)
        try:
            ids = _ids(await users.read_all(since=since, limit=7, pipeline=pipeline))
        finally:
            is_read.set()
    assert [n for n in ids if n % 2 == 0] == [n for n in range(0, 600, 2) if n % 3]
    assert ids == sorted(set(ids))


async def test_a_pipeline_that_fails_on_a_snapshot_document_raises_an_error(users):
    """The document isn't silently skipped, and the error doesn't reveal its content."""
    users.collection.insert_one({"n": "a-secret"})
    with pytest.raises(PipelineRefusedError) as caught:
        await users.read(pipeline='[{"$set": {"fullDocument.n": {"$toInt": "$fullDocument.n"}}}]')
    assert "a-secret" not in str(caught.value)


async def test_a_snapshot_rejects_an_id_that_is_too_large_to_record_as_its_progress(users):
    """The last `_id` read is stored in NATS. The error gives the id's size, but not its value."""
    users.collection.insert_one({"_id": "x" * 100_000})
    with pytest.raises(SourceRefusedError) as caught:
        await users.read()
    assert "100" in str(caught.value)
    assert "xx" not in str(caught.value)


async def test_a_snapshot_read_at_a_future_cluster_time_raises_a_transient_error(users):
    """A snapshot's read fails with a retryable error if MongoDB is behind the required time.

    Each read names a cluster time up to which it must see all writes, here a minute in the future.
    A server that is behind that time, such as a lagging secondary, could return outdated documents
    or omit some.
    """
    users.collection.insert_one({})  # otherwise a mongos queries no shard
    with pytest.raises(SourceUnavailableError):
        await users.read(since=ClusterTime(users.now().seconds + 60, 1))


async def test_snapshots_of_views_time_series_and_system_collections_are_rejected(users):
    """These collections have documents, but no change events would follow the snapshot."""
    database, estimate = users.namespace.database, users.source.estimate
    users.collection.insert_one({"_id": 1})
    users.collection.database.create_collection("adults", viewOn="users", pipeline=[])
    users.collection.database.create_collection("readings", timeseries={"timeField": "at"})
    for name, said in (("adults", "is a view"), ("readings", "is a time series collection")):
        with pytest.raises(SourceRefusedError, match=said) as caught:
            await estimate(Namespace(database=database, collection=name))
        assert f"{database}.{name}" in caught.value.message
        assert "MONGO_WATCH_COLLECTIONS" in caught.value.remedy
    with pytest.raises(SourceRefusedError, match="a system collection"):
        await estimate(Namespace(database="system", collection="profile"))
    assert await estimate(users.namespace) == 1


@pytest.mark.parametrize("options", [{"viewOn": "former"}, {"timeseries": {"timeField": "at"}}])
async def test_a_snapshot_ends_when_a_view_or_time_series_replaces_its_collection(users, options):
    """The snapshot completes as after a drop, without publishing the view's documents."""
    users.collection.insert_many({"_id": number} for number in range(5))
    until = await users.source.last_key(users.namespace, since=users.now())
    after = (await users.read(limit=2, until=until)).documents[-1].key
    scan = users.scan("{}")
    await scan.search("", since=users.now())
    users.collection.rename("former")
    users.create(**options)
    assert _ids((await scan.read("", since=users.now(), limit=9)).chunk.documents) == []
    assert await users.read_all(start=after, until=until) == []
    assert await users.read_all(until=until, pipeline=_ANY) == []
    assert await users.search_all("{}") == ([], 1)
    assert await users.source.estimate(users.namespace, was_collection=True) == 0
