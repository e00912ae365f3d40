"""The TypeScript example keeps a Meilisearch index equal to a collection."""

import json
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest
from bson import ObjectId, json_util
from tests.conformance.harness import nats_config
from tests.support.consumers import copy_clients, require_current_node, run_tool
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import ask_jetstream, publish_message
from tests.support.manual import settings_for_a_sink
from tests.support.programs import install_meilisearch
from tests.support.servers import login
from tests.support.sinks import OPERATIONS
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import ServerProcess, free_port
from mnc.encode.bson_json import to_plain_json

_API_KEY = "a-key-for-this-test-only"
_SETTINGS = {"NATS_STREAM_NAME": "cs", **settings_for_a_sink()}
_SETTINGS |= {"MONGO_WATCH_OPERATIONS": OPERATIONS}
_PLAIN = _SETTINGS | {"NATS_PAYLOAD": "document"}


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """Return the example's folder, with its packages installed."""
    require_current_node()
    folder = copy_clients(tmp_path_factory.mktemp("search")) / "examples" / "typescript"
    run_tool("npm", "install", "--no-audit", "--prefer-offline", cwd=folder)
    return folder


class Meilisearch:
    def __init__(self, folder, http):
        self._folder, self._http, self._port = folder, http, free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        folder.mkdir()
        self.start()

    def start(self):
        command = [install_meilisearch(), "--no-analytics", "--master-key", _API_KEY]
        command += ["--http-addr", f"127.0.0.1:{self._port}", "--log-level", "WARN"]
        command += ["--db-path", self._folder / "data", "--dump-dir", self._folder / "dumps"]
        self.server = ServerProcess("meilisearch", command, port=self._port, data_dir=self._folder)
        self.server.wait_until(self._is_healthy)

    def _is_healthy(self):
        try:
            return self.ask("GET", "/health") == {"status": "available"}
        except httpx.TransportError:
            return False

    def ask(self, method, path):
        return self._http.request(method, self.url + path).json()

    def last_write(self):
        return self.ask("GET", "/tasks?types=documentAdditionOrUpdate&limit=1")["from"]

    def documents(self, index):
        return self.ask("GET", f"/indexes/{index}/documents?limit=10000").get("results", [])


@pytest.fixture
def meilisearch(tmp_path):
    with ExitStack() as cleanup:
        http = httpx.Client(
            headers={"Authorization": f"Bearer {_API_KEY}"},
            limits=httpx.Limits(max_keepalive_connections=0),
            **HTTP_OPTIONS,
        )
        instance = Meilisearch(tmp_path / "meilisearch", cleanup.enter_context(http))
        cleanup.callback(lambda: instance.server.kill())  # noqa: PLW0108 - a restart replaces it
        yield instance


