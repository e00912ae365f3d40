"""How the web UI renders a sample status in a real browser. `test_web_ui.py` has a real service.

MNC_SCREENSHOTS=1 updates the manual's screenshots.
"""

import os
import threading
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest
import trio
from tests.fakes.values import worker_status
from tests.stage.service.http.serving import FakeProbes, admin, collection, start_server, stuck
from tests.support.waiting import wait_until

from mnc.errors import (
    NatsUnavailableError,
    PositionLostError,
    SourceUnavailableError,
)
from mnc.problems import Kind, Problem
from mnc.service.http.app import build_app
from mnc.service.http.latest_events import StoredEvent
from mnc.support.concurrency.cached_answer import CachedAnswer
from mnc.telemetry.event_rate import Recent
from mnc.telemetry.status import as_trouble

_PICTURES = Path(__file__).parents[3] / "docs"

KEY = "a-token-for-tests"

NATS_DOWN = NatsUnavailableError("there is no connection to NATS")
MONGO_DOWN = SourceUnavailableError(
    "MongoDB can't be reached: no answer in time", remedy="check its address in MONGO_URI"
)
LOST = PositionLostError(
    "the position to resume from is no longer in MongoDB's oplog (code 286)",
    remedy="the events since then are lost: enlarge the oplog, and set MONGO_ON_HISTORY_LOST to "
    "snapshot, or to now to continue without them",
)


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    """Show a change of the probes at once, not after a second."""
    monkeypatch.setitem(CachedAnswer.__init__.__kwdefaults__, "reuse_s", -1)


class FakeEvents:
    """The latest events of a small shop."""

    problem, is_loading = None, False
    operation = None
    """Replaces the operation of the newest event."""

    def __init__(self, **content):
        self._content = content
        self.shows_documents = bool(content)

    def latest(self):
        said = ["insert orders", "update stock", "update customers", "update stock", "delete carts"]
        return [
            StoredEvent(
                stream="cs",
                stream_seq=each,
                stored_at_s=1772442847 + each / 2,
                collection=f"shop.{said[each % 5].split()[1]}",
                operation=(each == 6 and self.operation) or said[each % 5].split()[0],
                is_dead_letter=False,
                **self._content,
            )
            for each in range(6, 0, -1)
        ]


@contextmanager
def serving(probes, **parts):
    """Serve the web UI in another thread, because browser calls block the test's thread."""
    ready = threading.Event()
    server = {}

    async def run():
        async with trio.open_nursery() as nursery:
            server["port"] = await start_server(nursery, build_app(probes, **parts))
            server["stop"] = partial(
                trio.lowlevel.current_trio_token().run_sync_soon, nursery.cancel_scope.cancel
            )
            ready.set()

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    assert ready.wait(5)
    try:
        yield f"http://127.0.0.1:{server['port']}/"
    finally:
        server["stop"]()
        thread.join()


def test_a_healthy_instance_shows_its_collections_and_latest_events(open_tab):
    """By default, events are listed without their documents."""
    orders = collection("shop.orders", filters={"MONGO_QUERY": "<b>"}, events_dropped_by_query=1200)
    probes = FakeProbes(lanes=[orders, collection("shop.stock", lag_s=0.5)])
    with serving(probes, events=FakeEvents()) as url:
        tab = open_tab(url)
        tab.sees("Healthy")
        tab.sees("single instance")
        assert tab.texts("tbody tr .name") == ["shop.orders", "shop.stock"]
        assert tab.texts("tbody tr .lag") == ["12 ms", "500 ms"]
        tab.sees("MONGO_QUERY=<b>, 1,200 events dropped")
        tab.sees("Set HTTP_ADMIN_TOKEN to pause")
        newest, older = (it.split() for it in tab.texts("#stored li")[:2])
        assert newest == ["2026-03-02", "09:14:10", "update", "shop.stock"]
        assert older == ["09:14:09", "insert", "shop.orders"]
        assert tab.texts("#stored details:visible") == []


