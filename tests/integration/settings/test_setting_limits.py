"""Every value that passes validation works, including extreme and non-ASCII values."""

import json
from urllib.parse import quote

import httpx
import pytest
from tests.integration.published import stored_events, wait_for_events
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import ask_jetstream, bucket_keys, read_messages
from tests.support.waiting import wait_until

_WITH_BUCKET = {
    "MONGO_SNAPSHOT": "when_needed",
    "NATS_KV_BUCKET": "{collection}",
    "NATS_PAYLOAD": "document",
}

_FIELDS = [f"größe{number}" for number in range(9)]

_CASES = {
    "lowest": {
        "CHECKPOINT_INTERVAL_S": "0",
        "MONGO_SNAPSHOT": "initial",
        "MONGO_SNAPSHOT_DOCUMENTS_PER_S": "1",
        "NATS_INBOX_PREFIX": "i",
        "NATS_STREAM_NAME": "x",
        "NATS_SUBJECT": "{stream}.{collection}",
        "PUBLISH_MAX_INFLIGHT_BATCHES": "1",
        "PUBLISH_MAX_INFLIGHT_BYTES": "1MiB",
        "SHUTDOWN_TIMEOUT_S": "0",
    },
    "highest": {
        **_WITH_BUCKET,
        "CHECKPOINT_INTERVAL_S": "60",
        "HTTP_ADMIN_TOKEN": "🔑" * 2000,
        "MONGO_RESUME_TOKENS_COLLECTION": "t" * 200,
        "MONGO_SNAPSHOT_DOCUMENTS_PER_S": "1000000",
        "NATS_ACK_TIMEOUT_S": "60",
        "NATS_KV_BUCKET": f"{'a' * 40}{{collection}}{'z' * 40}",
        "NATS_STREAM_MAX_AGE": "36500d",
        "NATS_STREAM_NAME": "🙂" * 63 + "xyz",
        "NATS_SUBJECT": "{stream}.{collection}.{operation}.{id}.{database}.{partition:1024}"
        + f".{'w' * 40}" * 4,
        "PUBLISH_MAX_INFLIGHT_BATCHES": "40",
        "PUBLISH_MAX_INFLIGHT_BYTES": "100EiB",
        "SHUTDOWN_TIMEOUT_S": "600",
    },
    "punctuation": {
        **_WITH_BUCKET,
        "NATS_NOTICES": "true",
        "NATS_STREAM_NAME": "änderungen%s,:'\"$#?()[]=~!@&+;<|^`{{x}}",
    },
    "long lists beyond ASCII": {
        "MONGO_EXCLUDE_FIELDS": ",".join(f"überflüssig{number}" for number in range(3000)),
        "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "required",
        "MONGO_MASK_FIELDS": "名前:hash,a:b.$:redact",
        "MONGO_MASK_KEY": "🔑" * 1000,
        "MONGO_PIPELINE": json.dumps(
            [{"$match": {"fullDocument.é": {"$nin": [f"é{number}" for number in range(5000)]}}}]
        ),
        "MONGO_RESUME_TOKENS_COLLECTION": "prüf.punkte 🙂",
        "MONGO_WATCH_COLLECTIONS": ",".join(["*", *(f"!übrig_{n:06}" for n in range(2000))]),
        "NATS_PAYLOAD": "debezium",
        "NATS_STREAM_NAME": '変更"%d',
        "NATS_SUBJECT": "{stream}.{collection}.{id}"
        + "".join(f".{{field:{name}}}" for name in _FIELDS[:8]),
    },
}


