"""Every HTTP endpoint, tested over a real socket."""

import pickle
from functools import partial

import httpx
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs
from tests.stage.service.http.serving import (
    FakeProbes,
    FakeSignOuts,
    admin,
    answer_up,
    collection,
    raise_down,
    start_server,
)
from tests.support.http_client import HTTP_OPTIONS

from mnc.errors import CheckpointUnavailableError
from mnc.service.http.app import CHECK_DEADLINE_S, ask_servers, build_app, in_pieces
from mnc.support.concurrency.cached_answer import CachedAnswer

PATHS = ("/", "/health", "/livez", "/readyz", "/metrics", "/status")


@pytest.fixture
def probes():
    return FakeProbes()


@pytest.fixture
async def ask(probes, nursery, monkeypatch):
    """Return a function that sends one request to a server of `probes`."""
    monkeypatch.setattr("mnc.service.http.app.CHECK_DEADLINE_S", 0.1)
    port = await start_server(nursery, build_app(probes))

    async def request(path, method="GET"):
        with trio.fail_after(30):
            async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
                answer = await client.request(method, f"http://127.0.0.1:{port}{path}")
        assert answer.headers["cache-control"] == "no-store"  # error responses included
        return answer

    return request


@pytest.mark.parametrize(
    ("check", "status", "state"),
    [(answer_up, 200, b"UP"), (raise_down, 503, b"DOWN"), (trio.sleep_forever, 503, b"DOWN")],
    ids=["answers", "refuses", "hangs"],
)
@pytest.mark.parametrize("server", ["mongo", "nats"])
async def test_the_health_endpoint_reports_which_server_is_down(
    probes, ask, *, server, check, status, state
):
    """`/health` returns 503, and `"DOWN"` for the server whose check fails or hangs.

    The body is compared byte for byte, because it must match that of the connector that mnc
    replaces.
    """
    probes.checks[server] = check
    answer = await ask("/health")
    assert answer.status_code == status
    states = (state, b"UP") if server == "nats" else (b"UP", state)
    assert answer.content == b'{"nats":"%b","mongo":"%b"}' % states
    assert answer.headers["content-type"] == "application/json"


async def test_concurrent_health_requests_check_each_server_only_once(autojump_clock):
    """All requests get the same result within one timeout, and it is cached for a second."""
    asked = []

    async def hang():
        asked.append(trio.current_time())
        await trio.sleep_forever()

    checks = {"a": hang, "b": hang, "c": answer_up}
    health = CachedAnswer(partial(ask_servers, checks, deadline_s=CHECK_DEADLINE_S))
    states = []

    async def ask():
        states.append(await health.get())

    begin = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(ask)
    assert trio.current_time() - begin == pytest.approx(2)
    assert states == [{"a": "DOWN", "b": "DOWN", "c": "UP"}] * 50
    await trio.sleep(0.9)
    await ask()
    assert len(asked) == 2
    await trio.sleep(0.2)
    await ask()
    assert len(asked) == 4


async def test_liveness_does_not_depend_on_mongodb_or_nats(probes, ask):
    """`/livez` returns 200 as long as the process responds, even if both servers are down."""
    probes.checks.update(nats=raise_down, mongo=trio.sleep_forever)
    probes.reasons = ["NATS can't be reached."]
    answer = await ask("/livez")
    assert answer.status_code == 200
    assert answer.content == b'{"status":"alive"}'


@pytest.mark.parametrize("reasons", [[], ["users is waiting.", "movies lost its position."]])
async def test_the_readiness_endpoint_lists_why_the_instance_is_not_ready(probes, ask, reasons):
    """`/readyz` returns 503 with all the reasons, or 200 if there are none."""
    probes.reasons = reasons
    answer = await ask("/readyz")
    assert answer.status_code == (503 if reasons else 200)
    assert answer.json() == {"ready": not reasons, "reasons": reasons}


async def test_metrics_are_prometheus_text(probes, ask):
    """`/metrics` serves the exposition unchanged, as text format 0.0.4."""
    probes.exposition = [b"# TYPE mnc_up gauge\n", b"mnc_up 1.0\n"]
    answer = await ask("/metrics")
    assert answer.status_code == 200
    assert answer.content == b"".join(probes.exposition)
    assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_concurrent_metrics_scrapes_share_one_rendering():
    """Simultaneous requests for `/metrics` get the same text, which is generated only once.

    Generating the text yields to other tasks after each chunk. A later request gets fresh text.
    """
    built = []

    def build():
        for piece in range(100):
            built.append(piece)
            yield b"%d" % piece

    scrapes = CachedAnswer(partial(in_pieces, build), reuse_s=0)
    texts = []

    async def scrape():
        texts.append(b"".join(await scrapes.get()))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(scrape)
        for turn in range(50):
            assert len(built) <= turn
            await trio.lowlevel.checkpoint()
    assert texts == [b"".join(b"%d" % piece for piece in range(100))] * 3
    assert len(built) == 100
    await scrapes.get()
    assert len(built) == 200


