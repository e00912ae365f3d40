"""The connector that sequences are played on: its servers, one run of it, and its commands.

All that the sequences need of mnc's own interfaces is here. The settings are those with which
consumers keep a copy of a collection; see docs/consumers.md.
"""

import math
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache, partial
from types import SimpleNamespace
from unittest.mock import patch

import trio
from pymongo.errors import ServerSelectionTimeoutError
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.discovery import discover, has_no_bucket
from tests.fakes.source import FakeSource
from tests.fakes.stream import FakeReleasedMarkers, FakeStream
from tests.fakes.stream_view import StreamView
from tests.fakes.values import DATABASE
from tests.stage.operator.steps import (
    HOMES,
    SELECTIONS,
    Cancel,
    Pause,
    Resume,
    Rewind,
    RunForget,
    Snapshot,
)
from tests.stage.process import OWN_STREAM, Process
from trio_util import AsyncValue

from mnc.config import Settings
from mnc.errors import CheckpointError, CheckpointRefusedError, SourceError, SourceUnavailableError
from mnc.lane.settings import LaneSettings
from mnc.lifecycle import Capturing
from mnc.model import OPERATIONS_OF_COPIES, ClusterTime, Namespace
from mnc.mongo.checkpoints import requests as mongo_requests
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.service.discovery import Discovery
from mnc.service.ownership import Ownership
from mnc.service.release import Releaser
from mnc.service.request_polling import watch_requests

_STREAMS = ("cs", OWN_STREAM, "reports")

_NEW_FIELDS = {
    *("quietSince", "store", "form", "earlier", "record"),
    *("first", "copied", "rewound", "connector"),
}
"""Those of markers and token documents that commit 522cdc0 doesn't write."""

_SHUTDOWN_S = 10

_CALL_S = 0.001


@contextmanager
def fresh_world():
    """Make servers, for what mnc's own modules look for, too."""
    servers = Servers()
    with patch.object(mongo_requests, "MongoChangeSource", lambda *_, **__: servers.source):
        yield servers


@cache
def settings_of(start, *, has_decided=False):
    """Return the settings with which a step starts the connector.

    Somebody who `has_decided` gives up what the oplog has lost.
    """
    section = {"match": f"{DATABASE}.{start.section}", "nats_stream_name": OWN_STREAM}
    return Settings(
        mongo_uri=f"mongodb://127.0.0.1:27017/{start.home}",
        mongo_watch_collections=SELECTIONS[start.selection],
        mongo_watch_operations=tuple(sorted(OPERATIONS_OF_COPIES)),
        mongo_snapshot="when_needed" if start.snapshots else "never",
        mongo_on_history_lost="snapshot" if has_decided else "stop",
        nats_server_url="nats://127.0.0.1:4222",
        nats_stream_name=start.stream,
        nats_payload="document",
        nats_kv_bucket="kv_{collection}" if start.has_buckets and start.snapshots else None,
        **({"nats_subject": start.subject} if start.subject else {}),
        collections=[section] if start.section else [],
    )


class Servers:
    """MongoDB and NATS. They outlive the connector, and know how often they are called."""

    def __init__(self, *, cluster=""):
        self.source = FakeSource(latency=self._call, cluster=cluster)
        self.source.oldest = ClusterTime(self.source.now.seconds - 3600, 0)
        self.tokens = {
            home: FakeCheckpointCollection(self.source, latency=self._call, home=home)
            for home in HOMES
        }
        """The token documents of each database that MONGO_URI may name."""
        self.streams = {name: FakeStream(name=name, latency=self._call) for name in _STREAMS}
        self.call_s = _CALL_S
        """How long a call takes."""
        self._calls_left = math.inf
        self._called = trio.Event()

    def beside(self, other):
        """Return the servers of a second connector, which has an "other" MongoDB or NATS."""
        servers = Servers(cluster="other ")
        if other != "mongodb":
            servers.source, servers.tokens = self.source, self.tokens
        servers.source.now = self.source.now
        if other != "nats":
            servers.streams = self.streams
        return servers

    def _call(self):
        self._calls_left -= 1
        if self._calls_left <= 0:
            self._called.set()
        return self.call_s

    async def wait_called(self, count):
        """Wait until servers were called so many times, and the last call is on its way."""
        self._calls_left, self._called = count, trio.Event()
        await self._called.wait()

    def disconnect(self, server):
        """Make a server unreachable."""
        if server == "nats":
            for stream in self.streams.values():
                stream.disconnect()
            return
        away = partial(SourceUnavailableError, "no primary")
        self.source.open_faults = self.source.reply_faults = away
        for tokens in self.tokens.values():
            tokens.faults = partial(ServerSelectionTimeoutError, "no primary")

    def connect(self, server, *, is_noticed=True):
        """Make it reachable again."""
        if server == "nats":
            for stream in self.streams.values():
                stream.connect(is_noticed=is_noticed)
            return
        self.source.open_faults = self.source.reply_faults = lambda: None
        for tokens in self.tokens.values():
            tokens.faults = lambda: None


def _stored_in(servers, start):
    """Return the arguments by which drivers find token documents."""
    settings = settings_of(start)
    return {
        "connection": servers.tokens[start.home],
        "collection": settings.mongo_resume_tokens_collection,
        "stream_of": cache(settings.stream_of),
    }


