"""Behind a proxy that passes only HTTP, NATS is reached through WebSockets."""

import pytest
from tests.support.servers import websocket_url

_LARGE = "x" * 3_000_000


@pytest.fixture
def server(start_own_nats):
    return start_own_nats(extra_config='websocket { listen: "127.0.0.1:-1", no_tls: true }')


def test_events_arrive_through_a_websocket(server, deploy, start_own_nats):
    """Small and large events are published in order, even across a crash of the NATS server."""
    url = websocket_url(server)
    deployment = deploy(nats_server=server, NATS_SERVER_URL=url)
    deployment.start_ready()
    users = deployment.db["users"]
    users.insert_many([{"text": "x" * 1000} for _ in range(5000)])
    users.insert_one({"large": _LARGE})
    server.kill()
    users.delete_many({})
    port = url.rpartition(":")[2]
    start_own_nats(
        server.data_dir,
        port=server.port,
        extra_config=f'websocket {{ listen: "127.0.0.1:{port}", no_tls: true }}',
    )
    assert _LARGE in deployment.run("tail", "--from", "start", "--count", "5001", "--json").stdout
    assert f"connected to 127.0.0.1:{port}" in deployment.run("check").stdout
    deployment.finish(10_002)


def test_check_explains_a_websocket_url_that_points_at_the_wrong_port(server, deploy, nats_server):
    """The URL points first at the plain NATS port, then at an unrelated HTTP server."""
    deployment = deploy(NATS_SERVER_URL=server.url.replace("nats", "ws"))
    assert "no WebSocket at this address: check NATS_SERVER_URL" in deployment.run("check").stdout
    connector = deployment.start(NATS_SERVER_URL=nats_server.url)
    connector.wait_ready()
    address = f"ws://127.0.0.1:{connector.log('service.started')[0]['http_port']}/nats"
    deployment.settings["NATS_SERVER_URL"] = address
    assert "no WebSocket at this address (HTTP status 403)" in deployment.run("check").stdout
