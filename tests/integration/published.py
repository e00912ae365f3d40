"""Read what a deployment has published."""

from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until


def stored_events(deployment):
    """Return the events in the stream, without markers and dead letters."""
    messages = read_messages(deployment.nats_url, deployment.stream)
    return [it for it in messages if it.subject.startswith(f"{deployment.stream}.")]


def wait_for_events(deployment, count):
    """Wait until the stream has at least `count` events, and return them."""

    def enough():
        events = stored_events(deployment)
        return events if len(events) >= count else None

    return wait_until(enough, timeout_s=30, what=f"{count} events")
