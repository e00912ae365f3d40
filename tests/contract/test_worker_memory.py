"""The record of a stream's workers follows their consumers, on real servers."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from structlog.testing import capture_logs

from mnc.config import load_settings
from mnc.mongo.checkpoints.workers import BacklogStart, KnownWorkers, MongoWorkers
from mnc.nats.config.stream_info import StreamConfig
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.durable_consumers import ConsumerLister
from mnc.nats.read.lookup import MessageLookup
from mnc.service import worker_memory
from mnc.service.health.consumer_watch import ConsumerWatch
from mnc.workers import requests
from mnc.workers.layout import restored_configs

pytestmark = pytest.mark.usefixtures("deadline")


def _config(name, stream="cs"):
    notes = {"mnc.worker": name, "mnc.filter": f"{stream}.users.>", "mnc.count": "1"}
    return {"name": name, "ack_policy": "explicit", "metadata": notes}


async def _store(connection, stream="cs"):
    await trio.to_thread.run_sync(connection.database["tokens"].insert_one, {"_id": "first"})
    return MongoWorkers(connection=connection, collection="tokens", stream=stream)


def _memory(api, store, record=None):
    """Return a memory whose losses go to `record`, and the watch that feeds it."""
    source = {"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "*"}
    subjects = load_settings(source | {"NATS_STREAM_NAME": api.stream}).subjects_of(api.stream)
    watch = ConsumerWatch(MessageLookup(api), ConsumerLister(api), subjects)
    lost = SimpleNamespace(record=record or AsyncMock(return_value={}))
    return worker_memory.WorkerMemory(api, store, watch, lost), watch


async def _look_until(watch, api, store, condition):
    while not condition(await store.read()):
        await watch.look(await api.info(), None)


async def test_the_record_is_never_the_first_document_of_a_checkpoint_collection(mongo_connection):
    """Another connector wouldn't recognise the collection, and would publish its changes."""
    store = MongoWorkers(connection=mongo_connection, collection="dropped", stream="cs")
    await store.write(KnownWorkers("today", {"mailer": _config("mailer")}))
    assert await store.read() == KnownWorkers("", {})


async def test_damaged_entries_do_not_hide_the_other_workers(mongo_connection):
    store, known = await _store(mongo_connection), KnownWorkers("today", {"a": _config("a")})
    await store.write(known)
    texts = ["{", "[]", '{"metadata": {"mnc.worker": "b", "mnc.filter": "b", "mnc.count": "b"}}']
    damaged = [None, {}, {"config": 1}, *({"name": "b", "config": it} for it in texts)]
    update = mongo_connection.database["tokens"].update_many
    push = {"workers": {"$each": damaged}, "backlogs": {"$each": damaged}}
    await trio.to_thread.run_sync(update, {}, {"$push": push})
    assert await store.read() == known


async def test_a_listing_of_an_empty_stream_keeps_the_workers_that_are_still_to_be_restored(
    mongo_connection, jetstream, nats_session, nursery, monkeypatch
):
    """The same listing removes them once the stream has had a message."""
    monkeypatch.setattr(worker_memory, "_COMPARE_S", 0)
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    store = await _store(mongo_connection, api.stream)
    await store.write(KnownWorkers("yesterday", {"lost": _config("lost", api.stream)}))
    await requests.create(api, restored_configs(_config("new", api.stream), "today"))
    memory, watch = _memory(api, store)
    nursery.start_soon(memory.run)

    async def wait_for(names):
        await _look_until(watch, api, store, lambda it: it.configs.keys() == names)

    await wait_for({"lost", "new"})
    await api.store(f"{api.stream}.users.insert.1", b"{}")
    await wait_for({"new"})
    await store.forget("new")  # a running instance writes a dropped record again
    await wait_for({"new"})


async def test_a_worker_that_is_silent_during_a_listing_is_remembered(
    mongo_connection, jetstream, nats_session, nursery
):
    """Its server is down, which is when the stream is most likely to be lost next."""
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    await api.store(f"{api.stream}.users.insert.1", b"{}")
    info = await api.info()
    store = await _store(mongo_connection, api.stream)
    start = BacklogStart(info.created, 1, 2)
    configs = {name: _config(name, api.stream) for name in ("silent", "deleted")}
    await store.write(KnownWorkers(info.created, configs, dict.fromkeys(configs, start)))
    memory, watch = _memory(api, store)
    watch.silent = ["silent-1"]
    watch.listed_in.value = info
    nursery.start_soon(memory.run)
    while "deleted" in (known := await store.read()).configs:
        await trio.lowlevel.checkpoint()
    assert known.configs.keys() == {"silent"}
    assert known.backlogs == {"silent": start}


