"""The manual's mailer, audit log, copies and cache share one stream, and all agree with MongoDB.

Features that are right alone can be wrong together. So a seed decides the writes and the order of
the incidents. After each round of writes, every recipe's effect is compared with the collection,
or with a change stream that the test reads itself.
"""

import asyncio
import re
import subprocess
import sys
from contextlib import AsyncExitStack
from datetime import datetime
from functools import partial
from pathlib import Path
from random import Random
from types import ModuleType, SimpleNamespace
from uuid import UUID

import nats
import pytest
from bson import Binary, ObjectId, json_util
from mnc_client import WorkerState, work
from pymongo import AsyncMongoClient
from tests.conformance.services import TIMEOUT_S
from tests.integration.clients.test_mongoose_recipes import project
from tests.support.asyncio_loop import run_asyncio
from tests.support.deployment import TOKENS
from tests.support.jetstream import ask_jetstream
from tests.support.manual import code_blocks, create_collection, service_recipes
from tests.support.waiting import wait_until

from mnc.encode.document_id import encode_document_id

__all__ = ["project"]

_IDS = (
    *(0, 1001, 1.5, "1001", "ann@example.com", ObjectId(b"twelve bytes")),
    *(Binary.from_uuid(UUID(int=7)), datetime(2027, 1, 1), {"shop": "a", "number": 1}),  # noqa: DTZ001
)
_TENANTS = ("acme", "a.b", 7)
_WRITES = ("insert", "update", "replace", "delete")
_WORKERS = ("mailer", "mirror", "tracker", "audit")
_WRITES_PER_ROUND = 25


def _recipes(**names):
    add_tenant, _, read_as_tenant = code_blocks("tenants.md", "Give a tenant access")
    recipes = ModuleType("recipes")
    exec(service_recipes("python") + add_tenant + read_as_tenant, vars(recipes))  # noqa: S102
    vars(recipes).update(names)
    return recipes


def _by_key(documents):
    return {encode_document_id(it["_id"]): it for it in documents}


def _differences(event):
    before, after = (event.get(it) or {} for it in ("fullDocumentBeforeChange", "fullDocument"))
    pairs = {name: (before.get(name), after.get(name)) for name in before | after}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


async def _until(condition, what):
    await asyncio.to_thread(wait_until, condition, timeout_s=TIMEOUT_S, what=what)


