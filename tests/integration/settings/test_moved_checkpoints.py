"""Moving the checkpoints by the procedure in docs/deployment.md, with a glob for everything."""

import json

from tests.support.deployment import TOKENS
from tests.support.waiting import wait_until


def _events(deployment):
    """Return the collection's name in the subject, and the document's id, of each event."""
    return [
        (it.subject.split(".")[1], json.loads(it.payload)["documentKey"]["_id"])
        for it in deployment.oracle.everything()
    ]


def _publish_across_restart(deployment, **settings):
    """Publish a user, and restart with other settings.

    While mnc is down, `users` gets a second document, and an insert creates `orders`.
    """
    connector = deployment.start_ready(MONGO_WATCH_COLLECTIONS="*")
    deployment.db.users.insert_one({"_id": 1})
    wait_until(lambda: _events(deployment), what="the first event")
    assert connector.terminate() == 0
    deployment.db.users.insert_one({"_id": 2})
    deployment.db.orders.insert_one({"_id": 3})
    connector = deployment.start_ready(**settings)
    wait_until(lambda: len(_events(deployment)) >= 3, what="the changes during the restart")
    assert connector.terminate() == 0


def test_another_checkpoint_collection_loses_nothing_if_the_glob_excludes_the_old_one(deploy):
    """Changes made while mnc is down are published after MONGO_RESUME_TOKENS_COLLECTION changes.

    mnc watches `*`, so the restart also excludes the old checkpoint collection from that glob.
    """
    deployment = deploy(collections=["users"])
    _publish_across_restart(
        deployment,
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
    _publish_across_restart(deployment, MONGO_DATABASE=crm, MONGO_WATCH_COLLECTIONS=f"{shop}.*")
    expected = [("users", 1), (f"{shop}%2Eusers", 2), (f"{shop}%2Eorders", 3)]
    assert sorted(_events(deployment)) == sorted(expected)
    deployment.client.drop_database(crm)
