"""The record of a stream's workers follows their consumers, on real servers."""

import pytest
import trio

from mnc.config import load_settings
from mnc.mongo.checkpoints.workers import KnownWorkers, MongoWorkers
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
    return {"ack_policy": "explicit", "metadata": notes}


async def _store(connection, stream="cs"):
    await trio.to_thread.run_sync(connection.database["tokens"].insert_one, {"_id": "first"})
    return MongoWorkers(connection=connection, collection="tokens", stream=stream)


async def test_the_record_is_never_the_first_document_of_a_checkpoint_collection(mongo_connection):
    """Another connector wouldn't recognise the collection, and would publish its changes."""
    store = MongoWorkers(connection=mongo_connection, collection="dropped", stream="cs")
    await store.write(KnownWorkers("today", {"mailer": _config("mailer")}))
    assert await store.read() == ("", {})


async def test_damaged_entries_do_not_hide_the_other_workers(mongo_connection):
    store, known = await _store(mongo_connection), KnownWorkers("today", {"a": _config("a")})
    await store.write(known)
    texts = ["{", "[]", '{"metadata": {"mnc.worker": "b", "mnc.filter": "b", "mnc.count": "b"}}']
    damaged = [None, {}, {"config": 1}, *({"name": "b", "config": it} for it in texts)]
    update = mongo_connection.database["tokens"].update_many
    await trio.to_thread.run_sync(update, {}, {"$push": {"workers": {"$each": damaged}}})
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
    source = {"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "*"}
    subjects = load_settings(source | {"NATS_STREAM_NAME": api.stream}).subjects_of(api.stream)
    watch = ConsumerWatch(MessageLookup(api), ConsumerLister(api), subjects)
    nursery.start_soon(worker_memory.WorkerMemory(api, store, watch).run)

    async def wait_for(names):
        while (await store.read()).configs.keys() != names:
            await watch.look(await api.info(), None)

    await wait_for({"lost", "new"})
    await api.store(f"{api.stream}.users.insert.1", b"{}")
    await wait_for({"new"})
    await store.forget("new")  # a running instance writes a dropped record again
    await wait_for({"new"})
