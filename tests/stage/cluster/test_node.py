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

from mnc.cluster.clock import ANSWER_TURNS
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
async def test_instances_form_one_raft_group_and_share_the_collections_evenly(seed, instances):
    """With a cluster size of three, three instances own collections and any others are spares."""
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
async def test_failover_after_a_crash_does_not_wait_for_a_timeout(seed, leads, within_s):
    """NATS answers messages to a crashed instance with "no responders", which reveals the crash.

    Failover therefore takes one tick of the Raft timer, or two if the leader crashed.
    """
    async with working_cluster(seed=seed) as cluster:
        await trio.sleep(seed / len(SEEDS) * TICK_S)  # at any moment of a tick
        leader = cluster.leader()
        cluster.crash(leader if leads else (leader + 1) % 3)
        assert await cluster.wait_working() < within_s + MOMENT_S


@virtual_time
async def test_an_idle_cluster_sends_little_more_than_heartbeats():
    """Every message wakes up a process, so followers acknowledge only every third heartbeat."""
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
async def test_followers_of_a_frozen_leader_do_not_tick_in_lockstep():
    """When the leader stops responding, the Raft timers of its followers fire at different times.

    Otherwise, the followers would often start elections at the same time and split the vote.
    """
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
async def test_a_graceful_shutdown_hands_collections_over_without_delay(seed, leads):
    """The other instances take over as soon as the stopping instance has drained its lanes."""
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
async def test_a_crashed_instance_causes_exactly_one_warning_in_the_cluster(
    seed, ends_cleanly, warnings
):
    """Only the leader logs `cluster.member_gone` as a warning. A graceful shutdown causes none."""
    async with working_cluster(seed=seed) as cluster:
        # The seed selects the leader or a follower.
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
async def test_a_partitioned_instance_loses_its_collections_until_the_network_heals(
    seed, is_only_deaf
):
    """The others take over from a cut-off instance within two seconds, and rebalance on its return.

    The instance is either fully isolated, or can send messages but not receive any.
    """
    async with working_cluster(seed=seed) as cluster:
        cut_off = seed % 3
        cut = cluster.network.deafen if is_only_deaf else cluster.network.isolate
        cut(cluster.disk(cut_off).node)
        taken_s = await cluster.wait_for(
            lambda: cluster.owned_without(cut_off) == COLLECTIONS, timeout_s=5
        )
        assert taken_s < 2.0
        # The timeout counts from the last answer, which may be a few heartbeats before the cut.
        earliest_s = (TIMING.raft.min_election_ticks - ANSWER_TURNS) * TIMING.tick_s
        assert taken_s > earliest_s or is_only_deaf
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
    """The instance rejoins with a new Raft node id, and its old id is removed from the voters."""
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
async def test_a_spare_replaces_a_crashed_voter_despite_frequent_leader_changes(seed):
    """A fourth, standby instance becomes a Raft voter in place of one that has crashed.

    A voter is replaced after ten seconds without a response. Here no leader lasts that long, so the
    wait must not start over with each new leader.
    """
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
async def test_a_raft_group_that_permanently_lost_its_majority_is_replaced(seed):
    """After two of three disks are wiped, the instances form a new Raft group and carry on.

    The new group's epochs (the fencing tokens of collection owners) exceed all those of the old.
    """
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
async def test_a_deleted_raft_group_record_is_restored():
    """A running cluster rewrites the MongoDB document that registers its Raft group if it is lost.

    Instances that start after the deletion therefore don't form a second group.
    """
    async with working_cluster(seed=1) as cluster:
        (record,) = cluster.register.records
        cluster.register.records.clear()
        cluster.start(3, 4, 5)
        await trio.sleep(15)
        assert {found.group for found in cluster.register.records} == {record.group}
        assert cluster.is_working()


@virtual_time
async def test_the_leader_can_own_all_collections():
    """With RAFT_ASSIGNMENT=leader, all collections move to the new leader after a failover."""
    async with working_cluster(seed=1, assignment="leader") as cluster:
        leader = cluster.leader()
        await cluster.wait_for(lambda: cluster.owned(leader).keys() == COLLECTIONS, timeout_s=5)
        cluster.crash(leader)
        await cluster.wait_for(lambda: cluster.leader() >= 0, timeout_s=5)
        await cluster.wait_for(
            lambda: cluster.owned(cluster.leader()).keys() == COLLECTIONS, timeout_s=5
        )


@virtual_time
async def test_a_crash_of_the_old_owner_does_not_block_a_collection_handover():
    """Collections don't stay unowned if their owner crashes while it is handing them over.

    In a handover, the new owner waits until the old one confirms that it has stopped publishing.
    Here the old owners crash before that, and restart too quickly to be declared dead. The
    restarted processes must complete the handovers.
    """
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=3)
        cluster.drain_s = 30
        cluster.start(0, 1)
        cluster.start(2)
        await cluster.wait_working()
        await trio.sleep(3)
        cluster.crash(2)
        await cluster.wait_working()
        cluster.start(2)  # the others begin to hand over, which takes 30 seconds
        await trio.sleep(1)
        for number in (0, 1):
            cluster.crash(number)
            cluster.start(number)
        await cluster.wait_working()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
@virtual_time
async def test_every_instance_reports_a_crashed_member_in_its_status(seed):
    """`/status` shows `silent_since` for the crashed member until that member restarts."""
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
    """Return the joined members that an instance's `/status` shows as silent."""
    view = cluster.processes[number].node.view
    members = view.status()["members"] if view else []
    return [each["node"] for each in members if each["joined"] and each["silent_since"]]


@virtual_time
async def test_a_new_raft_group_uses_higher_epochs_than_any_stored_one():
    """An epoch is the fencing token of a collection's owner, so it must never decrease.

    A new Raft group derives its epochs from the clock. They must still exceed those stored by an
    earlier group whose clock was an hour ahead.
    """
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
async def test_no_raft_group_forms_until_the_stored_epochs_can_be_read():
    """While JetStream is unavailable, the instances wait and the readiness check reports why.

    A new group has to read the epochs (fencing tokens) of earlier collection owners, so that it can
    issue higher ones.
    """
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
async def test_a_lone_instance_explains_how_to_run_without_a_cluster():
    """New users often start one instance, but RAFT_CLUSTER_SIZE defaults to three."""
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery)
        with capture_logs() as logs:
            cluster.start(0)
            await trio.sleep(60)
        reason = "the cluster isn't formed yet: 1 of 3 instances; start the other instances, "
        reason += "or set RAFT_CLUSTER_SIZE=1 to run a single one; if they are running, give all "
        reason += "instances the same cluster size, default database and stream"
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
    """After crashes, partitions and message loss, each collection has exactly one owner again.

    Each assignment of a collection has a number, its epoch, that serves as a fencing token. Even
    during the faults, no two instances own a collection with the same epoch.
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
async def test_a_node_persists_votes_and_log_entries_before_it_replies(seed):
    """Otherwise, a crash right after the reply could lead to a second vote or a lost entry."""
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
