"""`mnc status` shows an instance's state, or explains why the instance can't be reached."""

import json
import socket
import threading
from contextlib import ExitStack, suppress

import pytest
from tests.support.forked import run_mnc
from tests.support.two_streams import first_stream
from tests.support.waiting import HANG_S, wait_until

from mnc.commands.cli import run


@pytest.fixture
def serve_bytes():
    """Yield a function that starts a server with a fixed response, and returns its URL.

    The server leaves its connections open.
    """
    with ExitStack() as cleanup:

        def serve(answer):
            listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))

            def accept():
                while True:
                    try:
                        connection, _ = listener.accept()
                    except OSError:  # closed at the end of the test
                        return
                    cleanup.callback(connection.close)
                    with suppress(ConnectionError):  # the command hangs up on an oversized answer
                        connection.recv(4096)
                        connection.sendall(answer)

            threading.Thread(target=accept, daemon=True).start()
            cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
            return f"http://127.0.0.1:{listener.getsockname()[1]}"

        yield serve


def test_status_accepts_a_config_file_that_relies_on_a_mongodb_environment_variable(tmp_path):
    """The config file hashes a field, which is valid only with MONGO_MASK_KEY in the environment.

    `mnc status` doesn't use MongoDB, but must not ignore that variable. Otherwise the command, and
    with it the container's health check, would reject a valid file.
    """
    config = tmp_path / "mnc.toml"
    config.write_text('mongo_mask_fields = ["email:hash"]\n')
    environ = {"MNC_CONFIG": str(config), "MONGO_MASK_KEY": "k" * 16, "HTTP_PORT": "1"}
    found = run_mnc("status", env=environ)
    assert "127.0.0.1:1" in found.stderr
    assert "MONGO_MASK" not in found.stderr


def _http(body, status="200 OK", *, more=0):
    return b"HTTP/1.1 %b\r\nContent-Length: %d\r\n\r\n%b" % (
        status.encode(),
        len(body) + more,
        body,
    )


@pytest.mark.sample
def test_status_shows_a_ready_instance_with_its_collections_and_exits_with_0(deploy, capfd):
    """The command finds the instance through either HTTP_PORT or `--url`."""
    deployment = deploy()
    connector = deployment.start_ready()
    port = connector.wait_for_log("service.started")[0]["http_port"]
    done = run_mnc("status", env={"HTTP_PORT": str(port)})
    assert (done.returncode, done.stderr) == (0, "")
    lines = done.stdout.splitlines()
    assert "instance\tready\tready" in lines
    assert sum(line.startswith("collections of this instance\t") for line in lines) == 2
    assert not any(line.startswith("cluster") for line in lines)

    assert run(["status", "--json", "--url", f"http://127.0.0.1:{port}/status"]) == 0
    status = json.loads(capfd.readouterr().out)
    assert status["stream"] == first_stream(deployment.stream)
    assert [*status["other_streams"]] == [deployment.stream]


def test_status_shows_why_an_instance_is_not_ready_and_exits_with_1(deploy, capfd):
    """In this test, the instance can't reach NATS."""
    connector = deploy(make_stream=False).start(NATS_SERVER_URL="nats://127.0.0.1:1")
    port = connector.wait_for_log("service.started")[0]["http_port"]
    assert run(["status", "--url", f"http://127.0.0.1:{port}"]) == 1
    assert "instance\treason\tNATS can't be reached" in capfd.readouterr().out
    assert run(["status", "--json", "--url", f"http://127.0.0.1:{port}"]) == 1


def test_status_on_a_terminal_shows_a_nats_outage(deploy, start_own_nats, capsys, monkeypatch):
    """The collections aren't shown as capturing, although their change stream is still open."""
    server = start_own_nats()
    connector = deploy(nats_server=server).start_ready()
    port = connector.wait_for_log("service.started")[0]["http_port"]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "200")

    def shown():
        run(["status", "--url", f"http://127.0.0.1:{port}"])
        return capsys.readouterr().out

    assert "capturing" in shown()
    server.kill()
    wait_until(lambda: connector.get("/status").json()["nats_error"], what="the outage")
    during_outage = shown()
    assert "NATS can't be reached" in during_outage
    assert "capturing" not in during_outage


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (_http(b"<html>"), "isn't the status of an mnc instance"),
        (_http(b'{"version":"1"}'), "isn't the status of an mnc instance"),
        (_http(b"{}", "404 Not Found"), "Not Found"),
        (_http(b"no", "500 \x1b[2J"), "doesn't answer"),
        (b"SSH-2.0-OpenSSH_9\r\n\r\n", "doesn't answer"),
        (
            _http(b"[", "302 Found").replace(b"\r\n\r", b"\r\nLocation: file:///etc\r\n\r"),
            "doesn't answer",
        ),
        (_http(b"{", more=10), "doesn't answer"),
        (b"", "doesn't answer"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * (33 * 1024 * 1024), "is larger than"),
    ],
)
def test_an_invalid_http_response_causes_a_one_line_error_and_exit_code_1(
    serve_bytes, capfd, answer, problem
):
    """The command must not hang, even though the server keeps the connection open."""
    timeout_s = 2 if problem == "doesn't answer" else HANG_S
    assert run(["status", "--timeout", str(timeout_s), "--url", serve_bytes(answer)]) == 1
    out, err = capfd.readouterr()
    assert out == ""
    assert problem in err
    assert len(err.splitlines()) == 1
    assert "\x1b" not in err


def test_a_refused_connection_is_reported_with_the_url_and_how_to_change_it(capfd, monkeypatch):
    """The error mentions `--url` and HTTP_PORT, and the exit code is 1."""
    monkeypatch.setenv("HTTP_PORT", "1")
    assert run(["status"]) == 1
    error = capfd.readouterr().err
    for word in ("http://127.0.0.1:1/status", "Connection refused", "--url", "HTTP_PORT"):
        assert word in error


def test_status_ignores_the_http_proxy_environment_variable(serve_bytes, capfd, monkeypatch):
    """The command connects directly, because such a proxy is meant for outbound traffic."""
    monkeypatch.setenv("http_proxy", serve_bytes(_http(b"{}", "407 Proxy")))
    assert run(["status", "--url", "http://127.0.0.1:1"]) == 1
    assert "Connection refused" in capfd.readouterr().err


@pytest.mark.parametrize(
    "url",
    ["", "localhost:3000", "ftp://a", "file:///etc/passwd", "http://", "http://a:x", "http://a b"],
)
def test_status_exits_with_2_for_an_invalid_url(url, capfd):
    """Anything other than a well-formed HTTP URL is a usage error."""
    assert run(["status", "--url", url]) == 2
    assert "--url" in capfd.readouterr().err
