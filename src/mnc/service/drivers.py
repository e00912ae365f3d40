"""The drivers through which `mnc serve` reaches MongoDB, NATS and its disk.

The rest of the service opens no connection of its own, so a simulation can run all of it on fakes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from mnc.config import Selection, Settings
from mnc.config.change_streams import CaptureOptions
from mnc.model import CACHED_COLLECTIONS
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.group_register import MongoGroupRegister
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.discovery.collections import MongoDiscoverySource
from mnc.mongo.documents.chunks import MongoDocuments
from mnc.mongo.oplog.growth import OplogSizeReader
from mnc.nats.buckets.kv_bucket import KvBucket
from mnc.nats.config.bucket_config import WantedBucket
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.nats.stream import JetStream

if TYPE_CHECKING:
    from mnc.cluster.storage import InThread, Storage


@dataclass(frozen=True, kw_only=True)
class MongoDrivers:
    """The connection to MongoDB, and the drivers that share it."""

    connection: MongoConnection
    changes: Callable[[CaptureOptions], MongoChangeSource]
    discovery: Callable[[Selection], MongoDiscoverySource]
    documents: MongoDocuments
    oplog_size: OplogSizeReader
    store: MongoCheckpointStore


@dataclass(frozen=True, kw_only=True)
class NatsDrivers:
    """The session for events, and the drivers that share it. The mappings are by stream name."""

    session: NatsSession
    streams: Mapping[str, JetStream]
    retired: Mapping[str, RetiredMarkers]
    bucket: Callable[[WantedBucket], KvBucket]


@dataclass(frozen=True, kw_only=True)
class ClusterDrivers:
    """What only a member of a Raft cluster needs."""

    session: NatsSession
    """A separate connection, so that heartbeats don't wait behind large batches."""
    register: MongoGroupRegister
    storage: "Storage"
    in_thread: "InThread"
    """Runs the blocking methods of `storage`."""


@dataclass(frozen=True, kw_only=True)
class Drivers:
    """All drivers of one instance."""

    mongo: MongoDrivers
    nats: NatsDrivers
    cluster: ClusterDrivers | None = None
    """None if RAFT_CLUSTER_SIZE is 1."""


def build_drivers(settings: Settings) -> Drivers:
    """Return the drivers for the servers in the settings, without waiting for a connection.

    Raises ConfigError if a setting can't be used, and ClusterError if the Raft folder is damaged.
    """
    connection = MongoConnection.of(settings, app_name="mnc")
    session = NatsSession(settings.nats_servers, name="mnc", security=settings)
    return Drivers(
        mongo=mongo_drivers(settings, connection),
        nats=nats_drivers(settings, session),
        cluster=_cluster_drivers(settings, connection) if settings.raft_cluster_size > 1 else None,
    )


def mongo_drivers(settings: Settings, connection: MongoConnection) -> MongoDrivers:
    """Return the drivers that use `connection`."""
    tokens = settings.mongo_resume_tokens_collection
    return MongoDrivers(
        connection=connection,
        # Cached, so that collections with the same options send their queries together.
        changes=cache(lambda it: MongoChangeSource(connection, options=it, tokens=tokens)),
        discovery=partial(MongoDiscoverySource, connection),
        documents=MongoDocuments(connection),
        oplog_size=OplogSizeReader(connection),
        store=MongoCheckpointStore(
            connection,
            collection=tokens,
            # Cached, because every checkpoint write looks up the collection's stream.
            stream_of=lru_cache(CACHED_COLLECTIONS)(settings.stream_of),
            connector=settings.raft_cluster_name,
        ),
    )


def nats_drivers(settings: Settings, session: NatsSession) -> NatsDrivers:
    """Return the drivers that use `session`."""
    streams = {name: JetStream.of(settings, name, session) for name in settings.streams}
    retired = {
        name: RetiredMarkers(
            StreamApi(session, stream=name, timeout_s=settings.nats_ack_timeout_s),
            settings.subjects_of(name),
            estimator=stream.estimator,
            lister=stream.consumers,
        )
        for name, stream in streams.items()
    }
    return NatsDrivers(
        session=session, streams=streams, retired=retired, bucket=partial(KvBucket, session)
    )


def _cluster_drivers(settings: Settings, connection: MongoConnection) -> ClusterDrivers:
    # Imported here, because a single instance starts faster without it.
    from mnc.cluster.storage import Storage  # noqa: PLC0415

    path = settings.raft_log_path or Path("mnc-raft") / str(settings.http_port)
    return ClusterDrivers(
        session=NatsSession(settings.nats_servers, name="mnc-cluster", security=settings),
        register=MongoGroupRegister(
            connection,
            collection=settings.mongo_resume_tokens_collection,
            cluster=settings.raft_cluster_name,
            stream=settings.nats_stream_name,
        ),
        storage=Storage.open(path, home=settings.mongo_database),
        in_thread=partial(trio.to_thread.run_sync, limiter=trio.CapacityLimiter(1)),
    )
