"""What may happen to a cluster, and random sequences of it.

A fault lasts for its `seconds` and then heals, while the next steps go on, so faults overlap. Every
step also makes sense without those before it, so a failing sequence can be shortened.

In an instance's fault, `who` is the target: an instance's number, "leader", one of OUTGOING, a
collection's owner, or one of MOMENTS. The races that matter last a millisecond, so random timing
would rarely hit them.
"""

import random
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio
from tests.fakes.values import ns
from tests.stage.simulation.waits import check_wait
from tests.stage.simulation.world import (
    BUSY,
    COLLECTIONS,
    QUIET,
    SIZE,
    SLOW_LATENCY_S,
    TENANTS,
    Setup,
)

from mnc.errors import CheckpointError
from mnc.model import ClusterTime

MOMENTS = ("batch", "shared batch", "marker", "renewal")
"""A fault can wait until any instance has sent one of these, and strike before that arrives."""

_MOMENT_TIMEOUT_S = 35

OUTGOING = tuple(f"outgoing {number}" for number in range(SIZE))
"""The instances that the latest deploy replaces."""

VOTE_HANDOVER_S = 0.08
"""About how long after a `Deploy` the old instances are still handing over their votes."""

MISSED = "it hits no instance"

_LEAVING_S = 5
"""How much longer than SHUTDOWN_TIMEOUT_S a shutdown may take: for the handover and for notices."""


def _moment_of(messages):
    """Classify a write that ends with a marker as one of MOMENTS."""
    if len(messages) == 1:
        return "renewal" if b'"renews"' in messages[0].payload else "marker"
    markers = sum(it.subject.startswith("cs_position.") for it in messages)
    return "shared batch" if markers > 1 else "batch"


class _Step:
    def __post_init__(self):
        """Reject a misspelt name, with which the step would do nothing."""
        allowed = {
            "collection": COLLECTIONS,
            "who": (*range(SIZE), "leader", *OUTGOING, *MOMENTS, *COLLECTIONS),
            "server": tuple(SLOW_LATENCY_S),
        }
        for name in allowed.keys() & vars(self):
            assert getattr(self, name) in allowed[name], f"{self}: {name} isn't in {allowed[name]}"


# --- applications and operators ------------------------------------------------------------------


@dataclass(frozen=True)
class Sleep(_Step):
    seconds: float

    async def play(self, world, _):
        await trio.sleep(self.seconds)


@dataclass(frozen=True)
class Write(_Step):
    collection: str

    async def play(self, world, _):
        world.write(self.collection)


@dataclass(frozen=True)
class Drop(_Step):
    collection: str

    async def play(self, world, _):
        if self.collection in world.source.collections():
            world.source.drop(self.collection)


@dataclass(frozen=True)
class Pause(_Step):
    """Run `mnc pause`. The collection stays paused until the end of the sequence."""

    collection: str

    async def play(self, world, _):
        world.paused.add(self.collection)
        with suppress(CheckpointError):  # MongoDB is down
            await world.requests.pause(ns(self.collection))


@dataclass(frozen=True)
class Snapshot(_Step):
    """Run `mnc snapshot`, so slowly that the next faults interrupt the snapshot."""

    collection: str

    async def play(self, world, _):
        ids = {*world.source.documents[self.collection]}
        with suppress(CheckpointError):  # MongoDB is down
            if await world.requests.snapshot(ns(self.collection), documents_per_s=2):
                world.snapshots[self.collection].append(ids)


@dataclass(frozen=True)
class Wait(_Step):
    """Run `mnc wait` during the next steps. It may time out, but must not return early."""

    stream_only: bool = False

    async def play(self, world, faults):
        faults.start_soon(partial(check_wait, world, timeout_s=40, stream_only=self.stream_only))


@dataclass(frozen=True)
class Deploy(_Step):
    """Start new instances with empty disks, and send SIGTERM to the old ones once those are ready.

    The next step begins with the first signal, so that a fault can hit the handover.
    """

    gap_s: float
    """The time between two signals."""

    async def play(self, world, faults):
        old = world.deploy()
        with trio.move_on_after(_MOMENT_TIMEOUT_S):
            while not all(new.is_ready for new in world.instances):  # noqa: ASYNC110 - as a probe
                await trio.sleep(0.5)
        faults.start_soon(self._stop, old)

    async def _stop(self, instances):
        for instance in instances:
            instance.shutdown.set()
            await trio.sleep(self.gap_s)


