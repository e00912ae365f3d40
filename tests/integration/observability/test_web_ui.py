"""The web UI of a real service, in Chromium. All tests share the browser and the servers."""

import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import httpx
import pytest
from tests.support.cluster import Cluster
from tests.support.deployment import TOKENS
from tests.support.forked import run_mnc
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import ask_jetstream
from tests.support.servers import failing
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

_KEY = "a-token-for-tests"
_PHONE = {"width": 360, "height": 640}
_ERASE = Path(__file__).parents[3] / "examples/python/erase_document.py"


def _port(connector):
    return connector.wait_for_log("service.started")[0]["http_port"]


def _url(connector):
    return f"http://127.0.0.1:{_port(connector)}"


def _requested(connector):
    return [it["action"] for it in connector.log("admin.requested")]


def _script(connector, **options):
    """Return an HTTP client that isn't a browser."""
    url = _url(connector)
    # The server may close an idle connection just as the client reuses it.
    headers = {"Origin": url, "Connection": "close"}
    return httpx.Client(base_url=url, headers=headers, **options, **HTTP_OPTIONS)


def _poll_until(tab, text, *, within):
    """Wait until `text` appears, but not for the web UI's timer."""

    def is_shown():
        tab.poll()
        return text in "\n".join(tab.texts(within))

    wait_until(is_shown, what=f"{text!r} in {within}")


def _erase(deployment, document_id):
    """Erase the history of a user as the manual says."""
    tail = ("tail", "--from", "start", "--until-now", "--collection", "users", "--id", document_id)
    subprocess.run(
        [sys.executable, _ERASE, deployment.nats_url],
        input=deployment.run(*tail, "--json").stdout.encode(),
        env={"NATS_STREAM_NAME": deployment.stream},
        check=True,
    )


def _paste(deployment, command):
    """Run a suggested command, which may begin with a variable, as a shell would."""
    words = shlex.split(command)
    program = words.index("mnc")
    variables = dict(word.split("=") for word in words[:program])
    return run_mnc(*words[program + 1 :], env=deployment.settings | variables, timeout_s=60)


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


def test_enter_rewinds_once_in_the_time_field_and_never_on_its_calendar_button(deploy, open_tab):
    deployment = deploy(collections=["users"])
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}")
    tab.click(f"Actions for {deployment.database}.users")
    tab.click("An hour ago")
    tab.focus("Rewind")
    tab.press("Shift+Tab")
    tab.press("Enter")
    wait_until(lambda: tab.count("#since:open"), what="the calendar")
    tab.press("Escape")
    wait_until(lambda: not tab.count("#since:open"), what="the calendar to close")
    tab.poll()
    assert _requested(connector) == []
    tab.press("Shift+Tab")
    tab.press("Enter")
    tab.sees("Requested the rewind", within="#actions")
    tab.press("Enter")
    tab.poll()
    assert _requested(connector) == ["rewind"]


def test_no_click_is_lost_to_an_unanswered_request_or_to_an_expired_session(deploy, open_tab):
    """A frozen instance stands in for a slow link."""
    deployment = deploy(collections=["users", "orders"])
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(connector)}#{_KEY}")
    users, orders = (f"Actions for {deployment.database}.{it}" for it in deployment.collections)
    actions = ["Pause", "Resume", "Snapshot", "Rewind", "Cancel snapshot or rewind"]
    tab.click(users)
    connector.pause()
    tab.click("Pause")
    assert (tab.disabled(), tab.focused()) == (actions, "Pause")
    tab.press("Enter")
    tab.click("Close")
    tab.click(orders)
    assert "Pause" not in tab.disabled()
    tab.click("Close")
    tab.click(users)
    tab.sees("Requesting the pause", within="#actions")
    assert tab.disabled() == actions
    connector.resume()
    tab.click("Resume")
    tab.sees("Requested the resume", within="#actions")

    connector.pause()
    tab.click("10 minutes ago")
    tab.click("Rewind")
    assert tab.disabled() == actions
    connector.resume()
    tab.sees("Requested the rewind", within="#actions")

    tab.misses("Sign in", within="#actions")
    tab.clear_cookies()
    tab.click("Sign in again")
    tab.fill("HTTP_ADMIN_TOKEN", _KEY)
    tab.press("Enter")
    tab.misses("Sign in", within="#actions")
    assert tab.focused() == f"{deployment.database}.users"
    tab.click("Pause")
    tab.sees("Requested the pause", within="#actions")
    assert _requested(connector) == ["pause", "resume", "rewind", "pause"]


