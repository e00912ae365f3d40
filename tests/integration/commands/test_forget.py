"""`mnc forget` lets a collection start over while the connector runs, and keeps its events."""

import json
import time

import pytest
from tests.support.jetstream import publish_message, read_messages
from tests.support.waiting import wait_until


def _wait_for_inserts(deployment, *ids):
    def inserted():
        subjects = (it.subject for it in read_messages(deployment.nats_url, deployment.stream))
        return tuple(it.rpartition(".")[2] for it in subjects if ".insert." in it)

    wait_until(lambda: ids[-1] in inserted(), what="the last insert")
    assert inserted() == ids


def test_forget_resets_a_paused_collection_only_after_confirmation(deploy):
    """Without `--yes`, the command only explains what would be lost, and changes nothing."""
    deployment = deploy(collections=["users"])
    deployment.start_ready()
    deployment.db.users.insert_one({"_id": "published"})
    _wait_for_inserts(deployment, "published")
    assert deployment.run("pause", "users").returncode == 0
    deployment.db.users.insert_one({"_id": "skipped"})

    refused = deployment.run("forget", "users")
    assert refused.returncode == 1
    assert "will be lost" in refused.stderr
    assert "its pause will end" in refused.stderr
    assert "paused" in deployment.checkpoint_document("users")
    assert "has no checkpoint" in deployment.run("forget", "usres", "--yes").stderr

    assert deployment.run("forget", "users", "--yes").stdout == "users: forgotten\n"
    deployment.db.users.insert_one({"_id": "new"})
    _wait_for_inserts(deployment, "published", "new")


def test_forget_permanently_discards_a_position_that_is_in_the_future(deploy):
    """`mnc forget` unblocks a collection whose position is later than MongoDB's current time.

    That can happen after MongoDB is restored from a backup. The event with the future resume token
    stays in the stream, and mnc must not try to resume from it after the next restart.
    """
    deployment = deploy(collections=["users"])
    connector = deployment.start_ready()
    assert connector.terminate() == 0
    token = f"82{int(time.time()) + 3600:08X}000000012B042C0100296E04"
    event = {"_id": {"_data": token}, "ns": {"db": deployment.database, "coll": "users"}}
    subject = f"{deployment.stream}.users.insert.future"
    payload = json.dumps(event | {"operationType": "insert"}).encode()
    publish_message(deployment.nats_url, subject, payload, {"Nats-Msg-Id": token})
    connector = deployment.start()
    connector.wait_not_ready("future")

    assert deployment.run("forget", "users", "--yes").stdout == "users: forgotten\n"
    connector.wait_ready()
    connector.kill()
    deployment.db.users.insert_one({"_id": "new"})
    deployment.start_ready()
    _wait_for_inserts(deployment, "future", "new")


def test_forget_on_an_unwatched_collection_takes_effect_when_it_is_watched_again(deploy):
    """The collection starts from now, and skips the changes made while it was unwatched.

    Without `mnc forget`, mnc would publish those changes, or stop if they have left the oplog.
    """
    deployment = deploy(collections=["users"])
    assert deployment.start_ready().terminate() == 0
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = "movies"
    assert deployment.run("forget", "users", "--yes").stdout == "users: requested\n"
    deployment.db.users.insert_one({"_id": "skipped"})
    deployment.start_ready(MONGO_WATCH_COLLECTIONS="users")
    deployment.db.users.insert_one({"_id": "new"})
    _wait_for_inserts(deployment, "new")


@pytest.mark.short_timers("requests")
@pytest.mark.one_stream
def test_forget_and_snapshot_accept_globs_and_a_snapshot_by_glob_skips_an_outbox(deploy, tmp_path):
    """`mnc forget 't_*'` and `mnc snapshot '*.*'` act on many collections at once.

    A snapshot of a transactional outbox would send its old messages again. So a collection that
    publishes only inserts, as an outbox does, gets a snapshot only if it is named explicitly.
    """
    path = tmp_path / "mnc.toml"
    path.write_text('[[collections]]\nmatch = ["outbox"]\nmongo_watch_operations = ["insert"]')
    deployment = deploy(collections=("t_1", "t_2", "outbox"), MNC_CONFIG=str(path))
    deployment.start_ready()
    assert deployment.run("forget", "t_*", "-y").stdout == "t_1: forgotten\nt_2: forgotten\n"
    assert deployment.run("forget", "x*", "-y").returncode == 2
    assert deployment.run("forget", "t_*", "!t_2", "-y").stdout == "t_1: forgotten\n"
    selective = deployment.run("snapshot", "out*", "--where", '{"tenant": 5}')
    assert (selective.returncode, "outbox is left out" in selective.stderr) == (1, True)
    assert deployment.run("snapshot", "*.*").stdout == "t_1: requested\nt_2: requested\n"
    named = deployment.run("snapshot", "outbox", "--yes")
    assert (named.stdout, "like an outbox" in named.stderr) == ("outbox: requested\n", True)
    assert "in the order of `_id`" in named.stderr
