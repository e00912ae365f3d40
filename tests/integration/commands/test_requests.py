"""The commands that send requests to a connector: pause, resume, snapshot, rewind and retry."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from tests.faults.test_checkpoint_writes import OUT_OF_DISK_SPACE
from tests.support.deployment import TOKENS
from tests.support.forked import CONSTANTS, run_mnc
from tests.support.jetstream import change_stream, read_messages
from tests.support.released import LAST_RELEASE, released_version
from tests.support.servers import failing
from tests.support.soak import variants
from tests.support.waiting import wait_until

_REQUESTED = [{name: {"$exists": True}} for name in ("paused", "snapshotRequestedAt", "rewindTo")]
"""Filters that match a checkpoint in which a request is stored."""


def _stored(deployment):
    messages = read_messages(deployment.nats_url, deployment.stream)
    return [it for it in messages if it.subject.startswith(f"{deployment.stream}.users.")]


def _names(deployment):
    """Return the events' operations and ids, such as `insert.1`."""
    subjects = (message.subject.split(".") for message in _stored(deployment))
    return [f"{tokens[2]}.{tokens[-1]}" for tokens in subjects]


@pytest.mark.sample
@pytest.mark.short_timers("requests")
def test_a_collection_stays_paused_after_the_connector_restarts(deploy, tmp_path):
    """The connector is still ready, and publishes the pending changes after `mnc resume`."""
    deployment = deploy()
    connector = deployment.start_ready()
    done = deployment.run("pause", "users", "--json")
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout) == {
        "collection": f"{deployment.database}.users",
        "state": "paused",
    }
    done = deployment.run("snapshot", "users", "--cancel", "--no-wait")
    assert (done.stdout, "waits for `mnc resume`" in done.stderr) == ("users: requested\n", True)
    done = deployment.run("verify", "--state-dir", str(tmp_path / "verify"))
    assert (done.returncode, "users\tunknown\tit is paused" in done.stdout) == (3, True)
    assert "\tequal\t" in done.stdout
    deployment.db["users"].insert_one({"_id": 1})
    connector.kill()
    connector = deployment.start_ready()
    connector.run_for(0.5)
    states = {
        it["collection"]: it["state"] for it in connector.get("/status").json()["collections"]
    }
    assert sorted(states.values()) == ["capturing", "paused"]
    assert not _stored(deployment)
    done = deployment.run("resume", "users")
    assert (done.returncode, done.stdout) == (0, "users: resumed\n")
    wait_until(lambda: len(_stored(deployment)) == 1, what="the change")


@pytest.mark.short_timers("requests")
@pytest.mark.one_stream
def test_a_collection_stays_paused_when_mnc_switches_back_to_a_previous_stream(
    deploy, start_own_nats
):
    """NATS_STREAM_NAME changes from A to B, the collection is paused, and the name returns to A.

    Each stream has its own checkpoint, and only B's records the pause. mnc must still honour it.
    """
    deployment = deploy(collections=["users"], nats_server=start_own_nats(), make_stream=False)
    assert deployment.start_ready().terminate() == 0
    deployment.settings["NATS_STREAM_NAME"] = "moved"
    connector = deployment.start_ready()
    assert deployment.run("pause", "users").returncode == 0
    assert connector.terminate() == 0
    deployment.db["users"].insert_one({"_id": 1})
    deployment.settings["NATS_STREAM_NAME"] = deployment.stream
    connector = deployment.start()
    connector.wait_for_log("lane.paused")
    assert connector.terminate() == 0
    assert not _stored(deployment)
    connector = deployment.start_ready()
    assert deployment.run("resume", "users").returncode == 0
    wait_until(lambda: _names(deployment) == ["insert.1"], what="the change")
    assert connector.terminate() == 0
    deployment.db["users"].insert_one({"_id": 2})
    deployment.start_ready()  # the other stream's pause is older than the resume
    wait_until(lambda: _names(deployment) == ["insert.1", "insert.2"], what="the next change")


