"""Each setting has its documented effect on `mnc serve`; see `tests/support/setting_coverage.py`.

The settings for the connection to NATS and for the cluster have files of their own.
"""

import hmac
import json
import socket
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
from tests.integration.published import stored_events, wait_for_events
from tests.support.deployment import TOKENS
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import ask_jetstream, bucket_keys
from tests.support.waiting import wait_until

_IMAGES = {"changeStreamPreAndPostImages": {"enabled": True}}
_SECRET = "sixteen characters or more"  # noqa: S105 - for tests
_LISTENING = "0A"
"""The state of a socket in /proc/net/tcp."""


@pytest.mark.setting(
    "MONGO_URI",
    "MONGO_WATCH_COLLECTIONS",
    "MONGO_WATCH_OPERATIONS",
    "MONGO_PIPELINE",
    "NATS_SERVER_URL",
    "NATS_STREAM_NAME",
    "NATS_SUBJECT",
)
@pytest.mark.sample
def test_the_selected_changes_arrive_on_the_configured_subjects(deploy):
    """Changes are filtered by collection, operation and pipeline, and follow NATS_SUBJECT."""
    deployment = deploy(
        MONGO_WATCH_COLLECTIONS="u*,!unwanted",
        MONGO_WATCH_OPERATIONS="insert,drop",
        MONGO_PIPELINE='[{"$match": {"fullDocument.draft": {"$ne": true}}}]',
        NATS_SUBJECT="{stream}.{database}.{collection}.{operation}",
    )
    deployment.start_ready()
    for name in ("unwanted", "movies", "users"):
        deployment.db[name].insert_many([{"_id": 1, "draft": True}, {"_id": 2}])
        deployment.db[name].delete_many({})
        deployment.db[name].drop()
    users = f"{deployment.stream}.{deployment.database}.users"
    subjects = [event.subject for event in wait_for_events(deployment, 2)]
    assert subjects == [f"{users}.insert", f"{users}.drop"]


@pytest.mark.setting(
    "MONGO_FULL_DOCUMENT",
    "MONGO_FULL_DOCUMENT_BEFORE_CHANGE",
    "MONGO_EXCLUDE_FIELDS",
    "MONGO_MASK_FIELDS",
    "MONGO_MASK_KEY",
    "NATS_CLOUDEVENTS",
)
@pytest.mark.sample
def test_an_update_event_has_a_masked_pre_image_and_cloudevents_headers_if_configured(deploy):
    """In the pre-image, `ssn` is removed, `email` is hashed and `phone` is redacted."""
    deployment = deploy(
        MONGO_FULL_DOCUMENT="off",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="required",
        MONGO_EXCLUDE_FIELDS="ssn",
        MONGO_MASK_FIELDS="email:hash,phone:redact",
        MONGO_MASK_KEY=_SECRET,
        NATS_CLOUDEVENTS="true",
    )
    users = deployment.db.create_collection("users", **_IMAGES)
    users.insert_one({"_id": "ada", "ssn": 1, "email": "ada@example.com", "phone": 2})
    deployment.start_ready()
    users.update_one({"_id": "ada"}, {"$set": {"city": "Paris"}})
    (event,) = wait_for_events(deployment, 1)
    assert (event.headers["ce-type"], event.headers["ce-subject"]) == ("mongodb.update", "ada")
    change = json.loads(event.payload)
    assert "fullDocument" not in change
    before = change["fullDocumentBeforeChange"]
    digest = hmac.new(_SECRET.encode(), b'{"":"ada@example.com"}', "sha256").hexdigest()
    assert digest in before.pop("email")
    assert before == {"_id": "ada", "phone": "[redacted]"}


@pytest.mark.setting(
    "MONGO_SNAPSHOT", "MONGO_SNAPSHOT_DOCUMENTS_PER_S", "NATS_KV_BUCKET", "NATS_PAYLOAD"
)
@pytest.mark.sample
def test_a_throttled_snapshot_fills_a_bucket_with_documents(deploy):
    """A snapshot limited to 10 documents per second copies all 30 into a NATS key-value bucket."""
    deployment = deploy(
        collections=["users"],
        MONGO_SNAPSHOT="when_needed",
        MONGO_SNAPSHOT_DOCUMENTS_PER_S="10",
        NATS_KV_BUCKET="copy_{collection}",
        NATS_PAYLOAD="document",
    )
    documents = [{"_id": number} for number in range(30)]
    deployment.db["users"].insert_many(documents)
    deployment.start_ready().wait_for_log("snapshot.completed")
    reads = [event for event in stored_events(deployment) if ".read." in event.subject]
    assert [json.loads(event.payload) for event in reads[:30]] == documents
    # A lower bound, which a busy machine can't break.
    assert reads[29].stored_at - reads[0].stored_at > timedelta(seconds=1)
    wait_until(lambda: len(bucket_keys(deployment.nats_url, "copy_users")) == 30, what="all keys")


