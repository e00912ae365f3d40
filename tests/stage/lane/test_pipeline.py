"""The whole pipeline in virtual time: delivery is exactly-once under random faults.

Every run is decided by its seed: writes to the database, faults of the database, of the stream and
of the checkpoints, batches that land long after they were given up, outages, crashes, graceful
stops, and a second connector that believes that it owns the same collections. A run that fails
prints its seed and what happened when.
"""

import random
from copy import deepcopy

import pytest
import structlog
import trio
from tests.fakes.checkpoint_collection import Unacknowledged
from tests.fakes.nats_session import (
    LOST_ACK,
    NEVER_STORED,
    NO_LEADER,
    STREAM_FULL,
    broken_after,
    stored_after,
)
from tests.fakes.virtual_time import run_in_virtual_time
from tests.stage.process import Process, World
from tests.support.soak import seeds

from mnc.errors import (
    CheckpointUnavailableError,
    SourceRefusedError,
    SourceUnavailableError,
)
from mnc.position.resume import resume_from

_NAMES = ("a", "b", "c")
_CHAOS_S = 40.0
_HEALING_S = 120.0
"""Enough for the longest wait before a restart, after a batch's time-out."""

_LATEST_S = 20.0
"""How long after it was sent a batch may still be stored."""


_NO_PRIMARY = CheckpointUnavailableError("no primary")
_SOURCE_FAULTS = (
    SourceUnavailableError("no primary"),
    SourceUnavailableError("cursor killed"),
    SourceRefusedError("no privilege"),
)
_SINK_FAULTS = (NO_LEADER,)
_WRITE_FAULTS = (_NO_PRIMARY, Unacknowledged(_NO_PRIMARY))


