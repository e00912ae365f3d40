"""Missing pre- and post-images are reported if, and only if, a message needs them."""

import json
import re

import pytest
from tests.support.manual import PAGES, code_blocks, create_collection
from tests.support.soak import variants
from tests.support.waiting import wait_until


@pytest.mark.short_timers("requests", "watches")
def test_a_delete_that_misses_its_tenant_is_reported_until_it_is_dismissed(deploy):
    """The images are enabled by the time that mnc reads the delete, as after their expiry."""
    deployment = deploy(
        collections=["users"],
        NATS_SUBJECT="{stream}.{field:tenant}.{collection}.{operation}.{id}",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
    )
    users = deployment.db.users
    users.insert_many({"_id": number, "tenant": "acme"} for number in range(4))

    def record_images(*, enabled):
        deployment.db.command("collMod", "users", changeStreamPreAndPostImages={"enabled": enabled})

    def wait_for_events(count):
        wait_until(lambda: len(deployment.oracle.everything()) == count, what=f"{count} events")

    def dismissed():
        lines = deployment.run("dismiss", "--all", "--json").stdout.splitlines()
        return [json.loads(line)["dismissed"] for line in lines]

    connector = deployment.start_ready()
    users.update_one({"_id": 0}, {"$set": {"n": 1}})  # the lookup supplies the tenant
    wait_for_events(1)
    record_images(enabled=True)
    users.delete_one({"_id": 1})
    wait_for_events(2)
    assert dismissed() == []

    record_images(enabled=False)
    users.delete_one({"_id": 2})
    record_images(enabled=True)
    wait_for_events(3)
    connector.kill()
    connector = deployment.start_ready()
    wait_until(lambda: "image_missing" in connector.get("/status").text, what="the problem")
    deployment.run("snapshot", "users")
    connector.wait_for_log("snapshot.completed")
    assert dismissed() == ["image_missing"]

    published = len(deployment.oracle.everything())
    record_images(enabled=False)
    users.delete_one({"_id": 3})
    wait_for_events(published + 1)
    assert dismissed() == ["image_missing"]


@pytest.mark.parametrize("watched", ["users,refunds", *variants("*")])
def test_a_collection_without_its_required_images_is_critical_before_any_update(deploy, watched):
    """After the first update, only `mnc forget` would help, which loses changes."""
    deployment = deploy(
        collections=(), MONGO_WATCH_COLLECTIONS=watched, MONGO_FULL_DOCUMENT="required"
    )
    db, images = deployment.db, {"changeStreamPreAndPostImages": {"enabled": True}}
    db.create_collection("users", **images)
    connector = deployment.start_ready()

    def reported():
        return {
            it["collection"].partition(".")[2]: trouble
            for it in connector.collections()
            for trouble in it.get("troubles", ())
            if trouble["severity"] == "critical"
        }

    db.create_collection("refunds")
    wait_until(lambda: [*reported()] == ["refunds"], what="the problem")
    assert reported()["refunds"]["code"] == "images_disabled"
    assert f'DB("{db.name}").runCommand({{collMod: "refunds", ' in reported()["refunds"]["remedy"]
    assert connector.get("/readyz").status_code == 200
    assert not db.refunds.options()
    db.command("collMod", "refunds", **images)
    db.users.drop()
    wait_until(lambda: not reported(), what="the end of the problem")
    db.create_collection("users")
    wait_until(lambda: [*reported()] == ["users"], what="the problem of a recreated collection")


def _operations(deployment):
    return [it.subject.split(".")[2] for it in deployment.oracle.everything()]


def test_an_update_that_is_not_published_needs_no_post_image(deploy):
    deployment = deploy(
        collections=["users"],
        MONGO_WATCH_OPERATIONS="insert,delete",
        MONGO_FULL_DOCUMENT="required",
    )
    users = deployment.db.create_collection("users")
    assert deployment.run("check").returncode == 0
    connector = deployment.start_ready()
    users.insert_one({"_id": 1})
    users.update_one({"_id": 1}, {"$set": {"n": 1}})
    users.delete_one({"_id": 1})
    wait_until(lambda: _operations(deployment) == ["insert", "delete"], what="both events")
    assert "images" not in connector.get("/status").text


def test_the_manuals_outbox_can_be_cleaned_up_beside_the_recipe_for_tenants(deploy, tmp_path):
    """The outbox inherits `required`, but has no images."""
    exports = code_blocks("tenants.md", "Separate tenants")[-1]
    (guide,) = (it.read_text() for it in PAGES if it.name == "outbox.md")
    (subject,) = re.findall(r"`(nats_subject = .*?)`", guide)
    (section,) = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)
    config = tmp_path / "mnc.toml"
    config.write_text(re.sub("nats_subject = .*", subject, section))
    deployment = deploy(
        collections=["orders", "outbox"],
        make_stream=False,
        MNC_CONFIG=str(config),
        **dict(re.findall(r'export (\w+)="(.*)"', exports)),
    )
    orders = create_collection(deployment.db, "tenants.md", "Separate tenants")
    outbox = deployment.db.create_collection("outbox")
    assert deployment.run("check").returncode == 0
    deployment.start_ready()
    orders.insert_one({"_id": 1, "tenant": "acme"})
    for number in range(2):
        outbox.insert_one({"_id": number, "to": "billing", "type": "paid", "key": 7, "body": {}})
        outbox.update_one({"_id": number}, {"$set": {"sent": True}})
        outbox.delete_one({"_id": number})

    def subjects():
        return sorted(it.subject.partition(".")[2] for it in deployment.oracle.everything())

    expected = ["acme.orders.insert.1", *["internal.outbox.billing.paid.2"] * 2]
    wait_until(lambda: subjects() == expected, what="the order and both messages")
