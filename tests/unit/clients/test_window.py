"""Workers keep each document's order and keep going, on a model of JetStream in virtual time.

The model checks the order at the start of every call.
"""

from unittest.mock import patch

import pytest
from generate.worker_model.core import Settings
from generate.worker_model.scripts import SCRIPTS, ScriptedReplica
from generate.worker_model.world import WITH_ORDER_KEYS, WITH_SNAPSHOTS, World
from mnc_client.worker.entry import Entry
from tests.support.soak import seeds

_CONCURRENT = Settings(window=40, concurrency=4)


@pytest.mark.parametrize("seed", seeds(8, soak=300))
@pytest.mark.parametrize(
    "settings",
    [Settings(), Settings(12, 4), Settings(12, 3, 4, max_attempts=3), Settings(12, 1, 4)],
    ids=["serial", "concurrency", "concurrent batches", "batches"],
)
def test_every_change_is_handled_in_order_despite_random_faults(settings, seed):
    """Handlers fail and hang, replicas die and freeze, and deliveries are late or lost."""
    world = World(settings._replace(ack_wait_s=10), replicas=3, seed=seed)
    world.run_with_faults(100)
    world.finish(within_s=40 if settings.window > 1 else 90)
    ended = {*world.seqs("handled"), *world.seqs("given up")}
    assert ended == {*range(1, len(world.consumer.keys) + 1)}


@pytest.mark.parametrize("seed", seeds(4, soak=300))
@pytest.mark.parametrize("batch_size", [1, 4])
def test_documents_and_order_keys_both_stay_in_order_despite_random_faults(batch_size, seed):
    world = World(Settings(12, 3, batch_size, ack_wait_s=10), replicas=3, seed=seed)
    world.run_with_faults(100, WITH_ORDER_KEYS)
    world.finish(within_s=60)
    assert {*world.seqs("handled")} == {*range(1, len(world.consumer.keys) + 1)}


@pytest.mark.parametrize("seed", seeds(4, soak=300))
@pytest.mark.parametrize("batch_size", [1, 4])
def test_snapshot_boundaries_keep_their_order_despite_random_faults(batch_size, seed):
    """Only an end with a later begin may go without a call."""
    world = World(Settings(12, 3, batch_size, ack_wait_s=10), replicas=3, seed=seed)
    world.run_with_faults(100, WITH_SNAPSHOTS)
    world.finish(within_s=60)
    keys, handled = world.consumer.keys, {*world.seqs("handled")}
    for seq, key in enumerate(keys, 1):
        assert seq in handled or (key == ">" and "<" in keys[seq:])


@pytest.mark.parametrize("batch_size", [1, 4])
def test_a_failing_document_holds_up_only_itself_through_several_snapshots(batch_size):
    """The last end comes after the repair. The first would sweep during the second snapshot."""
    world = World(_CONCURRENT._replace(batch_size=batch_size))
    world.publish("ab<ab>c<ab>d")
    world.fail_if(lambda it: 1 in it.seqs)
    world.run(30)
    assert [*world.consumer.pending] == [1, 4, 9, 11]
    world.fail_if(lambda _: False)
    world.finish()
    assert world.seqs("handled")[-4:] == [1, 4, 9, 11]
    assert 6 not in world.seqs("handled")


def test_snapshot_boundaries_wait_for_running_calls_and_all_come_if_nothing_fails():
    def handler(attempt):
        attempt.takes_s = 2 if attempt.seqs == [1] else 0.0625

    world = World(_CONCURRENT)
    world.handler = handler
    world.publish("a<><>")
    world.finish()
    assert world.seqs("handled") == [1, 2, 3, 4, 5]
    assert world.attempts[1].began_at_s > 2


def _calls_with_a_slow_end(keys, failures, slow_seq=0):
    """Return the successful calls by sequence number. `failures` has each change's count."""

    def handler(attempt):
        (seq,) = attempt.seqs
        attempt.takes_s = 3 if seq == slow_seq or keys[seq - 1] == ">" else 0.0625
        attempt.outcome = "failed" if attempt.number <= failures.get(seq, 0) else "handled"

    world = World(_CONCURRENT)
    world.handler = handler
    world.publish(keys)
    world.finish()
    return {it.seqs[0]: it.began_at_s for it in world.attempts if it.outcome == "handled"}


