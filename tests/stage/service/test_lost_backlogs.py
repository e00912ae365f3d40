"""A worker's loss with its stream names exactly the collections in which it had a backlog."""

import trio
from tests.fakes.mongo_connection import FakeMongoConnection
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running
from tests.stage.single_instance import watching
from tests.unit.workers.listings import glance
from trio_util import AsyncValue, run_and_cancelling

from mnc.mongo.checkpoints.workers import BacklogStart, KnownWorkers, MongoWorkers
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.nats.read.lookup import MessageLookup
from mnc.service.health.consumer_watch import ConsumerWatch
from mnc.service.lost_backlogs import LostBacklogs
from mnc.service.worker_memory import WorkerMemory

_SETTINGS = watching("*")


def _worker(name, collections, subject="cs.>"):
    notes = {
        "mnc.worker": name,
        "mnc.collection": collections,
        "mnc.filter": subject,
        "mnc.count": "1",
    }
    return ListedConsumer.planned({"name": name, "ack_policy": "explicit", "metadata": notes})


async def _published(*names):
    """Return a world with one event of each collection, and a backlog that begins at each event."""
    world = World()
    async with running(world, "*"):
        for name in names:
            world.source.write(name)
            await trio.sleep(40)
    starts = {}
    for name in names:
        saved = await world.store.load(ns(name))
        since_s = saved.position.quiet_from.seconds
        starts[name] = BacklogStart(saved.origin.stream, saved.last_event_seq, since_s)
    return world, starts


def _record_of_workers(world):
    connection = FakeMongoConnection(world.checkpoints)
    collection = _SETTINGS.mongo_resume_tokens_collection
    return MongoWorkers(connection=connection, collection=collection, stream="cs")


async def _record(world, *workers):
    backlogs = LostBacklogs(_SETTINGS, AsyncValue(_SETTINGS.selections), world.store, "cs")
    since_s = await backlogs.record(workers)
    losses = await world.store.losses.in_streams(["cs"], _SETTINGS.selections)
    return since_s, sorted((it.consumer, it.namespace.collection) for it in losses)


@virtual_time
async def test_only_the_collections_that_a_worker_reads_and_had_not_handled_are_lost():
    world, starts = await _published("tenant_1", "tenant_2", "users")
    start = starts["tenant_2"]
    workers = [
        (_worker("billing", "tenant_*"), start),
        (_worker("mailer", "users", "cs.users.>"), start),
        (_worker("current", "*"), start._replace(seq=starts["users"].seq + 1)),
    ]
    for _ in range(2):  # each instance of a cluster restores the workers
        since_s, losses = await _record(world, *workers)
        assert losses == [("billing", "tenant_2"), ("mailer", "users")]
        assert since_s == {"billing": start.since_s, "mailer": start.since_s}


@virtual_time
async def test_the_sequence_numbers_of_another_stream_prove_no_loss():
    world, starts = await _published("users")
    start = starts["users"]._replace(stream_created="another")
    assert await _record(world, (_worker("mailer", "users"), start)) == ({}, [])


@virtual_time
async def test_a_worker_that_stays_stopped_learns_of_its_backlog_after_a_second_loss():
    world, starts = await _published("users")
    mailer, start = _worker("mailer", "users"), starts["users"]
    first = await _record(world, (mailer, start))
    assert await _record(world, (mailer, start._replace(stream_created="second"))) == first


@virtual_time
async def test_the_service_records_a_backlog_that_was_lost_with_its_second_stream():
    world, starts = await _published("users")
    start = starts["users"]
    configs = {"mailer": _worker("mailer", "users").config}
    known = KnownWorkers(start.stream_created, configs, {"mailer": start})
    await _record_of_workers(world).write(known)
    world.stream.delete()
    async with running(world, "*"):
        await trio.sleep(10)
        losses = await world.store.losses.of(ns("users"))
    assert [it.consumer for it in losses if it.consumer] == ["mailer"]


@virtual_time
async def test_a_backlog_begins_at_the_partition_that_is_furthest_behind():
    world, _ = await _published("users")
    notes = {"mnc.filter": "cs.users.*.{partition}.*", "mnc.count": "2"}
    ahead = {"name": "mailer", "notes": notes, "floor": 9}
    behind = {"name": "mailer-1", "notes": notes, "floor": 4, "waiting": 1}
    api = StreamApi(world.nats.running_session(), stream="cs")
    watch = ConsumerWatch(MessageLookup(api), None, _SETTINGS.subjects_of("cs"))
    watch.workers = [glance(10, ahead, behind)]
    await trio.sleep(1)  # until the session is connected
    watch.listed_in.value = await api.info()
    record = _record_of_workers(world)
    async with run_and_cancelling(WorkerMemory(api, record, watch, None).run):
        await trio.sleep(1)
    assert (await record.read()).backlogs["mailer"].seq == 5
