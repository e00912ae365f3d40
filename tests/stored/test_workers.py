"""The workers that an earlier version has remembered return with their stream."""

import pytest
from tests.stored.fixture import CHECKPOINTS, FIXTURES, read_description, restore
from tests.stored.installation import STREAM, Installation


@pytest.mark.slow
def test_the_remembered_workers_are_restored_after_their_stream_is_lost(tmp_path):
    fixture = FIXTURES / "remembered-workers"
    restore(fixture, tmp_path)
    with Installation(tmp_path, read_description(fixture)["settings"]) as installation:

        def filters():
            listed = installation.jetstream(f"CONSUMER.LIST.{STREAM}")["consumers"]
            configs = (it["config"] for it in listed if "durable_name" in it["config"])
            return {it["name"]: it.get("filter_subjects") or it["filter_subject"] for it in configs}

        installation.start_servers()
        before = filters()
        assert before.keys() == {"mailer", "billing", "billing-1"}
        installation.jetstream(f"STREAM.DELETE.{STREAM}")
        installation.start_instances(3)
        installation.instances[0].wait_ready()
        installation.wait_for_lanes()
        assert filters() == before


@pytest.mark.slow
def test_the_stored_progress_of_the_workers_reveals_their_lost_backlogs(tmp_path):
    fixture = FIXTURES / "worker-backlogs"
    restore(fixture, tmp_path)
    with Installation(tmp_path, read_description(fixture)["settings"]) as installation:
        installation.start_servers()
        checkpoints = installation.db[CHECKPOINTS]
        # The restored MongoDB has another port, at which no worker would be restored.
        checkpoints.update_one({"_id.kind": "workers"}, {"$unset": {"servers": ""}})
        installation.jetstream(f"STREAM.DELETE.{STREAM}")
        installation.start_instances(3)
        installation.wait_for_lanes()
        losses = checkpoints.find_one({"_id.kind": "losses"})["lossesById"].values()
        lost = {(it["consumer"], it["coll"]) for it in losses if "consumer" in it}
        assert lost == {("mailer", "users"), ("billing", "orders")}