# --- faults of an instance -----------------------------------------------------------------------


@dataclass(frozen=True)
class _InstanceFault(_Step):
    who: int | str
    seconds: float

    async def play(self, world, faults):
        """Start the fault in the nursery `faults`, unless no running instance is `who`."""
        for instance in await self._candidates(world):
            if instance.is_running:
                await faults.start(self._begin, world, instance)
                world.note(f"it hits {instance}")
                return
        world.note(MISSED)

    async def _begin(self, world, instance, task_status):
        task_status.started()
        await self.strike(world, instance)

    async def _candidates(self, world):
        if isinstance(self.who, int):
            return [world.instances[self.who]]
        if self.who == "leader":
            return [instance for instance in world.processes if instance.is_leader]
        if self.who in OUTGOING:
            return world.outgoing[OUTGOING.index(self.who) :][:1]
        if self.who not in MOMENTS:
            return world.owners_of(self.who)
        with trio.move_on_after(_MOMENT_TIMEOUT_S):
            (sender, _), _ = await world.last_sent.wait_transition(
                lambda sent, _: _moment_of(sent[1]) == self.who
            )
            return [sender]
        return []


class Stop(_InstanceFault):
    """Send SIGTERM, and start the instance again `seconds` after it has exited."""

    async def strike(self, world, instance):
        instance.is_running = False
        instance.shutdown.set()
        with trio.move_on_after(world.setup.settings.shutdown_timeout_s + _LEAVING_S):
            await instance.ended.wait()
        if not instance.ended.is_set():
            world.violations.append(f"{instance} didn't exit within SHUTDOWN_TIMEOUT_S")
            instance.kill()
        await trio.sleep(self.seconds)
        world.restart(instance, instance.disk)


@dataclass(frozen=True)
class Kill(_InstanceFault):
    """Send SIGKILL, and start the instance again."""

    delivers: int = 1000
    """How many of the messages that it has sent still arrive."""
    loses_disk: bool = False

    async def strike(self, world, instance):
        instance.kill(delivers=self.delivers)
        await trio.sleep(self.seconds)
        world.restart(instance, world.new_disk() if self.loses_disk else instance.disk)


class Freeze(_InstanceFault):
    """Suspend the instance's machine. What it was sending to NATS arrives when it wakes up."""

    async def strike(self, world, instance):
        instance.is_running = False
        instance.stall(self.seconds)
        world.freezer.freeze(instance)
        await trio.sleep(self.seconds)
        world.freezer.thaw(instance)
        instance.is_running = True


class Stall(_InstanceFault):
    """Hold up the instance's messages to NATS. Its requests time out, and then still arrive."""

    async def strike(self, world, instance):
        instance.stall(self.seconds)
        await trio.sleep(self.seconds)


@dataclass(frozen=True)
class Disconnect(_InstanceFault):
    """Break the connection for events, but not Raft's, so that acknowledgements are lost."""

    delivers: int = 1000

    async def strike(self, world, instance):
        instance.sessions[0].disconnect(self.seconds, delivers=self.delivers)
        await trio.sleep(self.seconds)


class Isolate(_InstanceFault):
    """Break Raft's connection only, so that the instance publishes beside its successor."""

    async def strike(self, world, instance):
        instance.sessions[1].disconnect(self.seconds)
        await trio.sleep(self.seconds)


@dataclass(frozen=True)
class Slow(_InstanceFault):
    """Slow down the instance's requests to "nats", or its checkpoint requests to "mongodb"."""

    server: str

    async def strike(self, world, instance):
        await world.suffer(("slow", instance, self.server), self.seconds)


# --- faults of the servers -----------------------------------------------------------------------


@dataclass(frozen=True)
class _ServerFault(_Step):
    seconds: float

    async def play(self, world, faults):
        faults.start_soon(self.strike, world)


@dataclass(frozen=True)
class Lag(_ServerFault):
    """Write to a collection, and let its change stream fall behind the other change streams."""

    collection: str

    async def strike(self, world):
        world.write(self.collection)
        await world.suffer(("lag", self.collection), self.seconds)


