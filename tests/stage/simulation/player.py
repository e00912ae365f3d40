"""Play steps on a simulated cluster, let it heal, and check the invariants."""

import os
import random
import time
from contextlib import ExitStack, asynccontextmanager, suppress
from unittest.mock import patch

import trio
from structlog.testing import capture_logs
from tests.fakes.values import ns
from tests.fakes.virtual_time import run_in_virtual_time, unix_time
from tests.stage.simulation import invariants
from tests.stage.simulation.freezer import PROCESS
from tests.stage.simulation.waits import check_wait
from tests.stage.simulation.world import BUSY, QUIET, World
from trio_util import run_and_cancelling

from mnc.errors import CheckpointError
from mnc.nats.read import distance_estimator

_HEALING_S = 60
"""The longest backoff of a lane, and a round of checkpoints or renewals."""

_NEAR_BYTES = 40_000
"""The growth of the stream after which a marker is renewed, scaled down from megabytes."""


@asynccontextmanager
async def running_cluster(setup, note=lambda _: None):
    """Yield a `World` whose instances are ready and own all collections. Needs virtual time."""
    with ExitStack() as patches:
        patches.enter_context(patch.object(distance_estimator, "_FILE_BYTES", _NEAR_BYTES))
        patches.enter_context(patch.object(distance_estimator, "_BYTES_PER_MARKER", 0))
        patches.enter_context(_in_trio(time, "time", unix_time))
        patches.enter_context(_in_trio(os, "urandom", random.Random(0).randbytes))  # for UUIDs
        async with trio.open_nursery() as nursery:
            world = World(setup, nursery, note)
            try:
                nursery.start_soon(world.keep_time)
                await trio.sleep(8)
                assert [*invariants.the_cluster_is_healthy(world)] == []
                yield world
            finally:
                nursery.cancel_scope.cancel()
                world.freezer.thaw_all()


def _in_trio(module, name, fake):
    """Patch a function, except for other threads, such as pymongo's from an earlier test."""
    real = getattr(module, name)

    def either(*arguments):
        return fake(*arguments) if trio.lowlevel.in_trio_run() else real(*arguments)

    return patch.object(module, name, either)


async def play_on(world, steps):
    """Play steps, and wait until their faults have ended."""
    async with trio.open_nursery() as faults:
        for step in steps:
            world.note(step)
            await step.play(world, faults)


def play(setup, steps, *, note=lambda _: None):
    """Play steps during writes; return the violated invariants. `note` gets each step and log."""

    def tell(_, __, line):
        note({"instance": str(PROCESS.get()), "event": line["event"], **line})
        return line

    with capture_logs(processors=[tell]) as logs:
        return list(dict.fromkeys(run_in_virtual_time(_play, setup, steps, logs, note)))


async def _play(setup, steps, logs, note):
    async with running_cluster(setup, note) as world:
        found = world.violations
        world.nursery.start_soon(_watch_checkpoints, world, found)
        async with run_and_cancelling(_keep_writing, world):
            await play_on(world, steps)
        note("all faults have ended")
        await trio.sleep(_HEALING_S)
        found += invariants.the_cluster_is_healthy(world)
        found += invariants.exactly_once_and_in_order(world)
        found += invariants.markers_are_renewed(world)
        found += invariants.checkpoints_advance(world, await _load_checkpoints(world))
        found += invariants.pauses_hold(world)
        note("every collection is resumed and gets a change")
        while world.paused:
            await world.requests.resume(ns(world.paused.pop()))
        world.write(*BUSY, *QUIET)
        ends_at = trio.current_time() + 25  # for two snapshots that a pause has held up
        if error := await check_wait(world, timeout_s=60):
            found.append(f"a wait fails after all faults have ended: {error}")
        await trio.sleep_until(ends_at)
        found += invariants.snapshots_are_complete(world)
        found += invariants.exactly_once_and_in_order(world)
        found += invariants.markers_never_go_back(world)
        found += invariants.links_lead_to_the_previous_event(world)
        note(f"the stream has stored {world.stream.last_seq} messages")
        return [*found, *invariants.nothing_is_unexpected(logs)]


async def _keep_writing(world):
    rng = random.Random(0)
    while True:
        world.write(*rng.choices(BUSY, k=rng.choice([1, 3, 18])))
        await trio.sleep(rng.choice([0.0005, 0.2, 2, 6]))


async def _watch_checkpoints(world, found):
    while True:
        await trio.sleep(3)
        with suppress(CheckpointError):  # MongoDB is down
            found += invariants.checkpoints_skip_nothing(world, await _load_checkpoints(world))


async def _load_checkpoints(world):
    """Return the checkpoints with their extensions, as a starting instance would read them."""
    return await world.checkpoints.store().load_all(map(ns, BUSY + QUIET))
