"""Detect two connectors that use the same checkpoints for streams on different NATS servers.

Checkpoints, requests and the record of a Raft group are keyed by the stream's name. If two NATS
systems each have a stream of that name, their connectors overwrite each other's checkpoints, take
each other's requests, and replace each other's Raft groups. They can't hear each other, so MongoDB
is the only place where they can find out.

Each instance writes a heartbeat for each of its streams, `{_id: {kind: "stream", name, created},
usedAt, watched, cluster, sharedAt}`. The stream's creation time tells the NATS systems apart. A
stream that was recreated or restored has a new creation time too, but then the old heartbeat stops.
So only a heartbeat that keeps advancing proves that there is another connector.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import structlog
import trio
from pymongo.collection import Collection
from pymongo.errors import PyMongoError

from mnc.config.selection import can_overlap, is_glob
from mnc.errors import Reason, SinkError
from mnc.mongo.connection import MongoConnection
from mnc.mongo.own_documents import BY_ID, CheckpointDocument, checkpoint_collection

_INTERVAL_S: Final = 4.0
"""How often to look at the heartbeats, and to write one while another connector may be running."""

_ALONE_INTERVAL_S: Final = 30.0
"""How often to write a heartbeat otherwise. Each one is an entry in the oplog."""

_ALIVE: Final = timedelta(seconds=45)
"""How long a heartbeat is valid."""

_BEATS: Final = 2
"""How often another heartbeat must advance. A single write may have been delayed."""

REMEDY: Final = "set MONGO_RESUME_TOKENS_COLLECTION to another name for one of them"


class Usage(NamedTuple):
    """What a connector keeps in the checkpoint collection."""

    watched: Sequence[str]
    """The entries of MONGO_WATCH_COLLECTIONS."""
    cluster: str | None
    """RAFT_CLUSTER_NAME; None for a single instance, which has no Raft group."""

    def conflicts_with(self, other: "Usage", *, home: str) -> bool:
        """Return whether two connectors with streams of the same name share any document."""
        return (
            (self.cluster is not None and self.cluster == other.cluster)
            or can_overlap(self.watched, other.watched, home=home)
            or bool(self.searched(home) & other.searched(home))
        )

    def searched(self, home: str) -> set[str]:
        """Return the databases in which discovery has a checkpoint; `*` for several."""
        globs = (it for it in self.watched if is_glob(it) and not it.startswith("!"))
        databases = (it.partition(".")[0] if "." in it else home for it in globs)
        return {"*" if is_glob(it) else it for it in databases}


class _Heartbeat(NamedTuple):
    stream: str
    created: str
    used_at: datetime
    usage: Usage | None
    """None if the connector doesn't say."""
    shared_at: datetime | None
    """When its connector last saw a conflicting one."""


def _heartbeats(documents: Collection[CheckpointDocument]) -> list[_Heartbeat]:
    found = []
    for document in documents.find({"_id.kind": "stream"}, hint=BY_ID):
        match document:
            case {"_id": {"name": str(name), "created": str(created)}, "usedAt": datetime() as at}:
                watched, shared_at = document.get("watched"), document.get("sharedAt")
                usage = None
                if isinstance(watched, list) and all(isinstance(it, str) for it in watched):
                    usage = Usage(watched, document.get("cluster"))
                shared_at = shared_at if isinstance(shared_at, datetime) else None
                found.append(_Heartbeat(name, created, at, usage, shared_at))
    return found


def shared_streams(documents: Collection[CheckpointDocument], *, now: datetime) -> set[str]:
    """Return the streams for which a running connector has detected another one.

    `now` is MongoDB's time. Blocks, and raises PyMongoError.
    """
    heartbeats = _heartbeats(documents)
    return {it.stream for it in heartbeats if it.shared_at and now - it.shared_at < _ALIVE}


@dataclass(kw_only=True, eq=False)
class SharedCheckpointsWatch:
    """Writes this connector's heartbeats, and looks for those of another connector."""

    connection: MongoConnection
    collection: str
    """MONGO_RESUME_TOKENS_COLLECTION."""
    created: Mapping[str, Callable[[], Awaitable[str]]]
    """For each stream, a function that returns when it was created."""
    usage: Callable[[], Usage]

    def __post_init__(self) -> None:
        self._seen: dict[tuple[str, str], tuple[datetime, int]] = {}
        """The last time of each other heartbeat, and how often it has advanced."""
        self._shared = set[str]()
        self._due_at: dict[tuple[str, str], float] = {}
        """When to write each own heartbeat again, on trio's clock."""

    def not_ready_because(self) -> Reason | None:
        """Return a sentence while another connector uses the same checkpoints, or None."""
        if not self._shared:
            return None
        return Reason(
            f"another connector uses the checkpoint collection {self.collection}, for a stream "
            f"named {' or '.join(sorted(self._shared))} on another NATS server, so the two take "
            "each other's requests and depose each other's leaders",
            REMEDY,
        )

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            for stream, created in self.created.items():
                with suppress(PyMongoError, SinkError):  # the lanes report them
                    await self._beat(stream, await created())
            await trio.sleep(_INTERVAL_S)

    async def _beat(self, stream: str, created: str) -> None:
        usage, now = self.usage(), trio.current_time()
        if now >= self._due_at.get((stream, created), now):
            await self.connection.run(self._write, stream, created, usage)
            self._due_at[stream, created] = now + _ALONE_INTERVAL_S
        documents = checkpoint_collection(self.connection, self.collection)
        heartbeats = await self.connection.run(_heartbeats, documents)
        own = next((it for it in heartbeats if (it.stream, it.created) == (stream, created)), None)
        if own is None:
            return  # a majority doesn't have it yet, or the database was just dropped
        others = [it for it in heartbeats if it.stream == stream and it is not own]
        if any(own.used_at - it.used_at < _ALIVE for it in others):
            self._due_at[stream, created] = now
        alive = [it for it in others if self._is_alive(it, now=own.used_at)]
        home = self.connection.database.name
        if not any(it.usage is None or usage.conflicts_with(it.usage, home=home) for it in alive):
            self._shared.discard(stream)
        elif stream not in self._shared:
            self._shared.add(stream)
            structlog.get_logger().warning(
                "positions.shared",
                stream=stream,
                reason="another connector uses the same checkpoints, for a stream of this name on "
                "another NATS server",
                remedy=REMEDY,
            )
            await self.connection.run(self._write, stream, created, usage)

    def _write(self, stream: str, created: str, usage: Usage) -> None:
        """Write a heartbeat. Blocks."""
        documents = checkpoint_collection(self.connection, self.collection)
        times = ("usedAt", "sharedAt") if stream in self._shared else ("usedAt",)
        update = {
            "$currentDate": dict.fromkeys(times, True),
            "$set": {"watched": list(usage.watched), "cluster": usage.cluster},
        }
        key = {"kind": "stream", "name": stream, "created": created}
        documents.update_one({"_id": key}, update, upsert=True)

    def _is_alive(self, other: _Heartbeat, *, now: datetime) -> bool:
        """Note another heartbeat, and return whether it keeps advancing."""
        key = other.stream, other.created
        seen_at, beats = self._seen.get(key, (other.used_at, 0))
        beats = beats + (other.used_at > seen_at) if now - other.used_at < _ALIVE else 0
        self._seen[key] = other.used_at, beats
        return beats >= _BEATS
