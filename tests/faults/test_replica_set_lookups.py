"""Bulk lookups on a replica set whose members lag, fail and roll back."""

import json
import random
from contextlib import contextmanager
from functools import partial
from uuid import uuid4

import pytest
import trio
from bson import Timestamp
from pymongo import MongoClient
from pymongo.errors import PyMongoError
from tests.contract.sources import opened
from tests.support import lookups
from tests.support.lookups import BULK, SERVER
from tests.support.mongo_cluster import NODES, mongo_cluster
from tests.support.soak import seeds
from tests.support.tenants import Tenants
from tests.support.waiting import wait_until

from mnc.config.change_streams import CaptureOptions
from mnc.model import ALL_DATABASES, ClusterTime, ResumeToken
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.change_stream import StartAt
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.decode.raw_documents import RawDocument
from mnc.mongo.filters.pipeline import adapted_stages

pytestmark = pytest.mark.own_topology

_WITHOUT_DOCUMENT = (
    [],
    [{"$match": {"operationType": {"$in": ["update", "delete"]}}}],
    [{"$match": {"updateDescription.updatedFields.is_public": {"$ne": False}}}],
    [{"$unset": ["updateDescription", "fullDocumentBeforeChange.value"]}],
    [{"$set": {"updateDescription.updatedFields.tenant": "$ns.db"}}],
    [{"$set": {"fullDocumentBeforeChange.key": "$documentKey"}}],
    [{"$project": {"fullDocument": {"value": 0}}}],
)
"""Pipelines that allow bulk lookups."""

_WITH_DOCUMENT = (
    [{"$match": {"fullDocument.is_public": {"$ne": False}}}],
    [{"$match": {"$expr": {"$ne": ["$fullDocument.is_public", False]}}}],
    [{"$set": {"updateDescription.updatedFields.home": "$fullDocument.home"}}],
    [{"$set": {"updateDescription.updatedFields.bytes": {"$bsonSize": "$$ROOT"}}}],
)
"""Pipelines that would give other results if they saw an update without its document."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Serve one replica set for all tests. Each member has its name as a tag."""
    with mongo_cluster(tmp_path_factory.mktemp("lookups") / "set") as nodes:
        for name in NODES:
            nodes.configure(name, tags={"name": name})
        yield nodes


@pytest.fixture
def client(cluster):
    """Connect to the replica set, and drop the databases that the test creates."""
    with MongoClient(cluster.uri, datetime_conversion="DATETIME_AUTO") as connected:
        before = set(connected.list_database_names())
        yield connected
        for name in set(connected.list_database_names()) - before:
            connected.drop_database(name)


def _uri(cluster, *members):
    """Return a connection string that reads from the first available one of these members."""
    tags = "".join(f"&readPreferenceTags=name:{name}" for name in members)
    return cluster.outside_uri("test", reading=f"readPreference=nearest{tags}")


def _commit(cluster, client, members=NODES):
    """Wait until majority reads on `members` see all writes so far; return a time after those."""
    note = {"appendOplogNote": 1, "data": {}, "writeConcern": {"w": "majority"}}
    at = client.admin.command(note)["operationTime"]
    for name in members:
        wait_until(partial(_serves, cluster, name, at), timeout_s=120, what=f"{name} to catch up")
    return at


def _serves(cluster, name, at):
    """Return whether a member answers majority reads that include the time `at`."""
    try:
        with cluster.connected(name) as member:
            status = member.admin.command("replSetGetStatus")
    except PyMongoError:  # it is starting, or closes its connections for a rollback
        return False
    (own,) = (it for it in status["members"] if it.get("self"))
    snapshot = status["optimes"].get("readConcernMajorityOpTime")  # absent after a restart
    return own["stateStr"] in {"PRIMARY", "SECONDARY"} and snapshot and snapshot["ts"] >= at