@pytest.mark.parametrize("settings", _CASES.values(), ids=_CASES)
def test_mnc_works_with_extreme_but_valid_setting_values(
    deploy, start_own_nats, tmp_path, settings
):
    """The cases are minimums, maximums, punctuation, and long lists of non-ASCII names."""
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False, **settings)
    deployment.stream = settings["NATS_STREAM_NAME"]
    users = deployment.db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    connector = deployment.start_ready()
    connector.wait_for_log(
        "snapshot.completed" if "MONGO_SNAPSHOT" in settings else "capture.opened"
    )
    before = len(stored_events(deployment))
    users.insert_one({"_id": "ü" * 1000, "名前": "Ada", **dict.fromkeys(_FIELDS, "é" * 500)})
    users.insert_one({"_id": 2, "text": "x" * 2**21})
    wait_for_events(deployment, before + 2)
    for command in (
        ("verify", "--state-dir", str(tmp_path / "verify")),
        ("check", "--timeout", "60"),
        ("tail", "--from", "start", "--until-now", "--json"),
    ):
        done = deployment.run(*command)
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    if bucket := settings.get("NATS_KV_BUCKET", "").format(collection="users"):
        wait_until(lambda: len(bucket_keys(server.url, bucket)) == 2, what="both keys")
    if "NATS_NOTICES" in settings:
        info = f"STREAM.INFO.{deployment.stream}_notices"
        wait_until(lambda: "config" in ask_jetstream(server.url, info), what="the notices")
    if token := settings.get("HTTP_ADMIN_TOKEN"):
        url, headers = connector.get("/").url.join("/sign-in"), {"Sec-Fetch-Site": "same-origin"}
        assert httpx.post(url, json={"token": token}, headers=headers, **HTTP_OPTIONS).is_success
    assert connector.reasons() == []
    assert connector.terminate() == 0


def test_snapshots_work_with_unusual_collection_names(deploy, start_own_nats):
    """MongoDB allows names such as `a..b`, although pymongo rejects them."""
    deployment = deploy(nats_server=start_own_nats(), MONGO_SNAPSHOT="initial")
    database = deployment.client[f"é+%{deployment.database}"]
    names = ["a..b", "a.", " x y", "é" * 100]
    for name in names:
        database.command("insert", name, documents=[{"_id": 1}])
    uri = deployment.settings["MONGO_URI"].replace(deployment.database, quote(database.name))
    connector = deployment.start(
        MONGO_URI=uri,
        MONGO_WATCH_COLLECTIONS=json.dumps([f"{database.name}.{name}" for name in names]),
    )
    events = wait_for_events(deployment, 3 * len(names))  # snapshotBegin, read and snapshotEnd
    assert {json.loads(event.payload)["ns"]["coll"] for event in events} == set(names)
    assert connector.terminate() == 0
    deployment.client.drop_database(database)


@pytest.mark.parametrize("tokens", ["{operation}.{id}", "{operation}.{id}.x"])
def test_a_stream_named_mnc_does_not_capture_raft_messages(
    deploy, start_own_nats, tmp_path, tokens
):
    """Raft's subjects start with `mnc.`, as do the event subjects of a stream named `mnc`.

    The stream must not store Raft's traffic. The test also uses very long cluster and node names.
    """
    server = start_own_nats()
    deployment = deploy(
        nats_server=server,
        make_stream=False,
        NATS_STREAM_NAME="mnc",
        NATS_SUBJECT=f"{{stream}}.{{collection}}.{tokens}",
        RAFT_CLUSTER_NAME="x" * 64,
        RAFT_CLUSTER_SIZE="2",
    )
    deployment.stream = "mnc"
    subjects = [f"mnc{'.*' * (tokens.count('.') + 2)}"]
    ask_jetstream(server.url, "STREAM.CREATE.mnc", {"name": "mnc", "subjects": subjects})
    instances = [
        deployment.start(RAFT_NODE_NAME=name * 255, RAFT_LOG_PATH=str(tmp_path / f"{name} ?#%41"))
        for name in "🙂ä"
    ]

    def states():
        status = instances[0].get("/status").json()
        return [it["state"] for it in (*status["collections"], *status["other_collections"])]

    wait_until(lambda: states() == ["capturing"] * 2, timeout_s=60, what="both collections")
    deployment.db["users"].insert_one({"_id": 1})
    wait_for_events(deployment, 1)
    stored = {it.subject.split(".")[1] for it in read_messages(server.url, "mnc")}
    assert stored <= {"users", "movies"}
