"""Instances form one group, spread the collections, and take over from each other."""

import random
import time
from collections import Counter, defaultdict

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.values import why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.cluster.virtual_cluster import COLLECTIONS, TIMING, VirtualCluster, working_cluster
from tests.support.soak import seeds

from mnc.cluster.leader_duties import GIVEN_UP_AFTER_S
from mnc.cluster.messages import Probe
from mnc.errors import NatsUnavailableError
from mnc.model import SINGLE_INSTANCE, Epoch
from mnc.raft import Appended, Ballot, HardState, Vote

SEEDS = seeds(1, soak=20)

TICK_S = TIMING.tick_s

MOMENT_S = 0.005
"""A tolerance for the polling in `wait_for`."""


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("instances", [3, 5])
@virtual_time
async def test_one_group_forms_and_the_work_is_spread(seed, instances):
    """As many instances as the cluster's size own collections, and the others are spares."""
    async with working_cluster(seed=seed, instances=instances) as cluster:
        await cluster.wait_for(
            lambda: (
                sorted(len(cluster.owned(number)) for number in range(instances))
                == sorted([3, 2, 2, *([0] * (instances - 3))])
            ),
            timeout_s=5,
        )
        assert len(cluster.register.records) == 1


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("leads", "within_s"), [(False, TICK_S), (True, 2 * TICK_S)])
@virtual_time
async def test_the_broker_reports_a_crash_before_any_time_out(seed, leads, within_s):
    """A follower's collections have new owners after one tick, a leader's after two."""
    async with working_cluster(seed=seed) as cluster:
        await trio.sleep(seed / len(SEEDS) * TICK_S)  # at any moment of a tick
        leader = cluster.leader()
        cluster.crash(leader if leads else (leader + 1) % 3)
        assert await cluster.wait_working() < within_s + MOMENT_S


@virtual_time
async def test_an_idle_cluster_sends_a_heartbeat_a_tick_and_few_answers():
    """There is hardly any other traffic, because every message wakes up a process."""
    async with working_cluster(seed=0) as cluster:
        sent = Counter()

        def count(message):
            sent[type(message).__name__] += 1
            return False

        cluster.network.loses = count
        await trio.sleep(100 * TICK_S)
        assert sent == {
            "AppendEntries": pytest.approx(200, abs=4),
            "Appended": pytest.approx(200 / 3, abs=4),
            "Probe": pytest.approx(6, abs=2),
        }


@virtual_time
async def test_followers_of_a_frozen_leader_go_by_clocks_of_their_own():
    """Otherwise they would often campaign at the same moment, and split the votes."""
    async with working_cluster(seed=0) as cluster:
        frozen = cluster.disk(cluster.leader()).node
        asked_at = defaultdict(set)

        def lose(message):
            if isinstance(message, Probe):
                asked_at[message.sender].add(trio.current_time())
            return frozen in (message.sender, getattr(message, "receiver", None))

        cluster.network.loses = lose
        await trio.sleep(8 * TICK_S)
        one, other = asked_at.values()
        assert len(one) > 5
        assert len(one & other) <= 1  # the first time, when the heartbeat was overdue for both


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("leads", [False, True])
@virtual_time
async def test_a_clean_stop_hands_over_without_waiting(seed, leads):
    """After SIGTERM, the others get the collections as soon as the lanes have ended."""
    async with working_cluster(seed=seed) as cluster:
        await trio.sleep(seed / len(SEEDS) * TICK_S)  # at any moment of a tick
        stopped = cluster.leader() if leads else (cluster.leader() + 1) % 3
        cluster.nursery.start_soon(cluster.stop, stopped)
        taken_s = await cluster.wait_for(
            lambda: cluster.owned_without(stopped) == COLLECTIONS, timeout_s=5
        )
        assert taken_s < cluster.drain_s + MOMENT_S
        await cluster.wait_for(lambda: cluster.leader() >= 0, timeout_s=1)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("ends_cleanly", "warnings"), [(False, 1), (True, 0)])
