"""A simulated deployment: MongoDB, NATS, and three instances of the real service."""

import math
from collections import defaultdict
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count

import trio
from pymongo.errors import ServerSelectionTimeoutError
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.drivers import fake_mongo_drivers
from tests.fakes.faults import in_thread, one_millisecond
from tests.fakes.group_register import FakeGroupRegister
from tests.fakes.mongo_connection import FakeMongoConnection
from tests.fakes.nats_server import FakeNatsServer
from tests.fakes.nats_session import FakeSession
from tests.fakes.raft_storage import FakeDisk, FakeStorage
from tests.fakes.source import FakeSource
from tests.fakes.virtual_time import unix_time
from tests.stage.simulation.freezer import PROCESS, Freezer
from tests.stage.simulation.last_release import released_cluster_code
from tests.stage.single_instance import watching
from trio_util import AsyncValue

from mnc.errors import SourceUnavailableError
from mnc.model import ClusterTime
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.nats.config.stream_config import new_config
from mnc.service.build import build_service
from mnc.service.drivers import ClusterDrivers, Drivers, nats_drivers

SIZE = 3

BUSY = tuple(f"busy_{number}" for number in range(9))
"""Written together, so that their lanes wait for each other and share batches."""

QUIET = tuple(f"{kind}_{number}" for kind in ("quiet", "bare") for number in range(6))
"""Rarely written. The bare ones have other options, and so a change stream of their own."""

TENANTS = ("tenant_0", "tenant_1")
"""Matched by a glob, so discovery finds and releases them."""

COLLECTIONS = BUSY + QUIET + TENANTS

SLOW_LATENCY_S = {"mongodb": 4, "nats": 0.2}


@dataclass(frozen=True)
class Setup:
    """What stays the same during a sequence."""

    is_nats_cluster: bool = True
    """A cluster gets atomic batches. A single server gets chains, unless events expire soon."""
    max_age_s: int = 120
    """The stream's maximum age; 0 for none."""
    inflight_batches: int = 1
    assignment: str = "spread"
    released: tuple[int, ...] = ()
    """The numbers of the instances that run the last release's cluster code. Those of the first
    deploy are 3 to 5."""

    @cached_property
    def settings(self):
        return watching(
            *BUSY,
            *QUIET,
            "tenant_*",
            raft_cluster_size=SIZE,
            raft_assignment=self.assignment,
            publish_max_inflight_batches=self.inflight_batches,
            nats_notices=True,
            collections=[{"match": "bare_*", "mongo_full_document": "off"}],
        )


class World:
    """The servers and the disks, which outlive the instances."""

    def __init__(self, setup, nursery, note):
        """`note` adds a line to the trace."""
        self.setup, self.nursery, self.note = setup, nursery, note
        self.freezer = Freezer()
        self.source = FakeSource()
        self.source.oldest = ClusterTime(self.source.now.seconds - 86_400, 0)
        self.source.delay_s = self._lag_s
        self._until = {}
        """When each fault ends."""
        self.checkpoints = FakeCheckpointCollection(self.source)
        self.source.open_faults = partial(self._mongo_error, SourceUnavailableError)
        self.source.reply_faults = self.source.open_faults
        self.checkpoints.faults = partial(self._mongo_error, ServerSelectionTimeoutError)
        self.register = FakeGroupRegister(self.checkpoints)
        self.requests = MongoRequests.of(setup.settings, self.checkpoints)
        self.paused = set()
        self.snapshots = defaultdict(list)
        """By collection, the ids that it had at each request for a snapshot."""
        self.violations = []
        self.nats = FakeNatsServer(unix_time, is_cluster=setup.is_nats_cluster)
        config = new_config("cs", setup.settings.subjects_of("cs").stored).fields
        # Without a duplicate window, JetStream can't hide a duplicate.
        config |= {"max_age": setup.max_age_s * 10**9, "duplicate_window": 0}
        self.stream = self.nats.jetstream.create(config)
        self.lost = []
        """The acknowledged messages that the stream has lost."""
        self.last_sent = AsyncValue(None)
        """The instance that has last sent a marker, and the messages of that write."""
        self._numbers = count()
        self.instances = [Instance(self, number, self.new_disk()) for number in range(SIZE)]
        """The latest process on each machine of the latest deploy."""
        self.outgoing = []
        """The instances that deploys have replaced, newest first. They may still be running."""

    @property
    def processes(self):
        return [*self.instances, *self.outgoing]

    def deploy(self):
        """Start instances with new names and empty disks. Return those that they replace."""
        old = self.instances
        self.outgoing = [*old, *self.outgoing]
        self.instances = [Instance(self, each.number + SIZE, self.new_disk()) for each in old]
        return old

    def restart(self, instance, disk):
        """Start the successor of a process that has ended, unless a deploy has replaced it."""
        if instance in self.instances:
            self.instances[instance.number % SIZE] = Instance(self, instance.number, disk)

    def new_disk(self):
        return FakeDisk(f"disk{next(self._numbers)}")

    def write(self, *collections):
        for name in collections:
            self.source.write(name, document_id=next(self._numbers) % 20)

    def owners_of(self, collection):
        return [each for each in self.processes if each.is_running and collection in each.lanes]

    async def keep_time(self):
        """Let MongoDB's cluster time follow the clock."""
        while True:
            await trio.sleep(1)
            self.source.tick(seconds=1)

    async def suffer(self, fault, seconds):
        """Keep a fault active for at least `seconds`, and wait that long. `fault` is any key."""
        self._until[fault] = max(self._until.get(fault, 0), trio.current_time() + seconds)
        await trio.sleep(seconds)

    def left_s(self, fault):
        """Return the remaining duration of a fault; 0 if it isn't active."""
        return max(self._until.get(fault, 0) - trio.current_time(), 0)

    def _lag_s(self, change_stream):
        """Discovery's change stream names no collection, and lags with the tenants."""
        return max(self.left_s(("lag", it)) for it in change_stream.collections or TENANTS)

    def _mongo_error(self, kind):
        return kind("no primary") if self.left_s("MongoDB is down") else None