def test_a_healthy_connector_fills_every_panel(open_tab):
    """The README's screenshot shows this scenario: health, collections, stream and events."""
    lags_s = {"carts": 0.007, "customers": 0.009, "orders": 0.012, "stock": 0.008}
    lanes = [collection(f"shop.{name}", lag_s=lag_s) for name, lag_s in lags_s.items()]
    usage = {"bytes": 2**31, "payload_bytes": 0, "replicas": 3, "subjects": 184_302}
    usage["workers"] = [
        worker_status("indexer", "stock", "working", 38, 2),
        worker_status("mailer", "orders"),
    ]
    stream = {"stream": "cs", "oldest_event_age_s": 7 * 86400, "full_in_s": None, **usage}
    with serving(FakeProbes(lanes=lanes, state={"streams": [stream]}), events=FakeEvents()) as url:
        tab = open_tab(url, viewport={"width": 1240, "height": 770})
        tab.sees("4 collections, no problems", within="#health")
        tab.sees("cs 2 GiB", within="#usage")
        tab.sees("shop.orders", within="#stored")
        assert tab.texts("tbody .state") == [*["capturing"] * 4, "working", "caught up"]
        assert tab.overflowing("html") == []
        if "MNC_SCREENSHOTS" in os.environ:
            tab.screenshot(_PICTURES / "web-ui.png")


def test_the_whole_diagnosis_of_a_worker_fits_on_a_phone(open_tab):
    text = "12 changes fail with ConnectionRefusedError, and all calls fail; 7 given up"
    usage = {"bytes": 1, "payload_bytes": 0, "oldest_event_age_s": 1, "full_in_s": None}
    workers = [worker_status("mailer", "orders", "stuck", 38, 90) | {"diagnosis": text}]
    stream = {"stream": "cs", "replicas": 1, "workers": workers, **usage}
    with serving(FakeProbes(state={"streams": [stream]})) as url:
        tab = open_tab(url, viewport={"width": 390, "height": 740})
        tab.sees(text, within="#workers")
        assert tab.overflowing("html, #workers .note") == []


def test_no_worker_looks_healthy_if_it_is_cut_off_or_unknown(open_tab):
    cut_off = {"diagnosis": "cut off; gets no new changes of orders"}
    workers = [
        worker_status("mailer", "orders") | cut_off,
        worker_status("nightly", "orders", "not running") | cut_off | {"kind": "consumer"},
        worker_status("report", "orders", "unknown"),
    ]
    usage = {"bytes": 1, "payload_bytes": 0, "oldest_event_age_s": 1, "full_in_s": None}
    stream = {"stream": "cs", "replicas": 1, "workers": workers, **usage}
    with serving(FakeProbes(state={"streams": [stream]})) as url:
        tab = open_tab(url)
        tab.sees("cut off", within="#workers")
        assert tab.texts('#workers [data-level="warning"] .backlog') == ["0", "0", "\N{EN DASH}"]


def test_a_problem_links_to_its_runbook(open_tab):
    state = {"troubles": [as_trouble(Problem(Kind.CONSUMER_STUCK))]}
    with serving(FakeProbes(state=state)) as url:
        open_tab(url).sees("Runbook", within=f'a[href="{Kind.CONSUMER_STUCK.runbook}"]')


def test_documents_are_shown_if_enabled(open_tab):
    """With HTTP_SHOW_DOCUMENTS, an event shows its id and payload, with HTML escaped."""
    events = FakeEvents(document_id="<b>7</b>", payload='{"name":"<script>"}')
    with serving(FakeProbes(), events=events) as url:
        tab = open_tab(url)
        tab.sees("<b>7</b>", within="#stored li:first-child summary")
        tab.toggle_details()
        assert tab.texts("#stored pre")[0] == '{"name":"<script>"}'


@pytest.mark.parametrize(
    ("state", "error"),
    [
        ("has not been able to publish for 7 s", NATS_DOWN),
        ("failed, next try in 3.1 s", MONGO_DOWN),
    ],
)
def test_an_outage_is_shown_until_the_server_is_back(open_tab, state, error):
    """The web UI lists the affected collections, the error and the suggested fix."""
    names = ["shop.orders", "shop.stock"]
    probes = FakeProbes(lanes=[stuck(it, error, state) for it in names])
    with serving(probes) as url:
        tab = open_tab(url)
        tab.sees("2 of 2 collections can't publish")
        tab.sees("shop.orders, shop.stock", within="#troubles")
        tab.sees(error.message, within="#troubles .problem")
        tab.sees(error.remedy.replace("`", ""), within="#troubles .remedy")
        probes.lanes = [*map(collection, names)]
        tab.skip(2)
        tab.sees("Healthy")
        assert tab.texts("#troubles li") == []