class _OldStore(MongoCheckpointStore):
    """Leaves the fields of token documents alone that commit 522cdc0 doesn't know."""

    async def _apply(self, write):
        for fields in write._doc.values():
            for name in _NEW_FIELDS & fields.keys():
                del fields[name]
        await super()._apply(write)


def _discovery(settings, source, store, streams):
    """Return the real discovery and releaser, connected as `mnc serve` connects them."""
    released = {name: FakeReleasedMarkers(streams[name]) for name in settings.streams}
    releaser = Releaser(
        key_of=settings.key_of,
        store=store,
        markers_of=lambda namespace: released[settings.stream_of(namespace)],
        empty_bucket=has_no_bucket,
    )

    async def markers():
        return [it for name in settings.streams for it in await streams[name].markers()]

    parts = {"releaser": releaser, "markers": markers, "settings_of": settings.for_collection}
    parts["other_markers"] = streams[settings.nats_stream_name].other_markers
    build = partial(discover, oplog=source, store=store, **parts)
    return Discovery(AsyncValue(settings.selections), build)


class Connector:
    """One run of `mnc serve`."""

    def __init__(self, servers, start, *, cluster="cs", epoch=0, has_decided=False):
        """`cluster` is RAFT_CLUSTER_NAME."""
        self.is_stopping = False
        self._scope = trio.CancelScope()
        self._servers = servers
        settings = settings_of(start, has_decided=has_decided)
        forgets, store = (_NEW_FIELDS, _OldStore) if start.is_old else ((), MongoCheckpointStore)
        streams = {
            name: StreamView(
                stream, settings.subjects_of(name), forgets=forgets, account=servers.streams
            )
            for name, stream in servers.streams.items()
        }
        self._streams = streams.values()
        self._store = store(**_stored_in(servers, start), connector=cluster)
        self._process = Process(
            SimpleNamespace(source=servers.source, streams=streams, store=self._store),
            settings=LaneSettings(settings, None),
        )
        self._process.builder.idle_lanes.saves_per_round = 1  # the others are extended
        self._epoch = epoch
        self._discovery = _discovery(settings, servers.source, self._store, streams)
        self._ownership = Ownership(self._discovery)
        self._process.supervisor.is_released = self._ownership.is_released
        self._assign(self._ownership.initial)

    def _assign(self, collections):
        self._process.assign(*map(str, collections), epoch=self._epoch)

    async def run(self):
        """Run until `stop`; cancel it to kill the connector."""
        supervisor = self._process.supervisor
        with self._scope:
            async with trio.open_nursery() as beside:
                for stream in self._streams:
                    beside.start_soon(stream.watch)
                beside.start_soon(self._ownership.run, self._assign)
                source, note = self._servers.source, self._discovery.note_requests
                beside.start_soon(watch_requests, self._store, supervisor, source, note)
                await self._process.run()
                beside.cancel_scope.cancel()

    def stop(self):
        """Let it end as after SIGTERM."""
        self.is_stopping = True
        self._process.stop()
        self._scope.deadline = trio.current_time() + _SHUTDOWN_S

    def states(self):
        """Return the state of each lane that doesn't capture, and why discovery isn't ready."""
        lanes = self._process.lanes.items()
        states = {name: it.state for name, it in lanes if it.state != Capturing()}
        reason = self._ownership.not_ready_because()
        return states if reason is None else states | {"discovery": reason}

    @property
    def collections(self):
        """The collections that have a lane."""
        return set(self._process.lanes)


class Operator:
    """Whoever runs `mnc pause` and the like, with the settings of the connector."""

    def __init__(self, servers, start):
        self._source = servers.source
        self._requests = MongoRequests.of(settings_of(start), servers.tokens[start.home])

    async def ask(self, step):
        """Run a command; return whether it was accepted."""
        requests, users = self._requests, Namespace(database=DATABASE, collection=step.collection)
        try:
            before = await requests.state(users)
            if before is None and await requests.released_until(users) is None:
                return False
        except CheckpointError:
            return False
        self._store, self.was_paused = (before.store, before.is_paused) if before else (None, False)
        match step:
            case Pause():
                asked = requests.pause(users)
            case Resume():
                asked = requests.resume(users)
            case Rewind(ago_s=ago_s):
                now_s = self._source.now.seconds
                asked = requests.rewind(users, to=datetime.fromtimestamp(now_s - ago_s, UTC))
            case Snapshot(document=document, documents_per_s=documents_per_s):
                where = "" if document is None else f'{{"_id": {document}}}'
                asked = requests.snapshot(users, where=where, documents_per_s=documents_per_s)
            case RunForget():
                asked = requests.forget(users)
            case Cancel():
                asked = requests.cancel(users)
        try:
            return await asked
        except (CheckpointError, SourceError):
            return False

    async def is_done(self, step):
        """Return whether a command that waits would say that it is done.

        Raises CheckpointRefusedError if it would say that this will never be.
        """
        try:
            state = await self._requests.state(
                Namespace(database=DATABASE, collection=step.collection)
            )
        except CheckpointError:
            return False
        if isinstance(step, RunForget):
            return state is None or not state.is_forgetting
        if state is None or self._store not in {None, state.store}:
            raise CheckpointRefusedError("the database was dropped")
        match step:
            case Pause() if state.is_running:
                raise CheckpointRefusedError("it isn't paused")
            case Pause():
                return state.is_paused
            case Rewind() if state.rewind_error and not state.is_copying:
                raise CheckpointRefusedError(state.rewind_error)
            case Resume():
                return state.is_running
            case _:
                return not state.is_copying
