"""JavaScript's and Go's workers keep their contract with handlers that call a real HTTP server.

The programs `tests/conformance/libraries.*` have this protocol:

- The argument is a JSON object with `url` and `workers`. All workers share one connection, and each
  runs in a context that has its `name`.
- A handler requests its worker's `url` with its `library`, and appends the number of the call. It
  treats the status 429 as a rate limit, and 422 as permanent.
- A worker stops after its first success or give-up; with `stops`, as soon as a call begins.
- Each of the user's functions prints its step, with the id from every part of the change, and then
  overwrites those parts.
"""

import json
import os
import re
import socket
import subprocess
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.conformance.services import TIMEOUT_S, install_program, unlinked
from tests.support.consumers import run_tool
from tests.support.jetstream import publish_message

__all__ = ["unlinked"]

_PROGRAMS = Path(__file__).parents[2] / "conformance"


class _Language(NamedTuple):
    program: str
    installation: tuple[str, ...]
    libraries: tuple[str, ...]


_LANGUAGES = {
    "javascript": _Language(
        "libraries.mjs",
        ("npm", "install", "--no-audit", "--prefer-offline", "axios@1"),
        ("fetch", "axios", "any"),
    ),
    "go": _Language(
        "libraries.go", ("go", "get", "golang.org/x/sync@v0.23.0"), ("http", "errgroup", "select")
    ),
}


class _Case(NamedTuple):
    first_answer: str
    options: dict
    steps: list[tuple[str, int]]
    """What follows the call of `orderBy`, with the change's attempt."""
    log: str


_GIVEN_UP = [("call", 1), ("give up", 1)]
_CASES = {
    "ordinary": _Case("500", {}, [("call", 1), ("call", 2)], "failed .*500"),
    "limited": _Case("429", {"maxAttempts": 1}, [("call", 1), ("call", 1)], "is rate limited"),
    "permanent": _Case("422", {}, _GIVEN_UP, "failed permanently .*422"),
    "timeout": _Case("none", {"maxAttempts": 1, "timeoutMs": 100}, _GIVEN_UP, "its timeout of 0.1"),
    "refused": _Case("", {"maxAttempts": 1}, _GIVEN_UP, "(?=.*(?i:refused)).*127.0.0.1:"),
    "stop": _Case("200", {"stops": True}, [("call", 1)], ""),
}


@pytest.fixture
def destination():
    """Serve `/ANSWER/CALL`: the first call gets that status or `none`, and later calls succeed."""
    is_over = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            _, answer, call = self.path.split("/")
            if answer == "none":
                is_over.wait()
                return
            with suppress(ConnectionError):  # a group cancels its other request
                self.send_response_only(int(answer) if call == "1" else 200)
                self.end_headers()

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        is_over.set()
        server.shutdown()


@pytest.fixture
def closed_destination():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@pytest.mark.nightly
@pytest.mark.parametrize(
    "language", [name for name in _LANGUAGES if os.environ.get("MNC_CLIENT", "") in ("", name)]
)
def test_each_library_fails_times_out_and_stops_as_the_manual_says(
    language, drivers, unlinked, destination, closed_destination
):
    """Every call also gets an unedited change in its worker's context, and no header is logged."""
    program, installation, libraries = _LANGUAGES[language]
    run_tool(*installation, cwd=drivers[language][-1].parent)
    command = install_program(drivers, language, "libraries", (_PROGRAMS / program).read_text())
    event = {"operationType": "insert", "documentKey": {"_id": 7}, "fullDocument": {"_id": 7}}
    payload = json.dumps(event).encode()
    publish_message(unlinked.nats.url, "cs.users.insert.7", payload, {"Nats-Msg-Id": "7"})
    cells = {f"{library}-{name}": case for library in libraries for name, case in _CASES.items()}
    workers = [
        {
            "name": name,
            "library": name.partition("-")[0],
            "url": f"{destination}/{case.first_answer}"
            if case.first_answer
            else closed_destination,
            **case.options,
        }
        for name, case in cells.items()
    ]

    argument = json.dumps({"url": unlinked.nats.url, "workers": workers})
    done = subprocess.run(
        [*command, argument], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )

    assert done.returncode == 0, done.stderr
    assert "CANARY" not in done.stderr
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert [
        line for line in lines if (line["ids"], line["context"]) != ([7] * 5, line["name"])
    ] == []
    for name, case in cells.items():
        steps = [(line["step"], line["attempt"]) for line in lines if line["name"] == name]
        assert steps == [("order", 1), *case.steps], name
        log = "\n".join(re.findall(f"the worker {name} (.*)", done.stderr))
        assert re.search(case.log or "^$", log), name
        consumer = unlinked.ask(f"CONSUMER.INFO.cs.{name}")
        assert (consumer["num_pending"], consumer["num_ack_pending"]) == (0, 0), name