@pytest.mark.short_timers("retries")
def test_a_rewind_publishes_the_changes_skipped_by_deleting_a_damaged_checkpoint(deploy):
    """The advice in the error about a damaged checkpoint recovers the skipped changes.

    The collection has no marker, so once the operator deletes the checkpoint, mnc has no position
    and starts from the current time. That skips an earlier insert, which the recommended
    `mnc rewind` must publish.
    """
    deployment = deploy(collections=["users"])
    assert deployment.start_ready().terminate() == 0
    tokens, own = deployment.db[TOKENS], {"_id.collection": "users"}
    tokens.update_one(own, {"$set": {"epoch": "damaged"}})
    since = deployment.db.command("ping")["operationTime"].as_datetime()
    deployment.db["users"].insert_one({"_id": "skipped"})
    connector = deployment.start()
    connector.wait_not_ready("publish the skipped changes with `mnc rewind`")
    tokens.delete_one(own)
    connector.wait_ready(timeout_s=60)
    deployment.db["users"].insert_one({"_id": "later"})
    wait_until(lambda: _names(deployment) == ["insert.later"], what="only the later change")
    assert deployment.run("rewind", "users", "--to", since.isoformat()).returncode == 0
    wait_until(lambda: "insert.skipped" in _names(deployment), what="the skipped change")


def test_a_snapshot_warns_if_its_subjects_need_gigabytes(deploy):
    """Here a subject takes up to 1 GiB, so that four documents reach the threshold."""
    deployment = deploy(collections=["users", "orders"])
    for name in deployment.collections:
        deployment.db[name].insert_many([{}, {}])
    assert deployment.start_ready().terminate() == 0
    sizes = {"commands.check.subject_memory._BYTES_PER_SUBJECT": [2**29, 2**30]}
    large = {CONSTANTS: json.dumps(sizes)}

    def warns(*arguments, **settings):
        done = run_mnc("snapshot", *arguments, env=deployment.settings | large | settings)
        assert (done.returncode, "users: requested" in done.stdout) == (0, True)
        return "4 subjects, which take 2 GiB to 4 GiB" in done.stderr

    assert not warns("users", "orders", "--where", '{"country": "FR"}')
    assert not warns("users")
    assert not warns("users", "orders", NATS_SUBJECT="{stream}.{collection}.{operation}.all")
    assert warns("users", "orders")


def test_a_running_snapshot_reports_its_progress_and_its_rate_limit_can_be_lifted(deploy):
    """Changes are still published meanwhile, and `--wait` prints the final document count."""
    deployment = deploy(MONGO_PIPELINE='[{"$match": {"fullDocument.draft": {"$ne": true}}}]')
    deployment.db["users"].insert_many({"_id": number} for number in range(500))
    deployment.db["users"].insert_one({"_id": -1, "draft": True})
    deployment.start_ready()
    done = deployment.run("snapshot", "users", "--status")
    assert done.stdout == "users: no snapshot\n"
    done = deployment.run("snapshot", "users", "--documents-per-s", "10")
    assert (done.returncode, done.stdout) == (0, "users: requested\n")

    def is_copying():
        done = deployment.run("snapshot", "users", "--status", "--json")
        found = json.loads(done.stdout)
        return found["state"] == "copying" and 0 < found["documents"] < 500 <= found["estimated"]

    wait_until(is_copying, what="the first documents")
    deployment.db["users"].insert_one({"_id": 1000})
    wait_until(
        lambda: any(".insert." in it.subject for it in _stored(deployment)),
        timeout_s=10,
        what="the change",
    )
    assert is_copying()
    done = deployment.run("snapshot", "users", "--documents-per-s", "0", "--wait")
    # The document inserted meanwhile lies beyond the snapshot's end, and came as a change.
    assert (done.returncode, done.stdout) == (0, "users: published 500 documents\n")
    reads = [it.subject for it in _stored(deployment) if ".read." in it.subject]
    assert len(set(reads)) == len(reads) == 500
    done = deployment.run("snapshot", "users", "--where", '{"n": 1}', "--wait", "--json")
    assert json.loads(done.stdout) == {
        "collection": f"{deployment.database}.users",
        "state": "published",
        "documents": 0,
    }


