"""Empty the servers of `mnc up` between two tests, while the connector is stopped.

The application's collections keep their indexes and options, and its own streams stay.
"""

from typing import Any, Final

import trio
from pymongo import MongoClient

from mnc.config import Settings
from mnc.nats.config.stream_config import is_created_by_mnc
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi, list_streams

_OWN_DATABASES: Final = {"admin", "config", "local"}


async def reset_servers(settings: Settings, session: NatsSession) -> None:
    """Delete all documents, the checkpoints, and mnc's streams with their consumers and buckets.

    Raises NatsError and PyMongoError.
    """
    await trio.to_thread.run_sync(_delete_documents, settings)
    while own := [
        it for it in await list_streams(session, subject=">") if is_created_by_mnc(it.config)
    ]:
        for stream in own:
            await StreamApi(session, stream=stream.config.name).ask("STREAM.DELETE")


def _delete_documents(settings: Settings) -> None:
    with MongoClient[dict[str, Any]](settings.mongo_uri.get_secret_value(), w=1) as client:
        for name in set(client.list_database_names()) - _OWN_DATABASES:
            for collection in client[name].list_collection_names(filter={"type": {"$ne": "view"}}):
                if not collection.startswith("system."):
                    client[name][collection].delete_many({})