class _Comparison:
    """Reads one batch of the tenants' changes at a time, both with mnc and with MongoDB alone."""

    def __init__(self, cluster, client, rng):
        self.cluster = cluster
        self._client = client
        self.tenants = Tenants(client, rng, prefix=f"tenant_{uuid4().hex[:8]}")
        self._start = self._end = None

    @contextmanager
    def changing(self):
        """Let the writes in this block be the batch. They have reached all members afterwards."""
        self._start = _commit(self.cluster, self._client, members=())
        yield self.tenants
        self._end = _commit(self.cluster, self._client)

    def wait_for_all_members(self):
        _commit(self.cluster, self._client)

    def read_from_server(self, **options):
        """Return the BSON of the batch's events, for which MongoDB has looked up the documents."""
        wanted, found = CaptureOptions(**options), []
        databases = [database.name for database in self.tenants.databases]
        in_batch = {"ns.db": {"$in": databases}, "clusterTime": {"$lt": self._end}}
        end = ClusterTime(self._end.time, self._end.inc)
        with (
            MongoClient(
                self.cluster.uri, document_class=RawDocument, datetime_conversion="DATETIME_AUTO"
            ) as client,
            client.watch(
                [{"$match": in_batch}, *adapted_stages(wanted.pipeline)],
                full_document="updateLookup",
                full_document_before_change=wanted.before_change,
                show_expanded_events=wanted.expanded_events,
                start_at_operation_time=self._start,
                max_await_time_ms=20,
            ) as stream,
        ):
            while True:
                if (event := stream.try_next()) is not None:
                    found.append(event.raw)
                elif ResumeToken(stream.resume_token["_data"]).cluster_time >= end:
                    return found

    async def read(self, member, **how):
        """Read the batch with mnc, and assert that `member` serves all of its reads."""
        uri, names = _uri(self.cluster, member), [it.full_name for it in self.tenants.collections]
        reading = await lookups.read(uri, names, self._start, database=ALL_DATABASES, **how)
        reads = [it for it in reading.commands if "getMore" in it] + reading.queries
        assert {it["port"] for it in reads} == {self.cluster.links[member].port}
        return reading

    async def compare(self, member, *, batch_size, is_forced=True, **options):
        """Assert that mnc reads the same bytes from `member` as MongoDB's lookup gives."""
        expected = self.read_from_server(**options)
        reading = await self.read(
            member, count=len(expected), batch_size=batch_size, is_forced=is_forced, **options
        )
        lookups.assert_same(reading.events, expected)
        return reading


async def _compare_all_collections(comparison, rng):
    """Read updates of all collections in one reply, which takes two commands for one database."""
    with comparison.changing() as tenants:
        tenants.update_each_collection()
        tenants.write(100)
    reading = await comparison.compare(
        rng.choice(comparison.cluster.secondaries()), batch_size=5000
    )
    assert reading.lookups == [BULK]
    assert reading.bulk_replies


async def _compare_pipelines(comparison, rng):
    """Let mnc choose the lookup itself, which it changes in the middle of the backlog."""
    with comparison.changing() as tenants:
        tenants.write(30)
        tenants.write_burst()
        tenants.write(100)
    for stages in (*rng.sample(_WITHOUT_DOCUMENT, 3), *rng.sample(_WITH_DOCUMENT, 2)):
        reading = await comparison.compare(
            rng.choice(NODES),
            batch_size=rng.randrange(50, 150),
            is_forced=False,
            pipeline=json.dumps(stages),
            before_change=rng.choice(("off", "whenAvailable", "required")),
            expanded_events=rng.random() < 0.5,
        )
        assert bool(reading.bulk_replies) == (stages in _WITHOUT_DOCUMENT), stages


async def _compare_unusual_changes(comparison, rng):
    """Make the bulk lookup hand some replies back to MongoDB, and take over again."""
    with comparison.changing() as tenants:
        tenants.write(50)
        tenants.write_unusual()
        tenants.write(100)
    reading = await comparison.compare(rng.choice(NODES), batch_size=rng.randrange(10, 60))
    assert {*reading.lookups} == {BULK, SERVER}
    assert reading.bulk_replies


async def _compare_around_a_rollback(comparison, rng):
    """Read from a primary that has writes without a majority, and again after their rollback."""
    cluster = comparison.cluster
    with comparison.changing() as tenants:
        tenants.update_each_collection()
        tenants.write(100)
    committed = comparison.read_from_server()
    primary = cluster.primary()
    with cluster.replication_stopped():
        tenants.update_each_collection()
        tenants.write(50)
        rollbacks = _flush_and_count_rollbacks(cluster, primary)
        before = await comparison.read(primary, count=len(committed), batch_size=5000)
        cluster.kill(primary)
    cluster.primary()
    cluster.come_back(primary)
    comparison.wait_for_all_members()
    assert _flush_and_count_rollbacks(cluster, primary) > rollbacks
    after = await comparison.compare(primary, batch_size=rng.randrange(100, 1000))
    lookups.assert_same(before.events, after.events)
    assert before.lookups == after.lookups == [BULK]