@pytest.mark.slow
@virtual_time
async def test_the_group_warns_once_of_a_crash(seed, ends_cleanly, warnings):
    """Only the leader logs the warning, and a clean stop causes none."""
    async with working_cluster(seed=seed) as cluster:
        # In turns the leader and another one.
        number = (cluster.leader() + seed) % 3
        with capture_logs() as logs:
            if ends_cleanly:
                await cluster.stop(number)
            else:
                cluster.crash(number)
            await trio.sleep(2)
        logged = [line for line in logs if line["event"] == "cluster.member_gone"]
        assert [line["log_level"] for line in logged].count("warning") == warnings


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("is_only_deaf", [False, True])
@virtual_time
async def test_a_cut_off_instance_is_replaced_and_comes_back(seed, is_only_deaf):
    """The others have to notice its silence, unless the broker says that nobody listens there.

    An instance that only hears nothing still sends messages, which don't bring collections back.
    """
    async with working_cluster(seed=seed) as cluster:
        cut_off = seed % 3
        cut = cluster.network.deafen if is_only_deaf else cluster.network.isolate
        cut(cluster.disk(cut_off).node)
        taken_s = await cluster.wait_for(
            lambda: cluster.owned_without(cut_off) == COLLECTIONS, timeout_s=5
        )
        assert taken_s < 2.0
        assert taken_s > 0.4 or is_only_deaf
        assigned = cluster.assigned
        await trio.sleep(10)
        assert cluster.assigned == assigned
        cluster.network.heal()
        await cluster.wait_for(
            lambda: cluster.is_working() and len(cluster.owned(cut_off)) >= 2, timeout_s=5
        )


@pytest.mark.parametrize("seed", SEEDS)
@virtual_time
async def test_an_instance_with_an_empty_disk_replaces_its_old_node(seed):
    """It comes back as a new node, and the old one is removed from the group."""
    async with working_cluster(seed=seed) as cluster:
        lost = seed % 3
        old = cluster.disk(lost).node
        cluster.crash(lost)
        cluster.wipe(lost)
        cluster.start(lost)

        def is_replaced():
            voters = [
                view.configuration.voters
                for process in cluster.processes.values()
                if (view := process.node.view)
            ]
            nodes = {cluster.disk(number).node for number in range(3)}
            return voters == [nodes] * 3 and len(cluster.owned(lost)) >= 2

        await cluster.wait_for(is_replaced, timeout_s=10)
        assert old != cluster.disk(lost).node
        assert len(cluster.register.records) == 1


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
@virtual_time
async def test_a_spare_replaces_a_voter_although_leaders_change(seed):
    """No leader lasts long enough here to give up a member by itself."""
    async with working_cluster(seed=seed, instances=4) as cluster:
        (first, *_rest) = [number for number in cluster.processes if cluster.owned(number)]
        gone = cluster.disk(first).node
        cluster.crash(first)

        def voters():
            view = cluster.processes[cluster.leader()].node.view
            return view.configuration.voters

        for _ in range(10):
            await trio.sleep(GIVEN_UP_AFTER_S * 0.6)
            await cluster.wait_for(lambda: cluster.leader() >= 0, timeout_s=10)
            if gone not in voters():
                break
            cluster.network.isolate(cluster.disk(cluster.leader()).node)
            await trio.sleep(3)
            cluster.network.heal()
        assert gone not in voters()
        assert len(voters()) == 3


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
@virtual_time
async def test_a_group_that_lost_its_majority_for_good_is_replaced(seed):
    """After the loss of two disks of three, the new group still knows the owners."""
    async with working_cluster(seed=seed) as cluster:
        epochs = [epoch for number in range(3) for epoch in cluster.owned(number).values()]
        for number in (0, 1):
            cluster.crash(number)
            cluster.wipe(number)
            cluster.start(number)
        await cluster.wait_for(lambda: len(cluster.register.records) == 2, timeout_s=40)
        await cluster.wait_for(
            lambda: (
                cluster.is_working()
                and min(epoch for number in range(3) for epoch in cluster.owned(number).values())
                > max(epochs)
            ),
            timeout_s=10,
        )