def _backfill(deployment, rate, *options, where='{"even": true}'):
    rate = f"--documents-per-s={rate}"
    return deployment.run("snapshot", "users", "--where", where, rate, *options)


@pytest.mark.parametrize("owner", [None, *variants(LAST_RELEASE)])
def test_the_same_query_with_another_rate_changes_only_the_rate(deploy, owner):
    """That holds before and after the snapshot begins, and during a rolling upgrade."""
    deployment, version = deploy(), released_version(owner) if owner else {}
    deployment.db["users"].insert_many({"_id": n, "even": n % 2 == 0} for n in range(2000))
    assert deployment.start_ready(**version).terminate() == 0
    assert [_backfill(deployment, rate).returncode for rate in (0, 1)] == [0, 0]
    deployment.start_ready(**version)
    wait_until(lambda: _stored(deployment), what="the first documents")
    for refused in (_backfill(deployment, 1), _backfill(deployment, 0, where='{"even": false}')):
        assert (refused.returncode, "the same --where" in refused.stderr) == (1, True)

    def rate_in_effect():
        """Return the checkpoint's rate, which only changes with the next document."""
        checkpoint = deployment.checkpoint_document("users")
        return "snapshotRequestedAt" not in checkpoint and checkpoint["snapshot"]["documentsPerS"]

    for rate in (2, 1):
        assert _backfill(deployment, rate).returncode == 0
        wait_until(lambda it=rate: rate_in_effect() == it, timeout_s=60, what="the new rate")
    done = _backfill(deployment, 0, "--wait", where='{ "even":true }')
    assert "only its rate changes" in done.stderr
    assert done.stdout == "users: published 1,000 documents\n"
    assert _names(deployment) == [f"read.{n}" for n in range(0, 2000, 2)]


@pytest.mark.short_timers("requests")
def test_a_request_without_a_query_announces_its_full_snapshot_and_outlasts_a_new_rate(deploy):
    deployment = deploy()
    deployment.db["users"].insert_many({"_id": n, "even": n % 2 == 0} for n in range(600))
    deployment.start_ready()
    assert _backfill(deployment, 1).returncode == 0
    wait_until(lambda: _stored(deployment), what="the first documents")
    done = deployment.run("snapshot", "users", "--documents-per-s", "2")
    assert (done.stdout, "all documents will follow" in done.stderr) == ("users: requested\n", True)
    assert _backfill(deployment, 0, "--wait").returncode == 0
    assert _names(deployment) == [
        *(f"read.{n}" for n in range(0, 600, 2)),
        "snapshotBegin.k:null",
        *(f"read.{n}" for n in range(600)),
        "snapshotEnd.k:null",
    ]


@pytest.mark.short_timers("requests")
def test_the_status_of_a_snapshot_has_its_query_its_rate_and_the_snapshot_that_waits(deploy):
    deployment = deploy(MONGO_SNAPSHOT_DOCUMENTS_PER_S="1500")
    deployment.db["users"].insert_many({"_id": n, "city": "Köln"} for n in range(600))
    connector = deployment.start_ready()
    in_cologne = ("snapshot", "users", "--where", '{"city": "Köln"}')

    def details():
        done = deployment.run("snapshot", "users", "--status")
        assert re.fullmatch(r"users: \d+ stored so far\n", done.stdout)
        return [it.removeprefix("mnc: users: ") for it in done.stderr.splitlines()]

    deployment.run(*in_cologne, "--documents-per-s", "1")
    wait_until(
        lambda: deployment.db[TOKENS].find_one({"snapshot.documentsPerS": 1}),
        what="the snapshot's checkpoint",
    )
    connector.kill()  # so that the next requests stay unanswered
    deployment.run(*in_cologne, "--documents-per-s", "2")
    running = 'in progress: a snapshot of the documents that match {"city": "Köln"}'
    assert details() == [f"{running}, at most 2 a second"]
    deployment.run("snapshot", "users")
    by_default = "at most 1,500 a second (MONGO_SNAPSHOT_DOCUMENTS_PER_S)"
    assert details()[1:] == [f"waiting: a snapshot of all documents, {by_default}"]
    status = json.loads(deployment.run("snapshot", "users", "--status", "--json").stdout)
    assert json.loads(status["running"]["where"]) == {"city": "Köln"}
    assert status["waiting"] == {"where": None, "documents_per_s": None}