def test_collections_with_problems_are_listed_first(open_tab):
    """A failed collection is listed above one with a running snapshot, which shows its progress."""
    probes = FakeProbes(
        lanes=[
            collection("shop.carts"),
            collection("shop.stock"),
            collection(
                "shop.customers",
                "copying",
                snapshot={"documents": 41_200, "estimated": 120_000},
                requests=[{"action": "snapshot", "state": "running", "count": 41_200}],
            ),
            stuck("shop.orders", LOST, lag_s=None),
        ]
    )
    with serving(probes, events=FakeEvents()) as url:
        tab = open_tab(url)
        tab.sees("1 of 4 collections can't publish")
        tab.sees("set MONGO_ON_HISTORY_LOST to snapshot", within="#troubles li:first-child")
        tab.sees("41,200 of 120,000", within="tbody tr:nth-child(2)")
        if "MNC_SCREENSHOTS" in os.environ:
            phone = open_tab(url, viewport={"width": 390, "height": 740}, color_scheme="dark")
            phone.sees("shop.carts")
            phone.screenshot(_PICTURES / "web-ui-phone.png")


@pytest.mark.parametrize("state", ["is stopped", "failed, next try in 0.4 s"])
def test_changes_lost_from_the_oplog_are_not_described_as_recoverable(open_tab, state):
    """If a collection's position has left the oplog window, the web UI says that events are lost.

    The health summary must not promise recovery, whether the collection is stopped or retrying.
    """
    with serving(FakeProbes(lanes=[stuck("shop.orders", LOST, state)])) as url:
        tab = open_tab(url)
        tab.sees("the events since then are lost", within="#health")
        tab.misses("recover", within="#health")


def _of(kind):
    return as_trouble(Problem(kind))


def test_a_thousand_collections_show_a_total_rate_and_can_be_sorted(open_tab):
    """The web UI sums the event rates of all collections, and sorts the list by rate or by lag.

    By default, a collection that is about to fall out of the oplog window is listed first.
    """
    lanes = [collection(f"shop.c{n}", recent=Recent(per_s=1, counts=[])) for n in range(1000)]
    lanes[700] |= {"troubles": [_of(Kind.OPLOG_ENDING)], "oplog_time_left_s": 600}
    lanes[800] |= {"recent": {"per_s": 501, "counts": []}}  # as another instance sends it
    lanes[900] |= {"lag_s": 40}
    with serving(FakeProbes(lanes=lanes)) as url:
        tab = open_tab(url)
        tab.sees("Needs attention now")
        tab.sees("1.5k events/s in total")
        tab.sees("10 min", within="tbody tr:first-child .left")
        for column, first in (("Rate", "shop.c800"), ("Lag", "shop.c900"), ("Lag", "shop.c700")):
            tab.click(column)
            tab.sees(first, within="tbody tr:first-child")


def test_a_cluster_shows_its_instances(open_tab):
    """The web UI shows the leader, an unresponsive instance, and the owners of collections."""
    members = [
        {"node": node, "name": f"mnc-{node}", "joined": True, "votes": True, "silent_since": since}
        for node, since in (("0", None), ("1", None), ("2", "2026-03-02T09:14:07+00:00"))
    ]
    assignment = [{"collection": "users", "owner": "1"}, {"collection": "orders", "owner": "0"}]
    cluster = {"node": "0", "leader": "0", "members": members, "assignment": assignment}
    probes = FakeProbes(
        lanes=[collection("shop.orders", dead_letters=2, troubles=[_of(Kind.DEAD_LETTERS)])],
        others=[collection("shop.users", "paused", lag_s=0.5, owner="mnc-1")],
        state={"cluster": cluster, "troubles": [_of(Kind.INSTANCE_SILENT)]},
    )
    with serving(probes) as url:
        tab = open_tab(url)
        tab.sees("an instance is not responding")
        tab.sees("mnc-0 this instance, leader, 1 collection", within="#members")
        tab.sees("not responding since 2026-03-02 09:14:07", within="#members")
        tab.sees("2 dead letters", within="tbody tr:first-child")
        tab.sees("shop.users on mnc-1", within="tbody tr:last-child")
        tab.sees("paused", within="tbody tr:last-child .state")
        tab.sees("500 ms", within="tbody tr:last-child .lag")
        tab.fill("Filter collections by name or owner", "MNC-0")
        tab.sees("1 of 2", within="#found")
        assert tab.texts("#rows .name") == ["shop.orders"]