def test_an_outage_of_mongodb_stalls_the_rows_and_a_failure_outlives_its_dialog(
    deploy, open_tab, start_own_mongod
):
    server = start_own_mongod()
    deployment = deploy(collections=["users"], mongod=server)
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    users, tab = f"{deployment.database}.users", open_tab(f"{_url(connector)}#{_KEY}")
    tab.click(f"Actions for {users}")
    server.kill()
    connector.pause()  # so that the answer comes after the dialog has closed
    tab.click("Resume")
    tab.click("Close")
    connector.resume()
    wait_until(lambda: tab.texts("#failures:visible"), what="the notice")
    tab.sees(f"The request to resume {users}: ", within="#failures")
    tab.sees("MongoDB", within="#failures")
    _poll_until(tab, "MongoDB can't be reached", within="#rows .note")
    assert tab.texts("#rows .state") == ["stalled"]
    tab.click("Dismiss")
    tab.misses("The request to resume")
    assert tab.focused() == "1 of 1 collection can't publish"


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
    since = f"{began:%FT%T}".removesuffix(":00")
    tab.fill("Republish all changes since", since)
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
    tab.fill("Republish all changes since", since)
    tab.click("Rewind")
    tab.sees("wait until it has ended; mnc status shows", within="#actions")
    assert tab.texts("#actions [role=status]")[0].startswith(f"{deployment.database}.users has")
    assert tab.covered("#actions :is(button, input, [role=status]):visible") == []
    assert tab.smaller_than(44, "button, input:not(#live)") == []
    tab.click("Cancel snapshot or rewind")
    tab.sees("snapshot cancelled at", within="#rows")
    assert tab.disabled() == [tab.focused()] == ["Cancel snapshot or rewind"]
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
    assert tab.count("#since:invalid:focus") == 1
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
    """That happens after Live was off, after a restart, and whenever this timer expires."""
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


@pytest.mark.short_timers("latest events")
def test_an_open_document_stays_and_an_erased_one_goes(deploy, open_tab):
    """The erasure follows the manual, while the web UI is open."""
    deployment = deploy(collections=["users"], HTTP_SHOW_DOCUMENTS="true")
    connector, users = deployment.start_ready(), deployment.db["users"]
    users.insert_one({"_id": "ann", "city": "Paris"})
    tab = open_tab(_url(connector))
    _poll_until(tab, "ann", within="#stored")
    tab.toggle_details()
    users.insert_many({"_id": it} for it in range(30))
    users.insert_one({"_id": "bob", "city": "Rome"})
    users.delete_one({"_id": "bob"})
    wait_until(lambda: '"delete"' in connector.get("/page.json").text, what="the newer events")
    tab.poll()
    tab.poll()
    tab.sees("Paris", within="#stored")
    tab.sees("paused while open", within="#events")
    tab.toggle_details()
    _poll_until(tab, "bob", within="#stored")
    assert tab.focused() == "Latest events"  # newer events have displaced the closed one

    _erase(deployment, "bob")
    wait_until(lambda: "bob" not in connector.get("/page.json").text, what="the erasure")
    tab.poll()
    tab.misses("bob")
    assert "Rome" not in connector.get("/page.json").text

    users.insert_one({"_id": None})
    users.drop()
    _poll_until(tab, "drop", within="#stored")
    assert tab.texts("#stored summary")[:3] == ["payload", "k:null", "29"]


