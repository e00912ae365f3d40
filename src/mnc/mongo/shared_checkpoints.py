"""Detect two connectors that affect each other through their checkpoint collection.

The keys of checkpoints contain the stream's name, but not the connector's. Connectors can't always
reach each other, so they find out through heartbeats in MongoDB. There are three conflicts:

| The other connector | Why it is a conflict |
| --- | --- |
| has this stream name on other NATS servers | checkpoints, requests and Raft group are shared |
| has this stream, and other globs in one database | the checkpoint of discovery is shared |
| has the stream from which a pause was inherited | this connector took over a foreign checkpoint |

Each stream has one document, `{_id: {kind: "stream", name, created}, usedAt, usageByDigest}`. The
creation time distinguishes streams of the same name on different NATS systems. `usageByDigest` has
one heartbeat for all instances with the same `Usage`:
`{usedAt, watched, cluster, streams, awaits, conflict: {message, remedy}}`.

A restored stream or changed settings also leave a second heartbeat, but nothing updates it. So only
a heartbeat that keeps advancing proves that there is another connector.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, Final, NamedTuple

import structlog
import trio
from pymongo.collection import Collection as MongoCollection
from pymongo.errors import PyMongoError

from mnc.config.selection import can_overlap, is_glob
from mnc.errors import Reason, SinkError
from mnc.model import Namespace
from mnc.mongo.connection import MongoConnection
from mnc.mongo.own_documents import (
    BY_ID,
    HAS_PAUSE,
    INHERITED_FROM,
    PAUSED,
    CheckpointDocument,
    checkpoint_collection,
)
from mnc.quoting import collection_argument

_INTERVAL_S: Final = 4.0
"""How often to read the heartbeats, and to write one while another connector may be running."""

_ALONE_INTERVAL_S: Final = 30.0
"""How often to write a heartbeat otherwise. Each one is an entry in the oplog."""

_ALIVE: Final = timedelta(seconds=45)
"""How long a heartbeat is valid."""

_BEATS: Final = 2
"""How many times another heartbeat must advance to prove a conflict. A single advance may be a
delayed write of a process that has exited."""

_ROLLING_RESTART: Final = timedelta(seconds=30)
"""How long a heartbeat must advance if it may come from this connector with its previous settings.
In a rolling restart, the new instance has to become ready before the old one is stopped."""

_USAGES: Final = "usageByDigest"

_RENAME_COLLECTION: Final = "set MONGO_RESUME_TOKENS_COLLECTION to another name for one of them"


class Usage(NamedTuple):
    """The settings that determine which documents of the checkpoint collection a connector uses."""

    watched: Sequence[str]
    """The entries of MONGO_WATCH_COLLECTIONS."""
    cluster: str | None
    """RAFT_CLUSTER_NAME; None for a single instance, which has no Raft group."""

    @property
    def digest(self) -> str:
        """A field name that identifies this usage."""
        return sha256(repr((sorted(self.watched), self.cluster)).encode()).hexdigest()[:16]

    def conflicts_with(self, other: "Usage", *, home: str) -> bool:
        """Return whether two connectors with streams of the same name share any document."""
        return (
            self.has_cluster_of(other)
            or can_overlap(self.watched, other.watched, home=home)
            or bool(self.searched(home).keys() & other.searched(home))
        )

    def shares_discovery_with(self, other: "Usage", *, home: str) -> bool:
        """Return whether two connectors on one stream use different globs in the same discovery.

        The instances of a cluster are one connector, even while their settings differ.
        """
        own, others = self.searched(home), other.searched(home)
        differs = any(own[database] != others[database] for database in own.keys() & others)
        return differs and not self.has_cluster_of(other)

    def has_cluster_of(self, other: "Usage") -> bool:
        """Return whether both belong to a Raft cluster of the same name."""
        return self.cluster is not None and self.cluster == other.cluster

    def searched(self, home: str) -> Mapping[str, set[str]]:
        """Return each discovery's globs and exclusions by database; `*` is for database globs."""
        exclusions = {it for it in self.watched if it.startswith("!")}
        searched = dict[str, set[str]]()
        for glob in filter(is_glob, {*self.watched} - exclusions):
            complete = glob if "." in glob else f"{home}.{glob}"
            database = complete.partition(".")[0]
            searched.setdefault("*" if is_glob(database) else database, {*exclusions}).add(complete)
        return searched


class _Heartbeat(NamedTuple):
    stream: str
    created: str
    used_at: datetime
    digest: str = ""
    usage: Usage | None = None
    """None if the connector only writes the document's `usedAt`."""
    streams: Collection[str] = ()
    """All streams of its connector."""
    awaits: Collection[str] = ()
    """The streams from which its connector has inherited a pause. A connector that finds its stream
    here writes heartbeats more often, so that the conflict is proven sooner."""
    conflict: Reason | None = None
    """The conflict that its connector has detected, if any."""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.stream, self.created, self.digest


