"""`mnc verify` finds differences between a collection and its events in the stream."""

import json
import os

import bson
import pytest
from tests.support.checklist import CHECKLIST, UNLIMITED
from tests.support.forked import ForkedProcess
from tests.support.jetstream import ask_jetstream, bucket_keys, change_stream, read_messages
from tests.support.waiting import wait_until


def _lose(deployment, operation, document_id):
    """Remove an event of `users` from the stream as soon as it is there."""
    subject = f"users.{operation}.*.{document_id}"
    api = f"STREAM.MSG.{{}}.{deployment.stream}"
    query = {"last_by_subj": f"{deployment.stream}.{subject}"}
    message = wait_until(
        lambda: ask_jetstream(deployment.nats_url, api.format("GET"), query).get("message"),
        timeout_s=10,
        what=subject,
    )
    ask_jetstream(deployment.nats_url, api.format("DELETE"), {"seq": message["seq"]})


@pytest.mark.sample
def test_verify_reports_missing_extra_and_changed_documents_after_messages_are_lost(
    deploy, tmp_path
):
    """Removing an insert, a delete and an update from the stream causes one difference each.

    Concurrent writes must cause no false differences. The test also kills `mnc verify` midway, and
    the next run continues where the killed run stopped.
    """
    deployment = deploy(collections=("users",))
    connector = deployment.start_ready()
    users, state = deployment.db["users"], tmp_path / "state"
    command = ("verify", "--json", "--state-dir", str(state))
    # Without the collection's first event, its documents might only have expired.
    ids = ["gone", "ann", 1.5, bson.ObjectId(), {"a": [1, None]}, bson.Decimal128("0.1"), "x" * 300]
    users.insert_many([{"_id": it, "visits": 0} for it in ids])
    with deployment.writer(seed=1) as writer:
        writer.wait_for_events(50)
        done = deployment.run(*command)
        assert done.returncode == 0, (done.stdout, done.stderr)
        assert json.loads(done.stdout)["documents"] > len(ids)
        assert not state.exists()

        users.delete_one({"_id": "gone"})
        users.update_one({"_id": 1.5}, {"$inc": {"visits": 1}})
        _lose(deployment, "delete", "gone")
        _lose(deployment, "update", "f:1%2E5")
        _lose(deployment, "insert", "ann")

        connector.pause()
        writer.wait_for_events(1)
        _kill_when_it_waits(deployment, command, tmp_path / "errors")
        connector.resume()
        done = deployment.run(*command)
    assert done.returncode == 1
    assert "continuing after" in done.stderr
    *differences, summary = map(json.loads, done.stdout.splitlines())
    assert "predate the first start" in summary["hints"][0]
    assert sorted((it["result"], it["id"]) for it in differences) == [
        ("changed", 1.5),
        ("extra", "gone"),
        ("missing", "ann"),
    ]


def _kill_when_it_waits(deployment, command, errors):
    with errors.open("wb") as output:
        environ = {"PATH": os.environ["PATH"], **deployment.settings}
        descriptor = output.fileno()
        process = ForkedProcess(command, env=environ, output=descriptor, errors=descriptor)
    wait_until(lambda: "waiting" in errors.read_text(), what="the command to wait")
    process.kill()
    process.wait(10)


@pytest.mark.one_partition
def test_verify_and_tail_find_events_that_a_subject_transform_has_moved(deploy):
    """Neither command needs an additional setting for the stream's `subject_transform`."""
    deployment = deploy(collections=("users",), make_stream=False)
    stream = deployment.stream
    answer = ask_jetstream(
        deployment.nats_url,
        f"STREAM.CREATE.{stream}",
        {
            "name": stream,
            "subjects": [f"{stream}.>"],
            "subject_transform": {"src": f"{stream}.*.*.*", "dest": f"{stream}_moved.$2.$1.$3"},
        },
    )
    assert "error" not in answer
    deployment.start_ready()
    deployment.db["users"].insert_many([{"_id": number} for number in range(5)])
    done = deployment.run("verify")
    assert (done.returncode, done.stdout) == (0, "users\tequal\t5 documents\n"), done.stderr
    shown = deployment.run(
        "tail", "--from", "start", "--collection", "users", "--id", "3", "--json", "--until-now"
    )
    (event,) = map(json.loads, shown.stdout.splitlines())
    assert event["subject"] == f"{stream}_moved.insert.users.3"
    assert (event["collection"], event["operation"], event["id"]) == ("users", "insert", 3)


