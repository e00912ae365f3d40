"""The service's supervisor, readers and lanes on fakes, and the world that outlives them."""

import json
import random
from dataclasses import dataclass, field
from itertools import count
from unittest.mock import patch

import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.faults import one_millisecond
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.nats import ACK_TIMEOUT_S, FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.values import ns, saved
from tests.stage.single_instance import SingleInstance, watching
from trio_util import run_and_cancelling

from mnc.capture.byte_budget import ByteBudget
from mnc.lane.build import LaneBuilder
from mnc.model import Epoch
from mnc.position.requests import SnapshotRequest
from mnc.service import build

_STREAM = "cs"

OWN_STREAM = "payments"
"""A second stream, for tests that publish some collections separately."""

_SETTINGS = watching(
    "nothing_*", mongo_snapshot_documents_per_s=0, nats_ack_timeout_s=ACK_TIMEOUT_S
)


class World:
    """What outlives a process: the database, the stream and the checkpoints."""

    def __init__(self, *, source=None, latency=one_millisecond, **nats):
        """`nats` has further arguments of `FakeNats`."""
        self.source = source or FakeSource(latency=latency)
        self.nats = FakeNats(latency=latency, **nats)
        self.stream = self.nats.stream
        self.checkpoints = FakeCheckpointCollection(self.source, latency=latency)
        self.store = self.checkpoints.store(_STREAM)
        self.next_number = count(1).__next__
        """Returns the number of the next request."""
        self._forgotten_until = {}
        """By collection, how many checkpoints had been written when it lost all its positions."""

    @property
    def open_streams(self):
        """The collections of each change stream that is open."""
        return [set(it.collections) for it in self.source.streams if not it.is_closed]

    def write(self, *collections, count=1):
        for _ in range(count):
            for name in collections:
                self.source.write(name)

    def drop_database(self):
        """Drop the database, and the checkpoints in it."""
        self.source.drop_database()
        self.checkpoints.drop()
        history = self.checkpoints.history()
        for name in {namespace.collection for namespace, _ in history}:
            if self.marker(name) is None:
                self._forgotten_until[name] = len(history)

    def expected(self, collection):
        first = self._first_marker(collection)
        if first is None:
            return []
        tokens = self.source.tokens(collection)
        return [token for token in tokens if token > first.position.token]

    def stored(self, collection):
        prefix = f"{_STREAM}.{collection}."
        return [event.token for event in self.stream.events if event.subject.startswith(prefix)]

    def skipped(self, collection):
        """Whether the collection's first marker is later than its first checkpoint."""
        history = self.checkpoints.history()[self._forgotten_until.get(collection, 0) :]
        first = next((it for namespace, it in history if namespace.collection == collection), None)
        marker = self._first_marker(collection)
        if first is None or marker is None:
            return False
        return marker.position.token > first.position.token

    def marker(self, collection):
        return self.stream.marker(collection)

    def position(self, collection):
        return self.stream.position(collection)

    def checkpoint(self, collection):
        progress = self.checkpoints.saved().get(ns(collection))
        return progress and saved(progress)

    def is_exact(self, *collections):
        """Whether the stream holds exactly what was committed to `collections`."""
        return all(self.stored(name) == self.expected(name) for name in collections)

    def latest(self, collection):
        """Return the version of each document according to its last message."""
        known = {}
        for event in self.stream.events:
            if not event.subject.startswith(f"{_STREAM}.{collection}."):
                continue
            change = json.loads(event.payload)
            if "documentKey" not in change:
                continue
            number = change["documentKey"]["_id"]
            known.pop(number, None)
            if event.operation != "delete":
                known[number] = change["fullDocument"].get("written") or change["_id"]["_data"]
        return known

    def committed(self, collection):
        return {number: it["written"] for number, it in self.source.documents[collection].items()}

    def _first_marker(self, collection):
        return self.stream.first_markers.get(collection)


@dataclass(frozen=True, kw_only=True)
class RecordingBuilder(LaneBuilder):
    """The service's builder on a world of fakes, in which streams can be unreachable."""

    readers: list = field(default_factory=list)
    """Every reader that was built, in order."""
    broken: dict = field(default_factory=dict)
    """The errors of streams that can't be prepared, by name."""
    silent: dict = field(default_factory=dict)
    """The errors of streams that can be prepared but don't answer lanes, by name."""

    async def acquire_lane(self, namespace, epoch, observer, **wishes):
        if (stream := self.settings.of(namespace).nats_stream_name) in self.silent:
            raise self.silent[stream]
        return await super().acquire_lane(namespace, epoch, observer, **wishes)

    def build_reader(self, routes, **callbacks):
        self.readers.append(super().build_reader(routes, **callbacks))
        return self.readers[-1]


