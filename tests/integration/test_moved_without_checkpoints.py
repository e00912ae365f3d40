"""A collection moves to another stream, and only its previous stream knows where it was."""

import re
import shlex

import pytest
from tests.jetstream import read_messages
from tests.waiting import wait_until


@pytest.fixture
def paused(deploy, start_own_nats):
    """Return a stopped deployment whose paused collection has one change that is waiting."""
    deployment = deploy(collections=["users"], nats_server=start_own_nats(), make_stream=False)
    connector = deployment.start_ready()
    assert deployment.run("pause", "users").returncode == 0
    assert connector.terminate() == 0
    deployment.db.users.insert_one({"_id": "waiting"})
    deployment.settings["NATS_STREAM_NAME"] = "moved"
    return deployment


def _wait_for_the_change(deployment):
    def subjects():
        return [it.subject for it in read_messages(deployment.nats_url, "moved")]

    wait_until(lambda: "moved.users.insert.waiting" in subjects(), what="the waiting change")


@pytest.mark.slow
def test_a_pause_and_its_changes_survive_dropped_checkpoints(paused):
    """Otherwise the collection would run without `mnc resume`, and skip what was waiting."""
    paused.db.drop_collection(paused.settings["MONGO_RESUME_TOKENS_COLLECTION"])
    paused.start().wait_for_log("lane.paused")
    assert paused.run("resume", "users").returncode == 0
    _wait_for_the_change(paused)


@pytest.mark.slow
def test_other_checkpoints_are_reported_with_the_command_that_closes_the_gap(paused):
    """This looks like a second connector, so only an operator can decide."""
    paused.settings["MONGO_RESUME_TOKENS_COLLECTION"] = "other_tokens"
    (warning,) = paused.start_ready().log("position.found_elsewhere")
    assert warning["stream"] == paused.stream
    assert "`mnc pause users`" in warning["remedy"].replace(f"{paused.database}.", "")
    (command,) = re.findall("`mnc (rewind .*?)`", warning["remedy"])
    assert paused.run(*shlex.split(command)).returncode == 0
    _wait_for_the_change(paused)
