"""Synchronous JetStream requests for tests, which use none of mnc's code.

A `url` is that of one server, or a comma-separated list.
"""

import base64
import json
from datetime import UTC, datetime, timedelta

from tests.support.checklist import UNLIMITED
from tests.support.nats_reader import StoredMessage, read_stream, request
from tests.support.waiting import wait_until


def ask_jetstream(url, verb, body=None):
    """Send one request of JetStream's API, such as `STREAM.INFO.cs`, and return its answer."""
    payload = b"" if body is None else json.dumps(body).encode()
    return json.loads(request(url, f"$JS.API.{verb}", payload))


def delete_buckets(url):
    for stream in ask_jetstream(url, "STREAM.NAMES", {"subject": "$KV.>"})["streams"] or ():
        ask_jetstream(url, f"STREAM.DELETE.{stream}")


def bucket_keys(url, bucket):
    """Return the keys that have a value."""
    messages = read_messages(url, f"KV_{bucket}")
    return {it.subject.rpartition(".")[2] for it in messages if "KV-Operation" not in it.headers}


def create_stream(url, stream, *, duplicate_window_s=0.1, replicas=1, retention=UNLIMITED):
    """Create a stream for mnc with a duplicate window of `duplicate_window_s`.

    JetStream's minimum is 0.1. The flags for atomic batches are left for mnc to add.
    """
    answer = ask_jetstream(
        url,
        f"STREAM.CREATE.{stream}",
        {
            "name": stream,
            "subjects": [f"{stream}.*.*.*", f"{stream}_position.*", f"{stream}_deadletter.*"],
            "discard": "new",
            "num_replicas": replicas,
            "duplicate_window": round(duplicate_window_s * 1e9),
            **retention.stream_fields,
        },
    )
    assert "error" not in answer, answer


def last_of_subject(url, stream, subject):
    answer = ask_jetstream(url, f"STREAM.MSG.GET.{stream}", {"last_by_subj": subject})
    if "error" in answer:
        return None
    message = answer["message"]
    return StoredMessage(
        stream_seq=message["seq"],
        stored_at=datetime.fromisoformat(message["time"]),
        subject=message["subject"],
        headers={},
        payload=base64.b64decode(message["data"]),
    )


def publish_message(url, subject, payload=b"", headers=None):
    """Publish a message as another application would, and wait until the stream has stored it."""
    answer = json.loads(request(url, subject, payload, headers))
    assert "error" not in answer, answer


def read_messages(url, stream):
    return list(read_stream(url, stream))


def let_a_day_pass(url, stream):
    """Backdate the time from which a stream may have batches, once mnc has recorded it."""

    def note():
        config = ask_jetstream(url, f"STREAM.INFO.{stream}")["config"]
        return str(config["metadata"]["mnc.batches_after"])

    wait_until(lambda: note() != "an upgrade", timeout_s=90, what="a note of the upgrade")
    noted = datetime.fromisoformat(note())
    assert timedelta(hours=23) < noted - datetime.now(UTC) < timedelta(hours=25)
    backdate_batches(url, stream)


def backdate_batches(url, stream):
    """Move the time from which a stream may have batches into the past, if it is still to come."""
    now = datetime.now(UTC)
    metadata = ask_jetstream(url, f"STREAM.INFO.{stream}")["config"]["metadata"]
    note = metadata.get("mnc.batches_after")
    if note and datetime.fromisoformat(note) > now:
        past = now - timedelta(hours=1)
        change_stream(url, stream, metadata={"mnc.batches_after": past.isoformat()})


def change_stream(url, stream, **settings):
    config = ask_jetstream(url, f"STREAM.INFO.{stream}")["config"]
    answer = ask_jetstream(url, f"STREAM.UPDATE.{stream}", config | settings)
    assert "error" not in answer, answer


def count_events(url, stream):
    """Return the number of messages that aren't markers."""
    query = {"subjects_filter": f"{stream}_position.*"}
    state = ask_jetstream(url, f"STREAM.INFO.{stream}", query)["state"]
    return state["messages"] - sum(state.get("subjects", {}).values())