@pytest.mark.short_timers("requests")
def test_the_status_of_a_snapshot_says_that_it_waits_for_a_paused_collection(deploy):
    deployment = deploy(MONGO_SNAPSHOT_DOCUMENTS_PER_S="1500")
    deployment.start_ready()
    deployment.run("pause", "users")
    deployment.run("snapshot", "users", "--documents-per-s", "0")
    assert deployment.run("snapshot", "users", "--status").stderr.splitlines() == [
        "mnc: users: waiting: a snapshot of all documents, no rate limit",
        "mnc: users: paused until `mnc resume`",
    ]


@pytest.mark.nightly
@pytest.mark.short_timers("requests")
def test_commands_accept_collection_names_that_contain_wildcard_characters(deploy, tmp_path):
    """A collection that is literally named `faq?` or `a*b` must not be mistaken for a glob.

    `mnc pause`, `mnc preview` and `mnc verify` still reject `a*`, which isn't a collection's name.
    """
    deployment = deploy(MONGO_WATCH_COLLECTIONS="faq?,a*", NATS_OVERSIZE="deadletter")
    faq = deployment.db.create_collection("faq?")
    deployment.db["a*b"].insert_one({"_id": 1})
    assert "a%2Ab" in deployment.run("preview", "a*b").stdout  # which has no checkpoint yet
    connector = deployment.start_ready()
    wait_until(lambda: len(connector.collections()) == 2, what="both collections")
    faq.insert_one({"_id": 1, "text": "x" * 2**21})
    faq.update_one({"_id": 1}, {"$set": {"text": "short"}})
    wait_until(lambda: connector.counted("events_published") == 2, what="both events")
    verify = ("verify", "--state-dir", str(tmp_path / "verify"))
    for command, printed in (
        (("dead-letters", "retry", "--all", "--collection"), "faq?: published again\n"),
        (("pause",), "faq?: paused\n"),
        (("resume",), "faq?: resumed\n"),
        (("snapshot", "--status"), "faq?: no snapshot\n"),
        (verify, "faq?\tequal\t1 document\n"),
    ):
        done = deployment.run(*command, "faq?")
        assert (done.returncode, done.stdout) == (0, printed), done.stderr
    assert deployment.run("snapshot", "--status", "a*").stdout == "a*b: no snapshot\n"
    for command in (("pause",), ("preview",), verify):
        done = deployment.run(*command, "a*")
        assert (done.returncode, done.stdout) == (2, "")
        assert "'a*' is a glob" in done.stderr


@pytest.mark.nightly
def test_a_rewind_to_1970_publishes_the_whole_oplog(deploy, start_own_mongod):
    """Scripts write "since the beginning" as the Unix epoch, in UTC or in local time."""
    deployment = deploy(mongod=start_own_mongod())
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({"_id": "ada"})
    wait_until(lambda: connector.counted("events_published") == 1, what="the insert")
    for count, time in enumerate(("1970-01-01T00:00Z", "1970-01-01T00:00+09:00"), 1):
        done = deployment.run("rewind", "users", "--to", time)
        assert (done.returncode, done.stdout) == (0, "users: published again\n"), done.stderr
        assert sum("Mnc-Rewind" in it.headers for it in _stored(deployment)) == count


