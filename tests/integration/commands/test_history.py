"""Commands still find a collection's older events after its subjects have changed."""

import json
from functools import partial

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until

_DEFAULT = "{stream}.{collection}.{operation}.{id}"


def _publish(deployment, subject, write):
    """Let a connector with this NATS_SUBJECT publish one change, and stop it."""
    deployment.settings["NATS_SUBJECT"] = subject
    connector = deployment.start_ready()
    write()
    wait_until(lambda: connector.counted("events_published"), what="the event")
    assert connector.terminate() == 0


@pytest.mark.parametrize(
    ("later", "payload"),
    [
        ("{stream}.{collection}.{operation}.all", "document"),
        ("{stream}.{collection}.{id}.{operation}", "document"),
        ("{stream}.{database}.{collection}.{partition:8}.{operation}.{id}", "event"),
    ],
)
def test_tail_finds_all_events_of_a_document_after_the_subject_layout_has_changed(
    deploy, later, payload
):
    """Otherwise `mnc tail --id` would show a part of the history as if it were all of it."""
    deployment = deploy(collections=["users"], make_stream=False, NATS_PAYLOAD=payload)
    users = deployment.db.users
    _publish(deployment, _DEFAULT, lambda: users.insert_many([{"_id": "ada"}, {"_id": "bob"}]))
    _publish(deployment, later, lambda: users.update_one({"_id": "ada"}, {"$set": {"n": 1}}))
    for only in ((), ("--collection", "users")):
        done = deployment.run("tail", "--from", "start", "--until-now", "--id", "ada", *only)
        shown = [line.split("\t")[1:4] for line in done.stdout.splitlines()]
        assert shown == [["users", "insert", "ada"], ["users", "update", "ada"]]


def test_tail_finds_all_events_of_a_document_after_a_subject_layout_change_was_reverted(deploy):
    """NATS_SUBJECT changes from template A to B and back, with events published under each.

    The oldest and newest events both use A. `mnc tail --id` has to learn about B from the
    collection's marker, which lists the subjects used earlier.
    """
    deployment = deploy(collections=["users"], make_stream=False)
    write = partial(deployment.db.users.update_one, {"_id": "ada"}, {"$inc": {"n": 1}}, upsert=True)
    for subject in (_DEFAULT, "{stream}.{collection}.{id}.{operation}", _DEFAULT, _DEFAULT):
        _publish(deployment, subject, write)
    done = deployment.run("tail", "--from", "start", "--until-now", "--id", "ada")
    assert [line.split("\t")[2] for line in done.stdout.splitlines()] == ["insert", *["update"] * 3]


def test_retry_removes_the_dead_letter_of_a_document_deleted_under_an_old_subject_layout(deploy):
    """A dead letter is obsolete once the delete event of its document has been published.

    `mnc dead-letters retry` must find that delete event even though NATS_SUBJECT has changed since.
    """
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    users = deployment.db.users
    _publish(deployment, _DEFAULT, lambda: users.insert_one({"_id": 1, "text": "x" * 2_000_000}))
    users.delete_one({"_id": 1})
    _publish(deployment, _DEFAULT, lambda: None)
    partitioned = "{stream}.{collection}.{partition:8}.{operation}.{id}"
    _publish(deployment, partitioned, lambda: users.insert_one({"_id": 2}))
    done = deployment.run("dead-letters", "retry", "--all", "--json")
    assert (done.returncode, json.loads(done.stdout)["state"]) == (0, "removed")


def _make_default(deployment, database, *watched):
    """Change the default database in MONGO_URI, and the watched collections."""
    host, _, options = deployment.mongo_uri.partition("/?")
    deployment.settings["MONGO_URI"] = f"{host}/{database}?{options}"
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = ",".join(watched)


def _dead_letter(deployment, database, document_id):
    """Let a connector store a dead letter for `users` in a database, and stop it."""
    connector = deployment.start_ready()
    deployment.client[database].users.insert_one({"_id": document_id, "text": "x" * 2**21})
    connector.wait_for_log("publish.dead_lettered")
    wait_until(lambda: connector.counted("events_published"), what="the dead letter")
    assert connector.terminate() == 0


def _remove_marker(deployment):
    """Remove the marker of `users`, which keeps another database from using that key."""
    body = {"filter": f"{deployment.stream}_position.users"}
    ask_jetstream(deployment.nats_url, f"STREAM.PURGE.{deployment.stream}", body)


def _listed(deployment, *options):
    lines = deployment.run("dead-letters", "--json", *options).stdout.splitlines()
    return [(it["collection"], it["id"]) for it in map(json.loads, lines)]


def test_retry_suggests_discarding_the_dead_letters_of_an_unwatched_collection(deploy):
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    _dead_letter(deployment, deployment.database, 1)
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = "movies"
    refused = deployment.run("dead-letters", "retry", "--all")
    assert refused.returncode == 2
    remedy = "dead-letters discard --all --collection users"
    assert f"`NATS_STREAM_NAME={deployment.stream} mnc {remedy}`" in refused.stderr
    assert deployment.run(*remedy.split()).stdout == "removed 1 dead letter\n"
    assert deployment.run("dead-letters", "retry", "--all").returncode == 0