@pytest.mark.parametrize("hold", ["an open payload", "Live off"])
def test_an_erased_document_leaves_a_list_that_is_held_and_the_others_stay(deploy, open_tab, hold):
    deployment = deploy(collections=["users"], HTTP_SHOW_DOCUMENTS="true")
    connector, users = deployment.start_ready(), deployment.db["users"]
    users.insert_many([{"_id": "ann", "city": "Paris"}, {"_id": "bob", "city": "Rome"}])
    tab = open_tab(_url(connector))
    _poll_until(tab, "bob", within="#stored")
    if hold == "Live off":
        tab.check("Live", is_checked=False)
    else:
        tab.toggle_details()
    users.insert_many({"_id": it} for it in range(30))  # the instance no longer lists either
    wait_until(lambda: '"29"' in connector.get("/page.json").text, what="the newer events")
    for _ in range(20):
        tab.poll()
    wait_until(lambda: tab.texts("#stored summary") == ["bob", "ann"], what="both to be confirmed")

    connector.pause()  # nobody can confirm that the documents still exist
    tab.skip(30)
    tab.misses("bob")
    tab.misses("Rome")
    connector.resume()
    wait_until(lambda: tab.texts("#stored summary") == ["bob", "ann"], what="both to be back")

    _erase(deployment, "bob")
    tab.skip(10)
    wait_until(lambda: tab.count("#stored li") != 2, what="the erased event to go")
    tab.misses("bob")
    if hold == "Live off":
        assert tab.texts("#stored summary") == ["ann"]


def test_the_commands_for_a_dead_letter_work_in_a_sections_stream(
    deploy, open_tab, start_own_nats, tmp_path
):
    """The operator pastes each command that the web UI or another command suggests."""
    config = tmp_path / "mnc.toml"
    config.write_text('[[collections]]\nmatch = "orders"\nnats_stream_name = "audit"\n')
    deployment = deploy(
        collections=["users", "orders"],
        nats_server=start_own_nats(),
        MNC_CONFIG=str(config),
        NATS_OVERSIZE="deadletter",
        MONGO_WATCH_OPERATIONS="insert,update,replace",  # so that a deleted order's letter is kept
    )
    connector, orders = deployment.start_ready(), deployment.db["orders"]
    orders.insert_many({"_id": name, "text": "x" * 10_000_000} for name in ("huge", "deleted"))
    tab = open_tab(_url(connector))
    _poll_until(tab, "2 dead letters", within="#rows")
    show, retry = [it for it in tab.texts("#troubles code") if "dead-letters" in it]
    assert "huge" in _paste(deployment, show).stdout
    for plain in (
        "mnc dead-letters",
        "mnc dead-letters retry --all",
        "mnc dead-letters discard --all",
    ):
        assert f"stream audit has 2 dead letters; run `{show}`" in _paste(deployment, plain).stderr
    assert (
        "for audit, set NATS_STREAM_NAME"
        in _paste(deployment, "mnc tail --from start --until-now").stderr
    )
    verify = f"MONGO_WATCH_OPERATIONS= mnc verify orders --state-dir {tmp_path / 'verify'}"
    assert f"`{retry} --collection orders`" in _paste(deployment, verify).stdout

    orders.update_one({"_id": "huge"}, {"$set": {"text": "small"}})
    orders.delete_one({"_id": "deleted"})
    assert f"`{show}` lists" in _paste(deployment, f"{show} retry 999").stderr
    retried = _paste(deployment, retry)
    assert "orders: published again" in retried.stdout
    (discard,) = re.findall("`([^`]*dead-letters discard[^`]*)`", retried.stderr)
    assert _paste(deployment, discard).stdout == "removed 1 dead letter\n"
    tab.misses("dead letter", within="#rows")


def test_names_and_notes_are_readable_at_every_width(deploy, open_tab):
    deployment = deploy(collections=["customer_subscriptions", "users"], HTTP_ADMIN_TOKEN=_KEY)
    tab = open_tab(f"{_url(deployment.start_ready())}#{_KEY}")
    tab.sees("Sign out")
    _poll_until(tab, "the collection doesn't exist", within="#rows .note")
    for width in sorted({*range(320, 1401, 60), 865, 1024, 1217}):
        tab.resize(width, 768)
        assert min(tab.widths("#rows th")) >= min(width / 2, 240), width
        assert tab.overflowing("html, #rows td") + tab.cut_off("#rows .note") == [], width