def test_invalid_pause_snapshot_and_rewind_requests_fail_with_a_reason_and_an_exit_code(deploy):
    """If the request is invalid for one of several collections, it is made for none of them."""
    deployment = deploy(MONGO_WATCH_COLLECTIONS="users,movies,log_*")
    deployment.db["movies"].insert_many({"_id": number} for number in range(500))
    for arguments, code, reason in (
        (("pause", "users"), 1, "isn't watched for stream"),
        (("pause", "oders"), 2, "'oders' is not a watched collection"),
        (("snapshot", "users", "--cancel", "--status"), 2, "can't be combined"),
        (("rewind", "users"), 2, "either --to or --ago"),
        (("rewind", "users", "--ago", "20"), 2, "a whole number and a unit"),
        (("rewind", "users", "--to", "2999-01-01"), 2, "is in the future"),
        (("rewind", "users", "--to", "yesterday"), 2, "2026-03-02T09:14"),
    ):
        done = deployment.run(*arguments)
        assert (done.returncode, done.stdout) == (code, "")
        assert reason in done.stderr

    deployment.start_ready()
    for command in (("pause",), ("snapshot",), ("rewind", "--ago", "1m")):
        done = deployment.run(*command, "users", "log_new", "movies", "log_old", "--json")
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr.startswith("mnc: nothing was requested\n")
        assert [name in done.stderr for name in ("log_new isn't", "log_old isn't")] == [True] * 2
        assert "check that the collection exists" in done.stderr
        assert not deployment.db[TOKENS].count_documents({"$or": _REQUESTED})

    assert deployment.run("snapshot", "movies", "--documents-per-s", "10").returncode == 0
    for command in (("rewind", "--ago", "1m"), ("snapshot", "--where", '{"n": 1}')):
        done = deployment.run(*command, "users", "movies")
        assert (done.returncode, done.stdout) == (1, "")
        assert "nothing was requested" in done.stderr
        assert "movies has a snapshot or a rewind in progress" in done.stderr


def test_a_rewind_ends_early_with_an_error_when_it_reaches_a_rename(deploy):
    """`mnc rewind` stops at the point where another collection was renamed over the watched one.

    MongoDB emits no events for the documents that the rename brought in, so mnc publishes a
    snapshot instead of the remaining changes. The error gives the number of changes republished.
    """
    deployment = deploy(MONGO_SNAPSHOT="when_needed", MONGO_WATCH_OPERATIONS="insert,rename")
    deployment.start_ready()
    since = datetime.now(UTC).isoformat()
    users = deployment.db["users"]
    users.insert_one({"_id": 1})
    staging = deployment.db["staging"]
    staging.insert_one({"_id": 2})
    staging.rename("users", dropTarget=True)
    users.insert_one({"_id": 3})
    wait_until(lambda: "insert.3" in _names(deployment), timeout_s=30, what="the last change")
    assert deployment.run("snapshot", "users", "--wait").returncode == 0  # no snapshot is pending
    before = len(_stored(deployment))
    done = deployment.run("rewind", "users", "--to", since)
    assert (done.returncode, done.stdout) == (1, "users: requested\n")
    assert "ends early, after 2 changes: a rename" in done.stderr
    assert _names(deployment)[before:] == ["insert.1", "rename.k:null", "read.2", "read.3"]


def test_pause_reports_the_outcome_for_each_collection_if_mongodb_fails_midway(deploy):
    """Requests that MongoDB has already stored take effect, so the user needs to know which."""
    collections = ("users", "movies", "orders")
    deployment = deploy(collections=collections)
    deployment.start_ready()
    deployment.settings["MONGO_URI"] += "&appName=operator"
    refusal = {"code": OUT_OF_DISK_SPACE, "app": "operator", "mode": {"skip": 1}}
    with failing(deployment.client, "update", **refusal):
        done = deployment.run("pause", *collections, "--no-wait")
    assert done.returncode == 1
    assert str(OUT_OF_DISK_SPACE) in done.stderr
    assert done.stdout == "users: requested\nmovies: maybe requested\norders: not requested\n"