@contextmanager
def _running(example, *urls, log):
    """Run the example until it is killed at the end; yield a function that waits while it runs."""
    command = ["node", "index_users.ts", *urls]
    environ = {"PATH": os.environ["PATH"], "MEILISEARCH_API_KEY": _API_KEY}
    with log.open("wb") as errors:
        process = subprocess.Popen(command, cwd=example, env=environ, stderr=errors)

    def wait_for(condition, what):
        def holds():
            assert process.poll() is None, log.read_text()
            return condition()

        wait_until(holds, timeout_s=90, what=what)

    try:
        yield wait_for
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("settings", [_SETTINGS, *variants(_PLAIN)], ids=["default", "plain"])
def test_the_example_compiles_with_generated_types(settings, example, monkeypatch):
    """The TypeScript example that fills a search index passes type checking.

    Its committed `users.d.ts` must equal the document type that `mnc config --events` generates.
    """
    committed = (example / "users.d.ts").read_text()
    required = {"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "users"}
    for name, value in (required | settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    run_tool("npm", "run", "types", cwd=example)
    assert (example / "users.d.ts").read_text() == committed
    run_tool("npm", "run", "check", cwd=example)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("settings", "to_json"),
    [(_SETTINGS, json_util.dumps), *variants((_PLAIN, to_plain_json))],
    ids=["default", "plain"],
)
def test_the_example_keeps_the_search_index_equal_to_the_collection(
    *, settings, to_json, example, meilisearch, deploy, start_own_nats, tmp_path
):
    """The index recovers from kills of the example and of Meilisearch, and from lost changes.

    The test also covers a snapshot, drops, a rename and a deleted index.
    """
    nats = start_own_nats(extra_config=nats_config())
    deployment = deploy(nats_server=nats, collections=["users"], make_stream=False, **settings)
    users = deployment.db["users"]
    ids = (*range(20), "42", "ann@example.com", "", "x" * 200, 2.5, ObjectId(), {"tenant": 1})
    users.insert_many({"_id": each, "name": "Ann", "n": 0, "_vectors": "text"} for each in ids)
    deployment.start_ready()
    log = tmp_path / "example.log"
    running = partial(_running, example, login(nats.url, "reader"), meilisearch.url, log=log)

    def equals():
        indexed = [entry["document"] for entry in meilisearch.documents("users")]
        stored = [json.loads(to_json(document)) for document in users.find()]
        return sorted(indexed, key=json.dumps) == sorted(stored, key=json.dumps)

    def snapshot():
        assert deployment.run("snapshot", "users", "--wait").returncode == 0

    with running() as wait_for:
        wait_for(equals, "the first snapshot")
        users.insert_one({"_id": "bob", "name": "Robert", "text": "x" * 1_200_000})
        wait_for(equals, "a large document")
    (hit,) = meilisearch.ask("GET", "/indexes/users/search?q=robrt")["hits"]
    assert hit["document"]["_id"] == "bob"
    users.delete_one({"_id": "bob"})

    for number in range(3):  # each run is killed as soon as it has queued a write
        users.delete_one({"_id": number})
        for _ in range(20):
            users.update_many({}, {"$inc": {"n": 1}})
        before = meilisearch.last_write()
        with running() as wait_for:
            wait_for(lambda before=before: meilisearch.last_write() != before, "a write")
    with running() as wait_for:
        wait_for(equals, "the changes")
        meilisearch.server.kill()
        users.update_many({}, {"$inc": {"n": 1}})
        wait_for(lambda: "waiting for Meilisearch" in log.read_text(), "the outage")
        meilisearch.start()
        wait_for(equals, "the changes during the outage")

    users.delete_one({"_id": 15})  # the purge removes this event before the example reads it
    snapshot()
    assert ask_jetstream(nats.url, "STREAM.PURGE.cs", {"filter": "cs.users.>"})["purged"]
    with running() as wait_for:
        wait_for(lambda: "run `mnc snapshot users`" in log.read_text(), "a report of the loss")
        assert not equals()
        snapshot()
        wait_for(equals, "the snapshot")
        _replace_in_every_way(users, partial(wait_for, equals))

    meilisearch.ask("DELETE", "/indexes/users")
    wait_until(lambda: not meilisearch.documents("users"), what="the index to be deleted")
    with running() as wait_for:
        wait_for(equals, "a rebuilt index")


def _replace_in_every_way(users, wait_until_equal):
    users.drop()
    users.insert_one({"_id": 1, "name": "Eve"})
    wait_until_equal("the new collection")
    users.database.client.drop_database(users.database)
    wait_until_equal("an empty index")
    users.insert_one({"_id": 2, "name": "Zoe"})
    users.aggregate([{"$set": {"_id": 3}}, {"$out": "users"}])
    wait_until_equal("the collection that $out has renamed into place")


@contextmanager
def _gateway(meilisearch, failures):
    """Yield the URL of a proxy that answers with the last of `failures` while there are any."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if failures:
                status, content = failures.pop()
            else:
                url, headers = meilisearch.url + self.path, self.headers.items()
                answer = httpx.request(
                    self.command, url, headers=headers, content=body, **HTTP_OPTIONS
                )
                status, content = answer.status_code, answer.content
            self.send_response(status)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_PATCH = forward  # noqa: N815 - the names of http.server

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.nightly
def test_the_example_handles_very_wide_documents_gateway_errors_and_several_nats_urls(
    example, meilisearch, start_own_nats, tmp_path
):
    """The example program that copies a collection into Meilisearch must not crash in a loop.

    The cases are documents with very many fields (an index allows only 65,535 field names), HTTP
    gateway errors, and a list of NATS servers instead of one URL.
    """
    nats = start_own_nats(extra_config=nats_config())
    ask_jetstream(nats.url, "STREAM.CREATE.cs", {"name": "cs", "subjects": ["cs.>"]})
    documents = [
        {"_id": 0, "name": "Ann", "seen": [{f"{it}": 1} for it in range(66_000)]},
        {"_id": 1, "name": "Bob", **{f"post{it}": 1 for it in range(2000)}},
        {"_id": 2, "name": "Eve", "city": "Rome"},
    ]
    for each in documents:
        event = {"operationType": "insert", "documentKey": {"_id": each["_id"]}}
        payload = json.dumps(event | {"fullDocument": each}, separators=(",", ":"))
        publish_message(nats.url, f"cs.users.insert.{each['_id']}", payload.encode())
    failures = [(502, b"<html>Bad Gateway</html>"), (503, b""), (429, b'{"message":"slow down"}')]
    servers = f"{login(nats.url, 'reader')}, {nats.url}"
    with (
        _gateway(meilisearch, failures) as url,
        _running(example, servers, url, log=tmp_path / "example.log") as wait_for,
    ):
        wait_for(lambda: len(meilisearch.documents("users")) == 3, "the documents")
    entries = meilisearch.documents("users")
    assert [it["document"] | json.loads(it.get("overflow", "{}")) for it in entries] == documents
    assert [it["document"]["name"] for it in entries] == ["Ann", "Bob", "Eve"]
    assert "overflow" not in entries[2]
    assert not failures
