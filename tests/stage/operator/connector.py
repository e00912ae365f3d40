"""The connector that sequences are played on: its servers, its process, and its commands.

The sequences use mnc's interfaces through this module. The settings are those that a sink needs;
see docs/search-index.md.
"""

import math
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache, partial
from unittest.mock import patch

import trio
from pymongo.errors import ServerSelectionTimeoutError
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.nats import FakeNats
from tests.fakes.nats_session import NO_LEADER
from tests.fakes.source import FakeSource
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
from tests.stage.process import OWN_STREAM
from tests.stage.single_instance import SingleInstance, watching

from mnc.commands.cli.requests import is_backfilled
from mnc.errors import CheckpointError, CheckpointRefusedError, SourceError, SourceUnavailableError
from mnc.lifecycle import Capturing
from mnc.model import OPERATIONS_OF_COPIES, ClusterTime, Namespace
from mnc.mongo.checkpoints import requests as mongo_requests
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests

_STREAMS = ("cs", OWN_STREAM, "reports")

_SHUTDOWN_S = 10

_CALL_S = 0.001


@contextmanager
def fresh_world():
    """Yield new fake servers, and patch mnc's commands to use their change source."""
    servers = Servers()
    with patch.object(mongo_requests, "MongoChangeSource", lambda *_, **__: servers.source):
        yield servers


@cache
def settings_of(start, *, has_decided=False):
    """Return the settings with which a step starts the connector.

    With `has_decided`, the operator accepts a snapshot in place of changes that left the oplog.
    """
    section = {"match": f"{DATABASE}.{start.section}", "nats_stream_name": OWN_STREAM}
    return watching(
        *SELECTIONS[start.selection],
        home=start.home,
        shutdown_timeout_s=_SHUTDOWN_S,
        mongo_snapshot_documents_per_s=0,
        mongo_watch_operations=tuple(sorted(OPERATIONS_OF_COPIES)),
        mongo_snapshot="when_needed" if start.snapshots else "never",
        mongo_on_history_lost="snapshot" if has_decided else "stop",
        nats_stream_name=start.stream,
        nats_payload="document",
        nats_kv_bucket="kv_{collection}" if start.has_buckets and start.snapshots else None,
        **({"nats_subject": start.subject} if start.subject else {}),
        collections=[section] if start.section else [],
    )


class Servers:
    """Fakes of MongoDB and NATS, which outlive the connector and count its calls."""

    def __init__(self, *, cluster=""):
        self.source = FakeSource(latency=self._call, cluster=cluster)
        self.source.oldest = ClusterTime(self.source.now.seconds - 3600, 0)
        self.tokens = {
            home: FakeCheckpointCollection(self.source, latency=self._call, home=home)
            for home in HOMES
        }
        """The checkpoint collection of each database that MONGO_URI may name."""
        self.nats = FakeNats(latency=lambda: self.call_s)
        self.nats.on_send = self._note_sent
        self.call_s = _CALL_S
        """How long a call takes."""
        self._calls_left = math.inf
        self._called = trio.Event()

    @property
    def streams(self):
        return {name: self.nats.stream_named(name) for name in _STREAMS}

    def beside(self, other):
        """Return a second connector's servers; `other` names the server that isn't shared."""
        servers = Servers(cluster="other ")
        if other != "mongodb":
            servers.source, servers.tokens = self.source, self.tokens
        servers.source.now = self.source.now
        if other != "nats":
            servers.nats = self.nats
        return servers

    def _call(self):
        self._calls_left -= 1
        if self._calls_left <= 0:
            self._called.set()
        return self.call_s

    def _note_sent(self, messages):
        """Count reads and writes of markers, but not the driver's polls and lookups of events."""
        last = messages[-1]
        if "_position." in last.subject or (
            b'"last_by_subj"' in last.payload and b"_position." in last.payload
        ):
            self._call()

    async def wait_called(self, count):
        """Wait for `count` more calls to the servers. The last call is still in flight."""
        self._calls_left, self._called = count, trio.Event()
        await self._called.wait()

    def disconnect(self, server, *, is_noticed=True):
        """Make a server unreachable. Unless that `is_noticed`, NATS keeps the connection."""
        if server == "nats":
            if is_noticed:
                self.nats.disconnect()
            else:
                self._answer_with(NO_LEADER)
            return
        away = partial(SourceUnavailableError, "no primary")
        self.source.open_faults = self.source.reply_faults = away
        for tokens in self.tokens.values():
            tokens.faults = partial(ServerSelectionTimeoutError, "no primary")

    def connect(self, server):
        """Make a server reachable again."""
        if server == "nats":
            self._answer_with(None)
            self.nats.connect()
            return
        self.source.open_faults = self.source.reply_faults = lambda: None
        for tokens in self.tokens.values():
            tokens.faults = lambda: None

    def _answer_with(self, fault):
        nats = self.nats
        nats.publish_faults = nats.mark_faults = nats.read_faults = nats.api_faults = lambda: fault


def _stored_in(servers, start):
    """Return the arguments with which drivers locate the checkpoints."""
    settings = settings_of(start)
    return {
        "connection": servers.tokens[start.home],
        "collection": settings.mongo_resume_tokens_collection,
        "stream_of": cache(settings.stream_of),
    }


class Connector(SingleInstance):
    """One run of `mnc serve`. Only the calls of lanes, discovery and requests count as `Calls`."""

    def __init__(self, servers, start, *, has_decided=False):
        settings = settings_of(start, has_decided=has_decided)
        super().__init__(
            settings,
            checkpoints=servers.tokens[start.home],
            nats=servers.nats,
            store=MongoCheckpointStore(**_stored_in(servers, start), connector=start.cluster),
        )
        self.builder.idle_lanes.saves_per_round = 1  # the others are extended

    @property
    def is_stopping(self):
        return self.shutdown.is_set()

    def states(self):
        """Return the state of each lane that doesn't capture, and why discovery isn't ready."""
        states = {name: it.state for name, it in self.lanes.items() if it.state != Capturing()}
        reason = next((it.sentence for it in self.service.ownership.problems()), None)
        return states if reason is None else states | {"discovery": reason}

    @property
    def collections(self):
        """The collections that have a lane."""
        return set(self.lanes)


class Operator:
    """Runs commands such as `mnc pause`, with the settings of the connector."""

    def __init__(self, servers, start):
        self._source = servers.source
        self._requests = MongoRequests.of(settings_of(start), servers.tokens[start.home])

    async def ask(self, step):
        """Run a command; return whether it was accepted."""
        requests, users = self._requests, Namespace(database=DATABASE, collection=step.collection)
        try:
            before = await requests.state(users)
            if before is None and await requests.retired_until(users) is None:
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
        """Return whether a waiting command would report completion.

        Raises CheckpointRefusedError if the command would report a failure.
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
            case Rewind() | Snapshot():
                return is_backfilled(state)
            case _:
                return not state.is_copying