class _Sighting(NamedTuple):
    """How another heartbeat has advanced since this instance first saw it valid."""

    first_at: datetime
    last_at: datetime
    beats: int = 0


class _InheritedPause(NamedTuple):
    namespace: Namespace
    stream: str
    """The stream whose checkpoint had the pause."""


def _heartbeats(documents: MongoCollection[CheckpointDocument]) -> list[_Heartbeat]:
    found = []
    for document in documents.find({"_id.kind": "stream"}, hint=BY_ID):
        match document:
            case {"_id": {"name": str(name), "created": str(created)}, "usedAt": datetime() as at}:
                whole = _Heartbeat(name, created, at)
                described = list(_described(whole, document.get(_USAGES)))
                is_explained = any(at - it.used_at < _ALIVE for it in described)
                found += described if is_explained else [*described, whole]
    return found


def _described(whole: _Heartbeat, usages: object) -> Iterator[_Heartbeat]:
    """Yield the readable heartbeats in a document's `usageByDigest`."""
    for digest, fields in usages.items() if isinstance(usages, dict) else ():
        match fields:
            case {
                "usedAt": datetime() as at,
                "watched": list(watched),
                "streams": list(streams),
                "awaits": list(awaits),
            }:
                usage = Usage([str(it) for it in watched], fields.get("cluster"))
                found = _Heartbeat(whole.stream, whole.created, at, digest, usage, streams, awaits)
                match fields.get("conflict"):
                    case {"message": str(message), "remedy": str(remedy)}:
                        found = found._replace(conflict=Reason(message, remedy))
                yield found


def _inherited_pauses(
    documents: MongoCollection[CheckpointDocument], stream: str
) -> list[_InheritedPause]:
    query = {"_id.stream": stream, f"{PAUSED}.{INHERITED_FROM}": {"$type": "string"}}
    return [
        _InheritedPause(
            Namespace(database=it["_id"]["database"], collection=it["_id"]["collection"]),
            it[PAUSED][INHERITED_FROM],
        )
        for it in documents.find(query | {HAS_PAUSE: False}, [PAUSED], hint=BY_ID)
    ]


