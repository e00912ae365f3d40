"""The recipes of docs/mongoose-recipes.md work on real servers, and past a restart of NATS."""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import httpx
import pytest
from bson import ObjectId
from tests.conformance.services import TIMEOUT_S
from tests.conformance.streams import Stream
from tests.support.consumers import require_current_node, run_tool
from tests.support.manual import code_blocks
from tests.support.waiting import wait_until

_HEADINGS = {
    "cache": "Cache documents and feed browsers",
    "audit": "Record who changed what",
    "join": "Join two collections",
}
_PACKAGES = (
    "@nats-io/transport-node",
    "mongoose@9",
    "lru-cache@11",
    "typescript@5",
    "@types/node@22",
)

_wait = partial(wait_until, timeout_s=TIMEOUT_S)


@pytest.fixture(scope="module")
def project(client_packages, tmp_path_factory):
    require_current_node()
    folder = tmp_path_factory.mktemp("mongoose")
    shutil.copytree(Path(__file__).parent / "mongoose", folder, dirs_exist_ok=True)
    for name, heading in _HEADINGS.items():
        (folder / f"{name}.ts").write_text(*code_blocks("mongoose-recipes.md", heading))
    (folder / "package.json").write_text('{"type": "module"}')
    packages = (client_packages["javascript"], *_PACKAGES)
    run_tool("npm", "install", "--no-audit", "--prefer-offline", *packages, cwd=folder)
    return folder


class _Shop(Stream):
    """A connector that has yet to start, and the replicas of a service with one recipe."""

    def __init__(self, start_nats, deploy, project, folder, cleanup):
        super().__init__(start_nats)
        self._project, self._cleanup = project, cleanup
        self._logs = (folder / f"replica{number}.log" for number in count())
        self._replicas = {}
        self.deployment = deploy(
            nats_server=self.nats, collections=[], make_stream=False, NATS_STREAM_NAME="cs"
        )
        self.db = self.deployment.db

    def publish(self, collections, **settings):
        self.deployment.settings |= {"MONGO_WATCH_COLLECTIONS": collections, **settings}
        return self.deployment.start_ready()

    def add_replica(self, recipe):
        """Return an HTTP client for the new replica."""
        log, uri = next(self._logs), self.deployment.settings["MONGO_URI"]
        command = ["node", self._project / "service.ts", recipe, uri, self.nats.url]
        with log.open("wb") as file:
            process = self._cleanup.enter_context(
                subprocess.Popen(command, stdout=file, stderr=file)
            )
        self._cleanup.callback(process.kill)
        self._replicas[process] = log
        _wait(lambda: "port " in log.read_text() or process.poll(), what="the port")
        assert process.poll() is None, log.read_text()
        url = "http://127.0.0.1:" + re.search(r"port (\d+)\.", log.read_text())[1]
        client = httpx.Client(base_url=url, timeout=TIMEOUT_S, trust_env=False)
        return self._cleanup.enter_context(client)

    def assert_clean_exit(self):
        for process, log in self._replicas.items():
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0, log.read_text()


@pytest.fixture
def shop(start_own_nats, deploy, project, tmp_path):
    with ExitStack() as cleanup:
        yield _Shop(start_own_nats, deploy, project, tmp_path, cleanup)


@pytest.mark.nightly
def test_the_recipes_compile_in_strict_typescript(project):
    options = ("--strict", "--noEmit", "--skipLibCheck", "--allowImportingTsExtensions")
    target = ("--module", "nodenext", "--target", "es2022")
    run_tool("npx", "--no", "--", "tsc", "service.ts", *options, *target, cwd=project)


def test_a_change_for_a_unit_test_can_be_made_from_a_mongoose_document(project):
    run_tool("node", "make_change.mjs", cwd=project)


@contextmanager
def _browser(replica):
    """Yield the feed's events, without the empty ones that keep it alive."""
    with replica.stream("GET", "/feed") as response:
        events = (json.loads(it.removeprefix("data: ")) for it in response.iter_lines() if it)
        yield filter(None, events)


