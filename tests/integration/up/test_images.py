"""`mnc up` enables the pre- and post-images that its settings need, and no others."""

from functools import partial
from uuid import uuid4

import trio
from pymongo import MongoClient
from structlog.testing import capture_logs
from tests.support.waiting import wait_until

from mnc.commands.embedded.images import keep_images_enabled
from mnc.config import load_settings


async def test_existing_new_renamed_and_recreated_collections_get_their_images(mongod, tmp_path):
    """A missing collection is only created on request, so that the application still can."""
    name = f"images_{uuid4().hex[:8]}"
    (file := tmp_path / "mnc.toml").write_text(f"""
        mongo_watch_collections = ["early", "late", "plain", "{name}*.order_*"]
        mongo_full_document = "required"
        collections = [{{match = "plain", mongo_full_document = "updateLookup"}}]
    """)
    settings = load_settings({"MONGO_URI": mongod.database_uri(name), "MNC_CONFIG": str(file)})

    def enabled():
        option = {"options.changeStreamPreAndPostImages.enabled": True}
        return set(database.list_collection_names(filter=option))

    with MongoClient(mongod.uri) as client, capture_logs() as logs:
        database = client[name]
        for it in ("order_old", "plain", "unwatched"):
            database.create_collection(it)
        database.create_collection("order_view", viewOn="plain")
        async with trio.open_nursery() as nursery:
            await nursery.start(keep_images_enabled, settings, [settings.namespace_of("early")])
            assert enabled() == {"early", "order_old"}
            database.create_collection("late")
            database.early.drop()
            database.early.insert_one({})
            database.unwatched.rename("order_new")
            await trio.to_thread.run_sync(
                partial(wait_until, lambda: "order_new" in enabled(), timeout_s=30, what="images")
            )
            nursery.cancel_scope.cancel()
        assert enabled() == {"early", "late", "order_old", "order_new"}
        client.drop_database(name)
    assert logs == []