@virtual_time
@pytest.mark.slow
async def test_a_removed_group_record_is_restored():
    """Even after the database was dropped, there is no second group."""
    async with working_cluster(seed=1) as cluster:
        (record,) = cluster.register.records
        cluster.register.records.clear()
        cluster.start(3, 4, 5)
        await trio.sleep(15)
        assert {found.group for found in cluster.register.records} == {record.group}
        assert cluster.is_working()


@virtual_time
async def test_the_leader_can_own_all_collections():
    """With RAFT_ASSIGNMENT=leader, the collections follow the leadership."""
    async with working_cluster(seed=1, assignment="leader") as cluster:
        leader = cluster.leader()
        await cluster.wait_for(lambda: cluster.owned(leader).keys() == COLLECTIONS, timeout_s=5)
        cluster.crash(leader)
        await cluster.wait_for(lambda: cluster.leader() >= 0, timeout_s=5)
        await cluster.wait_for(
            lambda: cluster.owned(cluster.leader()).keys() == COLLECTIONS, timeout_s=5
        )


@virtual_time
async def test_an_owner_that_crashes_while_it_hands_over_does_not_hold_it_up():
    """After a quick restart, the new process finishes the handovers of the old one."""
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=3)
        cluster.drain_s = 30
        cluster.start(0, 1)
        cluster.start(2)
        await cluster.wait_working()
        await trio.sleep(3)
        cluster.crash(2)
        await cluster.wait_working()
        cluster.start(2)  # the others begin to hand over, which takes them long
        await trio.sleep(1)
        for number in (0, 1):
            cluster.crash(number)
            cluster.start(number)
        await cluster.wait_working()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
@virtual_time
async def test_every_instance_says_who_is_silent(seed):
    """The others show a killed instance as silent until it is back."""
    async with working_cluster(seed=seed) as cluster:
        killed = (cluster.leader() + seed) % 3
        node = cluster.disk(killed).node
        others = [number for number in range(3) if number != killed]

        def silent():
            return [_silent(cluster, number) for number in others]

        assert silent() == [[], []]
        cluster.crash(killed)
        await cluster.wait_for(lambda: silent() == [[node], [node]], timeout_s=5)
        await trio.sleep(30)
        assert silent() == [[node], [node]]
        cluster.start(killed)
        await cluster.wait_for(lambda: silent() == [[], []], timeout_s=5)


def _silent(cluster, number):
    """Return who has joined and is silent, as an instance's `/status` shows it."""
    view = cluster.processes[number].node.view
    members = view.status()["members"] if view else []
    return [each["node"] for each in members if each["joined"] and each["silent_since"]]


@virtual_time
async def test_epochs_continue_after_stored_ones():
    """Even if the clocks of an earlier group were ahead, a new group has higher epochs."""
    ahead = Epoch(round(time.time() * 1000) + 3_600_000)
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery)
        cluster.newest_epoch = ahead
        cluster.start(0, 1, 2)
        await cluster.wait_working()
        epochs = [epoch for number in range(3) for epoch in cluster.owned(number).values()]
        assert min(epochs) > ahead
        nursery.cancel_scope.cancel()


@virtual_time
async def test_no_group_is_created_while_the_stored_epochs_are_unknown():
    """The instances say what they wait for, and continue once JetStream answers."""
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery)
        cluster.newest_epoch = NatsUnavailableError("JetStream doesn't answer")
        cluster.start(0, 1, 2)
        await trio.sleep(10)
        assert cluster.register.records == []
        reasons = {why_unready(process.node) for process in cluster.processes.values()}
        assert "the cluster can't be formed yet: JetStream doesn't answer" in reasons
        cluster.newest_epoch = SINGLE_INSTANCE
        await cluster.wait_working()
        nursery.cancel_scope.cancel()