class _NamedStream:
    """A driver for the world's stream, under one of the names that the lanes' settings give it."""

    def __init__(self, stream, name, broken, process):
        self._stream, self._name, self._broken, self._process = stream, name, broken, process

    def open(self, collection):
        return _DelayedWriter(self._stream.open(collection), self._process)

    async def prepare(self, failures):
        if self._name in self._broken:
            raise self._broken[self._name]
        await self._stream.prepare(failures)

    def __getattr__(self, name):
        return getattr(self._stream, name)


class _DelayedWriter:
    def __init__(self, writer, process):
        self._writer, self._process = writer, process

    async def publish(self, batch):
        if self._process.before_publish is not None:
            await self._process.before_publish(batch)
        return await self._writer.publish(batch)

    def __getattr__(self, name):
        return getattr(self._writer, name)


class Process(SingleInstance):
    """A service of which only the supervisor runs. The test assigns collections and polls requests.

    Cancelling `run` simulates a crash.
    """

    def __init__(
        self, world, *collections, epoch=0, seed=0, budget_bytes=10**9, settings=None, **effects
    ):
        """Without `settings`, use `FakeLaneSettings` with the arguments `effects`."""
        rng, broken = random.Random(seed), {}
        streams = {}
        replaced = {
            "streams": streams,
            "settings": settings or FakeLaneSettings(stream=_STREAM, **effects),
            "budget": ByteBudget(budget_bytes),
            "rng": rng,
            "broken": broken,
        }
        with patch.object(build, "LaneBuilder", lambda **it: RecordingBuilder(**it | replaced)):
            super().__init__(
                _SETTINGS,
                checkpoints=world.checkpoints,
                nats=world.nats,
                source=world.source,
                store=world.store,
            )
        self.driver = self.drivers.nats.streams[_STREAM]
        for name in (_STREAM, OWN_STREAM):
            streams[name] = _NamedStream(self.driver, name, broken, self)
        self._world = world
        self.before_publish = None
        """An async function that is awaited with each batch, before the driver gets the batch."""
        self.relinquished = []
        """Each collection that was relinquished, with its epoch."""
        self.supervisor.relinquished = lambda it, epoch: self.relinquished.append(
            (it.collection, epoch)
        )
        self.supervisor.rng = rng
        self.assign(*collections, epoch=epoch)

    async def __aenter__(self):
        self._running = trio.open_nursery()
        nursery = await self._running.__aenter__()
        nursery.start_soon(self.run)
        return self

    async def __aexit__(self, *error):
        """Stop the process and wait for it to exit; cancel it after an error."""
        self.stop()
        return await self._running.__aexit__(*error)

    async def run_for(self, seconds):
        """Run the process for a while, after which it must be ready."""
        async with self:
            await trio.sleep(seconds)
            assert self.is_ready

    def assign(self, *collections, epoch=0):
        """Assign exactly `collections` to the process, all with the same epoch."""
        self.assign_epochs(dict.fromkeys(collections, epoch))

    def assign_epochs(self, wanted):
        """Assign exactly the collections of `wanted` to the process, each with its epoch."""
        self.supervisor.assign({ns(name): Epoch(epoch) for name, epoch in wanted.items()})

    @property
    def is_ready(self):
        """Whether every lane advances."""
        return not any(lane.problem() for lane in self.lanes.values())

    async def run(self):
        async with run_and_cancelling(self.session.run):
            await self.supervisor.run()

    async def snapshot(self, collection, **options):
        await self.ask(collection, snapshot=SnapshotRequest(self._world.next_number(), **options))

    async def rewind(self, collection, to):
        await self.ask(collection, rewind=to)

    async def cancel(self, collection):
        """Request the end of a snapshot or a rewind."""
        await self.ask(collection, cancel=self._world.next_number())

    async def ask(self, collection, **requests):
        """Store an operator's request, and let the process apply it."""
        self._world.checkpoints.ask(collection, **requests)
        await self.apply_requests()

    async def apply_requests(self):
        """Apply the stored operator requests; return the paused collections."""
        requests = await self._world.store.all_requests(also=self.supervisor.paused())
        self.supervisor.apply_requests(requests)
        return [it.collection for it, asked in requests.items() if asked.must_pause]

    def stop(self):
        self.supervisor.stop()
