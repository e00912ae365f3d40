"""With thousands of collections, the work grows linearly, and messages don't grow at all."""

import random
import sys
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio
from tests.fakes.virtual_time import run_in_virtual_time, virtual_time
from tests.stage.cluster.virtual_cluster import VirtualCluster
from tests.support.soak import seeds

from mnc.cluster.messages import Stamp, encode
from mnc.raft import Appended, AppendEntries, SnapshotChunk


def _names(count):
    return frozenset(f"collection_{number}" for number in range(count))


def _hand_over(collections, *, drain_s, counts_calls=True):
    """Let a third instance join two; return the number of function calls and of dropped messages.

    The number of calls is the same in each run, unlike the time.
    """
    counted = Counter()

    def count(_frame, event, _argument):
        counted[event] += 1

    async def run():
        async with trio.open_nursery() as nursery:
            cluster = VirtualCluster(nursery, seed=1)
            cluster.drain_s = drain_s
            cluster.wanted = lambda _: _names(collections)
            cluster.start(0, 1, 2)
            await cluster.wait_for(lambda: _owned(cluster) == collections, timeout_s=60)
            cluster.crash(2)
            await cluster.wait_for(lambda: _owned(cluster) == collections, timeout_s=60)
            await trio.sleep(3)
            cluster.start(2)
            sys.setprofile(count if counts_calls else None)
            await cluster.wait_for(
                lambda: (
                    len(cluster.owned(2)) == collections // 3 and _owned(cluster) == collections
                ),
                timeout_s=60,
            )
            sys.setprofile(None)
            counted["dropped"] = cluster.network.dropped
            nursery.cancel_scope.cancel()

    run_in_virtual_time(run)
    return counted["call"], counted["dropped"]


def _owned(cluster):
    return sum(len(process.owned) for process in cluster.processes.values())


@pytest.mark.slow
def test_the_cost_of_handovers_grows_linearly():
    """Rebalancing eight times as many collections takes under ten times as many function calls."""
    few, _ = _hand_over(99, drain_s=0.01)
    many, _ = _hand_over(792, drain_s=0.01)
    assert many < 10 * few


@pytest.mark.slow
def test_handing_over_a_thousand_collections_at_once_drops_no_raft_messages():
    """The leader's inbox must not overflow, because heartbeats would be dropped too."""
    _, dropped = _hand_over(3000, drain_s=0.0, counts_calls=False)
    assert dropped == 0


@pytest.mark.parametrize("seed", seeds(1, soak=3))
@pytest.mark.slow
@virtual_time
async def test_a_brief_outage_does_not_reassign_hundreds_of_collections(seed):
    """Moving an instance's 500 collections would take longer than its outage of two seconds.

    If the instance stays unreachable, the others take over within five seconds.
    """
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=seed)
        cluster.wanted = lambda _: _names(1500)
        cluster.start(0, 1, 2)
        await cluster.wait_for(lambda: _owned(cluster) == 1500, timeout_s=10)
        await trio.sleep(3)
        cluster.network.isolate(cluster.disk(seed).node)
        await trio.sleep(2)
        cluster.network.heal()
        await trio.sleep(10)
        assert cluster.assigned == 1500
        cluster.network.isolate(cluster.disk(seed).node)
        others = [number for number in range(3) if number != seed]
        await cluster.wait_for(
            lambda: sum(len(cluster.owned(number)) for number in others) == 1500, timeout_s=5
        )
        nursery.cancel_scope.cancel()


def _is_spread(cluster, count):
    shares = [len(process.owned) for process in cluster.processes.values()]
    return sum(shares) == count and max(shares) - min(shares) <= 1


@asynccontextmanager
async def _cluster_of(count, *, seed=1, loses=lambda _: False):
    """Run three instances, until the block ends, that have equal shares of the collections."""
    names = _names(count)
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(nursery, seed=seed)
        cluster.wanted = lambda _: names
        cluster.network.loses = loses
        cluster.start(0, 1, 2)
        await _wait_spread(cluster, count)
        yield cluster
        nursery.cancel_scope.cancel()


async def _wait_spread(cluster, count):
    await cluster.wait_for(lambda: _is_spread(cluster, count), timeout_s=60)


async def _restart(cluster, number, count):
    """Stop an instance and start it again. Its many releases make the others compact their logs."""
    await cluster.stop(number)
    await _wait_spread(cluster, count)
    cluster.start(number)
    await _wait_spread(cluster, count)


@pytest.mark.slow
@virtual_time
async def test_raft_messages_stay_under_32_kib_with_3000_collections():
    """The first assignment (90 KB) and the Raft snapshot (240 KB) must be split up to fit."""
    largest = Counter()

    def measure(message):
        size_bytes = len(encode(message, group="0" * 32, stamp=Stamp(size=3, scope="0" * 16)))
        largest[type(message)] = max(largest[type(message)], size_bytes)
        return False

    async with _cluster_of(3000, loses=measure) as cluster:
        await _restart(cluster, 0, 3000)
        cluster.crash(0)
        cluster.wipe(0)
        cluster.start(0)
        await _wait_spread(cluster, 3000)
        cluster.wanted = lambda _: frozenset()
        await _wait_spread(cluster, 0)
    assert SnapshotChunk in largest
    assert max(largest.values()) < 32 * 1024