@pytest.mark.parametrize("payload", ["event", "document"])
def test_verify_includes_events_published_under_an_earlier_subject_layout(deploy, payload):
    """Consumers have received those events, so their documents must not be reported missing."""
    deployment = deploy(
        collections=("users",), make_stream=False, NATS_PAYLOAD=payload, **CHECKLIST.settings
    )
    earlier = "{stream}.{partition:2}.{id}.{collection}.{operation}"
    connector = deployment.start_ready(NATS_SUBJECT=earlier)
    users, ids = deployment.db["users"], [0, "0", "users", "a.b", "x" * 999, bson.ObjectId(), 7]
    users.insert_many({"_id": it} for it in ids)
    url, stream = deployment.nats_url, deployment.stream
    wait_until(lambda: len(read_messages(url, stream)) > len(ids), what="the events and a marker")
    connector.kill()
    deployment.start_ready()
    users.delete_one({"_id": 7})
    users.insert_one({"_id": 8.0})
    done = deployment.run("verify")
    assert (done.returncode, done.stdout) == (0, "users\tequal\t7 documents\n"), done.stderr


def test_verify_finds_no_differences_after_a_switch_to_canonical_extended_json(deploy):
    """Consumers parse relaxed and canonical Extended JSON to the same values."""
    deployment = deploy(collections=("users",))
    connector = deployment.start_ready()
    users, large = deployment.db["users"], bson.Int64(2**60 + 1)
    users.insert_many({"_id": number, "large": large, "price": 1.0} for number in range(9))
    assert deployment.run("verify", "users").returncode == 0
    connector.kill()
    deployment.settings["NATS_PAYLOAD"] = "canonical"
    deployment.start_ready()
    users.update_many({"_id": {"$lt": 3}}, {"$inc": {"price": 1.5}})
    users.delete_one({"_id": 3})
    assert deployment.run("snapshot", "users", "--where", '{"_id": 4}', "--wait").returncode == 0
    done = deployment.run("verify", "users", "--json")
    assert (done.returncode, json.loads(done.stdout)["documents"]) == (0, 8), done.stdout
    tail = deployment.run("tail", "--from", "start", "--count", "14", "--json").stdout
    events = [json.loads(line) for line in tail.splitlines()]
    assert [
        it["payload"]["fullDocument"]["large"] for it in events if it["operation"] == "read"
    ] == [{"$numberLong": str(large)}]
    assert all(0 <= it["lag_s"] < 60 for it in events)


def test_verify_prints_the_first_ten_differences_and_counts_the_rest(deploy, tmp_path):
    """With `--json`, every difference is printed on its own line."""
    deployment = deploy(collections=("users",), retention=UNLIMITED)
    deployment.start_ready()
    deployment.db["users"].insert_many({"_id": f"u{number:02}"} for number in range(15))
    _lose(deployment, "insert", "u14")
    subject = f"{deployment.stream}.users.>"
    ask_jetstream(deployment.nats_url, f"STREAM.PURGE.{deployment.stream}", {"filter": subject})
    command = ("verify", "users", "--state-dir", str(tmp_path))
    lines = deployment.run(*command).stdout.splitlines()
    assert [line.split("\t")[:3] for line in lines[:12]] == [
        *(["users", "missing", f"u{number:02}"] for number in range(10)),
        ["users", "missing", "and 5 more"],
        ["users", "different", "15 documents, 15 differences"],
    ]
    assert "`mnc snapshot users`" in lines[-1]
    deployment.settings["MONGO_EXCLUDE_FIELDS"] = os.fsdecode(b"\xff")  # JSON can't express it
    assert len(deployment.run(*command, "--json").stdout.splitlines()) == 16


def _verified(deployment, tmp_path):
    """Return the exit code, the differences and the summary of the only collection."""
    done = deployment.run("verify", "--json", "--state-dir", str(tmp_path / "verify"))
    assert done.stdout, done.stderr
    *differences, summary = map(json.loads, done.stdout.splitlines())
    return done.returncode, {it["id"]: it["result"] for it in differences}, summary


def _let_expire(deployment, **limit):
    """Let a limit remove all events, and then raise it, so that later ones stay."""
    url, stream = deployment.nats_url, deployment.stream
    change_stream(url, stream, **limit)
    wait_until(
        lambda: all("_position." in it.subject for it in read_messages(url, stream)),
        what="the events to expire",
    )
    ((name, value),) = (it for it in limit.items() if it[0].startswith("max_"))
    change_stream(url, stream, **{name: value * 10**4})


