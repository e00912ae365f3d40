"""The web UI of a real service, in Chromium. All tests share the browser and the servers."""

import re
from datetime import UTC, datetime
from itertools import pairwise

import httpx
import pytest
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import ask_jetstream
from tests.support.servers import failing
from tests.support.waiting import wait_until

_KEY = "a-token-for-tests"
_PHONE = {"width": 360, "height": 640}


def _port(connector):
    return connector.wait_for_log("service.started")[0]["http_port"]


def _url(connector):
    return f"http://127.0.0.1:{_port(connector)}"


def _requested(connector):
    return [it["action"] for it in connector.log("admin.requested")]


def _script(connector, **options):
    """Return an HTTP client that isn't a browser."""
    url = _url(connector)
    return httpx.Client(base_url=url, headers={"Origin": url}, **options, **HTTP_OPTIONS)


def _poll_until(tab, text, *, within):
    """Wait until `text` appears, but not for the web UI's timer."""

    def is_shown():
        tab.poll()
        return text in "\n".join(tab.texts(within))

    wait_until(is_shown, what=f"{text!r} in {within}")


def test_pause_and_resume_do_what_was_clicked_whatever_happens_elsewhere(deploy, open_tab):
    deployment = deploy(collections=["users"])
    deployment.db.create_collection("users")
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    users, tab = f"{deployment.database}.users", open_tab(_url(connector))
    tab.sees("Healthy")
    tab.misses("Actions")
    tab.click("Sign in")
    tab.fill("HTTP_ADMIN_TOKEN", "a wrong token, of course")
    tab.press("Enter")
    tab.sees("doesn't match HTTP_ADMIN_TOKEN", within="#sign-in")
    tab.fill("HTTP_ADMIN_TOKEN", _KEY)
    tab.press("Enter")
    tab.focus(f"Actions for {users}")
    tab.press("Enter")
    tab.press("Enter")
    tab.sees("State: capturing", within="#outcome")
    tab.double_click("Pause")
    tab.sees("State: paused", within="#outcome")
    tab.sees("Paused", within="#verdict")
    assert _requested(connector) == ["pause"]
    tab.click("Resume")
    tab.sees("State: capturing", within="#outcome")

    # The web UI doesn't poll between its pause and somebody else's resume.
    tab.set_hidden(is_hidden=True)
    tab.click("Pause")
    tab.sees("Requested the pause", within="#actions")
    with _script(connector) as script:
        script.post("/sign-in", json={"token": _KEY})
        assert script.post("/actions", json={"action": "resume", "collection": users}).is_success
    tab.set_hidden(is_hidden=False)
    tab.click("Pause")
    wait_until(lambda: len(_requested(connector)) == 5, what="the last pause")
    tab.sees("State: paused", within="#outcome")


def test_a_pause_without_an_answer_is_not_reported_as_failed(deploy, open_tab):
    """First MongoDB stores the pause without confirming it, and then `mnc` itself is frozen."""
    deployment = deploy(collections=["users"])
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}")
    deployment.db.create_collection("users")
    tab.click(f"Actions for {deployment.database}.users")
    timeout = {"code": 64, "errmsg": "timed out", "errInfo": {"wtimeout": True}}
    fault = {"failCommands": ["update"], "appName": "mnc", "writeConcernError": timeout}
    configure = deployment.client.admin.command
    configure("configureFailPoint", "failCommand", mode="alwaysOn", data=fault)
    try:
        tab.click("Pause")
        tab.sees("MongoDB hasn't confirmed the request", within="#actions")
    finally:
        configure("configureFailPoint", "failCommand", mode="off")
    tab.sees("may still take effect", within="#actions")
    _poll_until(tab, "State: paused", within="#outcome")

    connector.pause()
    tab.click("Resume")
    tab.skip(30)
    tab.sees("not responding. The request may still take effect", within="#actions")
    tab.sees("State: unknown", within="#outcome")
    connector.resume()


