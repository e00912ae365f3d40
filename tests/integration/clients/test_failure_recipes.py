"""The recipes of docs/recipes.md for an HTTP API and for outdated writes, on real servers."""

import asyncio
import math
import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import ModuleType

import httpx
import mnc_client
import nats
from tests.conformance.services import start_stream
from tests.support.asyncio_loop import run_asyncio
from tests.support.manual import service_recipes
from tests.support.sinks import OPERATIONS

__all__ = ["start_stream"]


def _service(**names):
    service = ModuleType("service")
    exec(service_recipes("python"), vars(service))  # noqa: S102
    vars(service).update(names)
    return service


def _run_until_handled(stream, name, start):
    async def run():
        stop = asyncio.Event()
        async with await nats.connect(stream.nats.url) as client, asyncio.TaskGroup() as tasks:
            tasks.create_task(start(client.jetstream(), stop=stop))
            done = await asyncio.to_thread(stream.deployment.run, "wait", name, timeout_s=120)
            stop.set()
        assert done.returncode == 0, done.stderr

    run_asyncio(run())


@contextmanager
def _api(answer):
    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            status, retry_after = answer(self.path.rpartition("/")[2])
            self.send_response(status)
            if retry_after:
                self.send_header("Retry-After", retry_after)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_the_http_recipe_waits_at_429_stores_at_400_and_retries_at_503(start_stream):
    stream, calls = start_stream(), defaultdict(list)
    failed = stream.deployment.db["failed"]

    def answer(key):
        calls[key].append(now_s := time.time())
        match key, len(calls[key]):
            case "limited", 1:
                return 429, "1"
            case "limited", 2:
                return 429, formatdate(math.ceil(now_s) + 1, usegmt=True)
            case "limited", 3:
                return 429, ""
            case "invalid", _:
                return 400, ""
            case "down", number if number < 4:
                return 503, ""
        return 200, ""

    stream.insert(["limited", "invalid", "down", "valid"], "orders")
    expected = {"limited": 4, "invalid": 1, "down": 4, "valid": 1}
    with _api(answer) as url:
        service = _service(failed=failed, crm=httpx.AsyncClient(base_url=url, trust_env=False))

        async def start(js, stop):
            async with service.crm:
                await service.run_crm(js, stop=stop, retry_delay_s=0.01)

        _run_until_handled(stream, "crm", start)
    assert {key: len(it) for key, it in calls.items()} == expected
    first_s, second_s, third_s, _ = calls["limited"]
    assert min(second_s - first_s, third_s - second_s) >= 0.99
    (record,) = failed.find()
    assert record["error"].startswith("PermanentError")


def test_the_destination_rejects_every_write_that_comes_after_a_later_one(start_stream):
    """The history has a snapshot, a transaction, a delete, and an id too long for an order."""
    stream, long_id, changes = start_stream(), "x" * 5000, []
    users, mirror = stream.users, stream.deployment.db["mirror"]
    stream.insert(["kept", "deleted", long_id], n=0)
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
    with users.database.client.start_session() as session, session.start_transaction():
        for number in (1, 2):
            users.replace_one({"_id": "kept"}, {"n": number, "note": "$n"}, session=session)
    users.replace_one({"_id": long_id}, {"n": 1})
    users.delete_one({"_id": "deleted"})

    def start(js, stop):
        return mnc_client.work(js, "cs", "users", "recorder", changes.append, stop=stop)

    _run_until_handled(stream, "recorder", start)
    assert changes[-1].action == "delete"
    service = _service(mirror=mirror)
    for number, change in enumerate(changes):
        service.mirror_order(change)
        for late in changes[:number] if change.key in {"kept", "deleted"} else ():
            if late.key == change.key:
                service.mirror_order(late)
        if change.key:  # the snapshot's boundaries have none
            assert mirror.find_one(change.key)["order"] == change.bson_document
    assert [it.operation for it in changes].count("read") == 3
    assert sorted(it["order"]["n"] for it in mirror.find() if it["order"]) == [1, 2]


def test_a_replay_repairs_what_a_handler_has_written_wrongly(start_stream):
    """`mnc workers restart` delivers the changes with the ids that the records already have."""
    stream, calls = start_stream(), []
    mirror = stream.deployment.db.mirror
    service = _service(mirror=mirror)
    stream.insert([1, 2], total=1)
    stream.users.update_one({"_id": 1}, {"$set": {"total": 5}})
    stream.users.delete_one({"_id": 2})

    def start(js, stop):
        def handle(change):
            service.mirror_order(change)
            calls.append(change)

        return mnc_client.work(js, "cs", "users", "mirror", handle, stop=stop)

    _run_until_handled(stream, "mirror", start)
    mirror.update_many({}, {"$set": {"order": {"total": 0}}})  # the bug
    restart = stream.deployment.run("workers", "restart", "mirror", "--ago", "1h", "--yes")
    assert restart.returncode == 0, restart.stderr
    _run_until_handled(stream, "mirror", start)
    assert len(calls) == 8
    assert [it["order"] for it in mirror.find().sort("_id")] == [{"_id": 1, "total": 5}, None]


def test_the_mirror_follows_a_restore_a_rename_and_a_snapshot_despite_late_calls(start_stream):
    """After each change, every earlier one is repeated, as a thawed replica could."""
    stream = start_stream(MONGO_WATCH_OPERATIONS=OPERATIONS, MONGO_SNAPSHOT="when_needed")
    users, database, changes = stream.users, stream.deployment.db, []
    stream.insert(["restored", "dropped"])
    users.drop()
    users.insert_one({"_id": "restored"})
    database.staging.insert_many([{"_id": "restored", "n": 1}, {"_id": "staged"}])
    database.staging.rename("users", dropTarget=True)

    def start(js, stop):
        return mnc_client.work(js, "cs", "users", "recorder", changes.append, stop=stop)

    _run_until_handled(stream, "recorder", start)
    users.insert_one({"_id": "lost"})
    users.delete_one({"_id": "lost"})
    users.insert_one({"_id": "last"})
    assert stream.deployment.run("snapshot", "users", "--wait").returncode == 0
    _run_until_handled(stream, "recorder", start)

    service, seen = _service(mirror=database.mirror), []

    def orders():
        return {it["_id"]: it["order"] for it in database.mirror.find() if it["order"]}

    for change in (it for it in changes if it.action != "delete"):  # only the snapshot shows it
        service.mirror_order(change)
        expected = orders()
        assert change.action != "clear" or not expected
        for late in seen:
            service.mirror_order(late)
        assert orders() == expected
        seen.append(change)
    assert orders() == {it["_id"]: it for it in users.find()}
