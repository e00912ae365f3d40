"""The HTTP API behind the web UI. `test_web_ui_in_browser.py` tests the rendering."""

import httpx
from tests.support.waiting import wait_until

_KEY = "a token for tests"


def test_the_web_ui_api_lists_events_and_can_pause_and_resume_a_collection(deploy):
    """`/page.json` lists an insert without its document id, and an admin can use `/actions`.

    After signing in with HTTP_ADMIN_TOKEN, the test pauses and resumes a collection.
    """
    deployment = deploy()
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    port = connector.wait_for_log("service.started")[0]["http_port"]
    own = {"Sec-Fetch-Site": "same-origin"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=own, trust_env=False) as browser:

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