def test_snapshots_and_rewinds_show_their_outcomes_and_can_be_cancelled(deploy, open_tab):
    deployment = deploy(collections=["users"], MONGO_SNAPSHOT_DOCUMENTS_PER_S="20")
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}", viewport=_PHONE)
    began = datetime.now(UTC)
    deployment.db["users"].insert_many({"_id": it} for it in range(3))
    tab.click(f"Actions for {deployment.database}.users")
    tab.double_click("Snapshot")
    tab.sees("(3 documents)", within="#outcome")
    tab.sees("snapshot completed at", within="#outcome")
    tab.fill("Republish all changes since", f"{began:%FT%T}".removesuffix(":00"))
    tab.click("Rewind")
    tab.sees("rewind completed at", within="#outcome")
    tab.sees("(3 changes)", within="#outcome")

    deployment.db["users"].insert_many({"_id": it} for it in range(3, 2000))
    tab.click("Snapshot")
    tab.sees("of 2,000 documents", within="#outcome")
    questions = tab.answer_next_dialog(is_accepted=False)
    tab.click("Snapshot")
    tab.sees("Nothing was requested", within="#actions")
    assert "already has a snapshot" in questions[0]
    tab.click("Rewind")
    tab.sees("wait until it has ended; mnc status shows", within="#actions")
    assert tab.texts("#actions [role=status]")[0].startswith(f"{deployment.database}.users has")
    assert tab.covered("#actions :is(button, input, [role=status])") == []
    tab.click("Cancel snapshot or rewind")
    tab.sees("snapshot cancelled at", within="#rows")
    assert _requested(connector) == ["snapshot", "rewind", "snapshot", "rewind", "cancel"]

    tab.click("Pause")
    tab.sees("State: paused", within="#outcome")
    tab.click("Snapshot")
    tab.sees("snapshot waiting", within="#outcome")
    tab.click("Cancel snapshot or rewind")
    tab.sees("Requested the cancel", within="#actions")
    tab.click("Rewind")
    tab.sees("rewind waiting", within="#outcome")
    tab.misses("cancel waiting", within="#outcome")
    tab.click("Resume")
    tab.sees("(2,000 changes)", within="#outcome")
    assert tab.overflowing("html, dialog") == []


def test_all_times_are_in_the_browsers_time_zone(deploy, open_tab):
    deployment = deploy(collections=["users"])
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}", timezone_id="America/St_Johns")
    tab.click(f"Actions for {deployment.database}.users")
    tab.fill("Republish all changes since", "2023-01-01T01:01:01")
    tab.click("Close")
    tab.click(f"Actions for {deployment.database}.users")
    tab.click("Rewind")  # the dialog has forgotten that time
    tab.sees("Enter a valid date and time", within="#actions")
    tab.fill("Republish all changes since", "2024-03-02T09:14:07")
    with failing(deployment.client, "aggregate", code=286):  # ChangeStreamHistoryLost
        tab.press("Enter")
        tab.sees("no longer has the changes since 2024-03-02T09:14:07-03:30", within="#actions")
    assert tab.texts("#actions code") == ["mnc snapshot"]
    assert connector.log("admin.requested")[0]["to"] == "2024-03-02T12:44:07+00:00"
    tab.misses("+00:00")
    tab.misses("`")
    tab.click("An hour ago")
    tab.click("Rewind")
    wait_until(lambda: len(_requested(connector)) == 2, what="the second rewind")
    ago = datetime.now(UTC) - datetime.fromisoformat(connector.log("admin.requested")[1]["to"])
    assert round(ago.total_seconds() / 600) == 6


@pytest.mark.short_timers("latest events")
def test_an_event_is_listed_once_although_the_stream_is_read_again(deploy, open_tab):
    """That happens after Live was off, after a restart, and with this timer after each poll."""
    deployment = deploy(collections=["users"], HTTP_SHOW_DOCUMENTS="true")
    connector, users = deployment.start_ready(), deployment.db["users"]
    users.insert_many([{"_id": "ann"}, {"_id": "bob"}])
    tab = open_tab(_url(connector))
    _poll_until(tab, "bob", within="#stored")
    tab.check("Live", is_checked=False)
    users.insert_one({"_id": "cyd"})
    tab.check("Live", is_checked=True)
    _poll_until(tab, "cyd", within="#stored")
    assert connector.terminate() == 0
    deployment.start_ready(HTTP_PORT=str(_port(connector)))
    users.insert_one({"_id": "dan"})
    _poll_until(tab, "dan", within="#stored")
    assert tab.texts("#stored summary") == ["dan", "cyd", "bob", "ann"]


def test_events_are_found_behind_many_markers_and_an_outage_of_nats_stalls_all_rows(
    deploy, open_tab, start_own_nats
):
    """A start with more collections writes a marker for each, as a failover does."""
    names = ["users", *(f"c{number}" for number in range(150))]
    server = start_own_nats()
    deployment = deploy(collections=["users"], nats_server=server)
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({"_id": "ann"})
    tab = open_tab(_url(connector))
    _poll_until(tab, "insert", within="#stored")
    assert connector.terminate() == 0
    tab.go(_url(deployment.start_ready(MONGO_WATCH_COLLECTIONS=",".join(names))))
    _poll_until(tab, "insert", within="#stored")

    server.kill()
    _poll_until(tab, "Nothing can be published", within="#verdict")
    tab.fill("Filter collections by name", "users")
    tab.sees("1 of 151", within="#found")
    assert tab.texts("#rows .state") == ["stalled"]
    tab.misses("caught up", within="#rows")


