"""Three real instances run on simulated servers, through crashes, freezes and outages.

The invariants, in invariants.py, say what must hold regardless: for example, each change is stored
once and in order, and no marker goes back to an earlier position.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.replaying import print_note
from tests.stage.simulation.player import play, play_on, running_cluster
from tests.stage.simulation.steps import (
    MISSED,
    Freeze,
    Kill,
    Lag,
    LoseMessages,
    NatsOutage,
    Pause,
    Sleep,
    Snapshot,
    Stall,
    Stop,
    TrimOplog,
    Wait,
    Write,
)
from tests.stage.simulation.waits import RETURNED
from tests.stage.simulation.world import BUSY, Setup
from tests.support.soak import seeds

_REPLAY = "tests.stage.simulation.replay"


def _replay(*arguments):
    """Play in a new process, so that a failure is the same as in a replay by hand."""
    command = [sys.executable, "-m", _REPLAY, *map(str, arguments)]
    root = Path(__file__).parents[3]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (
        f"{done.stdout}{done.stderr}To debug it, run: python -m {_REPLAY} SEED --shorten"
    )
    return done.stdout


@pytest.mark.parametrize("seed", seeds(1, soak=500))
def test_a_simulated_cluster_keeps_its_invariants_under_random_faults(seed):
    """Despite crashes, freezes and outages, each change is stored once and the cluster recovers."""
    _replay(seed, "--quiet")


@pytest.mark.nightly
def test_the_simulation_is_deterministic():
    """Two runs with the same seed produce identical traces, so that a failure can be replayed."""
    # A problem's text may have the real time of day, also in the last release's code.
    first, second = (re.sub(r"T\d\d:\d\d:\d\dZ", "", _replay(2)).splitlines() for _ in range(2))
    assert any("lane.acquired" in line for line in first)
    assert second == first


_SEQUENCES = {
    "a renewal arrives after a failover": (Setup(), [Freeze("renewal", 7)]),
    "a shared batch arrives after a failover": (Setup(), [Stall("shared batch", 7)]),
    "an instance shuts down during a shared batch": (Setup(), [Stop("shared batch", 2)]),
    "a crash breaks a chain": (
        Setup(is_nats_cluster=False, max_age_s=0),
        [Kill("batch", 2, delivers=1)],
    ),
    "a paused collection gets a new owner": (
        Setup(),
        [Pause("quiet_0"), Sleep(5), Kill("quiet_0", 2)],
    ),
    "a former owner wakes up after its successor has paused a collection": (
        Setup(),
        [
            Write("quiet_0"),
            Sleep(0.5),
            Pause("quiet_0"),
            Freeze("quiet_0", 10),
            Sleep(8),
            Write("quiet_0"),
        ],
    ),
    "a snapshot fails over": (
        Setup(),
        [Sleep(30), Snapshot("busy_0"), Sleep(4), Kill("busy_0", 2)],
    ),
    "an instance starts while NATS is down": (Setup(), [NatsOutage(20), Kill(0, 1)]),
    "all instances crash after the last events of quiet collections have left the oplog": (
        Setup(),
        [Sleep(100), TrimOplog(45), Kill(0, 1), Kill(1, 1), Kill(2, 1)],
    ),
    "one of an instance's change streams lags": (Setup(assignment="leader"), [Lag(60, "bare_3")]),
    "waits span a lagging lane, a lagging discovery, a slow consumer and a snapshot's failover": (
        Setup(),
        [
            *(Lag(10, "bare_3"), Sleep(0.1), Write("bare_3"), Wait(stream_only=True), Sleep(15)),
            *(Lag(10, "tenant_0"), Sleep(0.1), Wait(stream_only=True), Sleep(15)),
            *(Write("quiet_0"), Wait(), Sleep(10)),
            *(Snapshot("busy_0"), Wait(), Sleep(4), Kill("busy_0", 2)),
        ],
    ),
    "the stream loses the event of a quiet collection": (
        Setup(max_age_s=0),
        [Sleep(3), Write("quiet_0"), Sleep(0.1), LoseMessages(2)],
    ),
    "the stream loses the last marker of a paused collection": (
        Setup(max_age_s=120),
        [Pause("quiet_0"), Sleep(4), LoseMessages(40)],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("setup", "steps"), _SEQUENCES.values(), ids=_SEQUENCES)
def test_a_simulated_cluster_keeps_its_invariants_in_known_race_conditions(setup, steps):
    """Each change is stored once and in order, for example if a batch arrives after a failover."""
    notes = []

    def note(what):
        print_note(what)
        notes.append(what)

    assert play(setup, steps, note=note) == []
    assert MISSED not in notes
    assert notes.count(RETURNED) == 1 + sum(isinstance(it, Wait) for it in steps)


@virtual_time
async def test_a_frozen_instance_gives_up_its_collection_only_after_it_wakes_up():
    """This checks the simulator itself: freezing an instance must suspend all of its tasks.

    The frozen instance still considers itself the owner after another has taken over, so the
    collection has two owners until the freeze ends.
    """
    async with running_cluster(Setup()) as world:
        (frozen,) = world.owners_of("busy_0")
        world.freezer.freeze(frozen)
        await trio.sleep(5)
        assert len(world.owners_of("busy_0")) == 2
        world.freezer.thaw(frozen)
        await trio.sleep(1)
        assert len(world.owners_of("busy_0")) == 1


@pytest.mark.parametrize("who", ["leader", "batch"])
@virtual_time
async def test_an_instance_hands_over_its_collections_before_it_exits(who):
    """A graceful shutdown finishes in time, even on the leader or with a batch in flight."""
    async with running_cluster(Setup()) as world:
        world.write(*BUSY)
        await play_on(world, [Stop(who, 0)])
        assert world.violations == []
        assert all(len(world.owners_of(it)) == 1 for it in BUSY)