class _Shop:
    """The collection `orders`, its real history, and the services that follow it."""

    def __init__(self, deployment, random, *, has_tenants):
        self.deployment, self.random, self.has_tenants = deployment, random, has_tenants
        self.orders = create_collection(
            deployment.db, "recipes.md", "Send one mail when a field changes"
        )
        self.store = deployment.db  # only `orders` is watched
        self.tenants_store = deployment.client[f"{deployment.database}_acme"]
        self._source = deployment.db.watch(
            [{"$match": {"$or": [{"ns.coll": "orders"}, {"to.coll": "orders"}]}}],
            full_document="required",
            full_document_before_change="required",
            max_await_time_ms=10,
        )
        self.history, self.mails, self.calls = [], [], set()
        self._numbers = iter(range(10**6))
        self._ids, self._running = [*_IDS], {}

    # --- the services ----------------------------------------------------------------------------

    async def open(self, cleanup, node):
        deployment = self.deployment
        client = await cleanup.enter_async_context(await nats.connect(deployment.nats_url))
        records = await cleanup.enter_async_context(AsyncMongoClient(deployment.mongo_uri))
        cleanup.callback(deployment.client.drop_database, self.tenants_store)
        self._node = node
        self._tasks = await cleanup.enter_async_context(asyncio.TaskGroup())
        self._js = client.jetstream()

        async def send(address, idempotency_key):
            self.mails.append((idempotency_key, address))

        self._recipes = _recipes(
            mail_service=SimpleNamespace(send=send),
            sent=records[deployment.database].sent,
            mirror=self.store.mirror,
            statuses=self.store.statuses,
        )
        cleanup.push_async_callback(self._stop, "tracker", "mirror", "mailer", "tenant")
        await self._start("tracker", self._recipes.run_tracker)
        await self._start("mirror", self._run_mirror)
        await self._start("mailer", self._recipes.run_mailer)
        await self._start_tenant()
        await self._run("wait", "audit")  # until Node has created it, or a wait wouldn't know it

    async def _start(self, name, run):
        state = WorkerState()
        self._running[name] = self._tasks.create_task(run(self._js, state=state))
        await _until(lambda: state.is_ready, f"the {name}")

    async def _stop(self, *names):
        tasks = [self._running.pop(name) for name in names if name in self._running]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _run_mirror(self, js, **options):
        def handle(change):
            if change.operation in _WRITES:
                self.calls.add((change.change_id, change.operation))
            self._recipes.mirror_order(change)

        return work(js, "cs", "orders", "mirror", handle, concurrency=4, **options)

    async def _start_tenant(self):
        if self.has_tenants:
            own = _recipes(statuses=self.tenants_store.statuses)
            await own.add_tenant(self._js, "acme", "acme")
            reading = own.read_as_tenant(self._js, own.remember)
            self._running["tenant"] = self._tasks.create_task(reading)

    async def _run(self, *command):
        """Unlike `Deployment.run`, this can run several commands at once."""
        mnc, env = Path(sys.executable).with_name("mnc"), self.deployment.settings
        await asyncio.to_thread(subprocess.run, [mnc, *command], env=env, check=True)

    # --- what happens ----------------------------------------------------------------------------

    def write(self):
        """End with a paid order, which every service handles."""
        for _ in range(_WRITES_PER_ROUND):
            self._write(self.random.choice(self._ids[: len(_IDS)] + self._ids[-2:]))
        self._ids.append(last := f"last{next(self._numbers)}")
        self._ids.append(f"next{next(self._numbers)}")
        self.orders.insert_one({"_id": last, "status": "paid", "email": last, "tenant": "acme"})
        while not self.history or self.history[-1].get("documentKey") != {"_id": last}:
            self.history.append(self._source.next())

    def _write(self, document_id):
        choice, key = self.random.choice, {"_id": document_id}
        status = {"status": choice(("new", "new", "paid"))}
        tenant, email = {"tenant": choice(_TENANTS)}, {"email": f"m{next(self._numbers)}"}
        replace = partial(self.orders.replace_one, key, upsert=True)
        update = partial(self.orders.update_one, key)
        choice(
            [
                partial(replace, status | email),
                partial(replace, status | email | tenant),
                partial(update, {"$set": status | email}),
                partial(update, {"$set": status | tenant}),
                partial(update, {"$unset": {"tenant": 1}}),
                partial(self.orders.update_many, {"tenant": None}, {"$set": tenant}),
                partial(self.orders.delete_one, key),
            ]
        )()

    async def snapshot(self):
        """Remove a record whose delete a copy has missed, during further writes."""
        missed = {"_id": f"missed{next(self._numbers)}", "status": "new"}
        self.store.statuses.insert_one(missed)
        self.store.mirror.insert_one({"_id": missed["_id"], "version": "", "order": missed})
        snapshot = self._run("snapshot", "orders", "--documents-per-s", "20", "--wait")
        await asyncio.gather(snapshot, asyncio.to_thread(self.write))
        self.write()

    async def out(self):
        """Remove some orders and pay the others, which sends no mail because it has no events."""
        kept = self.random.sample(self._ids, len(self._ids) // 2)
        stages = [{"$match": {"_id": {"$in": kept}}}, {"$set": {"status": "paid"}}]
        self.orders.aggregate([*stages, {"$out": "orders"}])
        self.write()

    async def replay(self):
        """Repair what faulty handlers have made of one round's writes."""
        first = len(self.history)
        self.write()
        await self.compare()
        events = self.history[first:]
        keys = {"_id": {"$in": [*_by_key(it["documentKey"] for it in events)]}}
        self.store.mirror.update_many(keys, {"$set": {"order": {"status": "wrong"}}})
        self.store.statuses.update_many(keys, {"$set": {"status": "wrong"}})
        self.store.entries.delete_many({"_id": {"$in": [it["_id"]["_data"] for it in events]}})
        # Each restart pauses its worker for ten seconds, so they run at once.
        restart = partial(self._run, "workers", "restart", "--ago", "1h", "--yes")
        await asyncio.gather(*map(restart, _WORKERS))
        self.write()

    async def lose_stream(self):
        """Delete the stream while the mailer is down, and the other workers are running."""
        await _until(self._knows_workers, "mnc to list the workers")
        await self._stop("mailer", "tenant")
        assert self._ask("STREAM.DELETE.cs")["success"]
        self.write()
        last = {"subjects_filter": f"cs.{'*.' * self.has_tenants}orders.insert.{self._ids[-2]}"}
        await _until(
            lambda: self._ask("STREAM.INFO.cs", last).get("state", {}).get("subjects"),
            "the new stream",
        )
        await self._start("mailer", self._recipes.run_mailer)
        await self._start_tenant()

    def _knows_workers(self):
        record = self.store[TOKENS].find_one({"_id": {"kind": "workers", "name": "cs"}}) or {}
        return {it["name"] for it in record.get("workers", ())} >= {*_WORKERS}

    # --- the comparison --------------------------------------------------------------------------

    def _ask(self, verb, body=None):
        return ask_jetstream(self.deployment.nats_url, verb, body)

    async def compare(self):
        expected = self._expected()
        await self._run("wait")
        assert self._effects() | {"cache": None} == expected | {"cache": None}
        await _until(lambda: self._effects() == expected, "the cache, which is a follower")

    def _expected(self):
        orders, mails = _by_key(self.orders.find()), {}
        for event in self.history:
            if _differences(event).get("status", (None, None))[1] == "paid":
                key = encode_document_id(event["documentKey"]["_id"])
                mails.setdefault(f"receipt:{key}", event["fullDocument"]["email"])
        events = [(it["_id"]["_data"], it["operationType"]) for it in self.history]
        own = [key for key, it in orders.items() if self.has_tenants and it.get("tenant") == "acme"]
        return {
            "mails": sorted(mails.items()),
            "audit": dict(zip(events, map(_differences, self.history), strict=True)),
            "calls": {it for it in events if it[1] in _WRITES},
            "mirror": orders,
            "tracker": {key: it["status"] for key, it in orders.items()},
            "tenant": {key: orders[key]["status"] for key in own},
            "cache": orders,
        }

    def _effects(self):
        print(json_util.dumps(self._ids), file=self._node.stdin, flush=True)
        audit = {
            (entry["_id"].partition(":")[0], entry["operation"]): {
                it["field"]: (it.get("before"), it.get("after")) for it in entry["changed"]
            }
            for entry in self.store.entries.find()
        }
        return {
            "mails": sorted(self.mails),
            "audit": audit,
            "calls": self.calls.copy(),
            "mirror": {it["_id"]: it["order"] for it in self.store.mirror.find() if it["order"]},
            "tracker": {it["_id"]: it["status"] for it in self.store.statuses.find()},
            "tenant": {it["_id"]: it["status"] for it in self.tenants_store.statuses.find()},
            "cache": _by_key(filter(None, json_util.loads(self._node.stdout.readline()))),
        }


@pytest.mark.nightly
@pytest.mark.short_timers("watches", "requests")
@pytest.mark.parametrize(
    ("has_tenants", "seed", "repeats"),
    [
        (True, 0, 1),
        (False, 1, 1),
        pytest.param(True, 2, 2, marks=pytest.mark.nightly),
        pytest.param(False, 3, 2, marks=pytest.mark.nightly),
    ],
)
def test_each_recipe_has_exactly_the_effects_of_mongodbs_changes(
    deploy, start_own_nats, project, *, has_tenants, seed, repeats
):
    exports = code_blocks("tenants.md", "Separate tenants")[-1]
    settings = dict(re.findall(r'(\w+)="([^"]*)"', exports))
    if not has_tenants:
        del settings["NATS_SUBJECT"]
    deployment = deploy(
        nats_server=start_own_nats(),
        collections=["orders"],
        make_stream=False,
        NATS_STREAM_NAME="cs",
        **settings,
    )
    shop = _Shop(deployment, Random(seed), has_tenants=has_tenants)
    deployment.start_ready()
    incidents = [shop.snapshot, shop.out, shop.replay, shop.lose_stream] * repeats
    shop.random.shuffle(incidents)

    async def play():
        async with AsyncExitStack() as cleanup:
            await shop.open(cleanup, node)
            shop.write()
            await shop.compare()
            for incident in incidents:
                await incident()
                await shop.compare()

    command = [
        "node",
        project / "together.mjs",
        deployment.settings["MONGO_URI"],
        deployment.nats_url,
    ]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as node:
        run_asyncio(play())