def test_streams_show_their_size_and_when_they_will_be_full(open_tab):
    """One stream will soon be full, and the other reaches no limit."""
    empty = {"payload_bytes": 0, "oldest_event_age_s": None, "full_in_s": None, "replicas": 1}
    filling = {"payload_bytes": 2**29, "oldest_event_age_s": 3 * 86400, "full_in_s": 7200}
    streams = [
        {"stream": "cs", "bytes": 2**32, "replicas": 3, "subjects": 12, **filling},
        {"stream": "audit", "bytes": 512, **empty},
    ]
    with serving(FakeProbes(lanes=[collection("shop.orders")], state={"streams": streams})) as url:
        tab = open_tab(url)
        tab.sees("cs 4 GiB, including 512 MiB of large payloads", within="#usage")
        tab.sees("oldest event 3 days · full in 2 h at the current rate", within="#usage")
        tab.sees("3 replicas · 12 subjects", within="#usage")
        tab.sees("audit 512 B · no events · won't fill up", within="#usage")


def test_a_thousand_collections_can_be_searched(open_tab):
    """The web UI lists the first 50 collections, and a name filter finds the others."""
    probes = FakeProbes(lanes=[collection(f"shop.c{number:03}") for number in range(1000)])
    with serving(probes) as url:
        tab = open_tab(url)
        tab.sees("1,000", within="#found")
        assert len(tab.texts("tbody tr")) == 50
        tab.click("Show more")
        tab.sees("shop.c099")
        tab.fill("Filter collections by name", "C99")
        tab.sees("10 of 1,000", within="#found")
        assert len(tab.texts("tbody tr")) == 10


def test_show_more_gives_way_to_the_filter_at_the_limit_of_rows(open_tab, monkeypatch):
    monkeypatch.setattr("mnc.service.http.web_ui._MAX_ROWS", 100)
    probes = FakeProbes(lanes=[collection(f"shop.c{number:03}") for number in range(130)])
    with serving(probes) as url:
        tab = open_tab(url)
        tab.click("Show more")
        tab.sees("And 30 more collections; use the filter")
        tab.misses("Show more")


def test_a_pasted_address_signs_in_or_says_why_not(open_tab):
    """The page stays loaded if only the fragment changes. The browser encodes the space."""
    key = "a tökén with 100%41"
    with serving(FakeProbes(), admin=admin(key)) as url:
        tab = open_tab(url)
        tab.sees("Sign in to pause")
        tab.go(f"{url}#wrong%")
        tab.sees("doesn't match HTTP_ADMIN_TOKEN", within="#sign-in")
        tab.go(f"{url}#{quote(key)}")
        tab.sees("Sign out")
        assert (tab.address(), tab.texts("dialog[open]")) == (url, [])
    with serving(FakeProbes(), admin=admin(f"{KEY}%41")) as url:
        tab.go(f"{url}#{KEY}%41")
        tab.sees("Sign out")
    with serving(FakeProbes()) as url:
        tab.go(f"{url}#{KEY}")
        tab.sees("HTTP_ADMIN_TOKEN isn't set", within="#sign-in")


def test_an_address_that_names_a_section_opens_it_and_is_not_taken_for_a_token(open_tab):
    usage = {"bytes": 1, "payload_bytes": 0, "oldest_event_age_s": 1, "full_in_s": None}
    stream = {"stream": "cs", "replicas": 1, "workers": [worker_status("mailer", "c1")], **usage}
    lanes = [collection(f"shop.c{number}") for number in range(50)]
    with serving(FakeProbes(lanes=lanes, state={"streams": [stream]}), admin=admin(KEY)) as url:
        tab = open_tab(f"{url}#workers")
        tab.sees("mailer", within="#workers")
        assert tab.covered("#workers-title") == []
        assert (tab.address(), tab.count("dialog[open]")) == (f"{url}#workers", 0)