def test_every_replicas_cache_and_browsers_follow_changes_a_restart_and_a_lost_stream(shop):
    """The replicas start before the stream exists, and exit with 0 while browsers are connected."""
    key, products = ObjectId(), shop.db.products
    products.insert_one({"_id": key, "price": 0})
    replicas = [shop.add_replica("cache") for _ in range(2)]

    def prices():
        return [it.get(f"/price/{key}").json() for it in replicas]

    def expect(event, price):
        assert [next(it) for it in browsers] == [event] * len(browsers)
        assert prices() == [price, price]

    with ExitStack() as stack:
        browsers = [stack.enter_context(_browser(it)) for it in replicas * 5]
        expect("all", 0)
        products.update_one({}, {"$set": {"price": 1}})
        assert prices() == [0, 0]
        connector = shop.publish("products")
        expect("all", 1)
        products.update_one({}, {"$set": {"price": 2}})
        expect([str(key)], 2)
        assert shop.ask("STREAM.INFO.cs")["state"]["consumer_count"] < len(browsers)

        shop.restart_nats(is_crash=False)
        products.update_one({}, {"$set": {"price": 3}})
        expect([str(key)], 3)

        assert connector.terminate() == 0
        shop.ask("STREAM.DELETE.cs")
        products.update_one({}, {"$set": {"price": 4}})
        shop.publish("products")
        expect("all", 4)
        products.drop()
        _wait(lambda: prices() == [None, None], timeout_s=30, what="the drop, before the ttl")
        shop.assert_clean_exit()


def test_the_cache_is_invalidated_whatever_the_type_of_the_ids(shop, project):
    """The key of the id "1001" is `s:1001`, and a caller may pass a number as a string."""
    shop.publish("products*")
    uri = shop.deployment.settings["MONGO_URI"]
    run_tool("node", "id_types.mjs", uri, shop.nats.url, cwd=project)


def test_each_write_is_attributed_to_its_own_author_or_to_nobody(shop):
    """The recipe's schema creates the collection with pre- and post-images."""
    key, entries = ObjectId(), shop.db.entries
    accounts, replica = shop.db.accounts, shop.add_replica("audit")
    shop.publish(
        "accounts", MONGO_FULL_DOCUMENT="required", MONGO_FULL_DOCUMENT_BEFORE_CHANGE="required"
    )
    for path in ("ann/1", "ann/2"):
        replica.get(f"/set/{key}/{path}")
    accounts.update_one({}, {"$set": {"balance": 3}})
    dump = accounts.find_one()
    _wait(lambda: entries.count_documents({}) == 3, what="the first entries")
    shop.restart_nats(is_crash=False)
    assert shop.deployment.run("snapshot", "accounts", "--wait").returncode == 0
    replica.get(f"/delete/{key}/bob")
    accounts.insert_one(dump)
    replica.get(f"/set/{key}/eve/4")
    accounts.delete_one({})
    _wait(lambda: entries.count_documents({}) == 7, what="all entries")

    def summary(entry):
        (balance,) = (it for it in entry["changed"] if it["field"] == "balance")
        return entry["operation"], entry["by"], balance.get("before"), balance.get("after")

    assert [summary(it) for it in entries.find().sort("_id")] == [
        ("insert", "ann", None, 1),
        ("update", "ann", 1, 2),
        ("update", None, 2, 3),
        ("delete", "bob", 3, None),
        ("insert", None, None, 3),
        ("update", "eve", 3, 4),
        ("delete", None, 4, None),
    ]
    shop.assert_clean_exit()


@pytest.mark.nightly
def test_every_row_has_its_customers_current_name_despite_concurrent_handlers(shop):
    orders, customers, random = shop.db.orders, shop.db.customers, Random(0)
    shop.add_replica("join")
    shop.publish("orders,customers")

    def write():
        for number in range(100):
            customer = ObjectId()
            order = orders.insert_one({"customer": customer, "total": number}).inserted_id
            customers.insert_one({"_id": customer, "name": "new"})
            random.choice(
                [
                    partial(
                        customers.update_one, {"_id": customer}, {"$set": {"name": f"c{number}"}}
                    ),
                    partial(customers.delete_one, {"_id": customer}),
                    partial(orders.update_one, {"_id": order}, {"$set": {"customer": ObjectId()}}),
                    partial(orders.delete_one, {"_id": order}),
                ]
            )()

    def is_joined():
        names = {it["_id"]: it["name"] for it in customers.find()}
        joined = {it["_id"]: (it["total"], names.get(it["customer"])) for it in orders.find()}
        return joined == {
            it["_id"]: (it["total"], it["customerName"]) for it in shop.db.rows.find()
        }

    racing = customers.insert_one({"name": "outdated"}).inserted_id  # see race.ts
    write()
    _wait(is_joined, what="the rows")
    orders.insert_one({"customer": racing, "total": 0})
    _wait(lambda: customers.find_one({"name": "current"}), what="the race")
    shop.restart_nats(is_crash=False)
    write()
    _wait(is_joined, what="the rows after the restart")
    shop.db.rows.insert_one({"total": -1, "customerName": "its delete was lost"})
    assert shop.deployment.run("snapshot", "orders", "--wait").returncode == 0
    _wait(is_joined, what="the repair")
    customers.drop()
    _wait(is_joined, what="the drop")
    shop.assert_clean_exit()
