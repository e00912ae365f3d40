"""A collection moves to another stream, and only the previous stream has its position."""

import re
import shlex

import pytest
from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until


def _stopped(deploy, start_own_nats, *, is_paused):
    """Return a stopped deployment with a new stream name and one unpublished change."""
    deployment = deploy(collections=["users"], nats_server=start_own_nats(), make_stream=False)
    connector = deployment.start_ready()
    if is_paused:
        assert deployment.run("pause", "users").returncode == 0
    assert connector.terminate() == 0
    deployment.db.users.insert_one({"_id": "waiting"})
    deployment.settings["NATS_STREAM_NAME"] = "moved"
    return deployment


@pytest.fixture
def paused(deploy, start_own_nats):
    return _stopped(deploy, start_own_nats, is_paused=True)


def _wait_for_the_change(deployment):
    def subjects():
        return [it.subject for it in read_messages(deployment.nats_url, "moved")]

    wait_until(lambda: "moved.users.insert.waiting" in subjects(), what="the waiting change")


def test_a_paused_collection_stays_paused_after_a_move_to_a_new_stream_without_checkpoints(paused):
    """NATS_STREAM_NAME changes, and the checkpoint collection is dropped at the same time.

    mnc recovers both the pause and the position from the old stream, so `mnc resume` skips no
    change.
    """
    paused.db.drop_collection(paused.settings["MONGO_RESUME_TOKENS_COLLECTION"])
    paused.start().wait_for_log("lane.paused")
    assert paused.run("resume", "users").returncode == 0
    _wait_for_the_change(paused)


@pytest.mark.parametrize("is_paused", [False, True])
def test_the_stream_and_the_checkpoint_collection_can_change_together(
    deploy, start_own_nats, is_paused
):
    """No change is lost, because the connector finds its position in the previous stream."""
    deployment = _stopped(deploy, start_own_nats, is_paused=is_paused)
    deployment.settings["MONGO_RESUME_TOKENS_COLLECTION"] = "other_tokens"
    connector = deployment.start_ready()
    (adopted,) = connector.log("position.adopted")
    assert (adopted["stream"], "mnc resume" in adopted["remedy"]) == (deployment.stream, is_paused)
    if is_paused:
        connector.wait_for_log("lane.paused")
        assert deployment.run("resume", "users").returncode == 0
    _wait_for_the_change(deployment)


def test_a_connector_that_gets_three_new_names_publishes_the_pending_change(paused):
    """The old checkpoint collection shows that the marker's connector has stopped."""
    paused.settings |= {"MONGO_RESUME_TOKENS_COLLECTION": "other_tokens", "RAFT_CLUSTER_NAME": "b"}
    (adopted,) = paused.start_ready().log("position.adopted")
    assert "`mnc pause users`" in adopted["remedy"].replace(f"{paused.database}.", "")
    _wait_for_the_change(paused)


def test_mnc_suggests_a_rewind_if_all_names_change_and_the_checkpoints_are_dropped(paused):
    """Nothing shows whether the old stream's marker belongs to a connector that still runs.

    So mnc starts from the current time and logs a warning. The `mnc rewind` command in that warning
    publishes the change that was skipped.
    """
    paused.db.drop_collection("cs_resume_tokens")
    paused.settings |= {"MONGO_RESUME_TOKENS_COLLECTION": "other_tokens", "RAFT_CLUSTER_NAME": "b"}
    (warning,) = paused.start_ready().log("position.found_elsewhere")
    assert warning["stream"] == paused.stream
    assert "`mnc pause users`" in warning["remedy"].replace(f"{paused.database}.", "")
    (command,) = re.findall("`mnc (rewind .*?)`", warning["remedy"])
    assert paused.run(*shlex.split(command)).returncode == 0
    _wait_for_the_change(paused)


def test_mnc_suggests_a_rewind_for_collections_created_during_a_move_to_a_new_stream(
    deploy, start_own_nats
):
    """A collection that matches a glob is created while mnc is down.

    mnc restarts with a new stream, and its checkpoints are dropped, so it has no position from
    before the creation and misses the first insert. It logs a warning with an `mnc rewind` command,
    which publishes that insert.
    """
    deployment = deploy(collections=["u*"], nats_server=start_own_nats(), make_stream=False)
    deployment.db.uploads.insert_one({})
    connector = deployment.start_ready()
    assert connector.terminate() == 0
    assert not connector.log("discovery.uncertain")
    deployment.db.users.insert_one({"_id": "waiting"})
    deployment.db.drop_collection("cs_resume_tokens")
    deployment.settings["NATS_STREAM_NAME"] = "moved"
    (warning,) = deployment.start_ready().log("discovery.uncertain")
    (command,) = re.findall("`mnc (rewind .*?)`", warning["remedy"])
    assert deployment.run(*shlex.split(command.replace("NAME", "users"))).returncode == 0
    _wait_for_the_change(deployment)


def test_mnc_suggests_a_rewind_if_a_position_in_the_old_stream_may_have_been_deleted(
    deploy, start_own_nats
):
    """`mnc` warns if it can't tell whether a collection is new or has lost its position.

    mnc restarts with a new stream and checkpoint collection, and finds no marker of `users` in the
    old stream. Normally that means that `users` was never watched. But the old stream records that
    mnc once deleted a dropped collection's marker, which could have been the marker of `users`. So
    mnc starts from now and suggests an `mnc rewind` command, which publishes the skipped insert.
    """
    deployment = deploy(collections=["u*"], nats_server=start_own_nats(), make_stream=False)
    deployment.db.uploads.insert_one({})
    connector = deployment.start_ready()
    deployment.db.uploads.drop()

    def has_retirement_marker():
        return any(
            "released" in it.subject for it in read_messages(deployment.nats_url, deployment.stream)
        )

    wait_until(has_retirement_marker, what="the retirement marker", timeout_s=90)
    assert connector.terminate() == 0
    deployment.db.users.insert_one({"_id": "waiting"})
    deployment.settings |= {
        "NATS_STREAM_NAME": "moved",
        "MONGO_RESUME_TOKENS_COLLECTION": "other",
        "MONGO_WATCH_COLLECTIONS": "users",
    }
    (warning,) = deployment.start_ready().log("position.uncertain")
    (command,) = re.findall("`mnc (rewind .*?)`", warning["remedy"])
    assert deployment.run(*shlex.split(command)).returncode == 0
    _wait_for_the_change(deployment)
