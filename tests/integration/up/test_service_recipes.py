"""The code of docs/recipes.md, run as one service on the servers of `mnc up`."""

import asyncio
import os
import re
import sys
from functools import partial
from pathlib import Path
from types import ModuleType

import nats
from mnc_client import WorkerState
from pymongo import MongoClient
from tests.support.asyncio_loop import run_asyncio
from tests.support.forked import run_mnc
from tests.support.waiting import wait_until

from mnc.embedded.programs import install
from mnc.embedded.servers import free_port

_PAGE = (Path(__file__).parents[3] / "docs" / "recipes.md").read_text()


def _code(language):
    return "\n".join(re.findall(rf"```{language}\n(.*?)```", _PAGE, re.DOTALL))


async def _until(condition, what):
    await asyncio.to_thread(wait_until, condition, timeout_s=90, what=what)


def test_a_service_mails_once_retries_what_failed_and_is_backfilled(tmp_path, monkeypatch):
    install()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    (config := tmp_path / "mnc.toml").write_text(_code("toml") + "mongo_query = '{\"gone\": null}'")
    ports = {it: str(free_port()) for it in ("27018", "4223", "3001")}
    service = ModuleType("service")
    exec(re.sub("|".join(ports), lambda it: ports[it[0]], _code("python")), vars(service))  # noqa: S102
    with service.local_mnc() as (mongo_uri, nats_url), MongoClient(mongo_uri) as client:
        environ = {"MNC_CONFIG": str(config), "MONGO_URI": mongo_uri, "NATS_SERVER_URL": nats_url}
        run_asyncio(_play(service, client.shop, nats_url, partial(run_mnc, env=environ)))


async def _play(service, shop, nats_url, run):
    sent, refused, stop = {}, {"bob"}, asyncio.Event()

    async def send_mail(to, *, idempotency_key):
        if to in refused:
            raise ValueError("the mailbox is full")
        sent[idempotency_key] = to

    async def start(worker, **options):
        state = WorkerState()
        tasks.create_task(worker(client.jetstream(), stop=stop, state=state, **options))
        await _until(lambda: state.is_ready, "the worker")

    vars(service).update(send_mail=send_mail, failed=shop.failed, statuses={})
    shop.create_collection("orders", changeStreamPreAndPostImages={"enabled": True})
    async with await nats.connect(nats_url) as client, asyncio.TaskGroup() as tasks:
        await start(service.run_mailer, retry_delay_s=0.001, **service.GIVING_UP)
        shop.orders.insert_many({"_id": it, "email": it, "status": "new"} for it in ("ann", "bob"))
        with shop.client.start_session() as session, session.start_transaction():
            for fields in ({"note": 1}, {"status": "paid"}, {"note": 2}):
                shop.orders.update_many({}, {"$set": fields}, session=session)
        await _until(shop.failed.find_one, "the stored change")

        await start(service.run_tracker)
        assert (await asyncio.to_thread(run, *_code("sh").split()[1:])).returncode == 0
        await _until(lambda: service.statuses == {"ann": "paid", "bob": "paid"}, "the backfill")
        for gone in (True, None):
            shop.orders.update_one({"_id": "ann"}, {"$set": {"gone": gone}})
        shop.orders.insert_one({"email": "last", "status": "paid"})
        await _until(lambda: "last" in sent.values(), "the last mail")
        stop.set()

    (change_id,) = shop.failed.distinct("_id")
    refused.clear()
    await service.retry_failed(service.mail_receipt)
    assert [*sent.values()] == ["ann", "last", "bob"]
    assert (sent[change_id], shop.failed.find_one()) == ("bob", None)