@pytest.mark.setting("NATS_OVERSIZE", "PUBLISH_ON_POISON")
@pytest.mark.sample
def test_oversized_and_poison_events_follow_their_configured_policies(deploy):
    """With `NATS_OVERSIZE=deadletter`, an event that is too large becomes a dead letter.

    A poison event is one that can't be encoded, here because the pipeline removed the document that
    should be its payload. With `PUBLISH_ON_POISON=stop`, that event stops its collection.
    """
    is_movie = {"$eq": ["$ns.coll", "movies"]}
    pipeline = [{"$set": {"fullDocument": {"$cond": [is_movie, "$$REMOVE", "$fullDocument"]}}}]
    deployment = deploy(
        MONGO_PIPELINE=json.dumps(pipeline),
        NATS_PAYLOAD="document",
        NATS_OVERSIZE="deadletter",
        PUBLISH_ON_POISON="stop",
    )
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({"_id": 1, "text": "x" * 2**21})
    deployment.db["movies"].insert_one({"_id": 2})
    connector.wait_for_log("publish.dead_lettered")
    connector.wait_not_ready("set PUBLISH_ON_POISON=deadletter", timeout_s=30)
    (letter,) = map(json.loads, deployment.run("dead-letters", "--json").stdout.splitlines())
    assert (letter["collection"], letter["cause"]) == ("users", "payload_too_large")
    assert not stored_events(deployment)


@pytest.mark.setting("CHECKPOINT_INTERVAL_S", "MONGO_RESUME_TOKENS_COLLECTION")
def test_checkpoints_use_the_configured_collection_and_interval(deploy):
    """The last checkpoint is written at shutdown, however long the interval is."""
    deployment = deploy(CHECKPOINT_INTERVAL_S="60", MONGO_RESUME_TOKENS_COLLECTION="positions")
    connector = deployment.start_ready()
    for number in (1, 2):
        deployment.db["users"].insert_one({"_id": number})
        wait_for_events(deployment, number)
        connector.run_for(1)
    assert connector.counted("events_checkpointed") < 2
    assert connector.terminate() == 0
    checkpoint = deployment.db["positions"].find_one({"_id.collection": "users"})
    assert checkpoint["token"] >= deployment.marker_token("users")
    assert TOKENS not in deployment.db.list_collection_names()


@pytest.mark.setting("HTTP_ADMIN_TOKEN", "HTTP_SHOW_DOCUMENTS", "NATS_NOTICES")
def test_operators_can_sign_in_see_documents_and_get_notices(deploy):
    """HTTP_ADMIN_TOKEN enables the web UI's sign-in, and HTTP_SHOW_DOCUMENTS shows payloads there.

    NATS_NOTICES makes mnc create the stream for notices, which are its alerts to operators.
    """
    deployment = deploy(HTTP_ADMIN_TOKEN=_SECRET, HTTP_SHOW_DOCUMENTS="true", NATS_NOTICES="true")
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({"_id": "ada", "city": "Paris"})
    (event,) = wait_until(
        lambda: connector.get("/page.json").json()["events"]["latest"], what="the event"
    )
    assert (event["document_id"], "Paris" in event["payload"]) == ("ada", True)
    signed_in = httpx.post(
        connector.get("/").url.join("/sign-in"),
        json={"token": _SECRET},
        headers={"Sec-Fetch-Site": "same-origin"},
        **HTTP_OPTIONS,
    )
    assert signed_in.is_success
    notices = f"{deployment.stream}_notices"
    wait_until(
        lambda: "config" in ask_jetstream(deployment.nats_url, f"STREAM.INFO.{notices}"),
        what="the stream for notices",
    )
    assert connector.terminate() == 0
    ask_jetstream(deployment.nats_url, f"STREAM.DELETE.{notices}")


@pytest.mark.setting("HTTP_METRICS")
def test_reduced_metrics_export_totals_instead_of_a_series_per_healthy_collection(deploy):
    """With HTTP_METRICS=problems, healthy collections appear only in aggregated series."""
    deployment = deploy(HTTP_METRICS="problems", MONGO_WATCH_COLLECTIONS="users,movies")
    connector = deployment.start_ready()
    for name in ("users", "movies"):
        deployment.db[name].insert_one({})
    total = 'mnc_events_published_total{collection="",database="",operation="insert"} 2.0'
    wait_until(lambda: total in connector.get("/metrics").text, what="the total")
    shown = connector.get("/metrics").text
    assert 'mnc_lane_capturing{collection="",database=""} 2.0' in shown
    assert 'mnc_lane_capturing{collection="users"' not in shown


@pytest.mark.setting("HTTP_HOST", "HTTP_PORT", "LOG_FORMAT", "LOG_LEVEL")
def test_the_process_listens_and_logs_as_configured(deploy):
    """`mnc serve` applies HTTP_HOST, HTTP_PORT, LOG_FORMAT and LOG_LEVEL."""

    def listening():
        sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return {address for _, address, _, state, *_ in sockets if state == _LISTENING}

    deployment = deploy(LOG_FORMAT="console", LOG_LEVEL="warning", MONGO_SNAPSHOTS="misspelt")
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))  # so that nobody else is given this port number
        _, port = reserved.getsockname()
        connector = deployment.start(HTTP_HOST="127.0.0.2", HTTP_PORT=str(port))
        wait_until(lambda: f"0200007F:{port:04X}" in listening(), what="the HTTP server")
    wait_until(lambda: deployment.checkpoint_document("users"), what="the first checkpoint")
    assert connector.terminate() == 0
    assert "settings.unknown_variable" in connector.said()
    assert "service.started" not in connector.said()
    assert not connector.lines()  # no line is JSON
