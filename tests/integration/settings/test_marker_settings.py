"""Consumers read mnc's settings from markers, so markers must be updated even without events."""

import json

from tests.support.jetstream import last_of_subject
from tests.support.waiting import wait_until


def _last(deployment, suffix):
    return last_of_subject(deployment.nats_url, deployment.stream, deployment.stream + suffix)


def _markers_after_a_restart(deployment, **changed):
    deployment.settings |= changed
    connector = deployment.start_ready()
    wait_until(
        lambda: {it["state"] for it in connector.collections()} == {"capturing", "paused"},
        what="both collections to start",
    )
    markers = {name: _last(deployment, f"_position.{name}") for name in deployment.collections}
    assert connector.terminate() == 0
    return markers


def test_a_restart_rewrites_markers_of_idle_and_paused_collections_only_if_settings_changed(
    deploy, tmp_path
):
    """A marker also records the subject layout and the payload format, which consumers read.

    After those settings change, mnc must update the marker even if there is no event to publish.
    """
    deployment = deploy(collections=["quiet", "paused"])
    connector = deployment.start_ready()
    for name in deployment.collections:
        deployment.db[name].insert_one({"_id": 1})
    wait_until(lambda: connector.counted("events_published") == 2, what="the events")
    assert deployment.run("pause", "paused").returncode == 0
    assert connector.terminate() == 0
    deployment.db.paused.insert_one({"_id": 2})

    subject = "{stream}.{collection}.{operation}.{partition:16}.{id}"
    markers = _markers_after_a_restart(deployment, NATS_SUBJECT=subject)
    for name, marker in markers.items():
        fields = json.loads(marker.payload)
        assert fields["settings"].get("partitions") == {"token": 3, "count": 16}
        assert fields["events"] == f"{deployment.stream}.{name}.*.*.*"
        (period,) = fields["partitionHistory"]["periods"]
        assert period["events"] == f"{deployment.stream}.{name}.*.*"
        assert fields["previous"] == _last(deployment, f".{name}.>").stream_seq

    markers = _markers_after_a_restart(deployment, NATS_PAYLOAD="canonical")
    for marker in markers.values():
        assert json.loads(marker.payload)["settings"]["payload"] == "canonical"
    assert _markers_after_a_restart(deployment) == markers

    connector = deployment.start_ready()
    assert deployment.run("resume", "paused").returncode == 0
    verified = deployment.run("verify", "quiet", "paused", "--state-dir", str(tmp_path / "verify"))
    assert verified.returncode == 0, verified.stdout + verified.stderr
    wait_until(lambda: connector.counted("events_published") == 1, what="only the waiting change")