@pytest.mark.parametrize("failures", [{}, {3: 1}], ids=["slow", "failing"])
def test_later_changes_wait_for_the_sweep_at_a_snapshots_end(failures):
    """A sweep removes whatever it hasn't seen stored, which would include these changes."""
    began_at_s = _calls_with_a_slow_end("<a>b", failures, slow_seq=2)
    assert began_at_s[4] >= began_at_s[3] + 3


def test_a_snapshots_end_waits_for_the_calls_that_have_passed_it():
    began_at_s = _calls_with_a_slow_end("<a>b", {2: 1}, slow_seq=4)
    assert began_at_s[4] < began_at_s[2] < began_at_s[4] + 3 <= began_at_s[3]


def test_a_snapshot_begin_does_not_pass_a_drop_that_waits_for_a_failing_document():
    world = World(_CONCURRENT)
    world.publish(["a", "b", "", "<", "c"])
    world.fail_if(lambda it: 1 in it.seqs)
    world.run(30)
    assert world.seqs("handled") == [2]


@pytest.mark.parametrize("seed", seeds(4, soak=300))
@pytest.mark.parametrize("settings", [Settings(), Settings(12, 4)], ids=["serial", "concurrency"])
def test_a_restart_waits_for_all_calls_although_replicas_and_commands_are_killed(settings, seed):
    """The model raises an error if a call runs while the consumer is replaced."""
    world = World(settings._replace(ack_wait_s=10), replicas=3, seed=seed)
    random = world.random

    def handler(attempt):
        attempt.takes_s = random.choices([0.0625, 1, 25], [30, 5, 1])[0]
        attempt.outcome = "failed" if random.random() < 0.1 else "handled"

    world.handler = handler
    for _ in range(120):
        world.publish(random.choices("abcdef", k=random.choice([0, 0, 1])))
        world.run(1)
        if random.random() < 0.05:
            random.choice(world.replicas[-3:]).is_alive = False
        if random.random() < 0.03:
            world.command = None
        if not world.command and random.random() < 0.1:
            world.restart(random.randint(1, world.consumer.floor_seq + 1))
    world.restart(1)
    world.finish(within_s=900)
    replayed = [it for it in world.attempts if it.began_at_s >= world.restarted_at_s]
    assert {seq for it in replayed if it.outcome == "handled" for seq in it.seqs} == {
        *range(1, len(world.consumer.keys) + 1)
    }


@pytest.mark.parametrize("first_keys", [[], ["busy"] * 500], ids=["distinct", "a busy document"])
def test_starting_many_calls_collects_each_key_once(first_keys, monkeypatch):
    """A search from the window's beginning for each call would cost the concurrency's square."""
    keys = [*first_keys, *map(str, range(500))]
    monkeypatch.setattr(ScriptedReplica, "settings", Settings(len(keys), concurrency=len(keys)))
    replica = ScriptedReplica()
    replica.hold(keys)
    with patch.object(Entry, "add_to", autospec=True, side_effect=Entry.add_to) as add_to:
        calls = replica.start()
    assert len(calls) == len({*keys})
    assert add_to.call_count <= len(keys)


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_replica_decides_correctly_in_a_rare_interleaving(script):
    """Each script plays the consumer, and raises an error at an unexpected answer."""
    script(ScriptedReplica())


@pytest.mark.parametrize(("replicas", "away_s"), [(1, 1), (1, 5), (3, 1), (3, 5)])
def test_deliveries_lost_in_a_reconnection_come_again_within_seconds(replicas, away_s):
    """JetStream by itself would repeat them after 30 seconds, and all documents would wait."""
    world = World(_CONCURRENT, replicas)
    world.publish(range(200))
    world.run(1)
    world.owner.late_until_s = 1.25
    world.run(0.25)
    world.owner.disconnect(away_s)
    world.finish()
    assert world.longest_pause_s(0) < away_s + 5


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("changes", [1, 100])
def test_other_documents_pass_a_hanging_call_after_a_leader_change(changes, seed):
    """A standby gets the pin, but can't work while the former owner's call holds one message."""

    def handler(attempt):
        attempt.takes_s = 600 if attempt.seqs == [1] else 0.0625

    world = World(_CONCURRENT, replicas=3, seed=seed)
    world.handler = handler
    world.publish(["slow", "slow"])
    for _ in range(3):
        world.run(8)
        world.consumer.change_leader()
        world.owner.disconnect(0.5)
        world.publish(range(changes))
        world.run(12)
        assert [*world.consumer.pending] == [1, 2]
    assert world.seqs("handled").count(1) == 1