@virtual_time
async def test_one_of_three_says_how_to_work_alone():
    """A new user starts one instance, but the default is three."""
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery)
        with capture_logs() as logs:
            cluster.start(0)
            await trio.sleep(60)
        reason = "the cluster isn't formed yet: 1 of 3 instances; start the other instances, "
        reason += "or set RAFT_CLUSTER_SIZE=1 to run a single one; if they are running, give all "
        reason += "the same cluster size, default database and stream"
        assert why_unready(cluster.processes[0].node) == reason
        assert [line for line in logs if line["event"] == "cluster.waiting"] == [
            {"event": "cluster.waiting", "reason": reason, "log_level": "warning"}
        ]
        cluster.start(1)
        await trio.sleep(5)
        assert why_unready(cluster.processes[0].node) == (
            "the cluster isn't formed yet: 2 of 3 instances"
        )
        cluster.crash(1)
        await trio.sleep(5)
        assert why_unready(cluster.processes[0].node) == reason
        nursery.cancel_scope.cancel()


_INSTANCES = 4
"""One more than the cluster's size."""

_FAULTS = 25


async def _cause_fault(cluster, rng):
    """Cause a random fault of an instance or the network."""
    number = rng.randrange(_INSTANCES)
    if number not in cluster.processes:
        if rng.random() < 0.2:
            cluster.wipe(number)
        cluster.start(number)
        return
    match rng.choice(("crash", "stop", "isolate", "heal", "lose", "rest")):
        case "crash":
            cluster.crash(number)
        case "stop":
            await cluster.stop(number)
        case "isolate":
            cluster.network.isolate(cluster.disk(number).node)
        case "heal":
            cluster.network.heal()
        case "lose":
            loss = rng.choice((0.0, 0.1, 0.5))
            cluster.network.loses = lambda _: rng.random() < loss
        case "rest":
            await trio.sleep(5)


@pytest.mark.parametrize("seed", seeds(3, soak=400))
@pytest.mark.slow
@virtual_time
async def test_a_cluster_recovers_from_random_faults(seed):
    """Afterwards each collection has one owner.

    All the time, each epoch of a collection has only one owner.
    """
    rng = random.Random(seed)
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=seed)
        cluster.start(*range(_INSTANCES))
        await cluster.wait_working()
        for _ in range(_FAULTS):
            await _cause_fault(cluster, rng)
            await trio.sleep(rng.expovariate(1.0))
        cluster.network.heal()
        cluster.network.loses = lambda _: False
        cluster.start(*(set(range(_INSTANCES)) - cluster.processes.keys()))
        await cluster.wait_working(timeout_s=60)
        await trio.sleep(30)
        assert cluster.is_working()
        groups = {view.group for each in cluster.processes.values() if (view := each.node.view)}
        assert groups == {cluster.register.records[-1].group}
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", SEEDS)
@virtual_time
async def test_votes_and_entries_are_on_disk_before_anybody_hears_of_them(seed):
    """A node that crashes between the two would break its word, and a committed entry is lost."""
    is_on_disk = defaultdict(list)

    def compare_with_disk(message):
        (disk,) = [it for it in map(cluster.disk, range(3)) if it.node == message.sender]
        stored = disk.persisted
        if isinstance(message, Vote) and message.granted and message.ballot is not Ballot.PRE_VOTE:
            vote = HardState(term=message.term, vote=message.receiver)
            is_on_disk["votes"].append(stored.hard_state == vote)
        elif isinstance(message, Appended):
            last_index = stored.snapshot.index + len(stored.entries)
            is_on_disk["entries"].append(last_index >= message.match_index)
        return False

    async with working_cluster(seed=seed) as cluster:
        cluster.network.loses = compare_with_disk
        cluster.crash(cluster.leader())
        await cluster.wait_working()
    assert {what: all(each) for what, each in is_on_disk.items()} == {
        "votes": True,
        "entries": True,
    }