async def test_a_metrics_scrape_completes_when_a_concurrent_scrape_is_cancelled():
    """Simultaneous requests for `/metrics` wait for the same text, which is generated only once.

    The client whose request started that work may disconnect halfway.
    """
    scrapes = CachedAnswer(partial(in_pieces, lambda: iter([b"piece"] * 10)), reuse_s=0)
    texts = []

    async def scrape():
        texts.append(list(await scrapes.get()))

    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as gone:
            async with trio.open_nursery() as first:
                first.start_soon(scrape)
                await trio.lowlevel.checkpoint()
                nursery.start_soon(scrape)
                await trio.lowlevel.checkpoint()
                gone.cancel()
    assert texts == [[b"piece" * 10]]


async def test_a_large_scrape_is_not_held_in_memory_at_its_full_size(ask, probes, monkeypatch):
    """A large `/metrics` response is kept compressed until it is sent, and still arrives intact.

    The metrics of 20,000 collections would otherwise take 100 MB for each slow client.
    """
    monkeypatch.setattr("mnc.service.http.app._PLAIN_BYTES", 100_000)
    line = b'mnc_lane_capturing{collection="tenant_%d",database="shop"} 1.0\n'
    probes.exposition = [(line % number) * 400 for number in range(200)]
    whole = b"".join(probes.exposition)
    answer = await ask("/metrics")
    assert (answer.content, int(answer.headers["Content-Length"])) == (whole, len(whole))
    assert len(pickle.dumps(await in_pieces(probes.metrics))) < len(whole) / 10


async def test_index_lists_every_path(ask):
    """`/` lists the other endpoints, so that users can find them."""
    answer = await ask("/")
    assert answer.status_code == 200
    assert set(answer.json()["paths"]) == {*PATHS} - {"/"}


async def test_head_is_get_without_a_body(ask):
    """HEAD gets the status and headers of GET, and no body."""
    got, head = await ask("/status"), await ask("/status", "HEAD")
    assert head.status_code == got.status_code
    assert head.headers["content-length"] == got.headers["content-length"]
    assert head.headers["content-type"] == got.headers["content-type"]
    assert head.content == b""


@pytest.mark.parametrize("path", ["/nothing", "/health/", "/%00", "/..%2fstatus"])
async def test_unknown_path_is_404(ask, path):
    """A path that isn't served is a 404 in JSON, never a redirect."""
    answer = await ask(path)
    assert answer.status_code == 404
    assert answer.json() == {"error": "Not Found"}


@pytest.mark.parametrize("path", PATHS)
async def test_wrong_method_is_405(ask, path):
    """A method other than GET and HEAD is a 405 that names the allowed ones."""
    answer = await ask(path, "POST")
    assert answer.status_code == 405
    assert {*answer.headers["allow"].split(", ")} == {"GET", "HEAD"}
    assert answer.json() == {"error": "Method Not Allowed"}


async def test_an_unexpected_exception_returns_500_without_leaking_details(probes, ask):
    """The exception is logged as an error, and the response has only a generic message."""

    async def fail():
        raise ZeroDivisionError

    probes.state = {"password": object()}
    probes.checks["mongo"] = fail
    for path, error in (("/status", TypeError), ("/health", ExceptionGroup)):
        with capture_logs() as logged:
            answer = await ask(path)
        assert answer.status_code == 500
        assert answer.json() == {"error": "Internal Server Error"}
        (line,) = logged
        assert (line["event"], line["log_level"]) == ("http.request_failed", "error")
        assert (line["path"], type(line["exc_info"])) == (path, error)


BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@pytest.fixture
async def ask_many(nursery):
    """Return a function that sends a GET request to a server with 1,000 collections."""
    names = [f"shop.c{number:03}" for number in range(999, -1, -1)]
    probes = FakeProbes(lanes=[*map(collection, names)])
    port = await start_server(nursery, build_app(probes))

    async def request(path, **options):
        with trio.fail_after(30):
            async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
                return await client.get(f"http://127.0.0.1:{port}{path}", **options)

    return request


async def test_the_root_path_serves_html_to_browsers_and_json_to_other_clients(ask_many):
    """Both responses have `Vary: Accept`, so that caches keep them apart."""
    page, other = await ask_many("/", headers=BROWSER), await ask_many("/")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert page.text.startswith("<!doctype html>")
    assert "/status" in other.json()["paths"]
    assert page.headers["vary"] == other.headers["vary"] == "Accept"