@pytest.mark.parametrize("is_listed_first", [False, True])
async def test_the_workers_of_another_mongodb_address_are_named_but_never_restored(
    is_listed_first, mongo_connection, jetstream, nats_session, nursery
):
    """Staging has a dump of production, and may be restarted while its stream is still empty."""
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    store = await _store(mongo_connection, api.stream)
    configs = {"mailer": _config("mailer", api.stream)}
    await store.write(KnownWorkers("yesterday", configs, servers=("production",)))
    with capture_logs() as log:
        memory, watch = _memory(api, store)
        if not is_listed_first:
            await memory.prepare(await api.info())
        nursery.start_soon(memory.run)
        await _look_until(watch, api, store, lambda it: "production" not in it.servers)
        await _memory(api, store)[0].prepare(await api.info())
    assert (await api.info()).state.consumer_count == 0
    (warning,) = (it for it in log if it["event"] == "worker.not_restored")
    assert "another MongoDB address" in warning["reason"]
    assert "`mnc workers restart mailer --from start`" in warning["remedy"]


async def test_a_new_address_beside_the_same_stream_keeps_the_workers(
    mongo_connection, jetstream, nats_session, nursery
):
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    store = await _store(mongo_connection, api.stream)
    configs = {"mailer": _config("mailer", api.stream)}
    await store.write(KnownWorkers((await api.info()).created, configs, servers=("former",)))
    memory, watch = _memory(api, store)
    nursery.start_soon(memory.run)
    await _look_until(watch, api, store, lambda it: it.servers == mongo_connection.named_servers)
    assert (await store.read()).configs == configs


@pytest.mark.parametrize("is_listed_first", [False, True])
async def test_a_connector_that_finds_the_workers_restored_by_another_records_their_losses(
    is_listed_first, mongo_connection, jetstream, nats_session, nursery
):
    """Backups lose nothing. They have a note of another stream, or are older than the lost one."""
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    created = (await api.info()).created
    names = "restored", "in_backup", "in_old_volume", "absent"
    configs = {name: _config(name, api.stream) for name in names}
    await requests.create(api, restored_configs(configs["restored"], created))
    await requests.create(api, restored_configs(configs["in_old_volume"], created))
    await requests.create(api, restored_configs(configs["in_backup"], "yesterday"))
    await api.store(f"{api.stream}.users.insert.1", b"{}")
    store = await _store(mongo_connection, api.stream)
    start = BacklogStart("2001-01-01T00:00:00Z", 7, 2)
    starts = dict.fromkeys(names, start)
    starts["in_old_volume"] = start._replace(stream_created="2999-01-01T00:00:00Z")
    await store.write(KnownWorkers(start.stream_created, configs, starts))
    record = AsyncMock()
    memory, watch = _memory(api, store, record)
    if is_listed_first:
        nursery.start_soon(memory.run)
        await _look_until(watch, api, store, lambda it: it.stream_created == created)
    for _ in range(2):
        await memory.prepare(await api.info())
    (call,) = record.await_args_list
    assert [(it.name, begins) for it, begins in call.args[0]] == [("restored", start)]


async def test_the_memory_also_sees_a_stream_that_has_messages_before_lanes_start(
    jetstream, nats_session
):
    """The lanes' next checkpoints would replace the facts from which it finds a lost backlog."""
    await jetstream.port.ensure()
    api = StreamApi(nats_session, stream=jetstream.name)
    await api.store(f"{api.stream}.users.insert.1", b"{}")
    jetstream.port.before_publishing = prepare = AsyncMock()
    await jetstream.port.ensure()
    await jetstream.port.prepare([])
    assert [call.args[0].state.last_seq for call in prepare.await_args_list] == [1, 1]


async def test_a_work_queue_gets_neither_workers_nor_a_warning(
    mongo_connection, nats_session, stream_name
):
    """Its workers always begin at its start, so they have nothing to skip."""
    api = StreamApi(nats_session, stream=stream_name)
    fields = {"name": stream_name, "subjects": [f"{stream_name}.>"], "retention": "workqueue"}
    info = await api.create(StreamConfig.of(fields))
    try:
        store = await _store(mongo_connection, stream_name)
        config = _config("mailer", stream_name)
        config |= {"deliver_policy": "by_start_sequence", "opt_start_seq": 1}
        await store.write(KnownWorkers("yesterday", {"mailer": config}))
        with capture_logs() as log:
            await _memory(api, store)[0].prepare(info)
        assert log == []
        assert (await api.info()).state.consumer_count == 0
    finally:
        await api.ask("STREAM.DELETE")