def test_the_answer_to_a_request_is_in_view_on_a_phone_in_landscape(deploy, open_tab):
    """The dialog is higher than the screen. The request fails because the session has ended."""
    deployment = deploy(collections=["users"], HTTP_ADMIN_TOKEN=_KEY)
    landscape = {"viewport": {"width": 640, "height": 300}, "has_touch": True}
    tab = open_tab(f"{_url(deployment.start_ready())}#{_KEY}", **landscape)
    tab.click(f"Actions for {deployment.database}.users")
    before = tab.text_boxes("#actions [value=pause]")
    tab.clear_cookies()
    tab.click("Pause")
    tab.sees("Sign in first", within="#actions")
    tab.sees("Your session has ended", within="#actions")
    assert tab.covered("#actions :is([role=status], [value=pause]), #expired button") == []
    assert tab.text_boxes("#actions [value=pause]") == before
    tab.click("Sign in again")
    tab.fill("HTTP_ADMIN_TOKEN", _KEY)
    tab.press("Enter")
    tab.misses("Sign in", within="#actions")


@pytest.mark.short_timers("problems", "lingering incidents", "watches", "retries")
@pytest.mark.parametrize("server", ["NATS", pytest.param("MongoDB", marks=NIGHTLY)])
def test_a_cluster_is_healthy_after_an_outage_whatever_its_stored_reports_say(
    deploy, open_tab, request, tmp_path, server
):
    """The timers make the reports keep the outage for an hour, instead of twenty seconds."""
    start = request.getfixturevalue("start_own_nats" if server == "NATS" else "start_own_mongod")
    running = start(tmp_path / server)
    deployment = deploy(
        collections=["users", "orders", "carts"],
        **{"nats_server" if server == "NATS" else "mongod": running},
    )
    for name in deployment.collections:
        deployment.db.create_collection(name)
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    tab = open_tab(_url(cluster.instances[0]))
    running.kill()
    _poll_until(tab, f"{server} can't be reached", within="#troubles")
    for instance in cluster.instances.values():
        instance.wait_for_log("problem.began")
    start(tmp_path / server, port=running.port)
    cluster.wait_working()

    def is_reported_by_all():
        reports = deployment.db[TOKENS].find_one({"_id.kind": "instances"})["reportsById"]
        return sum(bool(report["problems"]) for report in reports.values()) == 3

    wait_until(is_reported_by_all, what="the outage in each stored report")
    _poll_until(tab, "Healthy", within="#verdict")
    for _ in range(10):
        tab.poll()
        tab.misses(f"{server} can't be reached")


