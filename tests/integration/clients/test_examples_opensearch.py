"""The OpenSearch example, set up by the commands in docs/search-index.md, on a real server."""

import json
import os
import random
import re
import signal
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID

import pytest
from bson import Binary, Decimal128, ObjectId
from tests.support.jetstream import ask_jetstream
from tests.support.manual import code_blocks, settings_for_a_sink
from tests.support.missing import require_program
from tests.support.opensearch import BulkProxy, running_opensearch
from tests.support.sinks import CLIENT_PATH, OPERATIONS
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

from mnc.encode.bson_json import to_plain_json
from mnc.encode.document_id import encode_document_id

pytestmark = [*NIGHTLY]

_ROOT = Path(__file__).parents[3]
_EXAMPLE = _ROOT / "examples" / "opensearch"
_INSTALL, _CREATE, _RUN, _SEARCH = code_blocks("search-index.md", "Sync an OpenSearch index")
_TIMEOUT_S = 300  # several of the worker's longest backoffs

_ADA = ObjectId()
_CUSTOMERS = (_ADA, str(_ADA), 7, "7", "a.b@example.com", Binary.from_uuid(UUID(int=1)))
_ORDERS = 1200  # more than a batch, and than a page of search results


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """Install the locked version of the client that the recipe names, and return its folder."""
    (requirement,) = re.findall("'(.*)'", _INSTALL)
    assert f'opensearch = ["{requirement}"]' in (_ROOT / "pyproject.toml").read_text()
    folder = tmp_path_factory.mktemp("packages")
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--require-hashes"]
    subprocess.run([*command, "--target", folder, "-r", _ROOT / "locks/opensearch.txt"], check=True)
    return folder


@pytest.fixture(scope="module")
def opensearch():
    with running_opensearch() as server:
        yield server


class Shop:
    """Orders and customers in MongoDB, and everything from there to the index."""

    def __init__(self, deployment, opensearch, proxy, packages, start_process):
        self.deployment, self.opensearch, self.proxy = deployment, opensearch, proxy
        self.orders, self.customers = deployment.db["orders"], deployment.db["customers"]
        self._start_process = start_process
        self._env = deployment.settings | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{CLIENT_PATH['PYTHONPATH']}:{packages}",
            "OPENSEARCH_URL": proxy.url,
        }

    def run(self, commands):
        options = {"cwd": _EXAMPLE, "env": self._env, "stdout": subprocess.PIPE}
        return subprocess.run(["bash", "-c", commands], check=True, **options).stdout

    def start_worker(self):
        command = f'cd "$0" && exec {_RUN.strip().removesuffix("&")}'
        self.worker = self._start_process(["bash", "-c", command, _EXAMPLE], self._env)

    def configure(self, index, settings):
        self.opensearch.ask("PUT", f"/{index}/_settings", settings)

    def rename(self, customer, name):
        self.customers.update_one({"_id": customer}, {"$set": {"name": name}}, upsert=True)

    def indexed(self):
        """Read the entries by id. A refresh here would hide one that the example has omitted."""
        ids = [str(number) for number in range(2 * _ORDERS)]
        found = self.opensearch.ask("POST", "/orders/_mget", {"ids": ids})["docs"]
        entries = {int(it["_id"]): it["_source"] for it in found if it["found"]}
        return {
            key: (it.get("order"), it.get("customer_name"), "error" in it)
            for key, it in entries.items()
        }

    def wait_until_equal(self, *, rejected=()):
        names = {encode_document_id(it["_id"]): it["name"] for it in self.customers.find()}
        expected = {
            it["_id"]: (
                json.loads(to_plain_json(it)),
                names.get(encode_document_id(it.get("customerId"))),
                False,
            )
            for it in self.orders.find()
        } | dict.fromkeys(rejected, (None, None, True))
        _wait(lambda: self._is_caught_up() and self.indexed() == expected, "an equal index")

    def _is_caught_up(self):
        subject = f"CONSUMER.INFO.{self.deployment.stream}.search"
        consumer = ask_jetstream(self.deployment.nats_url, subject)
        return consumer.get("num_pending") == consumer.get("num_ack_pending") == 0

    def search(self):
        """Return the ids that each of the recipe's searches finds."""
        self.opensearch.ask("POST", "/_refresh")
        answers = (json.loads(self.run(line)) for line in _SEARCH.splitlines())
        return [{int(hit["_id"]) for hit in it["hits"]["hits"]} for it in answers]


