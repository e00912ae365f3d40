"""`mnc` runs without asyncio's event loop policies, which Python 3.16 removes.

trio-asyncio still uses them. These tests delete them from an earlier Python.
"""

import os
import sys

import pytest
from tests.support.credentials import Authority

from mnc.commands.embedded.servers import free_port

pytestmark = pytest.mark.skipif(
    sys.version_info < (3, 14), reason="up to Python 3.13, trio-asyncio runs without patches"
)

_REMOVE_POLICIES = """
import asyncio, re, threading

removed = re.compile(".*Policy|_?[gs]et_event_loop_policy|__getattr__|iscoroutinefunction")
current = threading.local()
replacements = {
    "get_event_loop": lambda: asyncio._get_running_loop() or current.loop,
    "set_event_loop": lambda loop: setattr(current, "loop", loop),
    "new_event_loop": asyncio.SelectorEventLoop,
}
for module in (asyncio, asyncio.events, asyncio.unix_events, asyncio.coroutines):
    for name in list(vars(module)):
        if removed.fullmatch(name):
            delattr(module, name)
        elif name in replacements:
            setattr(module, name, replacements[name])
"""


@pytest.fixture(scope="module")
def python_path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("without_policies")
    (folder / "sitecustomize.py").write_text(_REMOVE_POLICIES)
    return os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))


@pytest.mark.parametrize("scheme", ["nats", "tls", "ws", "wss"])
def test_each_transport_publishes_and_reconnects(
    deploy, start_own_nats, tmp_path, python_path, scheme
):
    authority, websocket_port = Authority(tmp_path / "authority"), free_port()
    tls = authority.issue("127.0.0.1").server_config(authority.path)
    of_websocket = tls if scheme == "wss" else "no_tls: true"
    config = f"""
        {tls if scheme == "tls" else ""}
        allow_non_tls: true
        websocket {{ listen: "127.0.0.1:{websocket_port}", {of_websocket} }}
    """
    server = start_own_nats(extra_config=config)
    port = websocket_port if scheme.startswith("ws") else server.port
    trust = {"NATS_TLS_CA_FILE": str(authority.path)} if scheme in {"tls", "wss"} else {}
    deployment = deploy(
        nats_server=server,
        NATS_SERVER_URL=f"{scheme}://127.0.0.1:{port}",
        PYTHONPATH=python_path,
        **trust,
    )
    connector, users = deployment.start_ready(), deployment.db["users"]
    users.insert_many([{"text": "x" * 10_000} for _ in range(500)])
    server.kill()
    users.insert_one({"large": "x" * 3_000_000})
    start_own_nats(server.data_dir, port=server.port, extra_config=config)
    tail = deployment.run("tail", "--from", "start", "--count", "501")
    assert (tail.returncode, "Traceback" in tail.stderr) == (0, False), tail.stderr
    deployment.finish(501)
    assert "sitecustomize" not in connector.said()  # Python only prints an error in that file
