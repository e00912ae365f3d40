"""A deploy starts new instances with empty disks, and stops the old ones once those are ready."""

import random
from itertools import pairwise

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.virtual_time import unix_time, virtual_time
from tests.stage.simulation import invariants
from tests.stage.simulation.player import play_on, running_cluster
from tests.stage.simulation.steps import Deploy, Kill, Sleep, deploy_with
from tests.stage.simulation.world import Setup
from tests.support.soak import seeds, variants
from trio_util import run_and_cancelling

pytestmark = pytest.mark.slow

_WRITTEN = ("busy_0", "busy_4", "busy_8")


async def _keep_writing(world):
    while True:
        world.write(*_WRITTEN)
        await trio.sleep(0.25)


async def _longest_pause_s(world, steps):
    """Play steps during writes, check the outcome, and return a collection's longest pause."""
    began_s = unix_time()
    async with run_and_cancelling(_keep_writing, world):
        await play_on(world, steps)
    ended_s = unix_time()
    await trio.sleep(1)
    assert [*invariants.exactly_once_and_in_order(world)] == []
    assert [*invariants.markers_never_go_back(world)] == []
    assert [*invariants.the_cluster_is_healthy(world)] == []
    assert not [str(old) for old in world.outgoing if old.is_running]
    pauses_s = []
    for name in _WRITTEN:
        events = [each for each in world.stream.history if each.subject.startswith(f"cs.{name}.")]
        times_s = [began_s, *(event.stored_at_s for event in events), ended_s]
        pauses_s += [later - earlier for earlier, later in pairwise(times_s)]
    return max(pauses_s)


@pytest.mark.parametrize(
    ("gap_s", "assignment"), [(0, "spread"), (1, "leader"), *variants((0, "leader"), (1, "spread"))]
)
@virtual_time
async def test_publishing_continues_whether_the_old_instances_stop_together_or_in_turn(
    gap_s, assignment
):
    """The new instances get the votes, and no trace of the old ones remains to be reported."""
    async with running_cluster(Setup(assignment=assignment)) as world:
        with capture_logs() as logs:
            assert await _longest_pause_s(world, [Deploy(gap_s), Sleep(4)]) < 0.5
        assert [line for line in logs if line["log_level"] in {"warning", "error"}] == []
        members = world.instances[0].service.ownership.status()["members"]
        voters = dict.fromkeys(map(str, world.instances), True)
        assert {member["name"]: member["votes"] for member in members} == voters


def _crash(rng, targets):
    return Kill(rng.choice(targets), seconds=5, delivers=rng.choice([0, 1, 1000]))


@pytest.mark.parametrize("seed", seeds(3, soak=200))
@virtual_time
async def test_publishing_continues_if_any_instance_crashes_during_the_handover(seed):
    """Every step of the handover leaves a majority that survives one crash."""
    steps = deploy_with(_crash, random.Random(seed))
    async with running_cluster(Setup()) as world:
        # After ten seconds, the leader removes a crashed old instance, and collections move again.
        assert await _longest_pause_s(world, [*steps, Sleep(11)]) < 3, steps


@pytest.mark.parametrize(
    ("released", "allowed_s"),
    [((5,), 3), ((0, 1, 2), 20), *variants(((3, 4, 5), 20), ((0, 4), 20), ((1, 2, 3), 20))],
    ids=str,
)
@virtual_time
async def test_a_deploy_works_with_instances_of_the_last_release(released, allowed_s):
    """A spare of any release can get a vote.

    A release whose voters or leaders don't hand over votes may lose the majority, and then
    publishing pauses until a new group has formed.
    """
    async with running_cluster(Setup(released=released)) as world:
        assert await _longest_pause_s(world, [Deploy(0), Sleep(allowed_s + 2)]) < allowed_s