def _wait(condition, what):
    wait_until(condition, timeout_s=_TIMEOUT_S, what=what)


@pytest.fixture
def empty_shop(deploy, opensearch, packages, start_process):
    require_program("curl")
    settings = settings_for_a_sink() | {"MONGO_WATCH_OPERATIONS": OPERATIONS}
    deployment = deploy(collections=["orders", "customers"], make_stream=False, **settings)
    with BulkProxy(opensearch.url).running() as proxy:
        yield Shop(deployment, opensearch, proxy, packages, start_process)


@pytest.fixture
def shop(empty_shop):
    """Return a shop whose existing orders the worker has indexed."""
    shop = empty_shop
    shop.opensearch.ask("DELETE", "/orders-1,customer_names-1?ignore_unavailable=true")
    shop.customers.insert_many({"_id": it, "name": f"No. {n}"} for n, it in enumerate(_CUSTOMERS))
    order = {"total": Decimal128("12.50"), "placed": datetime(2026, 1, 2, 3, 4, 5, 678000, UTC)}
    shop.orders.insert_many(
        {"_id": n, "customerId": _CUSTOMERS[n % len(_CUSTOMERS)], **order} for n in range(_ORDERS)
    )
    shop.deployment.start_ready()
    shop.run(_CREATE)
    shop.configure("orders,customer_names", {"refresh_interval": -1})
    shop.start_worker()
    shop.wait_until_equal()
    return shop


def test_names_stay_current_whichever_collection_changes_first(shop):
    """An order may precede its customer, or race with a rename, and every change may come twice."""
    shop.orders.insert_many([{"_id": 2000, "customerId": "late"}, {"_id": 2001}])
    shop.orders.insert_one({"_id": 2002, "customerId": 7.0, "note": "x" * 1_200_000})
    shop.wait_until_equal()
    shop.rename("late", "Ada Lovelace")
    shop.wait_until_equal()
    assert shop.search() == [{2000}, set()]

    rng = random.Random(0)
    for number in range(300):
        order, customer = {"_id": rng.randrange(30)}, rng.choice(_CUSTOMERS)
        shop.orders.update_one(order, {"$set": {"customerId": customer}}, upsert=True)
        shop.rename(customer, f"Name {number}")
        shop.orders.delete_one({"_id": rng.randrange(60)})
    shop.customers.delete_one({"_id": 7})
    shop.wait_until_equal()

    assert shop.worker.exit_code(signal.SIGTERM) == 0
    restart = ("workers", "restart", "search", "--from", "start", "--yes")
    _wait(lambda: shop.deployment.run(*restart).returncode == 0, "a restart")
    shop.start_worker()
    shop.wait_until_equal()