class Instance:
    """One process of `mnc serve`, which starts at once."""

    def __init__(self, world, number, disk):
        self._world, self.number, self.disk = world, number, disk
        self.is_running = True
        """False while it is frozen, during a `Stop`, and after it has exited or was killed."""
        self.shutdown, self.ended = trio.Event(), trio.Event()
        settings = world.setup.settings
        mongo = FakeMongoConnection(world.checkpoints, latency=partial(self._latency_s, "mongodb"))
        connect = partial(FakeSession, world.nats, latency=partial(self._latency_s, "nats"))
        self.sessions = for_events, for_raft = connect(on_send=self._note_sent), connect()
        for session in self.sessions:
            session.disconnect(world.left_s("NATS is down"))
        drivers = Drivers(
            mongo=fake_mongo_drivers(settings, mongo, world.source),
            nats=nats_drivers(settings, for_events),
            cluster=ClusterDrivers(
                session=for_raft,
                register=world.register,
                storage=FakeStorage(disk),
                in_thread=_write_to_disk,
            ),
        )
        named = settings.model_copy(update={"raft_node_name": str(self)})
        with released_cluster_code() if number in world.setup.released else nullcontext():
            self.service = build_service(named, drivers, http_port=0)
        self.service.supervisor.builder.idle_lanes.saves_per_round = 1  # the others are extended
        world.nursery.start_soon(self._run)

    def __str__(self):
        return f"mnc-{self.number}"

    @property
    def lanes(self):
        """The lifecycle of each of its collections, by name."""
        return {it.namespace.collection: it for it in self.service.supervisor.lanes.current()}

    @property
    def is_leader(self):
        return self.service.ownership.status().get("role") == "leader"

    @property
    def is_ready(self):
        return not self.service.probes.readiness()

    def stall(self, seconds):
        """Delay the instance's messages to NATS, including those already in flight."""
        for session in self.sessions:
            session.stalled_until = max(session.stalled_until, trio.current_time() + seconds)

    def kill(self, *, delivers=math.inf):
        """Kill the instance. Unlike a cancellation, this runs none of its cleanup code."""
        self.is_running = False
        self._world.freezer.freeze(self)
        for session in self.sessions:
            session.disconnect(math.inf, delivers=delivers)

    async def _run(self):
        PROCESS.set(self)
        await self.service.run(self.shutdown)
        self.is_running = False
        self.ended.set()

    def _latency_s(self, server):
        return SLOW_LATENCY_S[server] if self._world.left_s(("slow", self, server)) else 0.001

    def _note_sent(self, messages):
        if messages[-1].subject.startswith("cs_position."):
            self._world.last_sent.value = self, messages


async def _write_to_disk(write):
    await in_thread(one_millisecond)
    write()