async def test_the_web_ui_has_a_strict_content_security_policy(ask_many):
    """The policy allows no external or inline resources, and requires Trusted Types."""
    policy = (await ask_many("/", headers=BROWSER)).headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "require-trusted-types-for 'script'" in policy
    assert "unsafe" not in policy
    assert "http" not in policy


async def test_the_web_ui_data_has_the_dialogs_collection_even_if_it_is_not_among_the_rows(
    ask_many,
):
    """A request changes a collection's rank, and its dialog must still show the outcome."""
    state = (await ask_many("/page.json", params={"chosen": "shop.c700"})).json()
    assert state["chosen"]["collection"] == "shop.c700"
    assert (await ask_many("/page.json", params={"chosen": "shop.c"})).json()["chosen"] is None


async def test_the_web_ui_data_is_filtered_and_limited_on_the_server(ask_many):
    """`/page.json` returns the first 50 of 1,000 collections, and accepts `name` and `rows`."""
    answer = await ask_many("/page.json")
    state = answer.json()
    assert len(answer.content) < 30_000
    assert [it["collection"] for it in state["collections"]] == [f"shop.c{i:03}" for i in range(50)]
    assert (state["total"], state["matching"]) == (1000, 1000)
    found = (await ask_many("/page.json", params={"name": "C99", "rows": 3})).json()
    assert [it["collection"] for it in found["collections"]] == [
        "shop.c990",
        "shop.c991",
        "shop.c992",
    ]
    assert found["matching"] == 10


@pytest.mark.parametrize("rows", ["-1", "x", "", "9" * 5000, "٣"])
async def test_invalid_numbers_in_query_parameters_cause_no_error(ask_many, rows):
    """`/page.json` returns 200 if `rows` is negative, huge, empty or not numeric."""
    answer = await ask_many("/page.json", params={"rows": rows})
    assert answer.status_code == 200
    assert len(answer.json()["collections"]) <= 1000


class CountingEvents:
    problem, is_loading, shows_documents = None, False, True
    asked = 0

    def latest(self):
        self.asked += 1
        return []


async def test_the_stream_is_not_read_while_live_events_are_off(nursery):
    events = CountingEvents()
    port = await start_server(nursery, build_app(FakeProbes(), events=events))
    async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
        for query, asked in (("?events=off", 0), ("", 1)):
            assert (await client.get(f"http://127.0.0.1:{port}/page.json{query}")).is_success
            assert events.asked == asked


class CountingProbes(FakeProbes):
    reads = 0

    async def status(self):
        self.reads += 1
        return await super().status()


async def test_web_ui_requests_share_a_cached_status(nursery):
    """The status of the collections is computed once a second, not once for each request."""
    probes = CountingProbes()
    port = await start_server(nursery, build_app(probes))
    async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
        for _ in range(10):
            await client.get(f"http://127.0.0.1:{port}/page.json")
    assert probes.reads <= 2


KEY = "a token for tests"
OWN = {"Sec-Fetch-Site": "same-origin"}
PAUSE = {"action": "pause", "collection": "shop.orders"}


class FakeRequests:
    def __init__(self):
        self.paused = []

    async def pause(self, namespace):
        self.paused.append(str(namespace))
        return True


@pytest.fixture
def actions():
    return FakeRequests()


@pytest.fixture
def sign_outs():
    return FakeSignOuts()


@pytest.fixture
async def client(actions, sign_outs, nursery):
    port = await start_server(
        nursery, build_app(FakeProbes(), admin=admin(KEY, actions, sign_outs))
    )
    with trio.fail_after(20):
        async with httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", headers=OWN, **HTTP_OPTIONS
        ) as client:
            yield client


async def test_an_admin_action_requires_signing_in_and_is_logged(client, actions):
    """The log records the action and the client's address, but never the admin token."""
    with capture_logs() as logged:
        assert (await client.post("/actions", json=PAUSE)).status_code == 403
        assert (await client.post("/sign-in", json={"token": "wrong"})).status_code == 403
        answer = await client.post("/sign-in", json={"token": KEY})
        assert (await client.post("/actions", json=PAUSE)).status_code == 200
    assert actions.paused == ["shop.orders"]
    assert logged == [
        {"event": "admin.refused", "log_level": "warning", "address": "127.0.0.1"},
        {"event": "admin.requested", "log_level": "info", "address": "127.0.0.1", **PAUSE},
    ]
    cookie = answer.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=strict" in cookie
    assert (await client.get("/page.json")).json()["is_signed_in"] is True
    await client.post("/sign-out", json={})
    assert (await client.get("/page.json")).json()["is_signed_in"] is False