def conflicts(documents: MongoCollection[CheckpointDocument], *, now: datetime) -> Sequence[Reason]:
    """Return the conflicts that running connectors have detected.

    `now` is MongoDB's time. Blocks, and raises PyMongoError.
    """
    alive = [it for it in _heartbeats(documents) if now - it.used_at < _ALIVE]
    return sorted({it.conflict for it in alive if it.conflict is not None})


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
        self._sightings: dict[tuple[str, str, str], _Sighting] = {}
        self._conflicts: dict[str, Reason] = {}
        """The current conflict of each stream that has one."""
        self._due_at: dict[tuple[str, str, str], float] = {}
        """When each of this connector's heartbeats is due next, on trio's clock."""
        self._awaits: dict[str, Collection[str]] = {}
        """For each stream, the value of `awaits` in its next heartbeat."""
        self._expired: dict[str, Collection[str]] = {}
        """For each stream, the digests that its next heartbeat removes from the document."""

    def not_ready_because(self) -> Reason | None:
        """Return the current conflict with another connector, or None."""
        return min(self._conflicts.values(), default=None)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            for stream, created in self.created.items():
                with suppress(PyMongoError, SinkError):  # the lanes report them
                    await self._beat(stream, await created())
            await trio.sleep(_INTERVAL_S)

    @property
    def _documents(self) -> MongoCollection[CheckpointDocument]:
        return checkpoint_collection(self.connection, self.collection)

    async def _beat(self, stream: str, created: str) -> None:
        usage, now = self.usage(), trio.current_time()
        key = stream, created, usage.digest
        if now >= self._due_at.get(key, now):
            await self.connection.run(self._write, stream, created, usage)
            self._due_at[key] = now + _ALONE_INTERVAL_S
        heartbeats = await self.connection.run(_heartbeats, self._documents)
        own = next((it for it in heartbeats if it.key == key), None)
        if own is None:
            return  # the write isn't majority-committed yet, or the database was just dropped
        others = [it for it in heartbeats if it is not own and own.used_at - it.used_at < _ALIVE]
        self._note_sightings(others)
        in_document = (it for it in heartbeats if it.key[:2] == key[:2] and it.digest)
        self._expired[stream] = [it.digest for it in in_document if it not in (own, *others)]
        pauses = list[_InheritedPause]()
        if any(it.stream not in self.created for it in others):
            pauses = await self.connection.run(_inherited_pauses, self._documents, stream)
        suspects = dict(self._suspects(own, usage, others, pauses))
        self._awaits[stream] = sorted({it.stream for it in pauses})
        if suspects or any(stream in it.awaits for it in others):
            self._due_at[key] = now
        proven = (reason for other, reason in suspects.items() if self._is_proven(other, own))
        if self._note_conflict(stream, min(proven, default=None)):
            await self.connection.run(self._write, stream, created, usage)

    def _suspects(
        self,
        own: _Heartbeat,
        usage: Usage,
        others: Sequence[_Heartbeat],
        pauses: Sequence[_InheritedPause],
    ) -> Iterator[tuple[tuple[str, str, str], Reason]]:
        """Yield the key of each heartbeat that is a conflict if it keeps advancing, and why."""
        home, shared = self.connection.database.name, self.collection
        for other in others:
            if other.stream != own.stream:
                if pause := next((it for it in pauses if self._is_source(other, it, usage)), None):
                    yield other.key, _inherited_pause(pause, own.stream)
            elif other.created != own.created:
                if other.usage is None or usage.conflicts_with(other.usage, home=home):
                    yield other.key, _same_stream_name(shared, own.stream)
            elif other.usage is not None and usage.shares_discovery_with(other.usage, home=home):
                yield other.key, _shared_discovery(shared, own.stream)

    def _is_source(self, other: _Heartbeat, pause: _InheritedPause, usage: Usage) -> bool:
        """Return whether a heartbeat is from another connector that a pause was inherited from."""
        if other.stream != pause.stream or other.stream in self.created:
            return False
        if other.usage is None:
            return True
        # An instance of this cluster keeps the previous stream until it is restarted.
        is_peer = usage.has_cluster_of(other.usage) and self.created.keys() & other.streams
        home = self.connection.database.name
        return not is_peer and can_overlap([str(pause.namespace)], other.usage.watched, home=home)

    def _note_sightings(self, others: Sequence[_Heartbeat]) -> None:
        """Note how the valid heartbeats have advanced, and drop the expired ones."""
        previous, self._sightings = self._sightings, {}
        for other in others:
            seen = previous.get(other.key, _Sighting(other.used_at, other.used_at))
            beats = seen.beats + (other.used_at > seen.last_at)
            self._sightings[other.key] = _Sighting(seen.first_at, other.used_at, beats)

    def _is_proven(self, other: tuple[str, str, str], own: _Heartbeat) -> bool:
        """Return whether another heartbeat has advanced for long enough."""
        (stream, created, _), seen = other, self._sightings[other]
        is_on_other_nats = stream == own.stream and created != own.created
        has_lasted = is_on_other_nats or seen.last_at - seen.first_at >= _ROLLING_RESTART
        return seen.beats >= _BEATS and has_lasted

    def _note_conflict(self, stream: str, conflict: Reason | None) -> bool:
        """Store and log a stream's present conflict. Returns whether it has changed."""
        if conflict == self._conflicts.get(stream):
            return False
        if conflict is None:
            del self._conflicts[stream]
            return True
        self._conflicts[stream] = conflict
        structlog.get_logger().warning(
            "positions.shared", stream=stream, reason=conflict.message, remedy=conflict.remedy
        )
        return True

    def _write(self, stream: str, created: str, usage: Usage) -> None:
        """Write a heartbeat. Blocks."""
        conflict, path = self._conflicts.get(stream), f"{_USAGES}.{usage.digest}"
        fields = {
            "watched": list(usage.watched),
            "cluster": usage.cluster,
            "streams": list(self.created),
            "awaits": list(self._awaits.get(stream, ())),
            "conflict": conflict and {"message": conflict.message, "remedy": conflict.remedy},
        }
        update: dict[str, Any] = {
            "$currentDate": {"usedAt": True, f"{path}.usedAt": True},
            "$set": {f"{path}.{name}": value for name, value in fields.items()},
        }
        if expired := {*self._expired.pop(stream, ())} - {usage.digest}:
            update["$unset"] = {f"{_USAGES}.{digest}": "" for digest in expired}
        key = {"kind": "stream", "name": stream, "created": created}
        self._documents.update_one({"_id": key}, update, upsert=True)


def _same_stream_name(collection: str, stream: str) -> Reason:
    return Reason(
        f"two connectors use {collection}, and their streams on two NATS servers are both named "
        f"{stream}; while another connector uses the checkpoint collection, the two take each "
        "other's requests and depose each other's leaders",
        _RENAME_COLLECTION,
    )


def _shared_discovery(collection: str, stream: str) -> Reason:
    return Reason(
        f"two connectors use {collection} for stream {stream} and have different globs in one "
        "database, so they share the checkpoint of discovery, and one that is down can miss the "
        "first changes of a new collection",
        _RENAME_COLLECTION,
    )


def _inherited_pause(pause: _InheritedPause, stream: str) -> Reason:
    return Reason(
        f"{pause.namespace} has inherited its pause in stream {stream} from "
        f"another connector, which has the same RAFT_CLUSTER_NAME and still uses stream "
        f"{pause.stream}",
        f"with this connector's settings, run `mnc resume {collection_argument(pause.namespace)}`, "
        f"or `mnc pause {collection_argument(pause.namespace)}` to keep the pause; and give each "
        "connector its own RAFT_CLUSTER_NAME",
    )
