"""A real OpenSearch, and a proxy that makes single items of its bulk requests fail."""

import json
import os
import shutil
import subprocess
import tempfile
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
from tests.support.programs import install_opensearch

from mnc.commands.embedded.servers import ServerProcess, free_port

_NOBODY = "65534"
_SETPRIV = "setpriv", "--reuid", _NOBODY, "--regid", _NOBODY, "--clear-groups", "--pdeathsig=keep"
_AS_NOBODY = _SETPRIV if os.getuid() == 0 else ()
"""OpenSearch never runs as root."""


class OpenSearch:
    """One node with a small heap, whose files are all in `folder`."""

    def __init__(self, folder):
        self._folder, self._port = folder, free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._home = folder / "libexec" / "opensearch"
        # A copy, because OpenSearch writes beside its program, and `nobody` may not reach .venv.
        shutil.copytree(install_opensearch(), folder, symlinks=True, dirs_exist_ok=True)
        (self._home / "plugins").mkdir(exist_ok=True)
        if _AS_NOBODY:
            subprocess.run(["chown", "-hR", _NOBODY, folder], check=True)

    def start(self):
        command = [
            shutil.which("env"),
            f"--chdir={self._home}",
            f"OPENSEARCH_JAVA_HOME={self._folder / 'lib' / 'jvm'}",
            "OPENSEARCH_JAVA_OPTS=-Xms384m -Xmx384m -XX:TieredStopAtLevel=1",
            f"OPENSEARCH_TMPDIR={self._folder}",
            *_AS_NOBODY,
            self._home / "bin" / "opensearch",
            "-Ediscovery.type=single-node",
            "-Enetwork.host=127.0.0.1",
            f"-Ehttp.port={self._port}",
            f"-Etransport.port={free_port()}",
            "-Ecluster.routing.allocation.disk.threshold_enabled=false",
        ]
        self._server = ServerProcess("opensearch", command, port=self._port, data_dir=self._folder)
        self._server.wait_until(self._is_ready, timeout_s=600)

    def kill(self):
        self._server.kill()

    def _is_ready(self):
        try:
            return self.ask("GET", "/_cluster/health")["status"] != "red"
        except httpx.HTTPError:
            return False

    def ask(self, method, path, body=None):
        return _request(method, self.url + path, json=body).raise_for_status().json()


@contextmanager
def running_opensearch():
    with tempfile.TemporaryDirectory(prefix="mnc-opensearch-") as folder:
        server = OpenSearch(Path(folder))
        server.start()
        try:
            yield server
        finally:
            server.kill()


def _request(method, url, **body):
    headers = {"Content-Type": "application/json"}
    return httpx.request(method, url, headers=headers, timeout=120, trust_env=False, **body)


class BulkProxy(ThreadingHTTPServer):
    """Forwards everything, except the items of bulk requests whose ids are in `overloaded`.

    Those get the status 429, as from a shard with a full queue. A real queue can't be filled for
    a chosen item.
    """

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target, self.url = target, f"http://127.0.0.1:{self.server_port}"
        self.overloaded = set()
        self.refused = set()
        """The ids that were refused in a request whose other items were applied."""

    @contextmanager
    def running(self):
        with self:
            threading.Thread(target=self.serve_forever).start()
            try:
                yield self
            finally:
                self.shutdown()

    def forward_bulk(self, path, body):
        lines, kept, refusals = iter(body.splitlines(keepends=True)), b"", []
        for position, line in enumerate(lines):
            ((operation, item),) = json.loads(line).items()
            source = b"" if operation == "delete" else next(lines)
            if item["_id"] in self.overloaded:
                refusals.append((position, operation, item))
            else:
                kept += line + source
        items = []
        if kept:
            answer = _request("POST", self.target + path, content=kept)
            if answer.is_error or not refusals:
                return answer
            items = answer.json()["items"]
            self.refused |= {item["_id"] for _, _, item in refusals}
        failure = {"status": 429, "error": {"type": "rejected_execution_exception", "reason": ""}}
        for position, operation, item in refusals:
            items.insert(position, {operation: item | failure})
        return httpx.Response(200, json={"errors": True, "items": items})


class _Handler(BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with suppress(httpx.TransportError, ConnectionError):  # one side was killed: hang up
            if "/_bulk" in self.path:
                answer = self.server.forward_bulk(self.path, body)
            else:
                answer = _request(self.command, self.server.target + self.path, content=body)
            self.send_response(answer.status_code)
            self.end_headers()
            self.wfile.write(answer.content)

    do_GET = do_POST = do_PUT = do_DELETE = forward  # noqa: N815 - the names of http.server

    def log_message(self, *_):
        pass