class _Run:
    """One run, and the record of what happened in it."""

    def __init__(self, seed):
        self.seed = seed
        self.record = []
        self._rng = rng = random.Random(seed)
        self._is_chaos = True
        self._fault_rate = rng.choice([0.02, 0.1, 0.3])
        self._latest_s = rng.choice([0.002, 0.02, 0.2])
        self._world = World(
            latency=lambda: rng.uniform(0.0001, self._latest_s),
            is_cluster=False,
            duplicate_window_s=rng.choice([0.0, 2.0, 120.0]),
        )
        delays_s = (0.5, 1.02, 1.1, 3.0, _LATEST_S)
        mark = (
            *(LOST_ACK, NEVER_STORED) * 2,
            *(stored_after(delay_s) for delay_s in delays_s),
            NO_LEADER,
            STREAM_FULL,
        )
        broken = [broken_after(1, seconds=delay_s) for delay_s in (0.0, *delays_s)]
        world = self._world
        world.nats.publish_faults = self._faults("publish", (*mark, *broken))
        world.nats.mark_faults = self._faults("mark", mark)
        world.nats.read_faults = self._faults("read marker", _SINK_FAULTS)
        world.nats.api_faults = self._faults("API", _SINK_FAULTS)
        world.source.open_faults = self._faults("open", _SOURCE_FAULTS)
        world.source.reply_faults = self._faults("reply", _SOURCE_FAULTS)
        world.checkpoints.read_faults = self._faults("load", (_NO_PRIMARY,))
        world.checkpoints.write_faults = self._faults("write", _WRITE_FAULTS)

    async def run(self):
        """Inject faults for a while, then let the system recover, and check the stream."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            nursery.start_soon(self._break_connections)
            for number in range(self._rng.choice([1, 1, 2])):
                nursery.start_soon(self._instance, number)
            await trio.sleep(_CHAOS_S)
            self._is_chaos = False
            self._note("healing")
        async with Process(self._world, *_NAMES) as last:
            await self._wait_until(lambda: last.is_ready, "it doesn't become ready")
            self._world.source.transact(*_NAMES)
            await self._wait_until(
                lambda: self._world.is_exact(*_NAMES), "the stream doesn't become complete"
            )
            await trio.sleep(_LATEST_S)
            assert last.is_ready
            self._world.source.write("a")
        self._check()
        assert last.builder.budget.used_bytes == 0
        assert all(stream.is_closed for stream in self._world.source.streams)
        assert all(self._world.stored(name) for name in _NAMES)

    async def _wait_until(self, condition, otherwise):
        deadline = trio.current_time() + _HEALING_S
        while not condition():
            assert trio.current_time() < deadline, otherwise
            await trio.sleep(1)

    # --- what happens ----------------------------------------------------------------------------

    async def _write(self):
        source, rng = self._world.source, self._rng
        while self._is_chaos:
            await trio.sleep(rng.choice([0.0, 0.0, 0.0, 0.1, 2.0]))
            match rng.random():
                case chance if chance < 0.01:
                    self._world.drop_database()
                    self._note("database dropped")
                case chance if chance < 0.1:
                    source.transact(*rng.choices(_NAMES, k=rng.randint(1, 6)))
                case chance if chance < 0.2:
                    source.tick(seconds=rng.choice([0, 1]))
                case _:
                    source.write(rng.choice(_NAMES), padding_bytes=rng.choice([0, 0, 900]))

    async def _break_connections(self):
        nats, rng = self._world.nats, self._rng
        while self._is_chaos:
            await trio.sleep(rng.uniform(1, 40))
            self._note("disconnected")
            nats.disconnect()
            await trio.sleep(rng.choice([0.001, 0.5, 8.0]))
            self._note("connected")
            nats.connect()

    async def _instance(self, number):
        """Run one process after another; each ends by a crash or a graceful stop."""
        rng = self._rng
        while self._is_chaos:
            process = Process(
                self._world,
                *_NAMES,
                budget_bytes=rng.choice([1, 5_000, 10**9]),
                seed=rng.randrange(2**32),
            )
            self._note(f"process {number} starts")
            life_s = min(rng.choice([0.05, 3.0, 20.0, 40.0]) * rng.random(), _CHAOS_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(process.run)
                await trio.sleep(life_s)
                if rng.random() < 0.3:
                    self._note(f"process {number} stops")
                    process.stop()
                    nursery.cancel_scope.deadline = trio.current_time() + rng.uniform(0, 20)
                else:
                    self._note(f"process {number} is killed")
                    nursery.cancel_scope.cancel()
            self._check()

    # --- what has to be true at any time ---------------------------------------------------------

    def _check(self):
        """Assert that no event is reordered or duplicated, or would be skipped by a restart."""
        world = self._world
        for name in _NAMES:
            expected, stored = world.expected(name), world.stored(name)
            assert not world.skipped(name), f"the first events of {name} are skipped"
            assert stored == expected[: len(stored)], f"collection {name} is not exact"
            resumed = resume_from(world.position(name), world.checkpoint(name))
            if resumed is not None:
                passed = [token for token in expected if token <= resumed.position.token]
                assert len(passed) == len(stored), f"the position of {name} skips or repeats"

    # --- the record ------------------------------------------------------------------------------

    def _faults(self, call, kinds):
        def draw():
            if not self._is_chaos or self._rng.random() >= self._fault_rate:
                return None
            # Copied, because an error that is raised repeatedly accumulates tracebacks.
            fault = deepcopy(self._rng.choice(kinds))
            self._note(f"{call}: {fault!r}")
            return fault

        return draw

    def _note(self, what):
        self.record.append(f"{trio.current_time():12.4f} {what}")


@pytest.mark.parametrize("seed", seeds(6, soak=1000))
def test_the_pipeline_delivers_exactly_once_under_random_faults(seed):
    """Despite crashes, outages and a competing instance, each event is stored once and in order."""
    run = _Run(seed)
    with structlog.testing.capture_logs():
        try:
            run_in_virtual_time(run.run)
        except BaseException:
            print(f"seed {seed}", *run.record, sep="\n")  # noqa: T201 - pytest shows it
            raise
