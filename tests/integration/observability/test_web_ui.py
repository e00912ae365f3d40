"""The HTTP API behind the web UI. `test_web_ui_in_browser.py` tests the rendering."""

import httpx
from tests.support.http_client import HTTP_OPTIONS
from tests.support.waiting import wait_until

_KEY = "a-token-for-tests"


def test_the_web_ui_api_lists_events_and_can_pause_and_resume_a_collection(deploy):
    """`/page.json` lists an insert without its document id, and an admin can use `/actions`.

    After signing in with HTTP_ADMIN_TOKEN, the test pauses and resumes a collection.
    """
    deployment = deploy()
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    port = connector.wait_for_log("service.started")[0]["http_port"]
    own = {"Sec-Fetch-Site": "same-origin"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=own, **HTTP_OPTIONS) as browser:

        def events():
            return browser.get("/page.json?after=0").json()["events"]["new"]

        events()  # the first request starts reading the stream
        deployment.db["users"].insert_one({"_id": "lovelace"})
        wait_until(events, what="the event")
        assert "insert" in str(events())
        assert "lovelace" not in str(events())
        assert browser.post("/sign-in", json={"token": _KEY}).is_success
        users = f"{deployment.database}.users"
        for action, state in (("pause", "paused"), ("resume", "capturing")):
            assert browser.post("/actions", json={"action": action, "collection": users}).is_success
            wait_until(
                lambda state=state: (
                    {users: state}.items()
                    <= {it["collection"]: it["state"] for it in connector.collections()}.items()
                ),
                what=state,
            )
    deployment.finish(1)


def test_the_page_asks_before_it_sends_an_outbox_again_and_a_script_is_not_asked(deploy, open_tab):
    deployment = deploy(collections=["outbox"], MONGO_WATCH_OPERATIONS="insert")
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    url = f"http://127.0.0.1:{connector.wait_for_log('service.started')[0]['http_port']}"
    outbox, tab = f"{deployment.database}.outbox", open_tab(f"{url}#{_KEY}")
    tab.click(f"Actions for {outbox}")
    questions = tab.answer_next_dialog(is_accepted=False)
    tab.click("Snapshot")
    tab.sees("Nothing was requested", within="#actions")
    assert "sends all of its remaining messages again" in questions[0]
    assert not connector.log("admin.requested")
    tab.answer_next_dialog(is_accepted=True)
    tab.click("Snapshot")
    connector.wait_for_log("snapshot.completed")
    with httpx.Client(base_url=url, headers={"Origin": url}, **HTTP_OPTIONS) as script:
        script.post("/sign-in", json={"token": _KEY})
        assert (
            script.post("/actions", json={"action": "snapshot", "collection": outbox}).json() == {}
        )
    wait_until(lambda: len(connector.log("snapshot.completed")) == 2, what="the second snapshot")
