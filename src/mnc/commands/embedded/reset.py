"""Empty the servers of `mnc up` between two tests, while the connector is stopped.

The application's collections keep their indexes and options, and its own streams stay.
"""

from typing import Any, Final

import trio
from pymongo import MongoClient

from mnc.config import Settings
from mnc.errors import MncError
from mnc.nats.config.stream_config import is_created_by_mnc
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi, list_streams
from mnc.workers.layout import is_worker, worker_name
from mnc.workers.requests import with_receivers

_OWN_DATABASES: Final = {"admin", "config", "local"}

_GLANCE_S: Final = 0.05
"""How long every reset looks for workers: two listings, because a worker may be between pulls."""
_SILENCE_S: Final = 0.25
"""How long a worker that was seen must have no pull to count as stopped."""
_STOPPING_S: Final = 2.0
"""How long a worker may take to stop. After a test's timeout, its stop begins with the reset."""


class WorkerRunningError(MncError, kind="worker_running"):
    """A reset would delete the consumers of a running worker."""


async def check_workers_stopped(session: NatsSession) -> None:
    """Raise WorkerRunningError if a worker waits for messages. Also raises NatsError.

    Such a worker takes seconds to create its consumers again. Until then, a wait for all workers
    wouldn't know of it, so a test that expects no call would pass whatever the handler does.
    """
    deadline = trio.current_time() + _STOPPING_S
    names = await _running_workers(session, observed_s=_GLANCE_S)
    while names:
        if trio.current_time() >= deadline:
            raise WorkerRunningError(
                f"a reset deletes all consumers, but these workers still run: {', '.join(names)}",
                remedy="start the workers in each test, and stop them at its end",
            )
        names = await _running_workers(session, observed_s=_SILENCE_S)


async def reset_servers(settings: Settings, session: NatsSession) -> None:
    """Delete all documents, the checkpoints, and mnc's streams with their consumers and buckets.

    Raises NatsError and PyMongoError.
    """
    await trio.to_thread.run_sync(_delete_documents, settings)
    while own := await _own_streams(session):
        for stream in own:
            await stream.ask("STREAM.DELETE")


async def _own_streams(session: NatsSession) -> list[StreamApi]:
    configs = (it.config for it in await list_streams(session, subject=">"))
    return [StreamApi(session, stream=it.name) for it in configs if is_created_by_mnc(it)]


async def _running_workers(session: NatsSession, *, observed_s: float) -> list[str]:
    names = set[str]()
    for stream in await _own_streams(session):
        consumers = await with_receivers(stream, observed_s=observed_s)
        names |= {worker_name(it) for it in consumers if is_worker(it)}
    return sorted(names)


def _delete_documents(settings: Settings) -> None:
    uri = settings.mongo_uri.get_secret_value()
    # The connector reads only committed data, so it could otherwise find its former checkpoints.
    with MongoClient[dict[str, Any]](uri, w="majority") as client:
        for name in set(client.list_database_names()) - _OWN_DATABASES:
            for collection in client[name].list_collection_names(filter={"type": {"$ne": "view"}}):
                if not collection.startswith("system."):
                    client[name][collection].delete_many({})