async def test_a_sign_out_that_cannot_be_stored_says_so_and_applies_on_this_instance(
    client, sign_outs
):
    cookies = (await client.post("/sign-in", json={"token": KEY})).cookies
    sign_outs.error = CheckpointUnavailableError("no primary")
    answer = await client.post("/sign-out", json={})
    assert "change HTTP_ADMIN_TOKEN" in answer.json()["problem"]
    assert not client.cookies
    client.cookies = cookies
    assert (await client.post("/actions", json=PAUSE)).status_code == 403


async def test_admin_actions_from_another_origin_are_rejected(client, actions):
    """To prevent CSRF, even a signed-in browser must send the request from the web UI itself."""
    await client.post("/sign-in", json={"token": KEY})
    for headers in ({"Sec-Fetch-Site": "cross-site"}, {"Sec-Fetch-Site": "same-site"}):
        answer = await client.post("/actions", json=PAUSE, headers=headers)
        assert answer.status_code == 403
    assert (await client.get("/actions", params=PAUSE)).status_code == 405
    assert actions.paused == []


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 400),
        (b"[]", 400),
        (b"{}", 400),
        (b'{"action":"pause","collection":1}', 400),
        (b'{"action":"drop","collection":"a.b"}', 400),
        (b'{"action":"rewind","collection":"a.b"}', 400),
        (b'{"action":"rewind","collection":"a.b","to":"yesterday"}', 400),
        (b'{"action":"rewind","collection":"a.b","to":"2024-03-02T09:14:07"}', 400),
        (b'{"action":"rewind","collection":"a.b","to":"9999-03-02T09:14:07Z"}', 400),
        (b"x" * 5000, 413),
    ],
)
async def test_invalid_admin_requests_are_rejected(client, body, status):
    """A malformed or incomplete body gets a 400, and an oversized body gets a 413."""
    await client.post("/sign-in", json={"token": KEY})
    answer = await client.post("/actions", content=body)
    assert answer.status_code == status
    assert "error" in answer.json()


async def test_admin_endpoints_are_disabled_without_an_admin_token(nursery):
    """`/actions` and `/sign-in` return 404, and the web UI offers no sign-in."""
    port = await start_server(nursery)
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", **HTTP_OPTIONS) as client:
        assert (await client.post("/actions", json=PAUSE, headers=OWN)).status_code == 404
        assert (await client.post("/sign-in", json={}, headers=OWN)).status_code == 404
        assert (await client.get("/page.json")).json()["is_signed_in"] is None


_SIGN_IN = b"POST /sign-in HTTP/1.1\r\nHost: mnc\r\nConnection: close\r\n"
_FROM_PAGE = _SIGN_IN + b"Sec-Fetch-Site: same-origin\r\n"


def _with_body(body):
    return _FROM_PAGE + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


_MALFORMED = {
    "body ends early": (_FROM_PAGE + b'Content-Length: 40\r\n\r\n{"token":', 400),
    "bad chunk": (_FROM_PAGE + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
    "origin is no URL": (_SIGN_IN + b"Origin: http://[\r\n\r\n", 403),
    "not UTF-8": (_with_body(b'{"token":"\xff"}'), 400),
    "half of a character": (_with_body(b'{"token":"\\ud800"}'), 400),
    "nested": (_with_body(b"[" * 4000), 400),
    "host is no name": (
        b"GET /web_ui.css HTTP/1.1\r\nHost: [/x?\r\nConnection: close\r\n\r\n",
        200,
    ),
    "bad query and cookie": (
        b"GET /page.json?%ff=%&rows=- HTTP/1.0\r\nCookie: \xff;=\r\n\r\n",
        200,
    ),
}


@pytest.mark.parametrize(("sent", "status"), _MALFORMED.values(), ids=_MALFORMED)
async def test_a_malformed_request_is_not_logged_as_a_bug(client, sent, status):
    """Logged errors trigger alerts, so an unauthenticated client must not be able to cause one."""
    with capture_logs() as logged:
        async with await trio.open_tcp_stream("127.0.0.1", client.base_url.port) as stream:
            await stream.send_all(sent)
            if sent.endswith(b":"):  # the client gives up in the middle of the body
                await stream.send_eof()
            answer = b"".join([part async for part in stream])
        await trio.testing.wait_all_tasks_blocked()
    assert answer.startswith(b"HTTP/1.1 %d" % status)
    assert [line for line in logged if line["log_level"] != "debug"] == []