def test_snapshots_and_drops_remove_what_is_gone(shop):
    """A snapshot repairs lost deletes and a deleted index, and a drop needs no snapshot."""
    assert shop.worker.exit_code(signal.SIGTERM) == 0
    shop.orders.delete_one({"_id": 1})
    shop.customers.delete_one({"_id": _ADA})
    url, stream = shop.deployment.nats_url, shop.deployment.stream
    for name in ("orders", "customers"):
        purge = url, f"STREAM.PURGE.{stream}", {"filter": f"{stream}.{name}.delete.*"}
        _wait(lambda purge=purge: ask_jetstream(*purge)["purged"], "a lost delete")
    for name in ("orders", "customers"):  # in this order, only the last snapshot's end fixes names
        shop.run(f"mnc snapshot {name} --wait")
    shop.start_worker()
    shop.wait_until_equal()

    shop.opensearch.ask("DELETE", "/orders-1")
    shop.orders.insert_one({"_id": 1})
    shop.worker.wait_for("index_not_found_exception")
    shop.run(_CREATE)
    shop.wait_until_equal()

    shop.customers.drop()
    shop.rename(7, "Eve")
    shop.wait_until_equal()
    shop.orders.drop()
    shop.orders.insert_one({"_id": 1, "customerId": 7})
    shop.wait_until_equal()
    shop.orders.aggregate([{"$set": {"_id": 2}}, {"$out": "orders"}])  # a rename, and its snapshot
    shop.wait_until_equal()
    shop.deployment.client.drop_database(shop.deployment.db)
    shop.wait_until_equal()


def test_a_partly_failed_bulk_request_loses_nothing_and_keeps_no_old_version(shop):
    """Invalid orders become visible errors, and valid ones are retried until they are stored."""
    assert shop.worker.exit_code(signal.SIGTERM) == 0  # so that the changes share a batch
    invalid = {1: {"total": "free"}, 2: {"status": "x" * 40_000}, 3: {"customerId": [7]}}
    shop.orders.update_many({"_id": {"$lt": 100}}, {"$set": {"status": "paid"}})
    for number, fields in invalid.items():
        shop.orders.update_one({"_id": number}, {"$set": fields})
    shop.proxy.overloaded = {"4", "50"}
    shop.start_worker()
    _wait(lambda: "rejected_execution_exception" in shop.worker.said, "the worker's own retries")
    assert "is rate limited" in shop.worker.said
    assert "splits" not in shop.worker.said
    shop.proxy.overloaded = set()
    shop.wait_until_equal(rejected=invalid)
    assert shop.search()[1] == set(invalid)

    shop.configure("orders", {"blocks.write": True})
    shop.rename(7, "Eve")  # the name is stored, but its orders fail
    shop.worker.wait_for("cluster_block_exception")
    shop.configure("orders", {"blocks.write": False})
    for number in invalid:
        shop.orders.replace_one({"_id": number}, {"customerId": 7})
    shop.wait_until_equal()
    assert shop.search()[1] == set()


def test_the_index_catches_up_after_an_outage_and_a_kill(shop):
    """OpenSearch crashes, and then the worker is killed halfway through a customer's orders."""
    shop.opensearch.kill()
    try:
        shop.rename(7, "Eve")
        shop.orders.delete_one({"_id": 1})
        shop.orders.update_many({}, {"$set": {"status": "paid"}})
        shop.worker.wait_for("ConnectionError")
    finally:
        shop.opensearch.start()
    shop.wait_until_equal()

    shop.proxy.overloaded = {"0"}
    shop.rename(_ADA, "Ada")
    _wait(lambda: shop.proxy.refused, "a partly applied rename")
    shop.worker.kill()
    assert [shop.indexed()[number][1] for number in (0, len(_CUSTOMERS))] == ["No. 0", "Ada"]
    shop.proxy.overloaded = set()
    shop.start_worker()
    shop.wait_until_equal()


@pytest.mark.parametrize(
    ("name", "value"), [("NATS_PAYLOAD", "document"), ("MONGO_WATCH_OPERATIONS", "insert,delete")]
)
def test_the_example_exits_and_names_an_unsuitable_setting(name, value, empty_shop):
    """Otherwise names would be missing, or dropped orders would stay, without any error."""
    empty_shop.orders.insert_one({"_id": 1})
    empty_shop.deployment.start_ready(**{name: value})
    empty_shop.run("mnc snapshot orders --wait")
    empty_shop.start_worker()
    assert empty_shop.worker.exit_code() == 1
    assert name in empty_shop.worker.said
