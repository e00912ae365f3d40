"""The recipes for services in docs/recipes.md, run as one service on the servers of `mnc up`."""

import asyncio
from functools import partial
from types import ModuleType, SimpleNamespace

import nats
import pytest
from mnc_client import make_change
from mnc_client.pytest_plugin import start_mnc
from pymongo import AsyncMongoClient, MongoClient
from tests.support.asyncio_loop import run_asyncio
from tests.support.forked import run_mnc
from tests.support.manual import service_recipes
from tests.support.sinks import OPERATIONS

from mnc.commands.embedded.programs import install

_MESSY = ({"_id": "bare"}, {"_id": "odd", "status": [1, {}]}, {"_id": "guest", "status": "paid"})


def _service(**names):
    service = ModuleType("service")
    exec(service_recipes("python"), vars(service))  # noqa: S102
    vars(service).update(names)
    return service


@pytest.fixture
def store(mongod, tmp_path):
    with MongoClient(mongod.uri) as client:
        yield client[tmp_path.name]
        client.drop_database(tmp_path.name)


def test_each_worker_retries_its_own_changes_past_one_that_still_fails(store):
    """One change and its error exceed the size of a document, and the mailer stores each twice."""
    large = {"_id": 1, "email": "large", "text": "x" * 6_500_000}
    changes = [
        make_change("insert", {"_id": 0}),
        make_change("update", large, previous_document=large, updated_fields=large),
        make_change("insert", {"_id": 2, "email": "small"}),
    ]
    services = [_service(failed=store.failed, WORKER=it) for it in ("mailer", "billing")]
    for sequence, change in enumerate(changes):
        change.sequence = sequence
        for service in (*services, services[0]):
            service.store(change, ValueError(change.payload))
    handled = []

    def handle(change):
        handled.append(change.document["email"])

    async def handle_async(change):
        handle(change)

    for service, handler in zip(services, (handle, handle_async), strict=True):
        assert run_asyncio(service.retry_failed(handler)) == 1
    assert handled == ["large", "small"] * 2
    assert [it["error"] for it in store.failed.find()] == ["KeyError('email')"] * 2
    assert store.failed.files.count_documents({}) == 2


def test_a_drop_is_not_set_aside(store):
    """Retrying it later would remove the documents that a restore has inserted meanwhile."""
    with pytest.raises(ConnectionError):
        _service(failed=store.failed).store(make_change("drop"), ConnectionError())
    assert store.failed.find_one() is None


def test_a_sweep_removes_a_record_whose_retry_came_after_the_snapshots_begin(store):
    """The order's delete was lost, and its last upsert was failing when the snapshot began."""
    service = _service(statuses=store.statuses, mirror=store.mirror)
    retried, begin, read, end, later = (
        make_change("insert", {"_id": "deleted"}),
        make_change("snapshotBegin"),
        make_change("read", {"_id": "read"}),
        make_change("snapshotEnd"),
        make_change("insert", {"_id": "later"}),
    )
    store.statuses.insert_one({"_id": "of a lost stream", "sequence": end.sequence + 100})
    for change in (begin, read, retried, later, end, end):
        service.remember(change)
        service.mirror_order(change)
    assert store.statuses.distinct("_id") == ["later", "read"]
    assert store.mirror.distinct("_id", {"order": {"$ne": None}}) == ["later", "read"]


def test_a_service_mails_once_retries_what_failed_and_is_backfilled(tmp_path, caplog):
    """Some orders lack their status or their address, and one status is an array.

    A restore sends no receipt again, although the mail service ignores idempotency keys.
    """
    install()
    (config := tmp_path / "mnc.toml").write_text(
        f"{service_recipes('toml')}mongo_watch_operations = '{OPERATIONS}'\n"
        "mongo_query = '{\"gone\": null}'"
    )
    service = _service()
    with start_mnc(config, images=True) as mnc, MongoClient(mnc.mongo_uri) as client:
        assert client.shop.orders.options() == {"changeStreamPreAndPostImages": {"enabled": True}}
        run_asyncio(_play(service, client.shop, mnc))
    assert sorted(it for it in caplog.messages if it.startswith("no receipt")) == [
        "no receipt for ann: the pre- or post-image is missing",
        *["no receipt for guest: the address is missing"] * 2,
    ]


async def _play(service, shop, mnc):
    sent, refused, stop, store = [], {"bob"}, asyncio.Event(), shop.client.service
    run, records = partial(run_mnc, env=mnc.env), AsyncMongoClient(mnc.mongo_uri)

    async def send(to, *, idempotency_key):
        if to in refused:
            raise ValueError("the mailbox is full")
        sent.append((to, idempotency_key))

    async def start(name, worker, **options):
        tasks.create_task(worker(client.jetstream(), stop=stop, **options))
        await mnc.wait(name)

    def statuses(collection):
        return {it["_id"]: it.get("status") for it in collection.find()}

    async def assert_in_sync():
        await mnc.wait(timeout_s=90)
        assert statuses(store.statuses) == statuses(shop.orders)

    vars(service).update(mail_service=SimpleNamespace(send=send), sent=records.service.sent)
    vars(service).update(failed=store.failed, statuses=store.statuses)
    async with await nats.connect(mnc.nats_url) as client, asyncio.TaskGroup() as tasks:
        await start("mailer", service.run_mailer, retry_delay_s=0.001, **service.GIVING_UP)
        shop.orders.insert_many({"_id": it, "email": it, "status": "new"} for it in ("ann", "bob"))
        with shop.client.start_session() as session, session.start_transaction():
            for fields in ({"note": 1}, {"status": "paid"}, {"note": 2}):
                shop.orders.update_many({}, {"$set": fields}, session=session)
        shop.orders.insert_many(_MESSY)
        await mnc.wait(timeout_s=90)
        assert store.failed.count_documents({}) == 1

        store.statuses.insert_one({"_id": "deleted long ago"})
        await start("tracker", service.run_tracker)
        assert (await asyncio.to_thread(run, *service_recipes("sh").split()[1:])).returncode == 0
        await assert_in_sync()
        for gone in (True, None):
            shop.orders.update_one({"_id": "ann"}, {"$set": {"gone": gone}})
        shop.orders.delete_one({"_id": "bare"})
        await assert_in_sync()
        dump = [*shop.orders.find({"_id": {"$ne": "bob"}})]
        shop.orders.drop()
        await assert_in_sync()
        shop.orders.insert_many(dump)
        await assert_in_sync()
        stop.set()

    refused.clear()
    assert await service.retry_failed(service.mail_receipt) == 0
    await records.close()
    assert sent == [(it, f"receipt:{it}") for it in ("ann", "bob")]