def test_the_focus_stays_with_a_row_that_moves_and_near_one_that_leaves(open_tab):
    """Only 50 rows are listed, so a collection leaves the list when its problem ends."""
    healthy = [collection(f"shop.c{number:02}") for number in range(60)]
    probes = FakeProbes(lanes=healthy)

    def put_first(*numbers):
        probes.lanes = [*healthy]
        for number in numbers:
            probes.lanes[number] = collection(f"shop.c{number:02}", "paused")
        tab.poll()
        tab.sees(f"shop.c{min(numbers):02}", within="#rows tr:first-child")

    with serving(probes, admin=admin(KEY)) as url:
        tab = open_tab(f"{url}#{KEY}")
        tab.sees("Actions", within="#rows tr:first-child")
        tab.select("#rows tr:nth-child(9) .name")
        tab.focus("Actions for shop.c03")
        put_first(8, 59)
        assert tab.count(':focus[aria-label="Actions for shop.c03"]') == 1
        tab.focus("Actions for shop.c59")
        put_first(58)
        assert tab.focused() == "Collections"
        tab.click("Actions for shop.c58")
        put_first(57)
        tab.press("Escape")
        wait_until(lambda: tab.focused() == "Collections", what="the focus to return")
        tab.click("Actions for shop.c57")
        put_first(56)
        put_first(57)
        tab.press("Escape")
        wait_until(lambda: tab.count(':focus[value="shop.c57"]'), what="the focus on the new row")


def test_the_layout_fits_a_phone_screen(open_tab):
    """Large numbers and admin buttons don't overflow. The test signs in by a token in the URL."""
    busy = Recent(per_s=123_456.7, counts=[5] * 30)
    probes = FakeProbes(
        lanes=[
            collection("shop.orders", recent=busy, lag_s=9.12, troubles=[_of(Kind.LAG_HIGH)]),
            collection("shop.stock", "restarting", lag_s=0, oplog_time_left_s=600),
        ]
    )
    with serving(probes, admin=admin(KEY)) as url:
        tab = open_tab(f"{url}#{KEY}", viewport={"width": 360, "height": 740})
        tab.sees("Actions", within="tbody tr:first-child")
        assert tab.texts("tbody .rate")[0] == "123.5k/s"
        assert tab.texts("tbody .lag") == ["9.1 s", "caught up"]
        assert tab.overflowing("html, tbody td") == []


@pytest.mark.parametrize("width", [360, 1240])
def test_a_long_operation_name_stays_on_one_line(open_tab, width):
    """`snapshotEnd` neither wraps nor overflows its column, even next to a long document id."""
    events = FakeEvents(document_id="7" * 200, payload="{}")
    events.operation = "snapshotEnd"
    with serving(FakeProbes(lanes=[collection("shop.stock")]), events=events) as url:
        tab = open_tab(url, viewport={"width": width, "height": 740})
        tab.sees("snapshotEnd", within="#stored")
        assert tab.wrapped("#stored .operation, #stored li:first-child .source") == []
        assert tab.overflowing("html, #stored .operation") == []


def test_a_collection_that_cannot_publish_is_shown_as_stalled(open_tab):
    """The web UI shows "stalled" for a collection that can't publish because NATS is down.

    `/status` gives its state as "capturing", since the change stream is still open. Showing that
    state would suggest that events are flowing.
    """
    stalled = {**stuck("shop.orders", NATS_DOWN), "state": "capturing"}
    with serving(FakeProbes(lanes=[stalled])) as url:
        open_tab(url).sees("stalled", within="tbody .state")


def test_html_in_a_collection_name_is_escaped(open_tab):
    """The name appears as plain text in both the collection table and the list of problems."""
    name = 'shop.<img src="x" onerror="document.title=1">'
    with serving(
        FakeProbes(lanes=[stuck(name, SourceUnavailableError(f"`{name}` is stopped"))])
    ) as url:
        tab = open_tab(url)
        tab.sees(name, within="tbody .name")
        tab.sees(name, within="#troubles .problem")


def test_the_web_ui_reports_when_its_instance_stops_responding(open_tab):
    """The stale "Healthy" status must disappear once the server is gone."""
    with serving(FakeProbes(lanes=[collection("shop.orders")])) as url:
        tab = open_tab(url)
        tab.sees("Healthy")
    tab.skip(2)
    tab.skip(2)
    tab.sees("This instance is not responding")
    tab.misses("Healthy")