def test_a_refused_retry_works_for_another_collection_or_once_all_are_watched_again(deploy):
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    shop, crm = deployment.database, f"{deployment.database}_crm"
    _dead_letter(deployment, shop, 1)
    _make_default(deployment, shop, f"{crm}.users")
    _dead_letter(deployment, crm, 2)
    retry = ("dead-letters", "retry", "--all")
    connector = deployment.start_ready(NATS_OVERSIZE="objectstore")
    assert "watch it again, retry the others with --collection" in deployment.run(*retry).stderr
    done = deployment.run(*retry, "--collection", f"{crm}.users")
    assert done.stdout == f"{crm}.users: published again\n"
    assert connector.terminate() == 0
    _make_default(deployment, shop, "users", f"{crm}.users")
    deployment.start_ready(NATS_OVERSIZE="objectstore")
    assert deployment.run(*retry).stdout == "users: published again\n"
    assert _listed(deployment) == []


@pytest.mark.parametrize("is_key_reused", [False, True])
def test_a_dead_letter_is_retried_in_its_original_database_after_the_default_has_changed(
    deploy, tmp_path, is_key_reused
):
    """The default database is the one in MONGO_URI, and subjects omit its name.

    A dead letter of `shop.users` is stored under `users`, and the default then changes to `crm`.
    `mnc dead-letters retry` must republish the document from `shop.users`, not from `crm.users`.
    """
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    shop, crm = deployment.database, f"{deployment.database}_crm"
    _dead_letter(deployment, shop, 1)
    _make_default(deployment, crm, f"{shop}.users")
    if is_key_reused:
        _remove_marker(deployment)
        _make_default(deployment, crm, f"{shop}.users", "users")
        deployment.client[crm].users.insert_one({"_id": 1})
    connector = deployment.start_ready(NATS_OVERSIZE="objectstore")
    done = deployment.run("dead-letters", "retry", "--all", "--collection", "users")
    expected = f"mnc: there are no dead letters in stream {deployment.stream}\n"
    if not is_key_reused:
        expected += "mnc: MONGO_WATCH_COLLECTIONS: 'users' is not a watched collection\n"
    assert (done.stdout, done.stderr) == ("", expected)
    done = deployment.run("verify", f"{shop}.users", "--state-dir", str(tmp_path / "verify"))
    assert "its last change is the dead letter" in done.stdout
    done = deployment.run("dead-letters", "retry", "--all")
    assert (done.returncode, done.stdout) == (0, f"{shop}.users: published again\n")
    assert [it["collection"] for it in connector.log("snapshot.completed")] == [f"{shop}.users"]
    assert _listed(deployment) == []
    deployment.client.drop_database(crm)


def test_a_dead_letter_is_retried_after_its_database_became_the_default(deploy):
    """The default database is the one in MONGO_URI, and subjects omit its name.

    A dead letter is stored under `shop.users`, and `shop` then becomes the default. `mnc
    dead-letters retry --collection users` must still find that dead letter.
    """
    deployment = deploy(
        collections=["users"],
        make_stream=False,
        NATS_OVERSIZE="deadletter",
        NATS_PAYLOAD="document",
    )
    shop, crm = deployment.database, f"{deployment.database}_crm"
    _make_default(deployment, crm, f"{shop}.users")
    _dead_letter(deployment, shop, 1)
    _make_default(deployment, shop, "users")
    connector = deployment.start_ready(NATS_OVERSIZE="objectstore")
    assert _listed(deployment, "--collection", "users") == [("users", 1)]
    assert connector.counted("dead_letters") == 1
    done = deployment.run("dead-letters", "retry", "--all", "--collection", "users")
    assert (done.returncode, done.stdout) == (0, "users: published again\n")
    assert _listed(deployment) == []
    deployment.client.drop_database(crm)


def test_discard_rejects_an_ambiguous_collection_name_if_mongo_uri_is_not_set(deploy):
    """`mnc dead-letters discard` must not guess which database `--collection users` refers to.

    The stream has dead letters of both `shop.users` and `crm.users`, and no MONGO_URI supplies a
    default database. The qualified name `crm.users` is accepted.
    """
    deployment = deploy(collections=["users"], make_stream=False, NATS_OVERSIZE="deadletter")
    shop, crm = deployment.database, f"{deployment.database}_crm"
    _dead_letter(deployment, shop, 1)
    _remove_marker(deployment)
    _make_default(deployment, crm, "users")
    _dead_letter(deployment, crm, 2)
    del deployment.settings["MONGO_URI"]
    done = deployment.run("dead-letters", "--collection", "users", "discard", "--all")
    assert (done.returncode, "set MONGO_URI" in done.stderr) == (1, True)
    assert _listed(deployment, "--collection", f"{crm}.users") == [("users", 2)]
    done = deployment.run("dead-letters", "--collection", f"{crm}.users", "discard", "--all")
    assert done.stdout == "removed 1 dead letter\n"
    assert _listed(deployment) == [("users", 1)]
    deployment.client.drop_database(crm)