@pytest.mark.one_stream  # so that one command retries two collections
def test_retry_keeps_the_dead_letters_of_a_document_whose_delete_was_never_published(deploy):
    """`mnc dead-letters retry` can't republish a document that no longer exists.

    If the delete event itself became a dead letter, consumers still have the document. Its dead
    letters are the only evidence of that, so they stay until a delete is published.
    """
    deployment = deploy(
        NATS_OVERSIZE="deadletter", MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable"
    )
    images = {"changeStreamPreAndPostImages": {"enabled": True}}
    users = deployment.db.create_collection("users", **images)
    movies = deployment.db.create_collection("movies")
    connector = deployment.start_ready()
    for collection, names in ((users, ("gone", "back")), (movies, ("gone",))):
        collection.insert_many({"_id": name} for name in names)
        collection.update_many({}, {"$set": {"text": "x" * 2**20}})
        collection.delete_many({})
    users.insert_one({"_id": "back"})
    wait_until(lambda: connector.counted("dead_letters") == 5, timeout_s=30, what="dead letters")
    listed = map(json.loads, deployment.run("dead-letters", "--json").stdout.splitlines())
    gone = [it["seq"] for it in listed if (it["collection"], it["id"]) == ("users", "gone")]
    assert len(gone) == 2  # the update and the delete
    done = deployment.run("dead-letters", "retry", "--all", "--json")
    assert done.returncode == 1
    assert [json.loads(line) for line in done.stdout.splitlines()] == [
        {"collection": "movies", "state": "removed", "retried": 1, "failed": 0},
        {
            "collection": "users",
            "state": "published again",
            "retried": 2,
            "failed": 0,
            "kept": gone,
        },
    ]
    assert "users: 2 dead letters stay: the document no longer exists" in done.stderr
    assert f"`mnc dead-letters discard {gone[0]} {gone[1]}`" in done.stderr
    done = deployment.run("dead-letters", "retry", *map(str, gone))
    assert (done.returncode, done.stdout) == (1, "users: kept\n")
    users.insert_one({"_id": "gone"})
    users.delete_one({"_id": "gone"})
    wait_until(lambda: "delete.gone" in _names(deployment), what="a delete that consumers see")
    done = deployment.run("dead-letters", "retry", "--all")
    assert (done.returncode, done.stdout) == (0, "users: removed\n")


def test_retry_republishes_dead_letters_with_long_document_ids(deploy):
    """`mnc dead-letters retry` selects the documents to republish by a query on their ids.

    Nine ids of 400 characters are too long for one such query, yet all must be republished.
    """
    deployment = deploy(NATS_OVERSIZE="deadletter")
    connector = deployment.start_ready()
    ids = [f"{number:é<400}" for number in range(9)]
    deployment.db["users"].insert_many({"_id": each, "text": "x" * 2**20} for each in ids)
    wait_until(lambda: connector.counted("dead_letters") == 9, timeout_s=30, what="dead letters")
    deployment.db["users"].update_many({}, {"$set": {"text": "short"}})
    done = deployment.run("dead-letters", "retry", "--all", "--json")
    assert (done.returncode, json.loads(done.stdout)) == (
        0,
        {"collection": "users", "state": "published again", "retried": 9, "failed": 0},
    )