@pytest.mark.parametrize("total", [60, pytest.param(299, marks=NIGHTLY)])
def test_a_restart_never_changes_the_total_and_an_instance_without_nats_waits_to_join(
    deploy, open_tab, start_own_nats, tmp_path, total
):
    server = start_own_nats(tmp_path / "nats")
    deployment = deploy(collections=[f"c{it:03}" for it in range(total)], nats_server=server)
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    tab = open_tab(_url(cluster.instances[0]))
    _poll_until(tab, str(total), within="#found")
    names = [f"{deployment.database}.{it}" for it in deployment.collections]

    def share_of_instance_1():
        tab.poll()
        assert tab.texts("#found") == [str(total)]
        for number in (0, 2):
            status = cluster.instances[number].get("/status").json()
            listed = status["collections"] + status["other_collections"]
            assert sorted(it["collection"] for it in listed) == names
        return sum((it.get("owner"), it["state"]) == ("mnc-1", "capturing") for it in listed)

    cluster.instances[1].request_end()
    wait_until(lambda: not share_of_instance_1(), what="the others to take over")
    wait_until(lambda: not cluster.instances[1].is_alive, what="its exit")
    cluster.start(1)
    wait_until(lambda: share_of_instance_1() >= total // 3, what="its share to move back")

    server.kill()
    cluster.kill(1)
    waiting = cluster.start(1)
    tab.go(_url(waiting))
    _poll_until(tab, "NATS can't be reached", within="#troubles")
    tab.sees("Waiting to join the cluster", within="#verdict")
    tab.misses("single instance")
    assert tab.texts("#found") == [""]
    assert (
        "cluster\tstate\twaiting to join" in deployment.run("status", "--url", _url(waiting)).stdout
    )
    start_own_nats(tmp_path / "nats", port=server.port)
    _poll_until(tab, str(total), within="#found")
    tab.misses("Waiting to join")


@pytest.mark.short_timers("quiet checkpoints")
def test_a_lost_stream_never_looks_healthy_and_its_period_is_in_local_time(
    deploy, open_tab, start_own_nats
):
    """NATS returns with an empty disk, and no write makes the lane notice."""
    server = start_own_nats()
    deployment = deploy(collections=["users"], nats_server=server)
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({})
    tab = open_tab(_url(connector), timezone_id="Asia/Kolkata")
    _poll_until(tab, "1 replica", within="#usage")
    _poll_until(tab, "insert", within="#stored")
    assert not tab.is_dimmed("#streams")
    server.kill()
    _poll_until(tab, "Nothing can be published", within="#verdict")
    assert tab.is_dimmed("#streams")
    start_own_nats(port=server.port)

    def shows_the_loss():
        tab.poll()
        (health,) = tab.texts("#health")
        assert "Healthy" not in health
        return "stream_lost" in health

    wait_until(shows_the_loss, what="the loss")
    assert re.search(r"from \S+\+05:30 to \S+\+05:30", " ".join(tab.texts("#troubles .who")))


def test_a_cluster_tells_its_outages_apart(deploy, open_tab, start_own_nats, tmp_path):
    """The web UI is that of the leader, which is the first to miss the other instances."""
    server = start_own_nats(tmp_path / "nats")
    deployment = deploy(collections=["users", "orders", "carts"], nats_server=server)
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    leader = cluster.leader()
    tab = open_tab(_url(cluster.instances[leader]))
    server.kill()
    wait_until(
        lambda: any(it["silent_since"] for it in cluster.status(leader)["members"]),
        what="the leader to miss another instance",
    )
    _poll_until(tab, "NATS can't be reached", within="#troubles")
    tab.misses("not responding")

    start_own_nats(tmp_path / "nats", port=server.port)
    cluster.wait_working()
    for other in cluster.instances.keys() - {leader}:
        cluster.kill(other)
    lost = 3 - len(cluster.owners())
    _poll_until(tab, f"{lost} of 3 collections can't publish", within="#verdict")
    tab.sees("start the missing instances", within="#troubles")


def test_the_filter_prefers_names_to_owners_and_the_last_rows_get_the_focus(
    deploy, open_tab, tmp_path
):
    deployment = deploy(collections=[f"c{number:02}" for number in range(60)])
    for name in deployment.collections:
        deployment.db.create_collection(name)  # or the summary would report them as missing
    cluster = {"RAFT_CLUSTER_NAME": deployment.stream, "RAFT_CLUSTER_SIZE": "3"}
    instances = [
        deployment.start(
            **cluster, RAFT_NODE_NAME=f"host:{port}", RAFT_LOG_PATH=str(tmp_path / str(port))
        )
        for port in (4700, 4701, 4702)
    ]
    for instance in instances:
        instance.wait_ready(timeout_s=60)
    tab = open_tab(_url(instances[0]))
    _poll_until(tab, "60 collections, no problems", within="#summary")
    tab.click("Show more")
    tab.misses("Show more")
    assert tab.focused().startswith(f"{deployment.database}.c50")

    names = [f"{deployment.database}.{it}" for it in deployment.collections]
    tab.fill("Filter collections by name", "47")
    # The database's random name may have these digits too.
    expected = [it for it in names if "47" in it][:50]
    wait_until(lambda: tab.texts("#rows .name") == expected, what="the matching rows")
    tab.fill("Filter collections by name", "st:4702")
    _poll_until(tab, "20 of 60", within="#found")
    tab.fill("Filter collections by name", "host")
    wait_until(lambda: tab.texts("#found") == ["60"], what="the collections of all owners")
    tab.fill("Filter collections by name", "elsewhere")
    tab.sees("No collection matches the filter")
    tab.fill("Filter collections by name", "host:4701")
    _poll_until(tab, "20 of 60", within="#found")
    tab.misses("No collection matches the filter")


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
    _poll_until(tab, "when it was shut down", within="#troubles")
    tab.sees("start it again", within="#troubles")
    tab.misses("full disk")
    tab.misses("not responding", within="#members")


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