@pytest.mark.parametrize("seed", seeds(1, soak=20))
@pytest.mark.slow
@virtual_time
async def test_a_raft_snapshot_arrives_despite_lost_chunks_and_a_leader_change(seed):
    """An instance that restarted with an empty disk still gets its share of the collections."""
    rng, chunks = random.Random(seed), []

    def lose(message):
        if isinstance(message, SnapshotChunk):
            chunks.append(message)
            return (message.term == chunks[0].term and len(chunks) > 2) or rng.random() < 0.3
        return False

    async with _cluster_of(1200, seed=seed) as cluster:
        await _restart(cluster, 0, 1200)
        cluster.network.loses = lose
        cluster.crash(0)
        cluster.wipe(0)
        cluster.start(0)
        await cluster.wait_for(lambda: len(chunks) > 2, timeout_s=10)
        leader = cluster.leader()
        cluster.crash(leader)
        cluster.start(leader)
        await _wait_spread(cluster, 1200)
        assert chunks[-1].term > chunks[0].term
        assert len(cluster.register.records) == 1


def _owners(cluster):
    """Return the nodes that own a collection or are about to, as the leader sees it."""
    assignments = cluster.processes[cluster.leader()].node.view.state.assignments
    return {node for it in assignments.values() for node in (it.owner, it.heir) if node}


@pytest.mark.slow
@virtual_time
async def test_an_instance_that_cannot_receive_the_raft_snapshot_gets_no_collections():
    """Answering heartbeats isn't enough: the instance must catch up with the Raft log first.

    For example, the snapshot may be too large for an earlier version of mnc.
    """
    async with _cluster_of(9) as cluster:
        stuck = (cluster.leader() + 1) % 3
        cluster.network.loses = lambda message: isinstance(message, SnapshotChunk)
        cluster.crash(stuck)
        cluster.wanted = lambda shared: _names(min(len(shared) + 1, 300))  # an entry for each
        await _wait_spread(cluster, 300)
        assigned = cluster.assigned
        cluster.start(stuck)
        await trio.sleep(10)
        assert cluster.disk(stuck).node not in _owners(cluster)
        assert cluster.assigned == assigned
        cluster.network.loses = lambda _: False
        await _wait_spread(cluster, 300)


@virtual_time
async def test_an_instance_that_stops_receiving_raft_entries_loses_its_collections():
    """The instance still answers heartbeats, but would never learn of a change in ownership."""
    async with _cluster_of(9) as cluster:
        stuck = (cluster.leader() + 1) % 3
        node = cluster.disk(stuck).node
        cluster.network.loses = lambda message: (
            isinstance(message, AppendEntries) and message.receiver == node and message.entries
        )
        cluster.wanted = lambda _: _names(12)
        await cluster.wait_for(lambda: cluster.owned_without(stuck) == _names(12), timeout_s=5)
        await trio.sleep(10)
        assert node not in _owners(cluster)


@pytest.mark.slow
@virtual_time
async def test_the_number_of_raft_snapshots_does_not_grow_with_the_collections():
    """Restarting an instance in a cluster with 6,000 collections causes only a few Raft snapshots.

    Moving the instance's collections adds many log entries, and each snapshot lists all
    collections. With a snapshot every 256 entries, the bytes written would grow quadratically.
    """
    async with _cluster_of(6000) as cluster:
        disk, indexes = cluster.disk(1), set()
        cluster.network.loses = lambda _: indexes.add(disk.persisted.snapshot.index)
        await _restart(cluster, 0, 6000)
    assert 2 < len(indexes) < 8


@virtual_time
async def test_a_new_collection_is_assigned_once_despite_an_uncommitted_handover():
    """The leader needs only one Raft entry to assign a new collection while another one is moving.

    An assignment takes effect only if the owners haven't changed since it was planned. So the
    leader must plan as if the move's uncommitted entry were already applied. Otherwise the
    assignment would be ignored, and the new collection would wait for a second one.
    """
    async with _cluster_of(9) as cluster:
        await trio.sleep(3)
        leader, assigns = cluster.leader(), set()

        def note_assigns(message):
            for entry in getattr(message, "entries", ()):
                if b'"new"' in entry.payload:
                    assigns.add(entry.index)
            return not assigns and isinstance(message, Appended)  # nothing commits until then

        cluster.network.loses = note_assigns
        cluster.wanted = lambda _: _names(9) | {"new"}
        cluster.processes[leader].node.relinquish(*next(iter(cluster.owned(leader).items())))
        await cluster.wait_for(lambda: "new" in cluster.owned_without(-1), timeout_s=5)
        assert len(assigns) == 1