@pytest.mark.parametrize(
    "limit", [{"max_age": 10**9}, {"max_msgs": 1, "discard": "old"}], ids=["age", "count"]
)
def test_documents_whose_events_have_expired_are_reported_as_unknown_instead_of_missing(
    deploy, tmp_path, limit
):
    """The remaining events are still compared, and a snapshot makes all documents verifiable."""
    deployment = deploy(collections=("users",))
    connector = deployment.start_ready()
    users = deployment.db["users"]
    users.insert_many({"_id": number} for number in range(20))
    wait_until(lambda: connector.counted("events_published") == 20, what="the inserts")
    _let_expire(deployment, **limit)
    code, differences, summary = _verified(deployment, tmp_path)
    assert (code, differences, list(summary["unknown"].values())) == (3, {}, [20])
    assert "`mnc snapshot users`" in summary["hints"][0]
    users.replace_one({"_id": 1}, {"visits": 1})
    users.update_one({"_id": 1}, {"$inc": {"visits": 1}})
    _lose(deployment, "update", 1)
    code, differences, summary = _verified(deployment, tmp_path)
    assert (code, differences, list(summary["unknown"].values())) == (1, {1: "changed"}, [19])
    assert deployment.run("snapshot", "users", "--wait").returncode == 0
    assert _verified(deployment, tmp_path)[0] == 0


def test_a_missing_document_is_reported_if_the_streams_size_limit_has_evicted_nothing(
    deploy, tmp_path
):
    """`mnc verify` reports a document without events as "missing" if no event was ever evicted.

    The stream has a size limit but never reached it, so eviction can't explain the absence and
    "unknown" would be wrong. The test also purges the object store. An updated document whose
    payload is gone counts as "unknown", but a delete is recognized even without its payload.
    """
    deployment = deploy(
        collections=("users",),
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
        NATS_SUBJECT="{stream}.{collection}.{operation}.all",
    )
    change_stream(deployment.nats_url, deployment.stream, max_bytes=10**9, discard="old")
    images = {"changeStreamPreAndPostImages": {"enabled": True}}
    users = deployment.db.create_collection("users", **images)
    users.insert_one({"_id": "predate"})
    connector = deployment.start_ready()
    users.insert_many([{"_id": "gone"}, {"_id": "large"}])
    users.update_many({"_id": {"$ne": "predate"}}, {"$set": {"text": "x" * 2**20}})
    users.delete_one({"_id": "gone"})
    wait_until(lambda: connector.counted("events_published") == 5, what="the changes")
    ask_jetstream(deployment.nats_url, f"STREAM.PURGE.OBJ_{deployment.stream}_payloads")
    code, differences, summary = _verified(deployment, tmp_path)
    assert (code, differences) == (1, {"predate": "missing"})
    assert list(summary["unknown"].values()) == [1]


def test_verify_compares_with_the_key_value_bucket_when_events_have_expired(deploy, tmp_path):
    """With NATS_KV_BUCKET, mnc keeps each document's latest version in a NATS key-value bucket.

    `mnc verify` can then check even the documents whose events have expired from the stream.
    """
    bucket = {"NATS_PAYLOAD": "document", "MONGO_SNAPSHOT": "when_needed"}
    deployment = deploy(collections=("users",), NATS_KV_BUCKET="{collection}", **bucket)
    users = deployment.db["users"]
    users.insert_many({"_id": it} for it in ("ann", "a b", 1.5, "gone"))
    deployment.start_ready()
    wait_until(lambda: "gone" in _keys(deployment), timeout_s=30, what="the documents")
    users.delete_one({"_id": "gone"})
    wait_until(lambda: "gone" not in _keys(deployment), what="the delete")
    _let_expire(deployment, max_age=10**9)
    users.insert_one({"_id": "new"})
    code, _, summary = _verified(deployment, tmp_path)
    assert (code, summary["documents"]) == (0, 4), summary
    ask_jetstream(deployment.nats_url, "STREAM.PURGE.KV_users", {"filter": "$KV.users.ann"})
    assert _verified(deployment, tmp_path)[:2] == (1, {"ann": "missing"})


def _keys(deployment):
    """Return the keys of the bucket `users` whose messages have a document."""
    if "error" in ask_jetstream(deployment.nats_url, "STREAM.INFO.KV_users"):
        return set()
    return bucket_keys(deployment.nats_url, "users")
