"""Whole clusters in virtual time: nodes on disks, a network and a register in memory."""

import random
from collections.abc import Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import trio
from tests.fakes.group_register import FakeGroupRegister
from tests.fakes.network import FakeNetwork
from tests.fakes.raft_storage import FakeDisk, FakeStorage

from mnc.cluster.instance import Instance
from mnc.cluster.leader_duties import Timing
from mnc.cluster.node import Node
from mnc.errors import NatsError
from mnc.model import SINGLE_INSTANCE, Epoch
from mnc.raft import NodeId

TIMING = Timing.of(0.5)

COLLECTIONS = frozenset(f"collection_{number}" for number in range(7))

_DRAIN_S = 0.02
"""How long a lane takes to end."""


@dataclass(eq=False)
class _Process:
    node: Node
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    owned: Mapping[str, Epoch] = field(default_factory=dict)


class _Watch(trio.abc.Instrument):
    """Checks a condition on every iteration of the event loop."""

    def __init__(self, condition):
        self._condition = condition
        self.holds = trio.Event()

    def before_io_wait(self, _timeout):
        if self._condition():
            self.holds.set()


class VirtualCluster:
    """A cluster whose instances are identified by number.

    It asserts that each epoch of a collection has only one owner.
    """

    def __init__(self, nursery, *, seed=0, assignment="spread"):
        self.network = FakeNetwork()
        self.register = FakeGroupRegister()
        self.processes = {}
        self.drain_s = _DRAIN_S
        self.write_s = 0
        """How long a write to a disk takes."""
        self.wanted = lambda _: COLLECTIONS
        """Returns the collections that should have owners, given those that have one."""
        self.newest_epoch = SINGLE_INSTANCE
        """The highest stored epoch, or the error of reading it."""
        self.nursery = nursery
        self.assigned = 0
        """How often an instance was given a collection."""
        self._assignment = assignment
        self._rng = random.Random(seed)
        self._disks = {}
        self._owners = {}

    # --- control -------------------------------------------------------------------------------

    def start(self, *numbers):
        """Start instances, each on its disk."""
        for number in numbers:
            disk = self._disks.setdefault(
                number, FakeDisk(NodeId(f"{self._rng.getrandbits(32):08x}"))
            )
            process = _Process(
                Node(
                    instance=Instance(
                        name=f"mnc-{number}",
                        incarnation=f"{self._rng.getrandbits(64):x}",
                        size=3,
                        wanted=self._wanted,
                        assignment=self._assignment,
                        timing=TIMING,
                    ),
                    storage=FakeStorage(disk),
                    in_thread=self._write,
                    transport=self.network.connect(disk.node),
                    register=self.register,
                    newest_epoch=self._newest_epoch,
                    noted=lambda _: None,
                    rng=random.Random(self._rng.random()),
                )
            )
            self.processes[number] = process
            self.nursery.start_soon(self._run, number, process)

    def crash(self, number):
        """End an instance as kill -9 does."""
        self.processes.pop(number).scope.cancel()
        self.network.disconnect(self.disk(number).node)

    async def stop(self, number):
        node = self.processes[number].node
        node.begin_to_leave()
        await node.finish_leaving()
        self.crash(number)

    def wipe(self, number):
        """Empty the disk of an instance that doesn't run."""
        assert number not in self.processes
        del self._disks[number]

    # --- observation ----------------------------------------------------------------------------

    def disk(self, number):
        return self._disks[number]

    def leader(self):
        """Return the leader that all running instances agree on, or -1."""
        views = {number: process.node.view for number, process in self.processes.items()}
        leaders = {view.soft_state.leader if view else None for view in views.values()}
        found = [number for number in views if leaders == {self.disk(number).node}]
        return found[0] if found else -1

    def owned(self, number):
        return self.processes[number].owned

    def owned_without(self, number):
        """Return the collections that the other instances publish."""
        others = self.processes.keys() - {number}
        return {name for other in others for name in self.owned(other)}

    def is_working(self):
        owned = [name for process in self.processes.values() for name in process.owned]
        return sorted(owned) == sorted(COLLECTIONS)

    async def wait_for(self, condition, *, timeout_s):
        """Wait until `condition` holds; return how long that took in virtual seconds."""
        began = trio.current_time()
        watch = _Watch(condition)
        trio.lowlevel.add_instrument(watch)
        try:
            with trio.fail_after(timeout_s):
                await watch.holds.wait()
        finally:
            trio.lowlevel.remove_instrument(watch)
        return trio.current_time() - began

    async def wait_working(self, *, timeout_s=10):
        return await self.wait_for(self.is_working, timeout_s=timeout_s)

    # --- the instances ---------------------------------------------------------------------------

    def _wanted(self, shared):
        return self.wanted(shared)

    async def _newest_epoch(self):
        await trio.lowlevel.checkpoint()
        if isinstance(self.newest_epoch, NatsError):
            raise self.newest_epoch
        return self.newest_epoch

    async def _write(self, write):
        await trio.sleep(self.write_s)
        write()

    async def _run(self, number, process):
        with process.scope:
            await process.node.run(partial(self._assigned, number))

    def _assigned(self, number, owned):
        process = self.processes[number]
        for name, epoch in owned.items():
            owner = self._owners.setdefault((name, epoch), self.disk(number).node)
            assert owner == self.disk(number).node, f"{name} has two owners in epoch {epoch}"
            self.assigned += process.owned.get(name) != epoch
        for name, epoch in process.owned.items():
            if owned.get(name) != epoch:
                self.nursery.start_soon(self._drain, process, name, epoch)
        process.owned = owned

    async def _drain(self, process, name, epoch):
        await trio.sleep(self.drain_s)
        if process in self.processes.values():
            process.node.relinquish(name, epoch)


@asynccontextmanager
async def working_cluster(*, seed, instances=3, assignment="spread"):
    """Run a cluster of size three until the block ends.

    The cluster is stable: each collection has an owner, and all instances have the same leader.
    """
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=seed, assignment=assignment)
        cluster.start(*range(instances))
        await cluster.wait_working()
        await trio.sleep(3)
        assert cluster.is_working()
        assert cluster.leader() >= 0
        yield cluster
        nursery.cancel_scope.cancel()
