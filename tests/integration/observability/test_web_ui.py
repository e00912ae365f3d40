"""What the web UI of a running connector asks for; test_web_ui_in_browser.py has what it shows."""

import httpx
from tests.support.waiting import wait_until

_KEY = "a token for tests"


def test_the_page_shows_a_connector_and_changes_it(deploy):
    """An event appears without its id, and a collection can be paused and resumed."""
    deployment = deploy()
    connector = deployment.start_ready(HTTP_ADMIN_TOKEN=_KEY)
    port = connector.wait_for_log("service.started")[0]["http_port"]
    own = {"Sec-Fetch-Site": "same-origin"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=own, trust_env=False) as browser:

        def events():
            return browser.get("/page.json?after=0").json()["events"]["new"]

        events()  # which begins to read the stream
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
