"""Make a pull use up its `max_bytes` exactly, after which nats-server sends no final status."""

import json
from contextlib import closing, contextmanager
from itertools import takewhile

from tests.support.jetstream import ask_jetstream
from tests.support.nats_reader import Connection, request

_TIMEOUT_S = 10
_SUBJECTS = [f"cs.users.insert.{it}" for it in (1, 2, "é")]


def publish_exact_pull(url, max_bytes, *, consumer_name_length, headers=None):
    """Store three messages in the stream `cs`, of which the first two deliver `max_bytes`.

    The server counts each delivery's reply subject, which includes the consumer's name. So the
    messages are stored once to be measured, and then again at the right size. Returns the subjects.
    """

    def publish(first_bytes):
        ask_jetstream(url, "STREAM.PURGE.cs")
        for subject, size in zip(_SUBJECTS, (first_bytes, 100, 100), strict=True):
            request(url, subject, b"x" * size, headers)

    publish(0)
    publish(_unused_bytes(url, "m" * consumer_name_length, max_bytes))
    return _SUBJECTS


@contextmanager
def recorded_pulls(url):
    """Yield a list that afterwards has each pull from the stream `cs`, as (consumer, request)."""
    pulls = []
    with closing(Connection(url, _TIMEOUT_S)) as connection:

        def received_so_far():
            connection.publish(connection.inbox, b"")
            return list(takewhile(lambda it: it.payload, iter(connection.receive, None)))

        connection.subscribe("$JS.API.CONSUMER.MSG.NEXT.cs.*")
        received_so_far()  # so the subscription exists
        yield pulls
        pulls += [(it.subject.split(".")[-1], json.loads(it.payload)) for it in received_so_far()]


def _unused_bytes(url, name, max_bytes):
    """Return how much of `max_bytes` is left after a new consumer has delivered two messages."""
    config = {"name": name, "ack_policy": "none"}
    ask_jetstream(url, f"CONSUMER.CREATE.cs.{name}", {"stream_name": "cs", "config": config})
    with closing(Connection(url, _TIMEOUT_S)) as connection:
        pull = json.dumps({"batch": 2, "max_bytes": max_bytes}).encode()
        connection.publish(f"$JS.API.CONSUMER.MSG.NEXT.cs.{name}", pull)
        *_, status = (connection.receive() for _ in range(3))
    ask_jetstream(url, f"CONSUMER.DELETE.cs.{name}")
    return int(status.headers["Nats-Pending-Bytes"])
