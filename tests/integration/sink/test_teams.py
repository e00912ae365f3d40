"""Teams follow the guides for `orders` in turn, and no earlier consumer is disturbed."""

import asyncio
import re
from types import ModuleType

import nats
import pytest
from mnc_client import WorkerState
from tests.support.asyncio_loop import run_asyncio
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, last_of_subject
from tests.support.manual import section, service_recipes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("requests", "watches")

_GUIDE = section("several-connectors.md", "Several teams on one collection")


def _variables(name):
    block = re.search(rf"# {name}.env\n(.*?)```", _GUIDE, re.DOTALL)[1]
    return dict(it.split("=") for it in block.split())


class _Shop:
    """The connectors and consumers so far."""

    def __init__(self, world):
        self.world, self.deployment = world, world.deployment
        self.connectors, self.orders, self.receivers = [], 0, {}
        self.mails, self.service = [], ModuleType("service")
        code = service_recipes("python").replace(
            '"cs", "orders", "tracker"', '"copies", "orders", "new"'
        )
        exec(code, vars(self.service))  # noqa: S102
        vars(self.service).update(send_mail=self._send_mail, statuses=self.deployment.db.statuses)

    async def _send_mail(self, to, **_):
        self.mails.append(to)

    def run(self, variables, *command):
        done = run_mnc(*command, env=self.deployment.settings | variables, timeout_s=90)
        assert done.returncode == 0, done
        return done.stdout

    def connect(self, variables):
        assert not re.search("gets no new|takes over|no effect", self.run(variables, "check"))
        self.connectors.append(self.deployment.start_ready(**variables))

    def payload(self, stream, subject):
        message = last_of_subject(self.deployment.nats_url, stream, subject)
        text = message.payload.decode() if message else ""
        assert "card" not in text
        return text

    def sell(self, **receivers):
        """Pay for a new order, and wait until these and all earlier consumers have it."""
        self.receivers |= receivers
        self.orders += 1
        key, orders = f"o{self.orders}", self.deployment.db.orders
        orders.insert_one({"_id": key, "email": key, "status": "new", "card": 1})
        orders.update_one({"_id": key}, {"$set": {"status": "paid"}})
        for name, has in self.receivers.items():
            wait_until(lambda has=has: has(key), timeout_s=90, what=name)


@pytest.mark.nightly
def test_a_mailer_an_audit_log_a_bucket_a_table_and_a_backfill_coexist(
    make_world, start_own_nats, tmp_path
):
    world = make_world(collections=["orders"], nats_server=start_own_nats(), make_stream=False)
    deployment, shop = world.deployment, _Shop(world)
    for name in ("NATS_STREAM_NAME", "NATS_PAYLOAD", "MONGO_SNAPSHOT", "MONGO_WATCH_OPERATIONS"):
        del deployment.settings[name]
    deployment.settings |= _variables("shared")
    world.env["NATS_STREAM_NAME"] = "copies"
    deployment.db.create_collection("orders", changeStreamPreAndPostImages={"enabled": True})
    (config := tmp_path / "mnc.toml").write_text(service_recipes("toml").partition("\n")[2])
    shop.connect({"MNC_CONFIG": str(config)})
    run_asyncio(_add_teams(shop))

    assert shop.mails == ["o1", "o2", "o3", "o4", "o5"]
    for stream in ("cs", "audit"):
        assert not shop.payload(stream, f"{stream}.orders.read.*")
    for connector in shop.connectors:
        status = connector.get("/status").text
        assert not re.search("changes_uncertain|consumer_cut_off|bucket_out", status), status

    rival = _variables("copies") | {"NATS_STREAM_NAME": "rival", "RAFT_CLUSTER_NAME": "rival"}
    rival["MONGO_RESUME_TOKENS_COLLECTION"] = "rival"
    ask_jetstream(deployment.nats_url, "STREAM.CREATE.rival", {"name": "rival"})
    announced = shop.run(rival, "check")
    assert "takes over the bucket orders from stream copies" in announced
    assert "allow_msg_ttl = true" in announced
    deployment.start(**rival).wait_for_log("kv.bucket_taken_over")


async def _add_teams(shop):
    stop, service = asyncio.Event(), shop.service

    async def start(worker):
        state = WorkerState()
        tasks.create_task(worker(client.jetstream(), stop=stop, state=state))
        await asyncio.to_thread(wait_until, lambda: state.is_ready, timeout_s=90, what="the worker")

    def add_copies():
        shop.sell(mailer=lambda it: it in shop.mails)
        shop.connect(_variables("audit"))
        shop.sell(audit=lambda it: '"new"' in shop.payload("audit", f"audit.orders.update.{it}"))
        shop.connect(_variables("copies"))
        shop.sell(bucket=lambda it: "paid" in shop.payload("KV_orders", f"$KV.orders.{it}"))
        shop.world.sink("orders").wait_for("the table is complete")
        paid = "select id from orders where document->>'status' = 'paid'"
        shop.sell(table=lambda _: len(shop.world.query(paid)) == shop.orders)

    def backfill():
        shop.run(_variables("copies"), *service_recipes("sh").split()[1:])
        shop.sell(new=lambda _: service.statuses.count_documents({"status": "paid"}) == shop.orders)

    async with await nats.connect(shop.deployment.nats_url) as client, asyncio.TaskGroup() as tasks:
        await start(service.run_mailer)
        await asyncio.to_thread(add_copies)
        await start(service.run_tracker)
        await asyncio.to_thread(backfill)
        stop.set()