def test_a_remedy_stays_selected_and_old_figures_show_their_age(deploy, open_tab):
    """An operator selects a remedy's command, switches to a terminal, and returns."""
    deployment = deploy(collections=["users"])
    connector = deployment.start_ready(NATS_OVERSIZE="deadletter")
    deployment.db["users"].insert_one({"_id": "huge", "text": "x" * 10_000_000})
    tab = open_tab(_url(connector))
    _poll_until(tab, "mnc dead-letters", within="#troubles code")
    tab.select("#troubles code")
    command = tab.selection()
    deployment.db["users"].delete_one({"_id": "huge"})
    _poll_until(tab, "delete", within="#stored")
    assert tab.selection() == command != ""

    tab.set_hidden(is_hidden=True)
    assert tab.title() == "mnc"
    connector.pause()
    tab.skip(300)
    tab.set_hidden(is_hidden=False)
    # At once, without waiting for a request's timeout.
    assert "These figures are 5 min old" in tab.texts("#summary")[0]
    assert re.match("Waiting for this instance|This instance is not responding", tab.title())
    connector.resume()
    tab.sees("Running with warnings", within="#verdict")
    assert tab.selection() == command


def test_the_columns_of_workers_line_up_on_a_phone(deploy, open_tab):
    deployment = deploy(collections=["users"])
    deployment.db["users"].insert_one({"_id": "ann"})
    for name, collection in (("mailer", "users"), ("indexer", "other")):
        config = {"durable_name": name, "ack_policy": "explicit"}
        config["filter_subject"] = f"{deployment.stream}.{collection}.>"
        request = {"stream_name": deployment.stream, "config": config}
        ask_jetstream(deployment.nats_url, f"CONSUMER.CREATE.{deployment.stream}.{name}", request)
    connector = deployment.start_ready(MONGO_SNAPSHOT="initial", HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}", viewport=_PHONE)
    tab.sees("Sign out")  # the collections' rows then make room for a button
    _poll_until(tab, "mailer", within="#backlogs")
    for row in ("first-child", "last-child"):
        cells = tab.text_boxes(f"#backlogs tr:{row} td")
        assert len({round(it["bottom"]) for it in cells}) == 1
        assert all(left["right"] < right["left"] for left, right in pairwise(cells))
    assert tab.overflowing("html, #backlogs td") == []


def test_a_cluster_names_every_owner_and_ends_a_session_on_all_instances(
    deploy, open_tab, tmp_path
):
    deployment = deploy(collections=["users", "orders", "carts"], HTTP_ADMIN_TOKEN=_KEY)
    cluster = {"RAFT_CLUSTER_NAME": deployment.stream, "RAFT_CLUSTER_SIZE": "3"}
    first, second, third = (
        deployment.start(**cluster, RAFT_NODE_NAME=name, RAFT_LOG_PATH=str(tmp_path / name))
        for name in ("mnc-0", "mnc-1", "mnc-2")
    )
    for instance in (first, second):
        instance.wait_ready()
    tab = open_tab(f"{_url(first)}#{_KEY}")
    _poll_until(tab, "on mnc-0", within="#rows")
    assert all(it.startswith("on mnc-") for it in tab.texts("#rows .owner"))

    pause = {"action": "pause", "collection": "users"}
    tab.sees("Sign out")
    with (
        _script(first, cookies=tab.cookies()) as here,
        _script(second, cookies=tab.cookies()) as there,
    ):
        assert there.post("/actions", json=pause).is_success
        tab.click("Sign out")
        tab.sees("Sign in", within="header")
        for copied in (here, there):
            assert copied.post("/actions", json=pause).status_code == 403
            assert copied.get("/page.json").json()["is_signed_in"] is False

    _poll_until(tab, "mnc-2", within="#members")
    assert third.terminate() == 0
    _poll_until(tab, "mnc-2 stopped", within="#members")


def test_two_connectors_on_one_host_have_separate_sessions(deploy, open_tab):
    first = deploy(collections=["users"]).start(HTTP_ADMIN_TOKEN=_KEY)
    second = deploy(collections=["users"]).start(HTTP_ADMIN_TOKEN=f"{_KEY}-2")
    tab = open_tab(f"{_url(first)}#{_KEY}")
    tab.sees("Sign out")
    tab.go(f"{_url(second)}#{_KEY}-2")
    tab.sees("Sign out")
    tab.click("Sign out")
    tab.sees("Sign in", within="header")
    tab.go(_url(first))
    tab.sees("Sign out")


def test_the_web_ui_asks_before_it_sends_an_outbox_again_and_a_script_is_not_asked(
    deploy, open_tab
):
    deployment = deploy(collections=["outbox"], MONGO_WATCH_OPERATIONS="insert")
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    outbox, tab = f"{deployment.database}.outbox", open_tab(f"{_url(connector)}#{_KEY}")
    tab.click(f"Actions for {outbox}")
    questions = tab.answer_next_dialog(is_accepted=False)
    tab.click("Snapshot")
    tab.sees("Nothing was requested", within="#actions")
    assert "sends all of its remaining messages again" in questions[0]
    assert not connector.log("admin.requested")
    tab.answer_next_dialog(is_accepted=True)
    tab.click("Snapshot")
    connector.wait_for_log("snapshot.completed")
    with _script(connector) as script:
        script.post("/sign-in", json={"token": _KEY})
        assert (
            script.post("/actions", json={"action": "snapshot", "collection": outbox}).json() == {}
        )
    wait_until(lambda: len(connector.log("snapshot.completed")) == 2, what="the second snapshot")
