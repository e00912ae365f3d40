"""Moving the checkpoints as in docs/move-streams-and-checkpoints.md, and leaving them behind."""

import json
import re
from pathlib import Path

from tests.support.deployment import TOKENS
from tests.support.jetstream import ask_jetstream, change_stream, count_events, last_of_subject
from tests.support.waiting import wait_until


def _events(deployment):
    """Return the collection's name in the subject, and the document's id, of each event."""
    return [
        (it.subject.split(".")[1], json.loads(it.payload)["documentKey"]["_id"])
        for it in deployment.oracle.everything()
    ]


def _rename_checkpoints(deployment, target):
    """Run the manual's command, with this deployment's names."""
    manual = (Path(__file__).parents[3] / "docs/move-streams-and-checkpoints.md").read_text()
    (printed,) = re.findall(r"^db\.adminCommand\((.*renameCollection.*)\)$", manual, re.MULTILINE)
    command = json.loads(re.sub(r"(\w+):", r'"\1":', printed))
    names = {"shop.cs_resume_tokens": f"{deployment.database}.{TOKENS}", "shop.checkpoints": target}
    deployment.client.admin.command({key: names[it] for key, it in command.items()})


def _publish_across_restart(deployment, *, rename_to=None, **settings):
    """Publish a user, and restart with other settings.

    While mnc is down, `users` gets a second document, and an insert creates `orders`.
    """
    connector = deployment.start_ready(MONGO_WATCH_COLLECTIONS="*")
    deployment.db.users.insert_one({"_id": 1})
    wait_until(lambda: _events(deployment), what="the first event")
    assert connector.terminate() == 0
    deployment.db.users.insert_one({"_id": 2})
    deployment.db.orders.insert_one({"_id": 3})
    if rename_to:
        _rename_checkpoints(deployment, rename_to)
    connector = deployment.start_ready(**settings)
    assert not (rename_to and connector.log("loss.recorded"))
    wait_until(lambda: len(_events(deployment)) >= 3, what="the changes during the restart")
    assert connector.terminate() == 0


def test_another_checkpoint_collection_loses_nothing_if_the_glob_excludes_the_old_one(deploy):
    """Changes made while mnc is down are published after MONGO_RESUME_TOKENS_COLLECTION changes.

    mnc watches `*`, so the restart also excludes the old checkpoint collection from that glob.
    """
    deployment = deploy(collections=["users"])
    _publish_across_restart(
        deployment,
        rename_to=f"{deployment.database}.checkpoints",
        MONGO_RESUME_TOKENS_COLLECTION="checkpoints",
        MONGO_WATCH_COLLECTIONS=f"*,!{TOKENS}",
    )
    assert sorted(_events(deployment), key=str) == [("orders", 3), ("users", 1), ("users", 2)]


def test_another_default_database_loses_nothing_if_the_glob_names_the_old_one(deploy):
    """Changes made while mnc is down are published after MONGO_DATABASE changes.

    The default database, which holds the checkpoints, goes from `shop` to `crm`, and the watched
    glob from `*` to `shop.*`. Subjects omit only the default database, so they now include `shop`.
    """
    deployment = deploy(collections=["users"])
    shop, crm = deployment.database, f"{deployment.database}_crm"
    if deployment.client.is_mongos:
        shard = deployment.client.config.shards.find_one()["_id"]
        for database in (shop, crm):
            deployment.client.admin.command("enableSharding", database, primaryShard=shard)
    _publish_across_restart(
        deployment,
        rename_to=f"{crm}.{TOKENS}",
        MONGO_DATABASE=crm,
        MONGO_WATCH_COLLECTIONS=f"{shop}.*",
    )
    expected = [("users", 1), (f"{shop}%2Eusers", 2), (f"{shop}%2Eorders", 3)]
    assert sorted(_events(deployment)) == sorted(expected)
    deployment.client.drop_database(crm)


def test_returning_to_the_old_checkpoint_collection_neither_repeats_nor_skips_changes(deploy):
    """The old checkpoints are behind the stream, because mnc has published events since it left."""
    deployment = deploy(collections=["users"])
    glob = f"*,!{TOKENS},!checkpoints"
    _publish_across_restart(
        deployment, MONGO_RESUME_TOKENS_COLLECTION="checkpoints", MONGO_WATCH_COLLECTIONS=glob
    )
    before = _events(deployment)
    deployment.db.users.insert_one({"_id": 4})
    deployment.db.orders.insert_one({"_id": 5})
    pending = {("users", 4), ("orders", 5)}
    deployment.start_ready(MONGO_WATCH_COLLECTIONS=glob)
    wait_until(lambda: pending <= set(_events(deployment)), what="the changes during the return")
    assert sorted(_events(deployment)) == sorted([*before, *pending])


def test_leaving_the_checkpoints_of_a_stream_without_markers_behind_is_reported(deploy):
    """With interest retention, the stream drops the markers, because no consumer reads them."""
    deployment = deploy(collections=["users"])
    url, stream = deployment.nats_url, deployment.stream
    change_stream(url, stream, retention="interest")
    config = {"durable_name": "app", "ack_policy": "explicit", "filter_subject": f"{stream}.>"}
    ask_jetstream(url, f"CONSUMER.CREATE.{stream}.app", {"stream_name": stream, "config": config})
    connector = deployment.start_ready(MONGO_WATCH_COLLECTIONS="*")
    deployment.db.users.insert_one({"_id": 1})
    # Only count: reading creates a consumer without a filter, for which the stream keeps markers.
    wait_until(lambda: count_events(url, stream), what="the first event")
    assert connector.terminate() == 0
    assert not connector.log("loss.recorded")
    assert last_of_subject(url, stream, f"{stream}_position.users") is None
    ask_jetstream(url, f"STREAM.PURGE.{stream}")  # as if the consumer had caught up

    deployment.settings["MONGO_RESUME_TOKENS_COLLECTION"] = "checkpoints"
    (loss,) = deployment.start_ready(MONGO_WATCH_COLLECTIONS=f"*,!{TOKENS}").log("loss.recorded")
    (command,) = re.findall("ends only with `mnc (.*?)`", loss["error"])
    assert "dismissed changes_uncertain" in deployment.run(*command.split()).stdout
    deployment.db.users.insert_one({"_id": 2})
    deployment.db.orders.insert_one({"_id": 3})
    expected = {("users", 2), ("orders", 3)}
    wait_until(lambda: expected <= set(_events(deployment)), what="the changes after the move")