@pytest.mark.nightly
def test_thousands_of_dead_letters_are_retried_with_a_single_snapshot_request(deploy):
    """`mnc dead-letters retry` republishes documents by requesting a snapshot of just their ids.

    Each request takes seconds to reach the connector, so 2,000 dead letters share one. One document
    has been deleted and can't be republished, so its dead letter stays in the stream.
    """
    deployment = deploy(NATS_OVERSIZE="deadletter")
    url, stream, users = deployment.nats_url, deployment.stream, deployment.db["users"]
    change_stream(url, stream, max_msg_size=4096)
    connector = deployment.start_ready()
    ids = users.insert_many({"text": "x" * 5000} for _ in range(2000)).inserted_ids
    wait_until(lambda: connector.counted("dead_letters") == 2000, timeout_s=90, what="dead letters")
    connector.kill()
    users.update_many({}, {"$set": {"text": "short"}})
    users.delete_one({"_id": ids[1500]})
    connector = deployment.start_ready(MONGO_WATCH_OPERATIONS="insert")
    done = deployment.run("dead-letters", "retry", "--all", "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["retried"], report["failed"]) == (1, 1999, 0), done.stderr
    listed = deployment.run("dead-letters", "--json").stdout.splitlines()
    assert [json.loads(line)["seq"] for line in listed] == report["kept"]
    assert [it["documents"] for it in connector.log("snapshot.completed")] == [1999]


def test_retry_publishes_the_current_version_of_dead_lettered_documents(deploy, tmp_path):
    """A successful retry removes the dead letter. A document that is still too large fails."""
    deployment = deploy(NATS_OVERSIZE="deadletter")
    connector = deployment.start_ready()
    deployment.db["users"].insert_many({"_id": f"a {it}", "text": "x" * 2**21} for it in range(2))
    wait_until(lambda: connector.counted("events_published") == 2, what="the dead letters")
    deployment.db["users"].update_one({"_id": "a 0"}, {"$set": {"text": "short"}})
    wait_until(lambda: connector.counted("dead_letters") == 2, what="their count")
    hint = deployment.run("verify", "--state-dir", str(tmp_path / "verify")).stdout
    assert "users\thint\t" in hint
    retry = f"NATS_STREAM_NAME={deployment.stream} mnc dead-letters retry --all --collection users"
    assert f"`{retry}`" in hint
    assert "mnc snapshot" not in hint
    failed = deployment.run("dead-letters", "retry", "--all", "--json")
    assert (failed.returncode, json.loads(failed.stdout)) == (
        1,
        {"collection": "users", "state": "published again", "retried": 2, "failed": 1},
    )
    assert "mnc: 1 became dead letters again" in failed.stderr
    assert [it.subject.split(".")[2] for it in _stored(deployment)] == ["update", "read"]
    connector.kill()
    connector = deployment.start_ready(NATS_OVERSIZE="objectstore")
    assert connector.counted("dead_letters") == 1  # stored by the previous process
    assert deployment.run("dead-letters", "retry", "--all").stdout == "users: published again\n"
    wait_until(lambda: connector.counted("dead_letters") == 0, what="none of them")
    none_left = f"mnc: there are no dead letters in stream {deployment.stream}\n"
    assert deployment.run("dead-letters").stderr == none_left
    assert [it.subject.split(".")[2] for it in _stored(deployment)] == ["update", "read", "read"]


@pytest.mark.short_timers("requests")
@pytest.mark.parametrize("ending", [("snapshot", "--cancel"), ("forget", "--yes")], ids=" ".join)
def test_waiting_for_a_cancelled_snapshot_fails(deploy, ending):
    """A script would otherwise go on as if every document had been published."""
    deployment = deploy()
    deployment.db["users"].insert_many({"_id": number} for number in range(500))
    deployment.start_ready()
    with ThreadPoolExecutor(1) as thread:
        waiter = thread.submit(deployment.run, "snapshot", "users", "--wait", "--documents-per-s=2")
        wait_until(lambda: _stored(deployment), what="the first document")
        assert deployment.run(*ending, "users").returncode == 0
        cancelled = waiter.result()
    assert (cancelled.returncode, "published" in cancelled.stdout) == (1, False)
    assert "was cancelled" in cancelled.stderr
    again = deployment.run("snapshot", "users", "--wait")
    assert (again.returncode, again.stdout) == (0, "users: published 500 documents\n")