def _flush_and_count_rollbacks(cluster, name):
    """Let a member's writes survive a crash; return a number that grows with each rollback."""
    with cluster.connected(name) as member:
        member.admin.command("fsync")
        return member.admin.command("replSetGetRBID")["rbid"]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, soak=20))
async def test_bulk_lookups_produce_the_same_events_as_mongodbs_update_lookup(
    cluster, client, seed
):
    """In a bulk lookup, mnc itself queries the full documents for many update events at once.

    No document may be missing, belong to another event, or show a write that is later rolled back.
    To provoke mix-ups, 275 collections in three databases reuse names and ids. A random seed
    chooses the changes, replica set members, options, reply sizes and order of steps.
    """
    rng = random.Random(seed)
    comparison = _Comparison(cluster, client, rng)
    steps = (
        _compare_all_collections,
        _compare_pipelines,
        _compare_unusual_changes,
        _compare_around_a_rollback,
    )
    for step in rng.sample(steps, len(steps)):
        await step(comparison, rng)


def _hold_the_clock(client):
    """Move the cluster time a minute ahead, so that the next writes share their second."""
    now = client.admin.command("ping")["$clusterTime"]
    with client.start_session() as session:
        session.advance_cluster_time(
            {**now, "clusterTime": Timestamp(now["clusterTime"].time + 60, 1)}
        )
        client.admin.command("ping", session=session)


def _has_waiting_query(cluster, name, collection):
    waiting = {"command.find": collection.name, "microsecs_running": {"$gt": 200_000}}
    with cluster.connected(name) as member:
        return any(member.admin.aggregate([{"$currentOp": {}}, {"$match": waiting}]))


@pytest.mark.nightly
async def test_a_document_lookup_that_fails_over_to_a_lagging_member_waits_for_replication(
    cluster, client, monkeypatch
):
    """An update event with a stale full document would leave consumers with that version.

    One secondary returns two update events and crashes before mnc fetches their documents. The
    other secondary has replicated only the first update.
    """
    users = client[f"test_{uuid4().hex[:12]}"].users
    crashing, lagging = cluster.secondaries()
    users.insert_many([{"_id": 1}, {"_id": 2}])
    _hold_the_clock(client)
    start = _commit(cluster, client)
    users.update_one({"_id": 1}, {"$set": {"seen": True}})
    _commit(cluster, client)
    connection = MongoConnection(_uri(cluster, crashing, lagging), app_name="test")
    source = MongoChangeSource(connection, options=CaptureOptions(database=users.database.name))
    get_more, events = ChangeCursor.get_more, []

    def is_crash_noticed():
        known = connection.client.topology_description.known_servers
        return cluster.links[crashing].port not in [server.address[1] for server in known]

    def get_more_and_crash(cursor, *args, **options):
        reply = get_more(cursor, *args, **options)
        if reply.events:
            cluster.kill(crashing)
            wait_until(is_crash_noticed, timeout_s=60, what="mnc to notice the crash")
        return reply

    async def read():
        at = StartAt(ClusterTime(start.time, start.inc))
        async with opened(source, [users.full_name], at) as stream:
            while not events:
                events.extend((await stream.next_reply(batch_size=100)).events)

    def wait_for_lookup():
        wait_until(
            lambda: events or _has_waiting_query(cluster, lagging, users),
            timeout_s=60,
            what="the lookup to reach the lagging member",
        )

    monkeypatch.setattr(ChangeCursor, "get_more", get_more_and_crash)
    with lookups.always_bulk(), trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            with cluster.replication_stopped(lagging):
                users.update_one({"_id": 2}, {"$set": {"seen": True}})
                _commit(cluster, client, members=[crashing])
                nursery.start_soon(read)
                await trio.to_thread.run_sync(wait_for_lookup)
    await connection.close()
    cluster.come_back(crashing)
    assert [it["fullDocument"] for it in events] == [{"_id": n, "seen": True} for n in (1, 2)]
