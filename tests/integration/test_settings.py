"""Each setting has its documented effect on `mnc serve`; see `tests/setting_coverage.py`."""

import pytest
from tests.jetstream import read_messages
from tests.waiting import wait_until


def _events(deployment, count):
    """Wait until the stream has `count` events, and return them."""

    def stored():
        messages = read_messages(deployment.nats_url, deployment.stream)
        events = [it for it in messages if it.subject.startswith(f"{deployment.stream}.")]
        return events if len(events) >= count else None

    return wait_until(stored, timeout_s=30, what=f"{count} events")


@pytest.mark.setting("NATS_CLOUDEVENTS")
def test_change_events_can_have_cloudevents_headers(deploy):
    deployment = deploy(NATS_CLOUDEVENTS="true")
    deployment.start_ready()
    deployment.db["users"].insert_one({"_id": "ada"})
    (event,) = _events(deployment, 1)
    assert (event.headers["ce-type"], event.headers["ce-subject"]) == ("mongodb.insert", "ada")