class MongoOutage(_ServerFault):
    async def strike(self, world):
        await world.suffer("MongoDB is down", self.seconds)


class NatsOutage(_ServerFault):
    async def strike(self, world):
        for instance in world.processes:
            for session in instance.sessions:
                session.disconnect(self.seconds, delivers=0)
        await world.suffer("NATS is down", self.seconds)


class FillStream(_ServerFault):
    """Leave room in the stream for only a few more messages."""

    async def strike(self, world):
        world.stream.config["max_msgs"] = len(world.stream.messages) + 3
        await world.suffer("the stream is full", self.seconds)
        if not world.left_s("the stream is full"):
            world.stream.config["max_msgs"] = -1


@dataclass(frozen=True)
class LoseMessages(_Step):
    """Let the stream's server lose power, while the instances are connected to other servers."""

    messages: int

    async def play(self, world, _):
        # The first markers stay, because `mnc` takes an empty stream for a new one.
        kept = max(world.stream.last_seq - self.messages, len(BUSY + QUIET))
        world.lost += world.stream.history[kept:]
        world.stream.lose_after(kept)


@dataclass(frozen=True)
class TrimOplog(_Step):
    """Let the oplog roll over. Random sequences don't, because their outages would lose changes."""

    keep_s: int

    async def play(self, world, _):
        world.source.forget(before=ClusterTime(world.source.now.seconds - self.keep_s, 0))


# --- random sequences ----------------------------------------------------------------------------


def generate(seed):
    """Return the setup and the steps of a seed."""
    rng = random.Random(seed)
    setup = Setup(
        is_nats_cluster=rng.random() < 0.6,
        max_age_s=rng.choice([0, 120]),
        inflight_batches=rng.choice([1, 1, 8]),
        assignment=rng.choice(["spread", "spread", "leader"]),
        released=tuple(sorted(rng.sample(range(2 * SIZE), k=rng.choice([0, 0, 1, SIZE])))),
    )
    steps = []
    for _ in range(12):
        if rng.random() < 0.1:
            steps += deploy_with(_fault, rng)
        else:
            steps += [_routine(rng), _fault(rng, [rng.randrange(SIZE), "leader", *MOMENTS])]
        if rng.random() < 0.3:
            steps.append(Wait(stream_only=rng.random() < 0.5))
        steps.append(Sleep(rng.choice([0, 0.01, 0.3, 1.5, 4, 12, 25])))
    return setup, steps


def deploy_with(fault, rng):
    """Return the steps of a deploy during which `fault(rng, targets)` hits an instance."""
    return [
        Deploy(gap_s=rng.choice([0, 0, 0.01, 1])),
        Sleep(round(rng.uniform(0, VOTE_HANDOVER_S), 4)),
        fault(rng, [*range(SIZE), *OUTGOING, "leader", "leader"]),
    ]


def _routine(rng):
    quiet, tenant = rng.choice(QUIET), rng.choice(TENANTS)
    steps = [Write(quiet), Write(tenant), Drop(tenant), Pause(rng.choice(BUSY + QUIET))]
    return rng.choices([*steps, Snapshot(rng.choice(BUSY))], weights=[3, 3, 2, 2, 2])[0]


def _fault(rng, targets):
    who = rng.choice(targets)
    seconds, delivers = rng.choice([0.3, 2, 7, 20]), rng.choice([0, 1, 2, 1000])
    weights = {
        Stop(who, seconds): 3,
        Kill(who, seconds, delivers, loses_disk=rng.random() < 0.2): 3,
        Freeze(who, seconds): 4,
        Stall(who, seconds): 2,
        Disconnect(who, seconds, delivers): 2,
        Isolate(who, seconds): 2,
        Slow(who, seconds, rng.choice([*SLOW_LATENCY_S])): 2,
        Lag(rng.choice([5, 35]), rng.choice(QUIET)): 3,
        MongoOutage(seconds): 1,
        NatsOutage(seconds): 1,
        FillStream(seconds): 1,
        LoseMessages(rng.choice([1, 4, 15])): 1,
    }
    return rng.choices([*weights], weights=weights.values())[0]
