"""The core in random schedules: safe after every event, live once the faults have ended."""

from collections import Counter

import pytest
from tests.raft.profiles import CHANGING, PROFILES, REPORTED
from tests.raft.simulator import Simulation, simulate
from tests.support.soak import SOAK

SCHEDULES = 60
"""Of each profile; test_mutants.py shows that they are enough."""

_MORE = [pytest.param(range(n, n + 20_000), marks=SOAK) for n in (100_000, 200_000)]


@pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES.keys())
@pytest.mark.parametrize("seeds", [range(SCHEDULES), *_MORE], ids=str)
def test_nodes_agree_and_recover(seeds, profile):
    """Whatever the network, the disks and the clocks do, all nodes have the same log.

    The profiles add members that change, reports of crashes, false reports, nodes that never
    return, and interrupted transfers of snapshots.
    """
    for seed in seeds:
        simulate(seed, profile)


def test_a_schedule_is_a_function_of_its_seed():
    """A seed plays the same schedule again, to the last message."""
    traces = []
    for _ in range(2):
        traces.append([])
        Simulation(7, CHANGING, trace=traces[-1].append).run()
    assert traces[0] == traces[1]


def test_schedules_are_eventful():
    """Every kind of event happens, so the schedules don't pass because they are empty."""
    seen = Counter()
    for seed in range(50):
        lines = []
        Simulation(seed, REPORTED, trace=lines.append).run()
        text = "\n".join(lines)
        for event in _EVENTS:
            seen[event] += text.count(event)
    assert {event: count for event, count in seen.items() if count < 10} == {}


_EVENTS = (
    "leads term",
    "leads no more",
    "crashes",
    "network splits",
    "goes on",
    "compacts to",
    "hears that",
    "receives InstallSnapshot",
    "receives SnapshotChunk",
    "receives TimeoutNow",
    "receives StaleTerm",
    "receives Conflict",
    "does Entry",
    "refuses: no entry of this term",
    "takes the last proposals",
)
