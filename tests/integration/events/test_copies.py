"""Backups of a collection on real servers, under a glob that hides less than its section."""

import pytest
from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until

_SETTINGS = """
mongo_snapshot = "when_needed"
nats_payload = "document"
nats_kv_bucket = "%s_{collection}"

[[collections]]
match = "payments"
mongo_exclude_fields = ["card.number"]
"""


@pytest.mark.short_timers("requests", "watches", "buckets", "problems")
def test_a_backup_publishes_hidden_fields_only_if_an_operator_asks_for_it_by_name(deploy, tmp_path):
    """Neither its bucket, nor a replacement, nor a command for all collections publishes them."""
    path = tmp_path / "mnc.toml"
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="*", MNC_CONFIG=str(path))
    path.write_text(_SETTINGS % deployment.stream)
    payments = deployment.db.payments
    payments.insert_one({"card": {"number": "4111-1111"}})

    def leaks():
        messages = read_messages(deployment.nats_url, deployment.stream)
        return [
            message.subject.split(".")[1] for message in messages if b"4111-" in message.payload
        ]

    def wait_for_withheld(*names):
        def are_withheld():
            status = connector.get("/status").json()
            withheld = {
                collection["collection"].partition(".")[2]
                for collection in status["collections"]
                for trouble in collection.get("troubles", ())
                if trouble["code"] == "snapshot_withheld" and "card.number" in trouble["problem"]
            }
            return withheld == {*names}

        wait_until(are_withheld, timeout_s=30, what=f"the withheld snapshots of {names}")

    connector = deployment.start_ready()
    for name in ("nightly", "yearly"):
        payments.aggregate([{"$out": name}])
    wait_for_withheld("nightly", "yearly")
    assert any("card.number" in line["problem"] for line in connector.log("settings.misread"))
    connector.kill()
    payments.aggregate([{"$out": "nightly"}])
    payments.aggregate([{"$out": "weekly"}])
    connector = deployment.start_ready(MONGO_IGNORE_UPDATES_OF="seen")  # this rebuilds the buckets
    wait_for_withheld("nightly", "weekly", "yearly")
    assert "can't be dismissed" in deployment.run("dismiss", "--all").stderr
    assert "nightly is left out" in deployment.run("snapshot", "*", "--wait").stderr
    assert leaks() == []

    deployment.db.nightly.drop()
    deployment.db.nightly.insert_one({})
    deployment.run("snapshot", "weekly", "--wait")
    wait_for_withheld("yearly")
    assert leaks() == ["weekly"]
